//! [`EmptyRanges`]: lets scans of the `sys` table jump over runs of deleted keys.
//!
//! A deleted key stays as a tombstone in its transaction, and then in the memtable until the next flush, and a scan has to step over each. Work that
//! deletes keys in order and searches for the next or previous one, as unpinning content and sweeping a branch do, would
//! take quadratic time. So a scan that has passed many tombstones records the range, and later scans skip it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::ControlFlow;

use parking_lot::RwLock;

use super::overlay::Direction;
use crate::error::Result;
use crate::ports::metastore::{Key, Visitor};

/// A shorter run of tombstones is not worth recording. It also bounds the number of ranges to a share of the tombstones.
const MIN_TOMBSTONES: usize = 32;

/// Scans a half-open range of keys, and adds the tombstones that it passes to the counter.
pub type CountingScan<'a> = dyn Fn(&[u8], &[u8], &Cell<usize>, &mut Visitor<'_>) -> Result<()> + 'a;

/// Disjoint half-open ranges that have no key, each stored as its start and its end.
#[derive(Default)]
pub struct EmptyRanges(RwLock<BTreeMap<Key, Key>>);

impl EmptyRanges {
    /// Records that a key has got a value.
    pub fn note_put(&mut self, key: &[u8]) {
        let ranges = self.0.get_mut();
        let Some((start, end)) = ranges.range_mut::<[u8], _>((Unbounded, Included(key))).next_back() else { return };
        if start.as_slice() == key {
            ranges.remove(key);
        } else if key < end.as_slice() {
            *end = Key::from(key);
        }
    }

    /// Visits what `scan` would visit in `[start, end)`. The state must not change meanwhile.
    pub fn scan(
        &self,
        direction: Direction,
        start: &[u8],
        end: &[u8],
        scan: &CountingScan<'_>,
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        let is_forward = direction == Direction::Forward;
        let tombstones = Cell::new(0);
        // The bound of the keys that have been visited, on the side that the scan moves towards.
        let mut edge = Key::from(if is_forward { start } else { end });
        let mut rest = Key::from(start)..Key::from(end);
        let mut flow = ControlFlow::Continue(());
        while rest.start < rest.end && flow.is_continue() {
            let mut part = rest.clone();
            match self.first_within(direction, &rest.start, &rest.end) {
                None => rest.end.clear(),
                Some(empty) if is_forward => (part.end, rest.start) = (empty.start, empty.end),
                Some(empty) => (part.start, rest.end) = (empty.end, empty.start),
            }
            if part.start >= part.end {
                continue;
            }
            scan(&part.start, &part.end, &tombstones, &mut |key, value| {
                if tombstones.take() >= MIN_TOMBSTONES {
                    if is_forward { self.add(&edge, key) } else { self.add(&[key, &[0]].concat(), &edge) }
                }
                edge.clear();
                edge.extend(key);
                edge.extend(is_forward.then_some(0));
                flow = visit(key, value);
                flow
            })?;
        }
        if flow.is_continue() && tombstones.get() >= MIN_TOMBSTONES {
            if is_forward { self.add(&edge, end) } else { self.add(start, &edge) }
        }
        Ok(())
    }

    /// Returns the first empty range that a scan of `[start, end)` meets.
    fn first_within(&self, direction: Direction, start: &[u8], end: &[u8]) -> Option<std::ops::Range<Key>> {
        let ranges = self.0.read();
        let last_before = |bound| {
            let last = ranges.range::<[u8], _>((Unbounded, Excluded(bound))).next_back();
            last.filter(|(_, last_end)| last_end.as_slice() > start)
        };
        let found = match direction {
            Direction::Forward => {
                last_before(start).or_else(|| ranges.range::<[u8], _>((Included(start), Excluded(end))).next())
            }
            Direction::Backward => last_before(end),
        };
        found.map(|(start, end)| start.clone()..end.clone())
    }

    /// Records a range, and joins it with those that it overlaps or touches.
    fn add(&self, start: &[u8], end: &[u8]) {
        let mut ranges = self.0.write();
        let mut joined = Key::from(start)..Key::from(end);
        while let Some((start, end)) = ranges.range::<Key, _>(..=&joined.end).next_back()
            && *end >= joined.start
        {
            let start = start.clone();
            joined.end = joined.end.max(end.clone());
            ranges.remove(&start);
            joined.start = joined.start.min(start);
        }
        if joined.start < joined.end {
            ranges.insert(joined.start, joined.end);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fastrand::Rng;

    use super::*;
    use crate::query::overlay;

    /// A memtable without anything below it, which counts the tombstones that all scans have passed.
    #[derive(Default)]
    struct Table {
        changes: BTreeMap<[u8; 2], Option<Bytes>>,
        empty: EmptyRanges,
        passed: Cell<usize>,
    }

    impl Table {
        fn set(&mut self, key: u16, exists: bool) {
            self.changes.insert(key.to_be_bytes(), exists.then(Bytes::new));
            if exists {
                self.empty.note_put(&key.to_be_bytes());
            }
        }

        fn keys(&self, direction: Direction, start: u16, end: u16, limit: usize) -> Vec<u16> {
            let scan = |start: &[u8], end: &[u8], tombstones: &Cell<usize>, visit: &mut Visitor<'_>| {
                let all = self.changes.iter().map(|(key, change)| (key.as_slice(), change));
                let mut within: Vec<_> = all.filter(|(key, _)| (start..end).contains(key)).collect();
                if direction == Direction::Backward {
                    within.reverse();
                }
                let counted = within.into_iter().inspect(|(_, change)| {
                    for counter in [tombstones, &self.passed] {
                        counter.set(counter.get() + usize::from(change.is_none()));
                    }
                });
                overlay::merge(counted, direction, |_| Ok(()), visit)
            };
            let mut found = Vec::new();
            let mut visit = |key: &[u8], _: &[u8]| {
                found.push(u16::from_be_bytes(key.try_into().unwrap()));
                if found.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            self.empty.scan(direction, &start.to_be_bytes(), &end.to_be_bytes(), &scan, &mut visit).unwrap();
            found
        }
    }

    #[test]
    fn scans_miss_no_key() {
        let mut random = Rng::with_seed(5);
        let mut table = Table::default();
        for step in 0..3000 {
            let first = random.u16(..600);
            match random.u8(..8) {
                0 => (first..first + random.u16(..150)).for_each(|key| table.set(key, false)),
                1..4 => table.set(first, true),
                _ => {}
            }
            let end = first + random.u16(..400);
            let limit = [1, 2, usize::MAX][random.usize(..3)];
            let live = || (first..end).filter(|key| matches!(table.changes.get(&key.to_be_bytes()), Some(Some(_))));
            let forward: Vec<_> = live().take(limit).collect();
            assert_eq!(table.keys(Direction::Forward, first, end, limit), forward, "step {step}");
            let backward: Vec<_> = live().rev().take(limit).collect();
            assert_eq!(table.keys(Direction::Backward, first, end, limit), backward, "step {step}");
        }
    }

    #[test]
    fn deleting_keys_in_order_does_not_pass_their_tombstones_again_and_again() {
        const KEYS: u16 = 1000;
        for direction in [Direction::Forward, Direction::Backward] {
            let mut table = Table::default();
            (0..KEYS).for_each(|key| table.set(key, true));
            for key in 0..KEYS {
                assert_eq!(table.keys(direction, 0, key + 1, 2), [key]);
                table.set(key, false);
            }
            assert!(table.passed.get() <= usize::from(KEYS) * MIN_TOMBSTONES, "{direction:?}: {:?}", table.passed);
        }
    }
}
