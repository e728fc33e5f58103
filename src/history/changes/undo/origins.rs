//! Has the planner decide the paths whose changes the agent did not simply write: what git has checked out, and what
//! builds have generated.
//!
//! The intervals have been reverted by inode at this point, since only that follows renames and hard links. Git and builds
//! replace their files all the time, so for these, the versions of each *path* count.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus_kernel::Result;
use nexus_kernel::model::{FileKind, Inode};

use super::intervals::{Authors, Boundary};
use super::scratch::{Scratch, Source};
use super::three_way::Outcome;
use crate::changes::delta::{Change, Delta, Purpose};
use crate::changes::tree::Tree;
use crate::changes::view::{FoundFile, View};
use crate::rules::attributes::Attributes;
use crate::rules::git::checkouts::{AddedEntries, Checkouts};
use crate::rules::git::refs::HEAD_LOG;
use crate::rules::git::reftable;
use crate::rules::git::work_tree::WorkTree;
use crate::rules::undo::{self, Doubt, Generated, Policy, Step, Version, is_dir, is_same};
use crate::rules::{FileStat, path};

/// A file of a snapshot, or new bytes with its attributes.
#[derive(Clone)]
struct SnapshotFile {
    view: View,
    file: FoundFile,
    attributes: Attributes,
    bytes: Option<Arc<[u8]>>,
}

impl SnapshotFile {
    fn at(view: &View, path: &[u8]) -> Result<Option<SnapshotFile>> {
        let Some(file) = view.find(view.root, path)? else { return Ok(None) };
        let attributes = view.version(&file).attributes()?;
        Ok(Some(SnapshotFile { view: view.clone(), file, attributes, bytes: None }))
    }

    fn source(&self) -> Source<'_> {
        let Attributes { mode, uid, gid, .. } = self.attributes;
        let file = FoundFile { inode: Inode { mode, uid, gid, ..self.file.inode }, ..self.file };
        match &self.bytes {
            Some(bytes) => Source::Edited(&self.view, file, bytes),
            None => Source::File(&self.view, file),
        }
    }
}

impl Version for SnapshotFile {
    fn stat(&self) -> FileStat {
        let Inode { kind, size, mtime, .. } = self.file.inode;
        let size_bytes = self.bytes.as_ref().map_or(size, |bytes| bytes.len() as u64);
        FileStat { kind, size_bytes: if kind == FileKind::Regular { size_bytes } else { 0 }, mtime }
    }

    fn attributes(&self) -> Attributes {
        self.attributes.clone()
    }

    fn has_same_content(&self, other: &SnapshotFile) -> bool {
        match (&self.bytes, &other.bytes) {
            (None, None) => self.view.version(&self.file).has_same_content(other.view.version(&other.file)) == Ok(true),
            (Some(bytes), _) => {
                other.kind() == self.kind() && other.bytes(bytes.len() as u64).as_deref() == Some(bytes)
            }
            (None, Some(_)) => other.has_same_content(self),
        }
    }

    fn bytes(&self, max_bytes: u64) -> Option<Vec<u8>> {
        match (self.kind(), &self.bytes) {
            _ if self.stat().size_bytes > max_bytes => None,
            (_, Some(bytes)) => Some(bytes.to_vec()),
            (FileKind::Regular, None) => self.view.read(self.file.ino, 0, self.file.inode.size).ok(),
            (FileKind::Symlink, None) => self.view.link_target(self.file.ino).ok().map(|target| target.to_vec()),
            _ => None,
        }
    }

    fn with_attributes(&self, attributes: Attributes) -> SnapshotFile {
        SnapshotFile { attributes, ..self.clone() }
    }

    fn with_bytes(&self, bytes: Vec<u8>) -> SnapshotFile {
        SnapshotFile { bytes: Some(bytes.into()), ..self.clone() }
    }
}

/// The intervals of a run.
pub(crate) struct Intervals<'a> {
    pub boundaries: &'a [Boundary],
    pub authors: &'a [Authors],
}

impl Intervals<'_> {
    /// Returns the steps of a path, newest first.
    fn steps(&self, path: &[u8]) -> Result<Vec<Step<SnapshotFile>>> {
        let mut steps = Vec::new();
        for (point, (ends, authors)) in self.boundaries.windows(2).zip(self.authors).enumerate().rev() {
            let [from, to] = ends else { continue };
            let step = Step::new(SnapshotFile::at(&to.view, path)?, SnapshotFile::at(&from.view, path)?);
            let inodes: Vec<_> = step.base.iter().chain(&step.target).map(|side| side.file.ino).collect();
            if inodes.iter().any(|ino| authors.agent.inodes.contains(ino)) {
                let is_mixed = inodes.iter().any(|ino| authors.others.inodes.contains(ino));
                steps.push(Step { doubt: is_mixed.then_some(Doubt::Mixed), point: point as u32, ..step });
            }
        }
        Ok(steps)
    }

    /// Reads what the agent has checked out. `dirs` are the directories in which it has changed something.
    pub(super) fn checkouts<'d>(
        &self,
        now: &View,
        dirs: impl Iterator<Item = &'d [u8]>,
        are_pinned: bool,
    ) -> Result<Vec<Checkouts>> {
        let mut all = Vec::new();
        for place in work_trees(now, dirs) {
            let mut entries = AddedEntries::default();
            let mut steps = self.steps(&path::join(&place.git_dir, HEAD_LOG))?;
            steps.extend(self.steps(&path::join(&place.git_dir, reftable::LIST))?);
            for step in steps.iter().filter(|step| step.doubt.is_none()) {
                let text = |side: &Option<SnapshotFile>| {
                    side.as_ref().map_or(Ok(Vec::new()), |file| place.head_log(&file.view))
                };
                // One that is too large is reported with the rest of its repository.
                if let (Ok(found), Ok(left)) = (text(&step.target), text(&step.base)) {
                    entries.add(&found, &left, step.point);
                }
            }
            all.extend(Checkouts::read(now, place, &entries, are_pinned));
        }
        Ok(all)
    }
}

