//! Finds the files of a branch that a program has not finished writing, so that no merge takes them unnoticed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use nexus_kernel::model::Inode;
use nexus_kernel::{FileId, Ino, Result};

use super::path;
use super::tree::Tree;
use super::typed_note::{NoteKind, TypedNote};
use super::types::PathChange;
use super::view::View;
use crate::catalog::{Catalog, Timeline};
use crate::clients::open_files::OpenFiles;

const MAX_NAMED: usize = 5;

type Paths = BTreeMap<PathBuf, Ino>;

fn paths_of(view: &View, files: &BTreeSet<Ino>) -> Result<Paths> {
    let tree = Tree::new(view.clone(), Arc::default())?;
    let mut paths = Paths::new();
    for ino in files {
        for entry in tree.entries_of(*ino)? {
            paths.insert(path::reported(&entry.path), *ino);
        }
    }
    Ok(paths)
}

fn changed_paths_of(view: &View, files: &BTreeSet<Ino>, changes: &[PathChange]) -> Result<Paths> {
    if files.is_empty() {
        return Ok(Paths::new());
    }
    let mut all = paths_of(view, files)?;
    Ok(changes.iter().filter_map(|change| all.remove_entry(&change.path)).collect())
}

fn list(paths: &Paths) -> Option<String> {
    let mut text = Vec::from_iter(paths.keys().take(MAX_NAMED).map(|one| path::quoted(one).to_string())).join(", ");
    if paths.len() > MAX_NAMED {
        text += &format!(" and {} more", paths.len() - MAX_NAMED);
    }
    (!paths.is_empty()).then_some(text)
}

fn being_written(paths: &Paths) -> Option<TypedNote> {
    let text = format!("{} may be half written: open for writing on a client", list(paths)?);
    Some(TypedNote::new(NoteKind::OpenOnClient, text))
}

fn live_view(catalog: &Catalog, branch: &Timeline) -> View {
    View::new(catalog.engine.fs.clone(), branch.zone.clone(), branch.top)
}

/// Names the files that were open when their client disappeared, unless they have been removed or replaced since.
pub(crate) fn describe_abandoned(catalog: &Catalog, branch: &Timeline, mut files: BTreeSet<Ino>) -> Option<String> {
    let view = live_view(catalog, branch);
    files.retain(|ino| !view.inode(*ino).is_ok_and(|inode| inode.is_none_or(|inode| inode.nlink == 0)));
    if files.is_empty() {
        return None;
    }
    // The name index may not be complete yet.
    let names = list(&paths_of(&view, &files).unwrap_or_default()).unwrap_or_else(|| "a file".to_owned());
    Some(format!("{names} may be half written: open for writing when a client's session was lost"))
}

/// Names those of `changes` that may be half written now.
pub(crate) fn warnings(catalog: &Catalog, branch: &Timeline, changes: &[PathChange]) -> Vec<TypedNote> {
    let Some((record, _)) = &branch.branch else { return Vec::new() };
    let table = &catalog.clients_of(record.id).open_files;
    let view = live_view(catalog, branch);
    let open = changed_paths_of(&view, &(&table.all() - &table.abandoned()), changes).unwrap_or_default();
    let suspects = Suspects::find(catalog, branch, table).among(&view, changes);
    being_written(&open).into_iter().chain(suspects.warnings).collect()
}

/// The files that a merge takes with a warning. Most are logs, for which scripts do not expect a refusal.
pub(crate) struct Suspects {
    interrupted: BTreeSet<Ino>,
    /// Open for writing in a mount or run on this machine.
    local: BTreeSet<Ino>,
}

/// The suspects among some changes.
pub(crate) struct Taken {
    pub warnings: Vec<TypedNote>,
    pub interrupted: BTreeSet<Ino>,
}

impl Suspects {
    pub(super) fn find(catalog: &Catalog, branch: &Timeline, table: &OpenFiles) -> Suspects {
        let local = catalog.front_end().written_files(branch.index).into_iter().map(FileId::ino).collect();
        Suspects { interrupted: table.interrupted(), local }
    }

    pub(super) fn add(&mut self, more: Suspects) {
        self.interrupted.extend(more.interrupted);
        self.local.extend(more.local);
    }

    pub(super) fn among(&self, view: &View, changes: &[PathChange]) -> Taken {
        let interrupted = changed_paths_of(view, &self.interrupted, changes).unwrap_or_default();
        let local = changed_paths_of(view, &self.local, changes).unwrap_or_default();
        let mut warnings = Vec::new();
        if let Some(names) = list(&interrupted) {
            let text = format!("{names} may be half written: the writer was killed, or a write has failed");
            warnings.push(TypedNote::new(NoteKind::WriteInterrupted, text));
        }
        if let Some(names) = list(&local) {
            let text = format!("{names} may be half written: open for writing in a mount or run");
            warnings.push(TypedNote::new(NoteKind::OpenInMount, text));
        }
        Taken { warnings, interrupted: interrupted.into_values().collect() }
    }
}

/// The files of a merge that clients are writing.
pub(crate) struct Unfinished {
    pub note: TypedNote,
    /// Only the principal that merges has them open.
    pub are_own: bool,
}

/// The files that were open while the snapshot of a merge was taken.
pub(crate) struct OpenAtSnapshot<'a> {
    pub files: BTreeSet<Ino>,
    pub table: &'a OpenFiles,
    pub branch: &'a Timeline,
}

impl OpenAtSnapshot<'_> {
    /// Names those of `changes` that the snapshot may have only a part of. A file is whole if it was closed as it is there.
    pub(super) fn describe(
        &self,
        snapshot: &View,
        changes: &[PathChange],
        principal: &str,
    ) -> Result<Option<Unfinished>> {
        let own = self.table.only_of(principal);
        let taken = changed_paths_of(snapshot, &self.files, changes)?;
        let still_open = self.table.await_close(&taken.values().copied().collect());
        let version = |inode: Option<Inode>| inode.map(|inode| (inode.size, inode.mtime));
        let mut unfinished = Paths::new();
        for (path, ino) in taken {
            if still_open.contains(&ino) || version(snapshot.inode(ino)?) != version(self.branch.zone.inode(ino)?) {
                unfinished.insert(path, ino);
            }
        }
        let are_own = unfinished.values().all(|ino| own.contains(ino));
        Ok(being_written(&unfinished).map(|note| Unfinished { note, are_own }))
    }
}
