//! [`Pruner`]: deletes the saved values that no snapshot needs, at a cost that follows the changes.
//!
//! A value becomes unneeded in two ways: it is saved for a file that no snapshot has, or its last snapshot is removed. So a
//! *partial* search reads the epochs since the previous search, and for each removed snapshot those up to the next
//! snapshot of the same directory. That misses a few values, such as those of a directory that was moved out between the
//! two. A *full* search finds them. It runs when the partial ones have read as much as it takes, or else hourly.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::command::HistoryOp;
use nexus_kernel::fs::flush_if_behind;
use nexus_kernel::model::HistoryHead;
use nexus_kernel::query::history::{self, SavedValue, read, visit_saved_values, visit_values_saved_in};
use nexus_kernel::{Error, Ino, Lsn, Result, SnapshotId};

use super::{GoOn, TICK, is_due};
use crate::catalog::{Catalog, Timeline};

/// The minimum time between two searches, if no snapshot has been removed.
const INTERVAL: Duration = Duration::from_secs(3);
/// A search is followed by a pause this many times as long, which bounds its share of a core.
const PAUSE_FACTOR: u32 = 30;
/// A history of at most this many values is always searched in full.
const SMALL_HISTORY: u64 = 1000;
/// The longest time that a value which the partial searches miss stays.
const FULL_INTERVAL: Duration = Duration::from_secs(3600);
const LAST_EPOCH: SnapshotId = SnapshotId(u64::MAX);

/// The directory of each snapshot.
type Tops = BTreeMap<SnapshotId, Ino>;

/// What the maintenance thread remembers of the searches in one zone or branch.
#[derive(Default)]
pub struct Pruner {
    last: Option<Search>,
    next_search: Option<Instant>,
    /// The number of values that the last full search has kept.
    history_values: u64,
    /// The number of values that partial searches have read since.
    partial_values: u64,
    /// When a full search is due. `None` if no partial one has run since the last.
    next_full_search: Option<Instant>,
}

/// The state at the start of a search.
struct Search {
    head: HistoryHead,
    position: Lsn,
    tops: Tops,
}

/// The numbers of values that a search has read and deleted.
#[derive(Default)]
pub(super) struct Tally {
    read: u64,
    pruned: u64,
}

impl Pruner {
    /// Runs the next search of the volume's own zone, without the pause before it.
    pub fn prune_now(&mut self, catalog: &Catalog) -> Result<()> {
        let timeline = catalog.host();
        let Some(head) = read(&*timeline.zone, history::head)? else { return Ok(()) };
        self.next_search = None;
        self.prune_if_due(catalog, &timeline, head, &mut || true)
    }

    pub(super) fn prune_if_due(
        &mut self,
        catalog: &Catalog,
        timeline: &Timeline,
        head: HistoryHead,
        go_on: GoOn<'_>,
    ) -> Result<()> {
        let removals = |head: &HistoryHead| head.epoch.0 - u64::from(head.snapshots);
        let has_removal = self.last.as_ref().is_none_or(|last| removals(&last.head) != removals(&head));
        // Without snapshots, nothing is saved.
        if !has_removal && head.snapshots == 0 || !is_due(self.next_search) {
            return Ok(());
        }
        let position = timeline.zone.stats()?.last;
        let is_full_overdue = self.next_full_search.is_some_and(|time| time <= Instant::now());
        let is_unchanged = self.last.as_ref().is_some_and(|last| last.position == position);
        if is_unchanged && !has_removal && !is_full_overdue {
            return Ok(());
        }
        // While the index is built, schedules must go on.
        let began = Instant::now();
        if !has_name_index(catalog, timeline, &mut || began.elapsed() < TICK && go_on())? {
            return Ok(());
        }
        let began = Instant::now();
        let snapshots = read(&*timeline.zone, history::all_snapshots)?;
        let tops: Tops = snapshots.iter().map(|snapshot| (snapshot.point.id, snapshot.point.top)).collect();
        let is_full_cheap = self.history_values <= SMALL_HISTORY.max(self.partial_values) || tops.is_empty();
        match self.last.as_ref().filter(|_| !is_full_cheap && !is_full_overdue) {
            Some(last) => {
                for epochs in changed_epochs(last, &tops) {
                    let mut tally = Tally::default();
                    let mut prune = |values| prune_unneeded(catalog, timeline, values, &mut tally, go_on);
                    visit_values_saved_in(&*timeline.zone, epochs, &mut prune)?;
                    self.partial_values += tally.read;
                }
                self.next_full_search.get_or_insert(began + FULL_INTERVAL);
            }
            None => {
                let tally = prune_all(catalog, timeline, go_on)?;
                self.history_values = tally.read - tally.pruned;
                self.partial_values = 0;
                self.next_full_search = None;
            }
        }
        let pause = if has_removal { began.elapsed() } else { INTERVAL.max(began.elapsed() * PAUSE_FACTOR) };
        self.next_search = Some(Instant::now() + pause);
        self.last = Some(Search { head, position, tops });
        Ok(())
    }
}

