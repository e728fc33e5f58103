//! Pairs the steps that make up a rename, so that what others did to the file moves with it.

use std::collections::{HashMap, HashSet};

use nexus_history::ConflictKind;
use nexus_history::rules::renames::{self, Unpaired};
use nexus_history::rules::undo::carry;
use nexus_kernel::Result;

use super::file::{File, is_same};
use super::plan::{Outcome, Plan};
use super::steps::{Changes, Doubt, Step, base_of, target_of};
use crate::record::Renamed;

/// A file that may be one end of a rename.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub path: &'a [u8],
    pub file: &'a File,
    /// A merely similar file may be its other end.
    pub may_differ: bool,
}

impl Unpaired for Candidate<'_> {
    fn path(&self) -> &[u8] {
        self.path
    }

    fn size_bytes(&self) -> u64 {
        self.file.size().unwrap_or(0)
    }

    fn needs_equal_content(&self) -> bool {
        !self.may_differ
    }

    fn has_same_content(&self, other: &Self) -> Result<bool> {
        Ok(self.file.is_unchanged_content(other.file))
    }

    fn read(&self) -> Result<Vec<u8>> {
        Ok(self.file.bytes(u64::MAX).unwrap_or_default())
    }
}

/// Pairs deleted files with added ones by their content.
pub(super) fn by_content<'a>(mut deleted: Vec<Candidate<'a>>, mut added: Vec<Candidate<'a>>) -> Result<Vec<Renamed>> {
    deleted.retain(|one| one.size_bytes() > 0);
    added.retain(|one| one.size_bytes() > 0);
    Ok(renames::find(deleted, added)?.iter().map(|found| Renamed::new(found.old.path, found.new.path)).collect())
}

impl Changes {
    /// Keeps the renames whose old path ends up without a file, and whose new one gets one of that kind.
    pub(super) fn check_renames(&mut self) {
        let mut sources = HashSet::new();
        let mut destinations = HashSet::new();
        for renamed in std::mem::take(&mut self.renames) {
            let removal = self.of(&renamed.from).last().filter(|last| last.target.is_none());
            let Some(old) = removal.and_then(|last| last.base.as_ref()) else { continue };
            let mut targets = self.of(&renamed.to).iter().filter_map(|step| step.target.as_ref());
            if renamed.from != renamed.to
                && targets.any(|new| new.version.kind() == old.version.kind())
                && sources.insert(renamed.from.clone())
                && destinations.insert(renamed.to.clone())
            {
                self.renames.push(renamed);
            }
        }
    }

    /// Keeps the renames to paths that were free, and adds those that only the content shows, as after git or an editor has
    /// written a file anew.
    pub(super) fn find_renames(&mut self) -> Result<()> {
        let steps = &self.steps;
        self.renames.retain(|renamed| steps.get(&renamed.to).is_some_and(|steps| base_of(steps).is_none()));
        self.check_renames();
        let paired: HashSet<_> = self.renames.iter().flat_map(|renamed| [&renamed.from, &renamed.to]).collect();
        let mut deleted = Vec::new();
        let mut added = Vec::new();
        for (path, steps) in self.steps.iter().filter(|(path, _)| !paired.contains(path)) {
            match (base_of(steps), target_of(steps)) {
                (Some(file), None) => deleted.push(Candidate { path, file, may_differ: true }),
                (None, Some(file)) => added.push(Candidate { path, file, may_differ: true }),
                _ => {}
            }
        }
        let found = by_content(deleted, added)?;
        self.renames.extend(found);
        Ok(())
    }

    /// Takes each added file for the first deleted one with its content, even if there are several. That is good enough
    /// for a diff, and not for a merge.
    pub(super) fn guess_renames(&mut self) {
        let content = |file: &File| file.size().filter(|size| *size > 0).zip(file.compute_digest());
        let mut deleted = HashMap::<_, Vec<_>>::new();
        for (path, steps) in self.steps.iter().rev().filter(|(_, steps)| target_of(steps).is_none()) {
            if let Some(content) = base_of(steps).and_then(content) {
                deleted.entry(content).or_default().push(path);
            }
        }
        let sizes: HashSet<_> = deleted.keys().map(|(size, _)| Some(*size)).collect();
        for (path, steps) in self.steps.iter().filter(|(_, steps)| base_of(steps).is_none()) {
            let added = target_of(steps).filter(|file| sizes.contains(&file.size()));
            let from = added.and_then(|file| deleted.get_mut(&content(file)?)?.pop());
            self.renames.extend(from.map(|from| Renamed::new(from, path)));
        }
    }

