//! [`Diff`]: what a run or branch has changed, as a list or as a patch.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_history::ChangeStatus;
use nexus_history::plain::{PatchFile, edits, lines, quote, write_binary_file, write_text_file};
use nexus_history::rules::attributes::is_lost_in_patch;
use nexus_history::rules::path::{ancestors, is_within, join, names};
use nexus_history::rules::runnable::Runnable;
use nexus_history::rules::undo::{Policy, carry};
use nexus_kernel::Result;
use nexus_kernel::model::FileKind;
use nexus_kernel::util::cold::{ColdCollect, ColdSort};

use super::file::{File, is_same, is_unchanged};
use super::filter::Filter;
use super::run_steps::{MoveBack, RunVersions};
use super::steps::{Changes, Step, base_of, target_of};
use crate::disk::{OwnerAccess, shown_path, split};
use crate::record::{Content, Move, Renamed, Span};
use crate::recorder::Recorder;
use crate::tree::Tree;

const MAX_BINARY_BYTES: u64 = 256 << 20;

/// One changed file or directory.
pub struct Change {
    /// The new path, unless the file was deleted.
    pub path: Vec<u8>,
    /// The old path of a renamed file.
    pub old_path: Option<Vec<u8>>,
    pub(super) old: Option<File>,
    pub(super) new: Option<File>,
    /// The result of [`Change::line_counts`], if it is known.
    pub(super) counted_lines: Option<(u64, u64)>,
    /// Where the old side has the file, also if it has only moved with its directory.
    origin: Vec<u8>,
    /// For a renamed directory, the files that have moved with it unchanged, which only a patch names.
    contents: Contents,
    /// Its content is shown even in `.git`, where no patch applies.
    is_for_review: bool,
}

enum Contents {
    Listed(Vec<Change>),
    /// Those in this tree that have no change of their own.
    InTree(Tree),
}

/// The changes that a filter covers.
#[derive(Default)]
pub struct Diff {
    /// By path.
    pub changes: Vec<Change>,
    /// The outermost ignored paths with changes.
    pub left_out: Vec<PathBuf>,
    /// What else the user should know.
    pub notes: Vec<String>,
    /// The host's path of the linked git directory, for [`shown_path`].
    pub repository: Option<PathBuf>,
    /// The changed files that were left out and that their owner may run.
    pub runnable: Runnable,
}

impl Change {
    pub fn new(path: &[u8], old: Option<File>, new: Option<File>) -> Change {
        Change {
            path: path.to_vec(),
            old_path: None,
            old,
            new,
            counted_lines: None,
            origin: path.to_vec(),
            contents: Contents::Listed(Vec::new()),
            is_for_review: false,
        }
    }

    /// Makes one change of each deletion and addition that are a rename, and of a renamed directory with its files.
    pub(super) fn with_renames(changes: Vec<Change>, renames: &[Renamed]) -> Vec<Change> {
        let mut all: BTreeMap<_, _> = changes.into_iter().map(|change| (change.path.clone(), change)).cold_collect();
        let mut renames = Vec::from_iter(renames);
        renames.cold_sort_by_key(|renamed| &renamed.to);
        let mut origins = HashMap::<&[u8], &[u8]>::new();
        for Renamed { from, to } in renames {
            if !all.get(from).zip(all.get(to)).is_some_and(|(old, new)| old.new.is_none() && new.old.is_none()) {
                continue;
            }
            let Some((deleted, added)) = all.remove(from).zip(all.remove(to)) else { continue };
            origins.insert(to, from);
            let (dir, name) = split(to);
            let moves_along = origins.get(dir).is_some_and(|old_dir| join(old_dir, name) == *from);
            let old_path = (!moves_along).then(|| from.clone());
            let change = Change { old: deleted.old, origin: from.clone(), old_path, ..added };
            let top = ancestors(to).map(|(dir, _)| dir).find(|dir| all.contains_key(*dir));
            match top.and_then(|top| all.get_mut(top)).map(|top| &mut top.contents) {
                Some(Contents::Listed(contents))
                    if moves_along && is_unchanged(change.old.as_ref(), change.new.as_ref()) =>
                {
                    contents.push(change);
                }
                _ => drop(all.insert(to.clone(), change)),
            }
        }
        all.into_values().collect()
    }

    /// Has a patch show it also if it is in `.git`, as a comment.
    pub fn for_review(self) -> Change {
        let is_for_review = names(&self.path).any(|name| name == b".git");
        Change { is_for_review, ..self }
    }

