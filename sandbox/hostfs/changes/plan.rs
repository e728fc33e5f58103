//! [`Plan`]: what becomes of all paths together. It keeps the tree whole, and is verified before it is applied.

use std::collections::{BTreeMap, BTreeSet};

use nexus_history::rules::Files;
use nexus_history::rules::path::{entries_within, join, lineage, reported};
use nexus_history::rules::undo::{Policy, carry};
use nexus_history::rules::units::{self, Unit};
use nexus_history::rules::verify::{States, Violation};
use nexus_history::{ConflictKind, Side};
use nexus_kernel::Result;
use nexus_kernel::util::cold::ColdCollect;
use nexus_services::UndoNote;

use super::file::{File, is_dir};
use super::overlay::{Overlay, State};
use super::steps::{Changes, Units, base_of};
use crate::disk::{FileNumber, split};
use crate::record::Version;
use crate::tree::Tree;

pub(crate) type Outcome = nexus_history::rules::undo::Outcome<File>;

/// Says whether a program has a file open.
pub(crate) type IsOpen<'a> = dyn Fn(FileNumber) -> bool + 'a;

pub(crate) struct Plan<'a> {
    pub tree: &'a Tree,
    pub changes: &'a Changes,
    pub units: &'a Units,
    pub policy: Policy,
    pub outcomes: BTreeMap<Vec<u8>, Outcome>,
    pub notes: Vec<UndoNote>,
}

impl<'a> Plan<'a> {
    /// Plans each path by itself.
    pub(super) fn new(tree: &'a Tree, changes: &'a Changes, units: &'a Units, policy: Policy) -> Result<Plan<'a>> {
        let mut plan = Plan { tree, changes, units, policy, outcomes: BTreeMap::new(), notes: Vec::new() };
        for (path, steps) in &changes.steps {
            plan.outcomes.insert(path.clone(), carry(File::now(tree, path)?, steps, policy));
        }
        Ok(plan)
    }

    /// The paths that change, parents first.
    pub(super) fn changed(&self) -> impl DoubleEndedIterator<Item = (&Vec<u8>, &Outcome)> {
        self.outcomes.iter().filter(|(_, outcome)| outcome.is_change())
    }

    /// The tree as the plan would leave it, before any directory moves as a whole.
    pub(super) fn result(&self) -> Overlay<'_, Outcome> {
        Overlay { paths: &self.outcomes, file: |outcome| outcome.result.as_ref(), lower: Some(self.tree) }
    }

    /// Returns where a path is once the directories have moved.
    pub(super) fn final_path(&self, path: &[u8]) -> Vec<u8> {
        self.changes.moves.iter().find_map(|moved| moved.apply(path)).unwrap_or_else(|| path.to_vec())
    }

    /// The outcome of a path, which need not have any steps.
    pub(super) fn at(&mut self, path: &[u8]) -> Result<&mut Outcome> {
        let now = if self.outcomes.contains_key(path) { None } else { File::now(self.tree, path)? };
        Ok(self.outcomes.entry(path.to_vec()).or_insert_with(|| Outcome::unchanged(now)))
    }

    pub(super) fn note(&mut self, path: &[u8], text: String) {
        self.notes.push(UndoNote { path: reported(&self.final_path(path)), text });
    }

    /// Leaves a path as it is, and so the file that would have moved there.
    pub(super) fn hold(&mut self, path: &[u8]) {
        let source = self.outcomes.get(path).and_then(|outcome| outcome.moved_from.clone());
        for path in source.as_deref().into_iter().chain([path]) {
            if let Some(outcome) = self.outcomes.get_mut(path) {
                outcome.hold();
            }
        }
    }

    pub(super) fn report(&mut self, path: &[u8], kind: ConflictKind) -> Result<()> {
        let policy = self.policy;
        self.at(path).map(|outcome| outcome.report(kind, policy))
    }

    /// Leaves a path as it is, as a conflict that the other side cannot win.
    pub(super) fn refuse(&mut self, path: &[u8], kind: ConflictKind) -> Result<()> {
        self.hold(path);
        self.report(path, kind)?;
        self.at(path)?.is_resolved &= !self.policy.takes_theirs();
        Ok(())
    }

    /// The paths of a unit that have an outcome.
    pub(super) fn paths_of(&self, unit: &Unit) -> Vec<Vec<u8>> {
        unit.tops().iter().flat_map(|top| entries_within(&self.outcomes, top)).map(|(path, _)| path.clone()).collect()
    }

    /// Plans a regular file with the owner and the access of its directory, unless it replaces one. Returns `false` if
    /// something is in the way.
    pub(super) fn put(&mut self, path: &[u8], make: impl FnOnce(&Version) -> File) -> Result<bool> {
        if is_dir(&self.at(path)?.result) || !self.add_directories(path)? {
            return Ok(false);
        }
        let Some(dir) = self.at(split(path).0)?.result.clone() else { return Ok(false) };
        let outcome = self.at(path)?;
        let like = outcome.now.as_ref().filter(|now| now.size().is_some()).map(|now| now.version.clone());
        let like = like.unwrap_or(Version { mode: dir.version.mode & 0o666, xattrs: Vec::new(), ..dir.version });
        outcome.set(Some(make(&like)));
        Ok(true)
    }

    /// Plans the removal of all that the tree has below a directory.
    pub(super) fn remove_below(&mut self, dir: &[u8]) -> Result<()> {
        for rest in self.tree.descendants(dir)? {
            self.at(&join(dir, &rest))?.set(None);
        }
        Ok(())
    }

