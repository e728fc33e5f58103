//! Finds what some steps of a run have held, by comparing the run's lists at their two ends.
//!
//! The owner changes the list too, with `accept` and `undo`. Each such *revision* is left out of the comparison, or else the
//! undo of step 1 would count as work of the step during which it happened.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Record;
use crate::change::{Change, ChangeSet, State, Target};

/// A change of a run's list that was not the run's own.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Revision {
    /// The first checkpoint after it, or [`u32::MAX`].
    next_point: u32,
    pub before: Vec<Change>,
    pub after: Vec<Change>,
}

/// The change of each target that counts in a list.
pub(super) fn latest(list: &[Change]) -> BTreeMap<Target, &Change> {
    let counting = list.iter().filter(|change| change.state != State::Undone);
    counting.map(|change| (change.target(), change)).collect()
}

fn is_same(one: &[Change], other: &[Change]) -> bool {
    one.len() == other.len()
        && one
            .iter()
            .zip(other)
            .all(|(old, new)| old.path == new.path && old.edit == new.edit && old.state == new.state)
}

/// What a run has done between two lists, each edit from what it saw at the first. One that has left nothing held is *ended*.
fn compare(old_list: &[Change], new_list: &[Change]) -> Vec<Change> {
    let before = latest(old_list);
    let after = latest(new_list);
    let known = ChangeSet::new(old_list);
    let listed = ChangeSet::new(new_list);
    let mut found = Vec::new();
    for (target, old) in &before {
        let is_replaced = after.get(target).is_some_and(|new| new.is_pending() || new.listed >= old.listed);
        if old.is_pending() && !is_replaced && listed.find(old).is_none_or(|same| same.listed != old.listed) {
            found.push(old.reversed().ended());
        }
    }
    let newly_ended = new_list.iter().filter(|change| change.state == State::Ended && !known.has(change));
    let inherited: BTreeMap<_, _> = newly_ended.map(|change| (change.target(), change)).collect();
    for (target, new) in after {
        let old = before.get(&target);
        // Release 0.3.0 recorded no revisions, and an undo brings back older changes.
        if old.is_some_and(|old| old.edit == new.edit || new.listed < old.listed) {
            continue;
        }
        found.push(match old.filter(|old| old.is_pending()).or(inherited.get(&target)) {
            _ if new.state == State::Ended => new.reversed(),
            Some(seen) => new.after(seen),
            None => new.clone(),
        });
    }
    found
}

impl Record {
    pub(super) fn add_point(&mut self, checkpoint: u32) {
        for revision in &mut self.revisions {
            revision.next_point = revision.next_point.min(checkpoint);
        }
        if !is_same(self.at(checkpoint), &self.changes) {
            self.points.insert(checkpoint, self.changes.clone());
        }
    }

    /// Notes that the owner has made the present list from `before`.
    pub(super) fn add_revision(&mut self, before: &[Change]) {
        if is_same(before, &self.changes) {
            return;
        }
        let after = self.changes.clone();
        match self.revisions.last_mut() {
            Some(last) if last.next_point == u32::MAX && is_same(&last.after, before) => last.after = after,
            _ => self.revisions.push(Revision { next_point: u32::MAX, before: before.to_vec(), after }),
        }
    }

    /// The list at a checkpoint. [`u32::MAX`] stands for the present.
    pub(super) fn at(&self, checkpoint: u32) -> &[Change] {
        if checkpoint == u32::MAX {
            return &self.changes;
        }
        self.points.range(..=checkpoint).next_back().map_or(&[], |(_, list)| list)
    }

    /// The run's own edits of each target between two checkpoints, oldest first.
    pub(super) fn edits(&self, since: u32, until: u32) -> BTreeMap<Target, Vec<Change>> {
        let inner_points = self.points.keys().copied().filter(|point| (since + 1..until).contains(point));
        let mut revisions = self.revisions.iter().filter(|revision| revision.next_point > since).peekable();
        let mut all = Vec::new();
        let mut list = self.at(since);
        for point in inner_points.chain([until]) {
            while let Some(revision) = revisions.next_if(|revision| revision.next_point <= point) {
                all.extend(compare(list, &revision.before));
                list = &revision.after;
            }
            all.extend(compare(list, self.at(point)));
            list = self.at(point);
        }
        let mut by_target = BTreeMap::<_, Vec<_>>::new();
        for edit in all {
            by_target.entry(edit.target()).or_default().push(edit);
        }
        by_target
    }

    /// What the run has changed between two checkpoints, with one change for each target.
    pub(super) fn between(&self, since: u32, until: u32) -> Vec<Change> {
        let mut found = Vec::new();
        for edits in self.edits(since, until).values() {
            if let Some((first, last)) = edits.first().zip(edits.last()) {
                found.extend(last.between(first.old_side(), last.new_side()));
            }
        }
        found
    }
}