    fn write_comment(&self, out: &mut dyn Write) -> io::Result<Option<&'static str>> {
        let mut patch = Vec::new();
        let skipped = self.write(&mut patch, false)?;
        for line in patch.split_inclusive(|byte| *byte == b'\n') {
            out.write_all(&[b"# ", line].concat())?;
        }
        Ok(skipped)
    }

    /// What happened.
    pub fn status(&self) -> ChangeStatus {
        match (&self.old, &self.new) {
            _ if self.old_path.is_some() => ChangeStatus::Renamed,
            (None, _) => ChangeStatus::Added,
            (_, None) => ChangeStatus::Deleted,
            (Some(old), Some(new)) if old.version.kind() != new.version.kind() => ChangeStatus::TypeChanged,
            _ => ChangeStatus::Modified,
        }
    }

    /// The file type, on the new side if the file exists there.
    pub fn kind(&self) -> FileKind {
        self.new.as_ref().or(self.old.as_ref()).map_or(FileKind::Regular, |file| file.version.kind())
    }

    /// The numbers of added and of deleted lines, if both sides are text.
    pub fn line_counts(&self) -> Option<(u64, u64)> {
        if self.counted_lines.is_some() {
            return self.counted_lines;
        }
        let [Some(old), Some(new)] = self.texts() else { return None };
        if old.is_empty() || new.is_empty() {
            return Some((lines(&new).len() as u64, lines(&old).len() as u64));
        }
        let edits = edits(&lines(&old), &lines(&new));
        Some(edits.iter().fold((0, 0), |sum, edit| (sum.0 + edit.new.len() as u64, sum.1 + edit.old.len() as u64)))
    }

    /// The old and the new text, if both sides are text.
    pub fn whole_texts(&self) -> Option<[Vec<u8>; 2]> {
        let [old, _] = Change::new(&self.path, self.old.clone(), None).texts();
        let [_, new] = Change::new(&self.path, None, self.new.clone()).texts();
        Some([old?, new?])
    }

    /// What a patch shows as the lines of each side.
    fn texts(&self) -> [Option<Vec<u8>>; 2] {
        let has_same_content = self
            .old
            .as_ref()
            .zip(self.new.as_ref())
            .is_some_and(|(old, new)| old.size().is_some() && old.is_unchanged_content(new));
        [&self.old, &self.new].map(|file| match file.as_ref().map(|file| (file, &file.version.content)) {
            None | Some((_, Content::Directory)) => Some(Vec::new()),
            Some(_) if has_same_content => Some(Vec::new()),
            Some((_, Content::Symlink(target))) => Some(target.clone()),
            Some((file, _)) => file.text(),
        })
    }

    /// What a patch loses of the change. `parents` are the directories in which something changes.
    fn loss(&self, parents: &HashSet<&[u8]>) -> Option<&'static str> {
        let is_dir = self.kind() == FileKind::Directory;
        if is_dir && (self.old.is_none() || self.new.is_none()) && !parents.contains(&*self.path) {
            return Some("empty directory");
        }
        let old = self.old.as_ref().filter(|old| old.version.kind() == self.kind()).map(|old| old.version.attributes());
        is_lost_in_patch(old, self.new.as_ref()?.version.attributes(), is_dir)
            .then_some("permissions, owner or extended attributes")
    }

    /// Writes the patch of one file, or returns what keeps a patch from carrying it.
    fn write(&self, out: &mut dyn Write, with_binary: bool) -> io::Result<Option<&'static str>> {
        let mode = |file: &File| match file.version.kind() {
            FileKind::Regular => Some(if file.version.mode & 0o100 != 0 { 0o100_755 } else { 0o100_644 }),
            FileKind::Symlink => Some(0o120_000),
            _ => None,
        };
        let [old, new] = [&self.old, &self.new].map(|side| side.clone().filter(|file| !file.is_dir()));
        let files = Change::new(&self.path, old, new);
        let sides = [&files.old, &files.new];
        if sides.iter().all(|side| side.is_none()) {
            return Ok(None);
        } else if names(&self.path).any(|name| name == b".git") && !self.is_for_review {
            return Ok(Some("file in .git"));
        } else if sides.iter().copied().flatten().any(|file| mode(file).is_none()) {
            return Ok(Some("special file"));
        }
        let mut contents = files.texts();
        let is_text = contents.iter().all(Option::is_some);
        if !is_text && sides.iter().copied().flatten().any(|file| !file.is_complete()) {
            return Ok(Some("file whose version was not kept"));
        } else if !is_text && with_binary {
            for (content, side) in contents.iter_mut().zip(sides) {
                *content = content.take().or_else(|| side.as_ref()?.bytes(MAX_BINARY_BYTES));
            }
        }
        let [Some(old_content), Some(new_content)] = &contents else { return Ok(Some("binary or large file")) };
        let old_path = &self.origin;
        let old =
            files.old.as_ref().and_then(mode).map(|mode| PatchFile { path: old_path, mode, text: Some(old_content) });
        let new =
            files.new.as_ref().and_then(mode).map(|mode| PatchFile { path: &self.path, mode, text: Some(new_content) });
        let write = if is_text { write_text_file } else { write_binary_file };
        match files.status() {
            ChangeStatus::TypeChanged => write(out, old, None).and_then(|()| write(out, None, new)),
            _ => write(out, old, new),
        }
        .map(|()| None)
    }
}