    /// Plans the missing directories above a path. Returns `false` if a file is in the way.
    fn add_directories(&mut self, path: &[u8]) -> Result<bool> {
        let mut above = None;
        for dir in lineage(split(path).0) {
            let outcome = self.at(dir)?;
            if outcome.result.is_none() {
                outcome.result = outcome.now.clone().filter(File::is_dir).or(above);
            }
            above = outcome.result.clone();
            if !is_dir(&above) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The directories that the plan removes or replaces, innermost first.
    pub(super) fn removed_directories(&self) -> Vec<Vec<u8>> {
        let removed =
            self.outcomes.iter().rev().filter(|(_, outcome)| is_dir(&outcome.now) && !is_dir(&outcome.result));
        removed.map(|(dir, _)| dir.clone()).collect()
    }

    /// Makes sure that each file of the result has its directory.
    pub(super) fn keep_tree_whole(&mut self) -> Result<()> {
        // Each refusal can cause others, and none is taken back.
        while self.keep_orphans()? | self.keep_directories()? {}
        Ok(())
    }

    /// Keeps the directories in which something stays.
    fn keep_directories(&mut self) -> Result<bool> {
        let mut has_refused = false;
        for dir in self.removed_directories() {
            let stays = |path: &Vec<u8>| {
                self.outcomes.get(path).is_none_or(|entry| entry.result.is_some())
                    && self.changes.moves.iter().all(|moved| moved.from != *path)
            };
            if self.tree.paths_in(&dir)?.iter().any(stays) {
                let is_replaced = self.at(&dir)?.result.is_some();
                self.refuse(
                    &dir,
                    if is_replaced { ConflictKind::FileAndDirectory } else { ConflictKind::ChangedAndDeleted },
                )?;
                has_refused = true;
            }
        }
        Ok(has_refused)
    }

    /// Drops the new files whose directory others have removed.
    fn keep_orphans(&mut self) -> Result<bool> {
        let added = self.outcomes.iter().filter(|(_, outcome)| outcome.now.is_none() && outcome.result.is_some());
        let mut has_refused = false;
        for path in added.map(|(path, _)| path.clone()).collect::<Vec<_>>() {
            let (dir, _) = split(&path);
            let steps = self.changes.of(dir);
            let parent = self.at(dir)?;
            if is_dir(&parent.result) {
                continue;
            }
            // The run made the directory, and others put the file there.
            let is_of_run =
                !steps.is_empty() && parent.conflict.is_none() && (base_of(steps).is_none() || is_dir(&parent.now));
            if self.policy.prefer == Some(Side::Theirs) {
                self.clear_way_to(dir)?;
            }
            if !(is_of_run || self.policy.takes_theirs()) || !self.add_directories(&path)? {
                self.refuse(&path, ConflictKind::ChangedAndDeleted)?;
                has_refused = true;
            } else if self.policy.prefer.is_some() {
                self.report(&path, ConflictKind::ChangedAndDeleted)?;
            }
        }
        Ok(has_refused)
    }

    /// Plans the removal of a file that others have put in the place of a directory, or of one above it.
    fn clear_way_to(&mut self, dir: &[u8]) -> Result<()> {
        for path in lineage(dir) {
            let is_file = self.at(path)?.result.as_ref().is_some_and(|file| !file.is_dir());
            if is_file && self.changes.of(path).is_empty() && !units::has_journal(self.tree, path)? {
                self.at(path)?.set(None);
                self.report(path, ConflictKind::FileAndDirectory)?;
            }
        }
        Ok(())
    }

    /// Returns the units that the plan would damage. Files may come from the targets of the steps, or from `states`.
    pub(super) fn verify(&self, states: &[State]) -> Result<Vec<Violation>> {
        let changed: Vec<_> = self.changed().map(|(path, _)| path.clone()).collect();
        // A journal without steps is the tree's own, and was never beside the targets.
        let journals = changed.iter().flat_map(|path| units::database_files(path).skip(1));
        let foreign =
            journals.filter(|journal| self.units.of(journal).is_some() && self.changes.of(journal).is_empty());
        let foreign: State = foreign.map(|journal| (journal, None)).collect();
        let targets = self.changes.targets(self.tree);
        let mut sources = vec![Overlay::of(&foreign, Some(&targets))];
        sources.extend(states.iter().map(|state| Overlay::of(state, None)));
        let sources: Vec<_> = sources.iter().map(|source| source as &dyn Files).collect();
        States { before: self.tree, after: &self.result(), sources: &sources }.verify(&mut changed.into_iter())
    }

    /// Returns a database that the plan would change under a program.
    pub(super) fn open_database(&self, is_open: &IsOpen<'_>) -> Result<Option<Vec<u8>>> {
        let existing = self.changed().filter(|(path, outcome)| outcome.now.is_some() || units::is_journal(path));
        for main in existing.map(|(path, _)| units::stem(path)).cold_collect::<BTreeSet<_>>() {
            if let Some(now) = self.tree.status(main)?.filter(|now| now.is_regular())
                && units::may_be_database(main, now.inode.size)
                && (self.units.0.contains_key(main) || units::is_database(self.tree, main) == Ok(true))
                && is_open(now.number)
            {
                return Ok(Some(main.to_vec()));
            }
        }
        Ok(None)
    }
}
