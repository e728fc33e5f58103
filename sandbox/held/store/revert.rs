//! Takes some steps out of a run's list, and out of the real files as far as they have been accepted.
//!
//! For example, step 1 changes line 2 of a file, step 2 changes line 8, and the owner accepts that and edits line 5. The undo of
//! step 1 merges line 2 back into the real file. In the list, the entry is undone, and an accepted one with only line 8 follows it.

use nexus_history::rules::path::{is_within, names};
use nexus_history::rules::units::GIT;

use super::Record;
use super::steps::latest;
use crate::apply::merge::take_back;
use crate::apply::{Applier, Obstacle};
use crate::blobs::Blobs;
use crate::change::{Change, State};

/// What becomes of an entry of the list.
struct Rewrite {
    index: usize,
    /// `None` if nothing of it is left.
    rest: Option<Change>,
}

/// The edits that had been made when an entry was listed.
fn up_to<'a>(edits: &'a [Change], entry: &Change) -> &'a [Change] {
    let count = edits.iter().rposition(|edit| edit.listed <= entry.listed).map_or(0, |last| last + 1);
    edits.get(..count).unwrap_or_default()
}

impl Record {
    /// Takes back the run's edits of one target. Returns whether anything was left of them.
    pub(super) fn revert(
        &mut self,
        edits: &[Change],
        applier: &mut Applier<'_>,
        blobs: &Blobs,
    ) -> Result<bool, Obstacle> {
        let Some(first) = edits.first() else { return Ok(false) };
        let is_inside = |other: &Change| other.path != first.path && is_within(other.path(), first.path());
        let is_in_the_way = |other: &Change| other.counts() && !other.is_removal() && is_inside(other);
        if first.adds_directory() && latest(&self.changes).into_values().any(is_in_the_way) {
            return Err(Obstacle::Changed);
        }
        let mut entries = Vec::new();
        for (index, entry) in self.changes.iter().enumerate() {
            if entry.has_target_of(first) && entry.counts() && !up_to(edits, entry).is_empty() {
                entries.push((index, entry.clone()));
            }
        }
        let known = self.changes.len();
        if let Some(ending) = edits.iter().rfind(|edit| edit.state == State::Ended)
            && entries.iter().all(|(_, entry)| entry.listed < ending.listed)
        {
            entries.push((known, self.entry_after(ending)));
        }

        let mut rewrites = Vec::new();
        let mut accepted: Option<&Change> = None;
        for (index, entry) in &entries {
            let in_base = accepted.map_or(&[][..], |earlier| up_to(edits, earlier));
            let base = take_back(entry.old_side(), in_base, blobs, applier.force)?;
            let new = take_back(entry.new_side(), up_to(edits, entry), blobs, applier.force)?;
            if base != entry.old_side() || new != entry.new_side() {
                rewrites.push(Rewrite { index: *index, rest: entry.between(base, new) });
            }
            if entry.state == State::Accepted {
                accepted = Some(entry);
            }
        }
        if rewrites.is_empty() {
            return Ok(false);
        }
        let mut replaced = None;
        if let Some(entry) = accepted {
            replaced = applier.take_back(entry, up_to(edits, entry), blobs)?;
        }
        for Rewrite { index, rest } in rewrites.into_iter().rev() {
            if let Some(entry) = self.changes.get_mut(index) {
                if entry.state == State::Accepted
                    && let Some(replaced) = replaced.take()
                {
                    entry.edit = replaced.edit;
                }
                entry.state = State::Undone;
            }
            if let Some(rest) = rest {
                self.changes.insert(known.min(index + 1), rest);
            }
        }
        self.return_inherited(first);
        Ok(true)
    }

    /// Stands for the entry that is missing after an edit that has left nothing held, such as the removal of a new file.
    fn entry_after(&self, ending: &Change) -> Change {
        // A hook that no review has shown must not appear without one.
        let is_accepted = self.is_accepted && names(ending.path()).all(|name| name != GIT);
        Change { state: if is_accepted { State::Accepted } else { State::Held }, ..ending.after(ending) }
    }

    /// Lets an earlier run's change of a target count again, if that is all that this run still holds there.
    fn return_inherited(&mut self, of: &Change) {
        let Some(held) = self.changes.iter().find(|one| one.has_target_of(of) && one.is_pending()).cloned() else {
            return;
        };
        let is_equal = |one: &Change| one.has_target_of(of) && one.edit == held.edit;
        if self.changes.iter().any(|one| is_equal(one) && one.state == State::Ended) {
            self.changes.retain(|one| !is_equal(one) || !(one.is_pending() || one.state == State::Ended));
        }
    }
}
