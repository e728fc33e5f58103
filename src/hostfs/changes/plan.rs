//! [`Plan`]: what becomes of all paths together. It keeps the tree whole, and units on one side.

use std::collections::{BTreeMap, BTreeSet};

use nexus_history::plain::{ancestors, is_within, join};
use nexus_history::units::{DATABASE, OTHER_REPOSITORIES, is_journal, may_be_database, stem};
use nexus_history::{ConflictKind, Side};
use nexus_kernel::Result;
use nexus_services::UndoNote;

use super::file::{File, Source};
use super::git;
use super::steps::Steps;
use super::three_way::{Outcome, Policy, carry};
use crate::disk::{FileNumber, split};
use crate::tree::Tree;

const SQLITE_HEADER: &[u8] = b"SQLite format 3\0";

/// Says whether a program has a file open.
pub type IsOpen<'a> = dyn Fn(FileNumber) -> bool + 'a;

pub struct Plan<'a> {
    pub tree: &'a Tree,
    pub steps: &'a Steps,
    pub policy: Policy,
    pub outcomes: BTreeMap<Vec<u8>, Outcome>,
    pub notes: Vec<UndoNote>,
}

impl<'a> Plan<'a> {
    pub fn new(tree: &'a Tree, steps: &'a Steps, policy: Policy) -> Result<Plan<'a>> {
        let mut plan = Plan { tree, steps, policy, outcomes: BTreeMap::new(), notes: Vec::new() };
        for (path, steps) in steps {
            plan.outcomes.insert(path.clone(), carry(File::now(tree, path)?, steps, policy));
        }
        let mut units = plan.units()?;
        units.extend(git::plan(&mut plan)?);
        // Each refusal can cause others, and none is taken back.
        while plan.keep_directories()? | plan.keep_orphans()? | plan.keep_units(&units) {}
        Ok(plan)
    }

    /// The paths that change, parents first.
    pub fn changes(&self) -> impl DoubleEndedIterator<Item = (&Vec<u8>, &Outcome)> {
        self.outcomes.iter().filter(|(_, outcome)| outcome.is_change())
    }

    pub fn note(&mut self, path: &[u8], text: String) {
        self.notes.push(UndoNote { path: nexus_history::plain::reported(path), text });
    }

    /// Leaves a path as it is. Returns whether that is news.
    pub fn refuse(&mut self, path: &[u8], kind: ConflictKind) -> bool {
        let changing = self.outcomes.get_mut(path).filter(|outcome| outcome.is_change());
        changing.map(|outcome| outcome.refuse(kind, self.policy)).is_some()
    }

    /// The paths at and below a directory that have an outcome.
    pub fn within(&self, dir: &[u8]) -> Vec<Vec<u8>> {
        let alike = self.outcomes.range(dir.to_vec()..).map(|(path, _)| path).take_while(|path| path.starts_with(dir));
        alike.filter(|path| is_within(path, dir)).cloned().collect()
    }

    /// Keeps the directories in which something stays.
    fn keep_directories(&mut self) -> Result<bool> {
        let is_removed = |outcome: &Outcome| {
            outcome.now.as_ref().is_some_and(File::is_dir) && !outcome.result.as_ref().is_some_and(File::is_dir)
        };
        let removed: Vec<_> =
            self.outcomes.iter().rev().filter(|(_, outcome)| is_removed(outcome)).map(|(dir, _)| dir.clone()).collect();
        let mut has_refused = false;
        for dir in removed {
            let stays = |name: &[u8]| self.outcomes.get(&join(&dir, name)).is_none_or(|entry| entry.result.is_some());
            if self.tree.list(&dir)?.iter().any(|entry| stays(&entry.name)) {
                has_refused |= self.refuse(&dir, ConflictKind::ChangedAndDeleted);
            }
        }
        Ok(has_refused)
    }

    /// Drops the new files whose directory is gone.
    fn keep_orphans(&mut self) -> Result<bool> {
        let is_new = |outcome: &Outcome| outcome.now.is_none() && outcome.result.is_some();
        let added: Vec<_> =
            self.outcomes.iter().filter(|(_, outcome)| is_new(outcome)).map(|(path, _)| path.clone()).collect();
        let mut has_refused = false;
        for path in added {
            let (dir, _) = split(&path);
            let has_directory = match self.outcomes.get(dir) {
                Some(outcome) => outcome.result.as_ref().is_some_and(File::is_dir),
                None => self.tree.status(dir)?.is_some_and(|status| status.is_dir()),
            };
            let may_create = self.policy.prefer == Some(Side::Theirs) && self.add_directories(&path)?;
            has_refused |= !has_directory && !may_create && self.refuse(&path, ConflictKind::ChangedAndDeleted);
        }
        Ok(has_refused)
    }

    /// Plans the missing directories above a path. Returns `false` if a file is in the way.
    pub fn add_directories(&mut self, path: &[u8]) -> Result<bool> {
        let mut dirs: Vec<_> = ancestors(path).map(|(dir, _)| dir).collect();
        let mut above = None;
        while let Some(dir) = dirs.pop() {
            if !self.outcomes.contains_key(dir) {
                self.outcomes.insert(dir.to_vec(), Outcome::unchanged(File::now(self.tree, dir)?));
            }
            let Some(outcome) = self.outcomes.get_mut(dir) else { continue };
            if outcome.result.is_none() {
                outcome.result = outcome.now.clone().filter(File::is_dir).or(above);
            }
            above = outcome.result.clone();
            if !above.as_ref().is_some_and(File::is_dir) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Leaves a unit alone as a whole if any part of it conflicts.
    fn keep_units(&mut self, units: &[Vec<Vec<u8>>]) -> bool {
        let mut has_refused = false;
        for unit in units {
            let mut outcomes = unit.iter().filter_map(|path| self.outcomes.get(path));
            let is_mixed = |outcome: &Outcome| {
                outcome.is_combined || outcome.conflict.is_some() && self.policy.prefer != Some(Side::Theirs)
            };
            if outcomes.any(is_mixed) {
                unit.iter().for_each(|path| has_refused |= self.refuse(path, ConflictKind::BothChanged));
            }
        }
        has_refused
    }

    /// Returns the paths of each database, and of each repository that is not undone by its meaning.
    fn units(&mut self) -> Result<Vec<Vec<Vec<u8>>>> {
        let is_opaque = |dir: &&[u8]| OTHER_REPOSITORIES.contains(&split(dir).1) || dir.ends_with(b".git/reftable");
        let repositories: BTreeSet<_> =
            self.steps.keys().filter_map(|path| ancestors(path).map(|(dir, _)| dir).filter(is_opaque).last()).collect();
        let mut units: Vec<_> = repositories.into_iter().map(|dir| self.within(dir)).collect();
        for database in self.databases() {
            let files: Vec<_> = DATABASE.iter().map(|suffix| [&database, suffix.as_bytes()].concat()).collect();
            for path in &files {
                let now = File::now(self.tree, path)?;
                // The shared memory and an empty journal hold nothing, and readers leave them behind.
                let is_idle = is_journal(path)
                    && (path.ends_with(b"-shm") || now.as_ref().is_none_or(|now| now.size() == Some(0)));
                let outcome = self.outcomes.entry(path.clone()).or_insert_with(|| Outcome::unchanged(now));
                let last_target = self.steps.get(path).and_then(|steps| steps.last()).map(|step| step.target.clone());
                match last_target {
                    Some(target)
                        if is_idle
                            && outcome.conflict.is_some()
                            && (path.ends_with(b"-shm") || target.as_ref().is_none_or(|old| old.size() == Some(0))) =>
                    {
                        *outcome = Outcome { taken: usize::MAX, ..Outcome::unchanged(outcome.now.take()) };
                    }
                    None if !is_idle && is_journal(path) && self.policy.prefer == Some(Side::Theirs) => {
                        outcome.result = None
                    }
                    None if !is_idle && is_journal(path) => outcome.refuse(ConflictKind::BothChanged, self.policy),
                    _ => {}
                }
            }
            units.push(files);
        }
        Ok(units)
    }

    /// The paths of the databases that have a step for any of their files.
    fn databases(&self) -> BTreeSet<Vec<u8>> {
        let is_database = |path: &[u8], file: &File| {
            file.size().is_some_and(|size| size > 0 && may_be_database(split(path).1, size))
                && has_sqlite_header(&file.source)
        };
        let belongs = |(path, outcome): &(&Vec<u8>, &Outcome)| {
            let has_main =
                || self.steps.contains_key(stem(path)) || matches!(self.tree.status(stem(path)), Ok(Some(_)));
            is_journal(path) && has_main()
                || outcome.now.iter().chain(&outcome.result).any(|file| is_database(path, file))
        };
        self.outcomes.iter().filter(belongs).map(|(path, _)| stem(path).to_vec()).collect()
    }

    /// Returns a database that the plan would change under a program.
    pub fn open_database(&self, is_open: &IsOpen<'_>) -> Result<Option<Vec<u8>>> {
        for database in self.databases() {
            let mut outcomes =
                DATABASE.iter().filter_map(|suffix| self.outcomes.get(&[&database, suffix.as_bytes()].concat()));
            if outcomes.any(Outcome::is_change) && self.tree.status(&database)?.is_some_and(|main| is_open(main.number))
            {
                return Ok(Some(database));
            }
        }
        Ok(None)
    }
}

fn has_sqlite_header(source: &Source) -> bool {
    let mut start = [0; SQLITE_HEADER.len()];
    source.open().is_ok_and(|mut file| std::io::Read::read_exact(&mut file, &mut start).is_ok())
        && start == SQLITE_HEADER
}