/// Returns the working trees whose directories of reflogs are among `dirs`.
pub(super) fn work_trees<'d>(now: &View, dirs: impl Iterator<Item = &'d [u8]>) -> Vec<WorkTree> {
    let has_logs = |name: &[u8]| name == b"logs" || name == reftable::DIR;
    let git_dirs = dirs.filter_map(|dir| path::ancestors(dir).next().filter(|(_, name)| has_logs(name)));
    let mut found: Vec<_> = git_dirs.filter_map(|(git_dir, _)| WorkTree::of_git_dir(now, git_dir)).collect();
    found.sort();
    found.dedup();
    found
}

/// Corrects the result of an undo in its hidden branch.
pub(crate) struct Corrections<'a> {
    pub intervals: Intervals<'a>,
    pub scratch: &'a Scratch<'a>,
    /// What the branch started from.
    pub before: &'a Tree,
    pub outcome: &'a mut Outcome,
}

impl Corrections<'_> {
    /// Plans the files of the checkouts whose commits stay again, as far as the undo has changed or kept them.
    pub(super) fn keep_checked_out(&mut self, checkouts: &Checkouts) -> Result<()> {
        let (before, result) = (&self.before.view, &self.scratch.view);
        let is_concerned = |path: &[u8]| match (SnapshotFile::at(before, path), SnapshotFile::at(result, path)) {
            (Ok(old), Ok(new)) => self.outcome.kept.contains(path) || !is_same(old.as_ref(), new.as_ref()),
            _ => true,
        };
        let mut planned = BTreeMap::new();
        let mut kept = 0;
        for (path, updates) in checkouts.staying(before, result, &is_concerned) {
            let mut steps = self.intervals.steps(&path)?;
            kept += usize::from(undo::keep_updates(&mut steps, &updates));
            let now = SnapshotFile::at(before, &path)?;
            planned.insert(path, undo::carry(now, &steps, Policy::default()));
        }
        if kept > 0 {
            self.outcome.notes.insert((checkouts.place.top.clone(), checkouts.note(kept)));
        }
        self.apply(&planned)?;
        checkouts.unstage_reversal(before, &self.scratch.draft(result.root))
    }

    /// Plans the generated files again that are not as the agent found them, since they may have been merged.
    pub(super) fn keep_rebuilt(&mut self, start: &View, generated: &mut Generated) -> Result<()> {
        let after = Tree::new(self.scratch.view.clone(), self.before.filter.clone())?;
        let mut planned = BTreeMap::new();
        for change in Delta::new(self.before, &after, self.scratch.changed_inodes()?, Purpose::Restore)?.changes {
            let Change::Paired(pair) = change else { continue };
            let path = &pair.new.path;
            if pair.moved || !pair.modified || pair.new.is_dir() || !generated.contains(path) {
                continue;
            }
            if !is_same(SnapshotFile::at(start, path)?.as_ref(), SnapshotFile::at(&after.view, path)?.as_ref()) {
                let now = SnapshotFile::at(&self.before.view, path)?;
                planned.insert(path.clone(), undo::carry_generated(now, &self.intervals.steps(path)?));
            }
        }
        self.apply(&planned)
    }

    fn apply(&mut self, planned: &BTreeMap<Vec<u8>, undo::Outcome<SnapshotFile>>) -> Result<()> {
        let scratch = self.scratch;
        let root = scratch.view.root;
        // A directory can go only after its entries, and must come back before them.
        for (path, outcome) in planned.iter().rev() {
            let current = SnapshotFile::at(&scratch.view, path)?;
            if outcome.result.is_none() || is_dir(&current) != is_dir(&outcome.result) {
                scratch.remove(root, path)?;
            }
        }
        for (path, outcome) in planned {
            let current = SnapshotFile::at(&scratch.view, path)?;
            let is_in_place = match &outcome.result {
                None => current.is_none(),
                Some(file) if file.is_dir() && is_dir(&current) || is_same(current.as_ref(), Some(file)) => true,
                Some(file) => scratch.put(root, path, file.source())?,
            };
            if outcome.is_blocked() || !is_in_place {
                self.outcome.kept.insert(path.clone());
            } else {
                self.outcome.kept.remove(path);
            }
        }
        Ok(())
    }
}