/// Returns the epochs whose values may have become unneeded since the `last` search, as disjoint ranges.
fn changed_epochs(last: &Search, tops: &Tops) -> Vec<Range<SnapshotId>> {
    let mut all = Vec::new();
    for (removed, top) in last.tops.iter().filter(|(id, _)| !tops.contains_key(id)) {
        let successor = tops.range(removed..).find(|(_, other)| *other == top);
        all.push(*removed..successor.map_or(LAST_EPOCH, |(id, _)| *id));
    }
    all.push(last.head.epoch..LAST_EPOCH);
    all.sort_by_key(|epochs| epochs.start);
    let mut disjoint: Vec<Range<SnapshotId>> = Vec::new();
    for epochs in all {
        match disjoint.last_mut() {
            Some(previous) if epochs.start <= previous.end => previous.end = previous.end.max(epochs.end),
            _ => disjoint.push(epochs),
        }
    }
    disjoint
}

/// Deletes all values that no snapshot needs.
pub(super) fn prune_all(catalog: &Catalog, timeline: &Timeline, go_on: GoOn<'_>) -> Result<Tally> {
    let mut tally = Tally::default();
    if has_name_index(catalog, timeline, go_on)? {
        let mut prune = |values| prune_unneeded(catalog, timeline, values, &mut tally, go_on);
        visit_saved_values(&*timeline.zone, (None, SnapshotId(0)), &mut prune)?;
    }
    Ok(tally)
}

/// Builds the name index, if a search needs it. Returns whether a search can begin.
fn has_name_index(catalog: &Catalog, timeline: &Timeline, go_on: GoOn<'_>) -> Result<bool> {
    let has_snapshots = read(&*timeline.zone, history::head)?.is_some_and(|head| head.snapshots > 0);
    if !has_snapshots && timeline.branch.is_none() {
        return Ok(true);
    }
    match catalog.build_index(timeline, go_on) {
        // The other steps that free space must still run.
        Err(Error::NoSpace) => Ok(false),
        built => built,
    }
}

fn prune_unneeded(
    catalog: &Catalog,
    timeline: &Timeline,
    values: Vec<SavedValue>,
    tally: &mut Tally,
    go_on: GoOn<'_>,
) -> Result<ControlFlow<()>> {
    let unneeded = values.iter().filter(|value| value.needed_by.is_empty());
    let keys: Vec<_> = unneeded.map(|value| Bytes::copy_from_slice(&value.key)).collect();
    tally.read += values.len() as u64;
    tally.pruned += keys.len() as u64;
    if !keys.is_empty() {
        catalog.propose(timeline, HistoryOp::Prune { keys })?;
        flush_if_behind(&*timeline.zone);
    }
    Ok(if go_on() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_concerns_the_epochs_up_to_the_next_snapshot_of_its_directory() {
        let tops = |all: &[(u64, u64)]| all.iter().map(|(id, top)| (SnapshotId(*id), Ino(*top))).collect::<Tops>();
        let head = HistoryHead { epoch: SnapshotId(9), ..HistoryHead::default() };
        let last = Search { head, position: Lsn(0), tops: tops(&[(1, 10), (2, 20), (3, 10), (4, 10), (9, 10)]) };
        let changed = |now: &[(u64, u64)]| {
            changed_epochs(&last, &tops(now)).iter().map(|epochs| (epochs.start.0, epochs.end.0)).collect::<Vec<_>>()
        };
        assert_eq!(changed(&[(2, 20), (4, 10), (9, 10)]), [(1, 4), (9, u64::MAX)]);
        assert_eq!(changed(&[(1, 10), (3, 10), (4, 10), (9, 10)]), [(2, u64::MAX)]);
    }
}
