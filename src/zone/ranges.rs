//! A set of `u64` values, stored as ranges.

use std::collections::BTreeMap;
use std::ops::Range;

/// A set of offsets, stored as half-open ranges that neither overlap nor touch.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    /// The set of one range.
    pub(crate) fn of(range: Range<u64>) -> Ranges {
        Ranges::from_bounds([(range.start, range.end)])
    }

    /// The union of ranges, each given by its start and end.
    pub(crate) fn from_bounds(bounds: impl IntoIterator<Item = (u64, u64)>) -> Ranges {
        let mut all = Ranges::default();
        for (start, end) in bounds {
            all.add(start, end);
        }
        all
    }

    /// Adds all of `other`.
    pub(crate) fn add_all(&mut self, other: &Ranges) {
        for (start, end) in other.iter() {
            self.add(start, end);
        }
    }

    /// Returns the parts of this set that are not in `other`.
    pub(crate) fn without(&self, other: &Ranges) -> Ranges {
        Ranges::from_bounds(self.iter().flat_map(|(start, end)| other.missing(start, end)))
    }

    /// Returns the parts of this set that are also in `other`.
    pub(crate) fn within(&self, other: &Ranges) -> Ranges {
        self.without(&self.without(other))
    }

    /// Returns how much of `range` is in the set.
    pub(crate) fn overlap(&self, range: Range<u64>) -> u64 {
        let missing: u64 = self.missing(range.start, range.end).iter().map(|(start, end)| end - start).sum();
        range.end.saturating_sub(range.start) - missing
    }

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
        self.0.iter().map(|(from, to)| to - from).sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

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
