//! [`Batch`]: turns changes into the calls that raise their events. Names that the view hides get none.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::OsString;

use nexus_kernel::model::FileKind;
use nexus_kernel::{FileId, fs};
use nexus_sandbox::replay::Call;
use nexus_services::{Edit, EditKind, EntryName, ShownName, ViewNames};

use super::answers::{Before, Former, SCRATCH_DIR};
use crate::adapter::FuseHandler;

/// The most changes of each kind that wait. Further ones are dropped.
const MAX_PENDING: usize = 16_384;
const SCRATCH_NAME: &str = "file";

/// Changes, with those of one name or file summed up.
#[derive(Default)]
pub(crate) struct Changes {
    edits: HashMap<EntryName, Edit>,
    /// The keys of `edits`, oldest first.
    order: VecDeque<EntryName>,
    files: HashSet<FileId>,
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.edits.is_empty() && self.files.is_empty()
    }

    pub(super) fn add_files(&mut self, files: &[FileId]) {
        let room = MAX_PENDING.saturating_sub(self.files.len());
        self.files.extend(files.iter().take(room));
    }

    pub(super) fn add_edit(&mut self, edit: Edit) {
        if let Some(sum) = self.edits.get_mut(&edit.entry) {
            sum.kind = sum.kind.max(edit.kind);
            sum.previous = sum.previous.or(edit.previous);
            sum.renamed_from = edit.renamed_from;
        } else if self.edits.len() < MAX_PENDING {
            self.order.push_back(edit.entry.clone());
            self.edits.insert(edit.entry.clone(), edit);
        }
    }
}

/// A call, and the state that it must find.
pub(crate) struct Step {
    pub call: Call,
    pub before: Vec<Before>,
}

/// The changes that are being replayed. Each is compared with the files only just before its calls.
#[derive(Default)]
pub(crate) struct Batch {
    edits: HashMap<EntryName, Edit>,
    order: VecDeque<EntryName>,
    /// The names that are gone. They come last, since they may turn out to be the old names of renames.
    gone: VecDeque<EntryName>,
    /// The old name of the rename in `steps`. It counts as removed if that call fails.
    renaming: Option<EntryName>,
    old_names: HashMap<FileId, EntryName>,
    files: Vec<FileId>,
    /// The files whose modification has got its calls.
    touched: HashSet<FileId>,
    steps: VecDeque<Step>,
}

impl Batch {
    pub(super) fn new(changes: Changes) -> Batch {
        let Changes { edits, order, files } = changes;
        let old_names = edits.values().filter_map(|edit| Some((edit.previous?, edit.entry.clone()))).collect();
        Batch { edits, order, old_names, files: files.into_iter().collect(), ..Batch::default() }
    }

    /// `has_renamed` tells that the last call was a rename, and has succeeded.
    pub(super) fn next_step(&mut self, handler: &FuseHandler, names: &ViewNames, has_renamed: bool) -> Option<Step> {
        if has_renamed && let Some(source) = &self.renaming {
            self.edits.remove(source);
        }
        let view = View { handler, names };
        while self.steps.is_empty() {
            self.renaming = None;
            if let Some(entry) = self.order.pop_front() {
                match view.find(&entry) {
                    Some(ShownName { path, file: Some(file) }) => self.plan_present(&view, &entry, path.into(), &file),
                    _ => self.gone.push_back(entry),
                }
            } else if let Some(entry) = self.gone.pop_front() {
                self.plan_removal(&view, &entry);
            } else {
                let file = self.files.pop()?;
                self.plan_file(&view, file);
            }
        }
        self.steps.pop_front()
    }

    fn push(&mut self, call: Call, before: Vec<Before>) {
        self.steps.push_back(Step { call, before });
    }

    /// Plans the calls for a name that leads to `file`.
    fn plan_present(&mut self, view: &View<'_>, entry: &EntryName, path: OsString, file: &fs::Attr) {
        let Some(edit) = self.edits.remove(entry) else { return };
        let is_dir = file.inode.is_dir();
        if edit.kind != EditKind::Modified {
            let replaced = match view.held(&edit).filter(|old| old.node != file.node) {
                Some(old) if is_dir || old.inode.is_dir() => {
                    self.push(removal(path.clone(), old.inode.is_dir()), vec![view.before(entry, Former::Held(old))]);
                    Former::Absent
                }
                Some(old) => Former::Held(old),
                None => Former::Absent,
            };
            let is_new = is_dir || edit.kind == EditKind::Created && matches!(replaced, Former::Absent);
            let target = view.before(entry, replaced);
            let moved = Former::MovedTo(entry.clone());
            let source = edit.renamed_from.or_else(|| self.old_names.remove(&file.node));
            if let Some(source) = source
                && let Some(from) = self.edits.get(&source).and_then(|edit| view.removed_path(edit))
            {
                self.renaming = Some(source.clone());
                self.push(Call::Rename { from, to: path.clone() }, vec![view.before(&source, moved), target]);
            } else if is_new && let Some(call) = creation(path.clone(), file.inode.kind) {
                self.push(call, vec![target]);
            } else {
                self.push(
                    Call::Rename { from: view.scratch_path(), to: path.clone() },
                    vec![in_scratch(moved), target],
                );
            }
        }
        if !is_dir {
            self.plan_modification(path, file);
        }
    }

