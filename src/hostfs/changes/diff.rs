//! [`Diff`]: what a run or branch has changed, as a list or as a patch.

use std::collections::HashMap;
use std::io::{self, Write};
use std::path::PathBuf;

use nexus_history::ChangeStatus;
use nexus_history::plain::{PatchFile, edits, lines, names, quote, reported, write_binary_file, write_text_file};
use nexus_kernel::Result;
use nexus_kernel::model::FileKind;

use super::file::{File, is_same, is_unchanged};
use super::filter::Filter;
use super::steps::{RunVersions, Step, Steps, of_branch};
use super::three_way::{Policy, carry};
use crate::record::Content;
use crate::recorder::Recorder;
use crate::tree::Tree;

const MAX_BINARY_BYTES: u64 = 256 << 20;

/// One changed file or directory.
pub struct Change {
    /// The new path, unless the file was deleted.
    pub path: Vec<u8>,
    /// The old path of a renamed file.
    pub old_path: Option<Vec<u8>>,
    old: Option<File>,
    new: Option<File>,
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
}

impl Change {
    pub(super) fn new(path: &[u8], old: Option<File>, new: Option<File>) -> Change {
        Change { path: path.to_vec(), old_path: None, old, new }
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
        let [Some(old), Some(new)] = self.texts() else { return None };
        let edits = edits(&lines(&old), &lines(&new));
        Some(edits.iter().fold((0, 0), |sum, edit| (sum.0 + edit.new.len() as u64, sum.1 + edit.old.len() as u64)))
    }

    /// What a patch shows as the lines of each side.
    fn texts(&self) -> [Option<Vec<u8>>; 2] {
        let has_same_content = self
            .old
            .as_ref()
            .zip(self.new.as_ref())
            .is_some_and(|(old, new)| old.size().is_some() && old.is_unchanged_content(new));
        [&self.old, &self.new].map(|file| match file.as_ref().map(|file| (file, &file.version.content)) {
            None => Some(Vec::new()),
            Some(_) if has_same_content => Some(Vec::new()),
            Some((_, Content::Symlink(target))) => Some(target.clone()),
            Some((file, _)) => file.text(),
        })
    }