fn quoted(path: &[u8], repository: Option<&Path>) -> String {
    quote("", shown_path(path, repository).as_os_str().as_bytes())
}

impl Diff {
    /// What a run has done since one of its checkpoints, without what others did in between.
    pub fn of_run(run: &Recorder, since: u32, filter: &Filter) -> Result<Diff> {
        Diff::of_span(run, Span::since(since), filter)
    }

    /// What a part of a run has done, without what others did in between.
    pub fn of_span(run: &Recorder, span: Span, filter: &Filter) -> Result<Diff> {
        let _access = OwnerAccess::begin();
        let mut recording = run.lock();
        // The checkpoint at the end of a step has kept its versions.
        if span.until.is_none_or(|until| until > recording.record().checkpoint) || !recording.record().moves.is_empty()
        {
            recording.settle_all()?;
        }
        let is_named_inside = |dir: &Vec<u8>| filter.paths.iter().any(|named| named != dir && is_within(named, dir));
        let move_back = |moved: &Move| match moved.is_small {
            _ if !span.covers(moved.checkpoint) => MoveBack::Later,
            true => MoveBack::RecordedFiles,
            false if is_named_inside(&moved.paths.from) => MoveBack::Files,
            false => MoveBack::Whole,
        };
        let mut versions = RunVersions::new(&run.tree, &run.store, recording.record());
        // A move takes steps to other paths.
        if recording.record().moves.is_empty() {
            versions.filter = Some(filter);
        }
        let reverting = versions.reverting(span, &move_back)?;
        drop(versions);
        drop(recording);
        let mut changes =
            Changes { renames: reverting.renames.iter().map(Renamed::reversed).collect(), ..Changes::default() };
        let mut mixed = Vec::new();
        for (path, mut steps) in reverting.steps {
            if steps.len() > 1 {
                steps.retain(Step::is_change);
            }
            let left = base_of(&steps).cloned();
            let mut found = target_of(&steps).cloned();
            let is_unbroken = steps
                .windows(2)
                .all(|pair| matches!(pair, [later, earlier] if is_same(later.target.as_ref(), earlier.base.as_ref())));
            if !is_unbroken || steps.iter().any(|step| step.doubt.is_some()) {
                match carry(left.clone(), &steps, Policy::default()) {
                    reverted if reverted.conflict.is_none() => found = reverted.result,
                    _ => mixed.push(path.clone()),
                }
            }
            changes.steps.insert(path, vec![Step::new(found, left)]);
        }
        for back in &reverting.moves {
            let dir = File::now(&run.tree, &back.from)?;
            changes.steps.insert(back.to.clone(), vec![Step::new(dir.clone(), None)]);
            changes.steps.insert(back.from.clone(), vec![Step::new(None, dir)]);
            changes.renames.push(back.reversed());
        }
        let mut diff = Diff::of_changes(changes, &run.tree, filter)?;
        for back in &reverting.moves {
            diff.show_move(back, &run.tree);
        }
        let shown = diff.changes.iter().filter(|change| mixed.binary_search(&change.path).is_ok());
        diff.notes.extend(shown.map(|it| {
            format!("{} includes changes that others made during the run", quoted(&it.path, run.tree.host.repository()))
        }));
        Ok(diff)
    }