    fn plan_removal(&mut self, view: &View<'_>, entry: &EntryName) {
        let Some(edit) = self.edits.remove(entry) else { return };
        let held = view.held(&edit);
        let is_dir = view.previous(&edit).map_or(edit.was_dir, |old| old.inode.is_dir());
        if let Some(path) = view.removed_path(&edit) {
            let kind = if is_dir { FileKind::Directory } else { FileKind::Regular };
            let old = held.map_or(Former::Placeholder(kind), Former::Held);
            self.push(removal(path, is_dir), vec![view.before(entry, old)]);
        } else if let Some(old) = held {
            // Its directory has gone too, or the name is back. The file's own watchers must hear of it all the same.
            self.push(removal(view.scratch_path(), is_dir), vec![in_scratch(Former::Held(old))]);
        }
    }

    /// Plans the calls for a change that was reported without a name.
    fn plan_file(&mut self, view: &View<'_>, file: FileId) {
        if file == view.handler.view.root {
            self.push(Call::Touch(OsString::new()), Vec::new());
        } else if !self.touched.contains(&file)
            && let Some(entry) = view.names.name_of(file)
            && view.handler.known(entry.dir).is_some()
            && let Some(ShownName { path, file: Some(file) }) = view.find(&entry)
        {
            self.plan_modification(path.into(), &file);
        }
    }

    fn plan_modification(&mut self, path: OsString, file: &fs::Attr) {
        self.touched.insert(file.node);
        self.push(Call::Touch(path.clone()), Vec::new());
        if file.inode.kind == FileKind::Regular {
            self.push(Call::Close(path), Vec::new());
        }
    }
}

/// The files as the run sees them.
struct View<'a> {
    handler: &'a FuseHandler,
    names: &'a ViewNames,
}

impl View<'_> {
    fn find(&self, entry: &EntryName) -> Option<ShownName> {
        self.names.find(self.handler.view.root, entry)
    }

    /// The path of a name that the view has shown, and that is gone.
    fn removed_path(&self, edit: &Edit) -> Option<OsString> {
        let was_seen = edit.previous.is_some_and(|file| self.handler.known(file).is_some());
        if edit.kind != EditKind::Replaced || !(was_seen || self.names.showed(edit)) {
            return None;
        }
        let ShownName { path, file: None } = self.find(&edit.entry)? else { return None };
        Some(path.into())
    }

    fn previous(&self, edit: &Edit) -> Option<fs::Attr> {
        let node = edit.previous?;
        Some(fs::Attr { node, inode: self.handler.fs.cache().peek(node)? })
    }

    /// The file that has lost a name, if Linux holds it. A directory that lives on is left out, because Linux refuses
    /// every use of one that it has seen removed.
    fn held(&self, edit: &Edit) -> Option<fs::Attr> {
        let old = self.previous(edit)?;
        self.handler.known(old.node)?;
        (!old.inode.is_dir() || old.inode.nlink == 0).then_some(old)
    }

    fn before(&self, entry: &EntryName, file: Former) -> Before {
        Before { dir: self.handler.view.fuse_id(entry.dir), name: entry.name.clone(), file }
    }

    fn scratch_path(&self) -> OsString {
        format!("{}/{SCRATCH_NAME}", self.handler.aliases.prefix()).into()
    }
}

fn in_scratch(file: Former) -> Before {
    Before { dir: SCRATCH_DIR, name: SCRATCH_NAME.into(), file }
}

fn creation(path: OsString, kind: FileKind) -> Option<Call> {
    match kind {
        FileKind::Regular => Some(Call::CreateFile(path)),
        FileKind::Directory => Some(Call::CreateDirectory(path)),
        FileKind::Symlink => Some(Call::CreateLink(path)),
        _ => None,
    }
}

fn removal(path: OsString, is_dir: bool) -> Call {
    if is_dir { Call::RemoveDirectory(path) } else { Call::RemoveFile(path) }
}