    /// Makes the steps at and below one path those of another, after any that this has.
    pub(super) fn relocate_steps(&mut self, paths: &Renamed) {
        for (path, steps) in paths.take_from(&mut self.steps) {
            self.steps.entry(path).or_default().extend(steps);
        }
    }

    /// Lets the renames name the paths to which their steps have been relocated.
    pub(super) fn relocate_renames(&mut self, new_path: impl Fn(&[u8]) -> Option<Vec<u8>>) {
        for path in self.renames.iter_mut().flat_map(|renamed| [&mut renamed.from, &mut renamed.to]) {
            if let Some(new) = new_path(path)
                && !self.steps.contains_key(path)
            {
                *path = new;
            }
        }
    }
}

impl Plan<'_> {
    /// Plans the two paths of each rename together. Returns the renames whose file stays because its new path is taken.
    pub(super) fn follow_renames(&mut self) -> Result<Vec<Renamed>> {
        let mut blocked = Vec::new();
        for renamed in &self.changes.renames {
            let Renamed { from, to } = renamed;
            let Some((removal, earlier)) = self.changes.of(from).split_last() else { continue };
            let Some((arrival, later)) = self.changes.of(to).split_first() else { continue };
            let Some((source, destination)) = self.outcomes.get(from).zip(self.outcomes.get(to)) else { continue };
            let is_plain =
                source.is_clean() && destination.is_clean() && source.result.is_none() && destination.result.is_some();
            // A unit is decided as a whole.
            let is_in_unit = self.units.of(from).or(self.units.of(to)).is_some();
            if removal.base.as_ref().is_some_and(File::is_dir) || !is_plain && is_in_unit {
                continue;
            }
            let doubt = removal.doubt.filter(|doubt| *doubt != Doubt::Renamed).or(arrival.doubt);
            let steps = [&[Step { doubt, ..Step::new(removal.base.clone(), arrival.target.clone()) }], later].concat();
            // An earlier rename may have brought the file here, with the changes of others.
            let before = match source.moved_from.is_some() && source.result.is_some() {
                true => Outcome::unchanged(source.result.clone()),
                false => carry(source.now.clone(), earlier, self.policy),
            };
            match (&before.result, &destination.now) {
                (Some(_), Some(_)) if destination.conflict.is_some() && !self.policy.takes_theirs() => {
                    self.hold(from);
                    blocked.push(renamed.clone());
                }
                _ if arrival.base.is_some() || before.conflict.is_some() => {}
                _ if is_in_unit
                    && (destination.now.is_some() || !is_same(before.result.as_ref(), removal.base.as_ref())) => {}
                // Others have made the same rename.
                (None, Some(now)) => {
                    drop(self.outcomes.insert(to.clone(), carry(Some(now.clone()), &steps, self.policy)))
                }
                (Some(file), None) if !file.is_dir() => {
                    let moved = carry(before.result, &steps, self.policy);
                    self.place_moved(renamed, moved, removal.doubt == Some(Doubt::Renamed))?;
                }
                _ => {}
            }
        }
        Ok(blocked)
    }

    fn place_moved(&mut self, renamed: &Renamed, moved: Outcome, is_renamed_by_others: bool) -> Result<()> {
        let Renamed { from, to } = renamed;
        if is_renamed_by_others && !self.policy.takes_theirs() {
            self.hold(to);
            self.hold(from);
            if self.policy.prefer.is_some() {
                self.at(from)?.result = moved.result;
            }
        } else {
            let source = self.at(from)?;
            let first_path = if source.result.is_some() { source.moved_from.clone() } else { None };
            let moved_from = source.now.is_some().then(|| from.clone()).or(first_path);
            self.outcomes.insert(to.clone(), Outcome { now: None, moved_from, ..moved });
            self.at(from)?.set(None);
        }
        if is_renamed_by_others && !self.policy.force {
            self.report(from, ConflictKind::TwoRenames)?;
        }
        Ok(())
    }
}
