//! [`Ranges`]: a set of `u64` values, stored as ranges.
//!
//! `nexus_zone` exports the type, so a method that is not hidden is public there.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::verified_read::overlap;

/// A set of offsets, stored as half-open ranges that neither overlap nor touch.
// The list of damaged content stores this map from start to end, so its encoding must not change.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    /// Adds `[start, end)`.
    pub fn add(&mut self, start: u64, end: u64) {
        let (mut start, mut end) = (start, end);
        if start >= end {
            return;
        }
        while let Some((from, to)) = self.0.range(..=end).next_back().map(|(from, to)| (*from, *to)) {
            if to < start {
                break;
            }
            self.0.remove(&from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.0.insert(start, end);
    }

    /// Returns the parts of `[start, end)` that are not in the set, in order.
    pub fn missing(&self, start: u64, end: u64) -> Vec<(u64, u64)> {
        let (mut at, mut gaps) = (start, Vec::new());
        let before = self.0.range(..=start).next_back().map(|(from, to)| (*from, *to));
        let after = self.0.range(start.saturating_add(1)..).map(|(from, to)| (*from, *to));
        for (from, to) in before.into_iter().chain(after) {
            if at >= end || from >= end {
                break;
            }
            if from > at {
                gaps.push((at, from));
            }
            at = at.max(to);
        }
        if at < end {
            gaps.push((at, end));
        }
        gaps
    }

    /// Iterates over the ranges in order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.0.iter().map(|(from, to)| (*from, *to))
    }

    /// Returns the number of ranges.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the total length of the ranges.
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|(from, to)| to.saturating_sub(*from)).sum()
    }

    /// The set of one range.
    pub fn of(range: Range<u64>) -> Ranges {
        Ranges::from_bounds([(range.start, range.end)])
    }

    /// The union of ranges, each given by its start and end.
    pub fn from_bounds(bounds: impl IntoIterator<Item = (u64, u64)>) -> Ranges {
        let mut all = Ranges::default();
        for (start, end) in bounds {
            all.add(start, end);
        }
        all
    }

    /// Adds all of `other`.
    pub fn add_all(&mut self, other: &Ranges) {
        for (start, end) in other.iter() {
            self.add(start, end);
        }
    }

    /// Returns the parts of this set that are not in `other`.
    pub fn without(&self, other: &Ranges) -> Ranges {
        Ranges::from_bounds(self.iter().flat_map(|(start, end)| other.missing(start, end)))
    }

    /// Returns the parts of this set that are also in `other`.
    pub fn within(&self, other: &Ranges) -> Ranges {
        self.without(&self.without(other))
    }

    /// Returns how much of `range` is in the set.
    pub fn overlap(&self, range: Range<u64>) -> u64 {
        let missing: u64 = self.missing(range.start, range.end).iter().map(|(start, end)| end - start).sum();
        range.end.saturating_sub(range.start) - missing
    }

    /// Adds a range.
    pub fn insert(&mut self, range: Range<u64>) {
        self.add(range.start, range.end);
    }

    /// Removes a range.
    pub fn remove(&mut self, range: &Range<u64>) {
        while let Some((&start, &end)) = self.0.range(..range.end).next_back()
            && overlap(&(start..end), range).is_some()
        {
            self.0.remove(&start);
            if start < range.start {
                self.0.insert(start, range.start);
            }
            if range.end < end {
                self.0.insert(range.end, end);
            }
        }
    }

    /// Returns the parts of a range that are in the set, in order.
    pub fn parts_in(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let near = self.0.range(..range.end).rev();
        let mut found: Vec<_> = near.map_while(|(start, end)| overlap(&(*start..*end), range)).collect();
        found.reverse();
        found
    }

    /// Returns whether any part of a range is in the set.
    pub fn overlaps(&self, range: &Range<u64>) -> bool {
        let last = self.0.range(..range.end).next_back();
        last.is_some_and(|(start, end)| overlap(&(*start..*end), range).is_some())
    }

    /// Returns the ranges in order.
    pub fn to_vec(&self) -> Vec<Range<u64>> {
        self.iter().map(|(start, end)| start..end).collect()
    }
}

impl FromIterator<Range<u64>> for Ranges {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Ranges {
        Ranges::from_bounds(ranges.into_iter().map(|range| (range.start, range.end)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn insertions_and_removals_match_a_set_of_offsets() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut set = Ranges::default();
        let mut model = BTreeSet::new();
        for _ in 0..2000 {
            let start = random.u64(..60);
            let range = start..start + random.u64(..9);
            let found: Vec<u64> = set.parts_in(&range).into_iter().flatten().collect();
            assert_eq!(found, model.range(range.clone()).copied().collect::<Vec<u64>>());
            assert_eq!(set.overlaps(&range), !found.is_empty());
            if random.bool() {
                set.insert(range.clone());
                model.extend(range);
            } else {
                set.remove(&range);
                model.retain(|offset| !range.contains(offset));
            }
            assert_eq!(set, model.iter().map(|offset| *offset..offset + 1).collect());
        }
    }

    #[test]
    fn the_encoding_is_a_map_from_start_to_end() {
        let ranges = Ranges::from_iter([7..9, 1..3]);
        assert_eq!(crate::model::encode(&ranges).unwrap()[1..], [2, 1, 3, 7, 9]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn merged_ranges_are_disjoint_and_cover_the_same_bytes(
            ranges in vec((0..60u64, 1..=12u64).prop_map(|(start, len)| start..start + len), 0..12),
        ) {
            let found = Ranges::from_iter(ranges.clone()).to_vec();
            prop_assert!(found.windows(2).all(|pair| pair[0].end < pair[1].start), "{found:?}");
            for at in 0..80 {
                let covers = |ranges: &[Range<u64>]| ranges.iter().any(|range| range.contains(&at));
                prop_assert_eq!(covers(&found), covers(&ranges), "byte {}", at);
            }
        }

        #[test]
        fn ranges_behave_like_a_set_of_offsets(steps in vec((0..60u64, 0..9u64, 0..64u64, 0..65u64), 12)) {
            let (mut ranges, mut set) = (Ranges::default(), [false; 64]);
            for (start, len, from, to) in steps {
                let end = (start + len).min(64);
                ranges.add(start, end);
                set[start as usize..end as usize].fill(true);
                let mut missing = [false; 64];
                for (start, end) in ranges.missing(from, to) {
                    prop_assert!(start < end && from <= start && end <= to);
                    missing[start as usize..end as usize].fill(true);
                }
                for at in 0..64 {
                    prop_assert_eq!(missing[at as usize], (from..to).contains(&at) && !set[at as usize]);
                }
                prop_assert_eq!(ranges.bytes(), set.iter().filter(|byte| **byte).count() as u64);
                let window = Ranges::of(from..to);
                prop_assert_eq!(window.without(&ranges), Ranges::from_bounds(ranges.missing(from, to)));
                let common = (from..to).filter(|at| set[*at as usize]).count() as u64;
                prop_assert_eq!((ranges.within(&window).bytes(), ranges.overlap(from..to)), (common, common));
                let parts: Vec<_> = ranges.iter().collect();
                prop_assert!(parts.windows(2).all(|pair| pair[0].1 < pair[1].0));
            }
        }
    }
}
