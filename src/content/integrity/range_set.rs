//! [`RangeSet`]: a set of offsets in a blob.

use std::collections::BTreeMap;
use std::ops::Range;

use nexus_kernel::util::verified_read::overlap;
use serde::{Deserialize, Serialize};

/// Ranges that neither overlap nor touch, as a map from start to end.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RangeSet(BTreeMap<u64, u64>);

impl RangeSet {
    /// Adds a range.
    pub fn add(&mut self, mut range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        while let Some((&start, &end)) = self.0.range(..=range.end).next_back()
            && end >= range.start
        {
            self.0.remove(&start);
            range = range.start.min(start)..range.end.max(end);
        }
        self.0.insert(range.start, range.end);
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

    /// The parts of a range that are in the set, in order.
    pub fn within(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let near = self.0.range(..range.end).rev();
        let mut found: Vec<_> = near.map_while(|(start, end)| overlap(&(*start..*end), range)).collect();
        found.reverse();
        found
    }

    /// Whether any part of a range is in the set.
    pub fn overlaps(&self, range: &Range<u64>) -> bool {
        !self.within(range).is_empty()
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The total length of the ranges.
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|(start, end)| end.saturating_sub(*start)).sum()
    }

    /// The ranges, in order.
    pub fn to_vec(&self) -> Vec<Range<u64>> {
        self.0.iter().map(|(start, end)| *start..*end).collect()
    }
}

impl FromIterator<Range<u64>> for RangeSet {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> RangeSet {
        let mut set = RangeSet::default();
        for range in ranges {
            set.add(range);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn it_behaves_like_a_set_of_offsets() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut set = RangeSet::default();
        let mut model = BTreeSet::new();
        for _ in 0..2000 {
            let start = random.u64(..60);
            let range = start..start + random.u64(..9);
            let found: Vec<u64> = set.within(&range).into_iter().flatten().collect();
            assert_eq!(found, model.range(range.clone()).copied().collect::<Vec<u64>>());
            if random.bool() {
                set.add(range.clone());
                model.extend(range);
            } else {
                set.remove(&range);
                model.retain(|offset| !range.contains(offset));
            }
            assert_eq!(set, model.iter().map(|offset| *offset..offset + 1).collect());
        }
    }
}
