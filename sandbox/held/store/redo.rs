//! Remembers what each undo has done to a run's list of changes, and takes that back.

use std::collections::BTreeMap;

use nexus_kernel::Result;
use serde::{Deserialize, Serialize};

use super::{Action, HeldStore, Outcome, Record, Which};
use crate::apply::{Obstacle, sort_for_applying};
use crate::change::{Change, State, Target};
use crate::committed::checked_out;

/// The entries of one target on both sides of an undo, oldest first.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Replaced {
    pub before: Vec<Change>,
    pub after: Vec<Change>,
}

/// How much of an undo is taken back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    All,
    CheckedOut,
}

/// Compares the entries that count.
fn are_same(one: &[Change], other: &[Change]) -> bool {
    let counts = |change: &&Change| change.state != State::Undone;
    let one = one.iter().filter(counts).map(|change| (&change.edit, change.state));
    one.eq(other.iter().filter(counts).map(|change| (&change.edit, change.state)))
}

fn by_target(before: &[Change], after: &[Change]) -> BTreeMap<Target, Replaced> {
    let mut all = BTreeMap::<_, Replaced>::new();
    for change in before {
        all.entry(change.target()).or_default().before.push(change.clone());
    }
    for change in after {
        all.entry(change.target()).or_default().after.push(change.clone());
    }
    all
}

impl Replaced {
    /// What a redo does to the real file, if the undo has changed that.
    fn real_change(&self) -> Option<Change> {
        let is_accepted = |change: &&Change| change.state == State::Accepted;
        let Some(wanted) = self.before.iter().rfind(is_accepted) else {
            return self.after.iter().rfind(is_accepted).map(Change::reversed);
        };
        match self.after.iter().rfind(is_accepted) {
            Some(left) if left.edit == wanted.edit => None,
            Some(left) => Some(wanted.after(left)),
            None => Some(wanted.after(&self.before.iter().find(is_accepted)?.reversed())),
        }
    }
}

impl Record {
    /// Notes how the undo with this id has changed the list, which was `before`.
    pub(super) fn remember_undo(&mut self, id: i64, before: &[Change]) {
        let mut replaced = Vec::from_iter(by_target(before, &self.changes).into_values());
        replaced.retain(|one| !are_same(&one.before, &one.after));
        if !replaced.is_empty() {
            self.undos.entry(id).or_default().extend(replaced);
        }
    }
}

impl HeldStore {
    /// Takes back the undo with this id. Only what had been accepted returns to the real files, and the rest is held again.
    pub fn redo(&self, run: u64, id: i64, action: Action<'_>) -> Result<Vec<Outcome>> {
        self.redo_part(run, id, action, Part::All)
    }

    /// Takes back what the undo with this id has done to pulled files whose commits have stayed, since git would otherwise
    /// show their reversal. Returns those outcomes of the undo that do not hold any more.
    pub fn keep_checked_out(&self, run: u64, id: i64, action: Action<'_>) -> Result<Vec<Outcome>> {
        self.redo_part(run, id, action, Part::CheckedOut)
    }

    fn redo_part(&self, run: u64, id: i64, action: Action<'_>, part: Part) -> Result<Vec<Outcome>> {
        self.lock()?.revise(Which::Run { run, since: 0 }, action, |store, records| {
            let Some(record) = records.get_mut(&run) else { return Ok(Vec::new()) };
            let Some(all) = record.undos.get(&id) else { return Ok(Vec::new()) };
            let mut due = Vec::new();
            for replaced in all {
                let change = replaced.before.last().cloned().or(replaced.after.last().map(Change::reversed));
                due.extend(replaced.real_change().or(change).map(|change| (change, replaced)));
            }
            sort_for_applying(&mut due, |(change, _)| change);
            let mut listed = by_target(&[], &record.changes);
            let real = store.open_real(&record.origin, action)?;
            if part == Part::CheckedOut {
                let changes = due.iter().map(|(change, _)| change);
                let staying = checked_out(&real, &record.origin, &store.blobs(run), changes);
                due.retain(|(change, _)| staying.contains(change.path()));
            }
            let mut applier = action.applier(&real, &record.origin);
            let mut outcomes = Vec::new();
            for (change, replaced) in due {
                let now = listed.remove(&change.target()).unwrap_or_default().after;
                if are_same(&now, &replaced.before) {
                    continue;
                }
                let obstacle = match replaced.real_change() {
                    _ if !are_same(&now, &replaced.after) => Some(Obstacle::Changed),
                    Some(change) => {
                        let undo = change.reversed();
                        applier.take_back(&undo, std::slice::from_ref(&undo), &store.blobs(run)).err()
                    }
                    None => None,
                };
                if obstacle.is_none() {
                    record.changes.retain(|other| other.path != change.path || other.key() != change.key());
                    record.changes.extend_from_slice(&replaced.before);
                }
                // An undo's outcome has the change that it takes back.
                match part {
                    Part::All => outcomes.push(Outcome::new(&record.origin, &change.reversed(), obstacle)),
                    Part::CheckedOut if obstacle.is_none() => {
                        outcomes.push(Outcome::new(&record.origin, &change, None))
                    }
                    Part::CheckedOut => {}
                }
            }
            applier.finish()?;
            Ok(outcomes)
        })
    }
}
