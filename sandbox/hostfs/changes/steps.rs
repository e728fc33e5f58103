//! [`Changes`]: the steps of each path that an undo or merge carries over, and how a branch's record becomes them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use nexus_history::rules::Files;
use nexus_history::rules::path::lineage;
pub(crate) use nexus_history::rules::undo::{Doubt, base_of, target_of};
use nexus_history::rules::units::{self, Unit, UnitKind};
use nexus_kernel::{Result, Timestamp};

use super::file::{File, Source, is_dir};
use super::overlay::Overlay;
use crate::branch::Branch;
use crate::disk::{DirectoryId, split};
use crate::record::{Record, Renamed};

pub(crate) type Step = nexus_history::rules::undo::Step<File>;

/// The steps of each path, in the order in which they are taken.
pub(crate) type Steps = BTreeMap<Vec<u8>, Vec<Step>>;

#[derive(Default)]
pub(crate) struct Changes {
    pub steps: Steps,
    /// The files that the steps of one path remove and those of another add.
    pub renames: Vec<Renamed>,
    /// The directories that move as a whole, after the steps of the paths in them.
    pub moves: Vec<Renamed>,
    /// When the run or branch began.
    pub started: Timestamp,
    /// What the host had at some paths then.
    pub directories: Arc<HashMap<Vec<u8>, DirectoryId>>,
    /// In the undo of one step, the paths at which later steps have added a file.
    pub added_later: HashSet<Vec<u8>>,
}

impl Changes {
    pub(super) fn of_record(record: &Record) -> Changes {
        Changes { started: record.started, directories: record.directories.clone(), ..Changes::default() }
    }

    /// Returns a step for each path that a branch has recorded: from its last merge, or `again` from the start.
    pub(super) fn of_branch(branch: &Branch, record: &Record, again: bool) -> Result<Changes> {
        let mut changes = Changes::of_record(record);
        for (path, bases) in &record.paths {
            let Some(interval) = (if again { bases.first() } else { bases.last() }) else { continue };
            let mut base = interval.found.as_ref().map(|found| File::recorded(&branch.store, record, found));
            let mut target = File::in_root(&branch.files, path)?;
            // A scaffold has no attributes of its own.
            let is_scaffold = is_dir(&target) && bases.iter().all(|one| one.is_open && one.found.is_some());
            if !record.whiteouts.contains(path) && (is_scaffold || target.is_none() && bases.len() == 1) {
                target = base.clone();
            }
            let number = target.as_ref().and_then(File::number);
            let copy = bases.first().filter(|first| !first.is_open).and_then(|first| first.left.as_ref()?.stored());
            let is_in_place = number.is_some()
                && (copy.map(|copy| copy.number) == number || base.as_ref().and_then(File::number) == number);
            if let Some(old) = base.as_mut().filter(|old| matches!(old.source, Source::None)) {
                if old.digest.is_some() {
                    old.source = Source::Live { root: branch.lower.root(path).clone(), path: path.clone() };
                } else if let Some(new) = target.as_mut().filter(|new| is_in_place && new.stat() == old.stat()) {
                    // Nothing is known of the content, and a change would have given the file another time.
                    new.version.content = old.version.content.clone();
                }
            }
            // Release 0.2.0 did not mark such bases.
            let is_newer = |old: &File| !old.is_dir() && old.version.mtime > record.started;
            let is_unmarked =
                !record.has_start && record.started != Timestamp::default() && (again || bases.len() == 1);
            let is_late = interval.is_mixed || is_unmarked && base.as_ref().is_some_and(is_newer);
            let doubt = is_late.then_some(Doubt::LateBase);
            changes.steps.insert(path.clone(), vec![Step { doubt, is_in_place, ..Step::new(base, target) }]);
            changes.renames.extend(record.origin(path).map(|origin| Renamed::new(&origin, path)));
        }
        Ok(changes)
    }

    pub(super) fn of(&self, path: &[u8]) -> &[Step] {
        self.steps.get(path).map_or(&[], Vec::as_slice)
    }

    /// The state that the steps start from. `lower` has the other paths.
    pub(super) fn bases<'a>(&'a self, lower: &'a dyn Files) -> Overlay<'a, Vec<Step>> {
        Overlay { paths: &self.steps, file: |steps| base_of(steps), lower: Some(lower) }
    }

    /// The state that the steps lead to. `lower` has the other paths.
    pub(super) fn targets<'a>(&'a self, lower: &'a dyn Files) -> Overlay<'a, Vec<Step>> {
        Overlay { paths: &self.steps, file: |steps| target_of(steps), lower: Some(lower) }
    }

    /// Returns the outermost units that have steps. Any file with a journal counts as a database here.
    pub(super) fn units(&self, now: &dyn Files) -> Result<Units> {
        let sides: [&dyn Files; 3] = [now, &self.bases(now), &self.targets(now)];
        let mut found = Units::default();
        let mut plain_dirs = std::collections::HashSet::new();
        'paths: for (path, steps) in &self.steps {
            if found.of(path).is_some() {
                continue;
            }
            let has_dir = steps.iter().any(|step| is_dir(&step.base) || is_dir(&step.target));
            for dir in lineage(if has_dir { path } else { split(path).0 }) {
                if !plain_dirs.insert(dir) {
                    continue;
                }
                for side in sides {
                    if let Some(kind) = units::repository_at(side, dir)? {
                        found.add(UnitKind::Repository(kind), dir);
                        continue 'paths;
                    }
                }
            }
            let main = units::stem(path);
            let is_file = |step: &Step| step.base.iter().chain(&step.target).any(|file| file.size().is_some());
            let has_main = self.of(main).iter().any(is_file) || main != path && now.size_of(main)?.is_some();
            if !has_dir && has_main && (main != path || units::has_journal(now, main)?) {
                found.add(UnitKind::Database, main);
            }
        }
        Ok(found)
    }
}

/// Units by their paths.
#[derive(Default)]
pub(crate) struct Units(pub BTreeMap<Vec<u8>, Unit>);

impl Units {
    fn add(&mut self, kind: UnitKind, path: &[u8]) {
        self.0.insert(path.to_vec(), Unit { kind, path: path.to_vec() });
    }

    /// Returns the unit that a path belongs to.
    pub(super) fn of(&self, path: &[u8]) -> Option<&Unit> {
        let is_database = |unit: &&Unit| unit.kind == UnitKind::Database;
        let repository = lineage(path).into_iter().find_map(|dir| self.0.get(dir).filter(|unit| !is_database(unit)));
        repository.or_else(|| self.0.get(units::stem(path)).filter(is_database))
    }
}