    /// Writes the patch of one file, or returns what keeps a patch from carrying it.
    fn write(&self, out: &mut dyn Write, with_binary: bool) -> io::Result<Option<&'static str>> {
        let mode = |file: &File| match file.version.kind() {
            FileKind::Regular => Some(if file.version.mode & 0o100 != 0 { 0o100_755 } else { 0o100_644 }),
            FileKind::Symlink => Some(0o120_000),
            _ => None,
        };
        let files = Change {
            old: self.old.clone().filter(|old| !old.is_dir()),
            new: self.new.clone().filter(|new| !new.is_dir()),
            path: self.path.clone(),
            old_path: self.old_path.clone(),
        };
        let sides = [&files.old, &files.new];
        if sides.iter().all(|side| side.is_none()) {
            return Ok(None);
        } else if names(&self.path).any(|name| name == b".git") {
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
        let old_path = self.old_path.as_ref().unwrap_or(&self.path);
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

impl Diff {
    /// What a run has done since one of its checkpoints, without what others did in between.
    pub fn of_run(run: &Recorder, since: u32, filter: &Filter) -> Result<Diff> {
        let mut recording = run.lock();
        recording.settle_all()?;
        let record = recording.record();
        let versions = RunVersions::new(&run.tree, &run.store, record);
        let mut steps = Steps::new();
        for (path, intervals) in &record.paths {
            steps.insert(path.clone(), versions.reverting(path, intervals, since)?);
        }
        drop(versions);
        drop(recording);
        let mut diff = Diff { left_out: filter.apply(&mut steps, &run.tree), ..Diff::default() };
        for (path, mut steps) in steps {
            steps.retain(|step| step.is_mixed || !is_unchanged(step.base.as_ref(), step.target.as_ref()));
            let (Some(Step { base: left, .. }), Some(Step { target: found, .. })) = (steps.first(), steps.last())
            else {
                continue;
            };
            let is_unbroken = steps
                .windows(2)
                .all(|pair| matches!(pair, [later, earlier] if is_same(later.target.as_ref(), earlier.base.as_ref())));
            let mut old = found.clone();
            if !is_unbroken || steps.iter().any(|step| step.is_mixed) {
                match carry(left.clone(), &steps, Policy::default()) {
                    reverted if reverted.conflict.is_none() => old = reverted.result,
                    _ => diff
                        .notes
                        .push(format!("{} includes changes that others made during the run", quote("", &path))),
                }
            }
            diff.add(Change::new(&path, old, left.clone()));
        }
        diff.find_renames();
        Ok(diff)
    }

    /// What the branch of a tree has changed since its last merge.
    pub fn of_branch(tree: &Tree, filter: &Filter) -> Result<Diff> {
        let Some(branch) = &tree.branch else { return Ok(Diff::default()) };
        let mut steps = of_branch(branch, &branch.state().journal.record, false)?.steps;
        let mut diff = Diff { left_out: filter.apply(&mut steps, tree), ..Diff::default() };
        for (path, steps) in steps {
            steps.into_iter().for_each(|step| diff.add(Change::new(&path, step.base, step.target)));
        }
        diff.find_renames();
        Ok(diff)
    }

    fn add(&mut self, change: Change) {
        if !is_unchanged(change.old.as_ref(), change.new.as_ref()) {
            self.changes.push(change);
        }
    }

    /// Pairs the deleted and added files that have the same content and time.
    fn find_renames(&mut self) {
        let key = |file: &File| file.size().filter(|size| *size > 0).map(|size| (size, file.version.mtime));
        let mut deleted = HashMap::<_, Vec<_>>::new();
        for change in self.changes.iter().filter(|change| change.new.is_none()) {
            if let Some((key, old)) = change.old.as_ref().and_then(|old| Some((key(old)?, old))) {
                deleted.entry(key).or_default().push((change.path.clone(), old.clone()));
            }
        }
        let mut moved = std::collections::HashSet::new();
        for change in self.changes.iter_mut().filter(|change| change.old.is_none()) {
            let Some((new, candidates)) = change.new.as_ref().and_then(|new| Some((new, deleted.get_mut(&key(new)?)?)))
            else {
                continue;
            };
            let blob = |file: &File| file.version.stored().map(|stored| stored.blob);
            let by_blob = candidates.iter().position(|(_, old)| blob(old) == blob(new));
            // Files from an archive share their time, so only the first few are compared.
            if let Some(at) =
                by_blob.or_else(|| candidates.iter().take(8).position(|(_, old)| old.is_unchanged_content(new)))
            {
                let (path, old) = candidates.remove(at);
                moved.insert(path.clone());
                change.old_path = Some(path);
                change.old = Some(old);
            }
        }
        self.changes.retain(|change| change.new.is_some() || !moved.contains(&change.path));
    }

    /// Writes a patch in git's format, and returns the paths that it cannot carry, each with the reason.
    pub fn write_patch(&self, out: &mut dyn Write, with_binary: bool) -> io::Result<Vec<(PathBuf, &'static str)>> {
        let mut omitted = Vec::new();
        let (deletions, others): (Vec<_>, Vec<_>) = self.changes.iter().partition(|change| change.new.is_none());
        for change in deletions.into_iter().chain(others) {
            if let Some(what) = change.write(out, with_binary)? {
                let verb = match change.status() {
                    ChangeStatus::Added => "added",
                    ChangeStatus::Deleted => "deleted",
                    _ => "changed",
                };
                writeln!(out, "# {verb} {what}: {}", quote("", &change.path))?;
                omitted.push((reported(&change.path), what));
            }
        }
        Ok(omitted)
    }
}