    /// Gives the changes in a directory that has moved as a whole their old paths. `back` leads there.
    fn show_move(&mut self, back: &Renamed, tree: &Tree) {
        for change in &mut self.changes {
            if change.path == back.from {
                change.contents = Contents::InTree(tree.clone());
            } else if let Some(origin) = back.apply(&change.origin) {
                change.old_path = change.old_path.as_ref().map(|_| origin.clone());
                if change.new.is_none() {
                    change.path = origin.clone();
                }
                change.origin = origin;
            }
        }
        self.changes.cold_sort_by(|one, other| one.path.cmp(&other.path));
    }

    /// What the branch of a tree has changed since its last merge.
    pub fn of_branch(tree: &Tree, filter: &Filter) -> Result<Diff> {
        let _access = OwnerAccess::begin();
        let Some(branch) = &tree.branch else { return Ok(Diff::default()) };
        let mut changes = Changes::of_branch(branch, &branch.state().journal.record, false)?;
        // Release 0.2.0 recorded no renames, and showed these.
        if !branch.state().journal.record.has_start {
            changes.guess_renames();
        }
        Diff::of_changes(changes, tree, filter)
    }

    fn of_changes(mut changes: Changes, tree: &Tree, filter: &Filter) -> Result<Diff> {
        let filtered = filter.apply(&mut changes, tree)?;
        changes.find_renames()?;
        let mut listed = Vec::new();
        for (path, steps) in changes.steps {
            listed.extend(
                steps.into_iter().filter(Step::is_change).map(|step| Change::new(&path, step.base, step.target)),
            );
        }
        let changes = Change::with_renames(listed, &changes.renames);
        let repository = tree.host.repository().map(Path::to_owned);
        let differs = |path: &[u8]| filtered.hidden.get(path).is_some_and(|steps| steps.iter().any(Step::is_change));
        let runnable = Runnable::choose(filtered.runnable, differs);
        Ok(Diff { changes, left_out: filtered.left_out, notes: filtered.scopes.notes(), repository, runnable })
    }

    /// Writes a patch in git's format, and returns the paths that it cannot carry, each with the reason.
    pub fn write_patch(&self, out: &mut dyn Write, with_binary: bool) -> io::Result<Vec<(PathBuf, &'static str)>> {
        let _access = OwnerAccess::begin();
        let listed: HashSet<_> = self.changes.iter().map(|change| &*change.path).collect();
        let parents: HashSet<_> = self.changes.iter().flat_map(|it| [split(&it.path).0, split(&it.origin).0]).collect();
        let repository = self.repository.as_deref();
        let mut omitted = Vec::new();
        // The directories that `git apply` cannot empty.
        let mut remaining = HashSet::new();
        let mut write = |change: &Change| -> io::Result<()> {
            let is_blocked =
                with_binary && remaining.contains(&change.path) && change.new.as_ref().is_some_and(|new| !new.is_dir());
            let skipped = if is_blocked {
                Some("file in the place of a special file's directory")
            } else if change.is_for_review {
                change.write_comment(out)?
            } else {
                change.write(out, with_binary)?
            };
            if change.new.is_none()
                && change.old.as_ref().is_some_and(|old| matches!(old.version.content, Content::Special { .. }))
            {
                remaining.extend(ancestors(&change.path).map(|(dir, _)| dir.to_vec()));
            }
            if let Some(what) = skipped {
                let verb = match change.status() {
                    ChangeStatus::Added => "added",
                    ChangeStatus::Deleted => "deleted",
                    _ => "changed",
                };
                writeln!(out, "# {verb} {what}: {}", quoted(&change.path, repository))?;
            }
            omitted.extend(
                skipped.or_else(|| change.loss(&parents)).map(|what| (shown_path(&change.path, repository), what)),
            );
            Ok(())
        };
        let (deletions, others): (Vec<_>, Vec<_>) = self.changes.iter().partition(|change| change.new.is_none());
        for change in deletions.into_iter().chain(others) {
            write(change)?;
            match &change.contents {
                Contents::Listed(contents) => contents.iter().try_for_each(&mut write)?,
                Contents::InTree(tree) => {
                    for rest in tree.descendants(&change.path).map_err(io::Error::other)? {
                        let path = join(&change.path, &rest);
                        if !listed.contains(&*path) {
                            let file = File::now(tree, &path).map_err(io::Error::other)?;
                            let old = if change.old.is_some() { file.clone() } else { None };
                            write(&Change { origin: join(&change.origin, &rest), ..Change::new(&path, old, file) })?;
                        }
                    }
                }
            }
        }
        omitted.cold_sort();
        Ok(omitted)
    }
}
