//! Finds what one step of a run has held, by comparing the run's lists at its two ends.

use std::collections::{BTreeMap, BTreeSet};

use nexus_history::rules::path::is_within;

use super::Record;
use crate::change::{Change, ChangeSet, Edit, State, Target};

/// The changes of a step that an undo takes back, and those that a later step is in the way of.
#[derive(Default)]
pub struct StepUndo {
    pub targets: BTreeSet<Target>,
    pub blocked: Vec<Change>,
}

/// The change of each target that counts in a list.
fn latest(list: &[Change]) -> BTreeMap<Target, &Change> {
    let counting = list.iter().filter(|change| change.state != State::Undone);
    counting.map(|change| (change.target(), change)).collect()
}

/// What a change of a list does. The end of an earlier run's takes that back.
fn effect(change: &Change) -> Change {
    if change.state == State::Ended { change.reversed() } else { change.clone() }
}

impl Record {
    pub(super) fn add_point(&mut self, checkpoint: u32) {
        let last = self.at(checkpoint);
        let is_same =
            |(old, new): (&Change, &Change)| old.path == new.path && old.edit == new.edit && old.state == new.state;
        if last.len() != self.changes.len() || !last.iter().zip(&self.changes).all(is_same) {
            self.points.insert(checkpoint, self.changes.clone());
        }
    }

    /// The list at a checkpoint. [`u32::MAX`] stands for the present.
    pub(super) fn at(&self, checkpoint: u32) -> &[Change] {
        if checkpoint == u32::MAX {
            return &self.changes;
        }
        self.points.range(..=checkpoint).next_back().map_or(&[], |(_, list)| list)
    }

    /// What has changed between two checkpoints, each from what the run saw at the first.
    pub(super) fn between(&self, since: u32, until: u32) -> Vec<Change> {
        let before = latest(self.at(since));
        let after = latest(self.at(until));
        let listed = ChangeSet::new(self.at(until));
        let gone =
            before.values().filter(|old| old.is_pending() && !listed.has(old) && !after.contains_key(&old.target()));
        let mut found: Vec<_> = gone.map(|old| old.reversed().ended()).collect();
        for (target, new) in &after {
            let mut change = effect(new);
            if let Some(old) = before.get(target) {
                // An undo brings back older changes.
                if old.edit == new.edit || new.listed < old.listed {
                    continue;
                }
                match (&mut change.edit, effect(old).edit) {
                    _ if !old.is_pending() => {}
                    (Edit::File { base, .. }, Edit::File { new, .. }) => *base = new,
                    (Edit::Setting { base, .. }, Edit::Setting { new, .. }) => *base = new,
                    _ => {}
                }
            }
            found.push(change);
        }
        found
    }

    /// Held files are not merged by line, so a step is taken back only where the list is as it left it.
    pub(super) fn plan_step_undo(&self, since: u32, until: u32, force: bool) -> StepUndo {
        let [before, after, now] = [since, until, u32::MAX].map(|checkpoint| latest(self.at(checkpoint)));
        let is_as = |list: &BTreeMap<Target, &Change>, target: &Target| {
            list.get(target).map(|change| &change.edit) == now.get(target).map(|change| &change.edit)
        };
        let later: Vec<_> =
            now.iter().filter(|(target, _)| !is_as(&after, target)).map(|(_, change)| change.path()).collect();
        let mut undo = StepUndo::default();
        for change in self.between(since, until).into_iter().filter(|change| !is_as(&before, &change.target())) {
            let is_in_use = change.adds_directory() && later.iter().any(|path| is_within(path, change.path()));
            if !is_in_use && (force || is_as(&after, &change.target())) {
                undo.targets.insert(change.target());
            } else {
                undo.blocked.push(change);
            }
        }
        undo
    }
}
