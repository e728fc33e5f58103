//! [`Unsynced`]: tracks segment data that is not yet durable, while there is little enough of it to journal in the WAL.
//! Beyond that, the segments themselves must be synced.

use std::sync::Arc;

use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::segment::Segment;

/// Maximum number of bytes tracked.
const MAX_BYTES: u64 = 4 << 20;
/// Maximum number of ranges per segment, and of segments.
const MAX_RANGES: usize = 128;
const MAX_SEGMENTS: usize = 64;

/// The ranges of one segment, unordered. Adjacent ranges are merged.
type Ranges = SmallVec<(u64, u64), 4>;

/// Ranges written, by segment.
#[derive(Default)]
pub(crate) struct Written {
    bytes: u64,
    segments: Vec<(Arc<Segment>, Ranges)>,
    /// Set once a limit is exceeded; the ranges are then discarded.
    overflowed: bool,
}

/// The ranges that are neither durable nor journaled.
///
/// Invariant: a recorded range stays in `fresh` or `syncing` until it is durable or has been taken for the WAL, unless
/// one of the two has overflowed.
#[derive(Default)]
pub(crate) struct Unsynced(Mutex<State>);

#[derive(Default)]
struct State {
    fresh: Written,
    /// The ranges covered by the sync in flight.
    syncing: Written,
}

impl Written {
    fn add(&mut self, segment: &Arc<Segment>, start: u64, end: u64) {
        self.bytes = self.bytes.saturating_add(end - start);
        if self.overflowed || self.bytes > MAX_BYTES {
            return self.overflow();
        }
        if !self.segments.iter().any(|(known, _)| known.id() == segment.id()) {
            if self.segments.len() == MAX_SEGMENTS {
                return self.overflow();
            }
            self.segments.push((Arc::clone(segment), Ranges::new()));
        }
        let Some((_, ranges)) = self.segments.iter_mut().find(|(known, _)| known.id() == segment.id()) else { return };
        let (mut start, mut end) = (start, end);
        ranges.retain(|range| {
            let touches = range.1 == start || range.0 == end;
            if touches {
                (start, end) = (start.min(range.0), end.max(range.1));
            }
            !touches
        });
        if ranges.len() == MAX_RANGES {
            return self.overflow();
        }
        ranges.push((start, end));
    }

    fn overflow(&mut self) {
        *self = Written { overflowed: true, ..Written::default() };
    }

    fn merge(&mut self, other: Written) {
        if other.overflowed {
            return self.overflow();
        }
        for (segment, ranges) in &other.segments {
            for (start, end) in ranges {
                self.add(segment, *start, *end);
            }
        }
    }

    /// The ranges, split into parts of at most `each` bytes.
    pub(super) fn parts(&self, each: usize) -> impl Iterator<Item = (&Arc<Segment>, u64, usize)> {
        let each = each.max(1);
        self.segments.iter().flat_map(move |(segment, ranges)| {
            ranges.iter().flat_map(move |(start, end)| {
                let parts = (*start..*end).step_by(each);
                parts.map(move |at| (segment, at, usize::try_from(end - at).unwrap_or(each).min(each)))
            })
        })
    }
}

impl Unsynced {
    /// Records a range. Call this after the data is in its file and before the write is acknowledged.
    pub(super) fn note(&self, segment: &Arc<Segment>, start: u64, end: u64) {
        self.0.lock().fresh.add(segment, start, end);
    }

    /// Removes and returns all ranges for journaling, if they total at most `limit` bytes.
    pub(super) fn take_for_journal(&self, limit: u64) -> Option<Written> {
        let mut state = self.0.lock();
        let State { fresh, syncing } = &mut *state;
        if fresh.overflowed || syncing.overflowed || fresh.bytes.saturating_add(syncing.bytes) > limit {
            return None;
        }
        let mut taken = std::mem::take(fresh);
        taken.merge(std::mem::take(syncing));
        Some(taken)
    }

    /// Reports that the ranges taken were not journaled, so that the segments must be synced.
    pub(super) fn journal_failed(&self) {
        self.0.lock().fresh.overflow();
    }

    /// Reports the start of a sync of all segments. Such syncs must not overlap.
    pub(super) fn sync_started(&self) {
        let mut state = self.0.lock();
        let fresh = std::mem::take(&mut state.fresh);
        state.syncing.merge(fresh);
    }

    /// Reports that the sync succeeded.
    pub(super) fn sync_finished(&self) {
        self.0.lock().syncing = Written::default();
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use nexus_kernel::BlobId;

    use super::*;

    fn segment(id: u64) -> Arc<Segment> {
        Arc::new(Segment::inherited(BlobId(id), PathBuf::from("s"), 0, 0))
    }

    fn parts(written: &Written) -> Vec<(u64, u64, usize)> {
        let mut found: Vec<_> = written.parts(100).map(|(segment, at, len)| (segment.id().0, at, len)).collect();
        found.sort_unstable();
        found
    }

    #[test]
    fn adjacent_ranges_merge_in_any_order_and_are_split_into_parts() {
        let unsynced = Unsynced::default();
        let (a, b) = (segment(1), segment(2));
        unsynced.note(&a, 0, 50);
        unsynced.note(&a, 100, 150);
        unsynced.note(&b, 7, 8);
        unsynced.note(&a, 50, 100);
        let taken = unsynced.take_for_journal(1000).unwrap();
        assert_eq!(parts(&taken), [(1, 0, 100), (1, 100, 50), (2, 7, 1)]);
        assert!(parts(&unsynced.take_for_journal(1000).unwrap()).is_empty(), "ranges are taken only once");
    }

    #[test]
    fn ranges_of_a_sync_in_flight_are_still_unsynced() {
        let unsynced = Unsynced::default();
        let a = segment(1);
        unsynced.note(&a, 0, 10);
        unsynced.sync_started();
        unsynced.note(&a, 20, 30);
        assert!(unsynced.take_for_journal(19).is_none());
        assert_eq!(parts(&unsynced.take_for_journal(20).unwrap()), [(1, 0, 10), (1, 20, 10)]);
        unsynced.note(&a, 30, 40);
        unsynced.sync_finished();
        assert_eq!(parts(&unsynced.take_for_journal(20).unwrap()), [(1, 30, 10)]);
    }

    #[test]
    fn overflow_lasts_until_a_later_sync_finishes() {
        let a = segment(1);
        let too_much: [&dyn Fn(&Unsynced); 4] = [
            &|unsynced| unsynced.note(&a, 0, MAX_BYTES + 1),
            &|unsynced| (0..=MAX_RANGES as u64).for_each(|i| unsynced.note(&a, i * 10, i * 10 + 1)),
            &|unsynced| (0..=MAX_SEGMENTS as u64).for_each(|i| unsynced.note(&segment(i + 1), 0, 1)),
            &|unsynced| unsynced.journal_failed(),
        ];
        for (case, make) in too_much.into_iter().enumerate() {
            let unsynced = Unsynced::default();
            unsynced.sync_started();
            make(&unsynced);
            unsynced.sync_finished();
            assert!(unsynced.take_for_journal(u64::MAX).is_none(), "case {case}: that sync began before");
            unsynced.sync_started();
            unsynced.note(&a, 0, 1);
            assert!(unsynced.take_for_journal(u64::MAX).is_none(), "case {case}: still in flight");
            unsynced.sync_finished();
            assert_eq!(parts(&unsynced.take_for_journal(u64::MAX).unwrap()), [(1, 0, 1)], "case {case}");
        }
    }
}
