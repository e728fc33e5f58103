//! Sorts and ordered maps with little machine code, for paths that no file operation waits for.
//!
//! The compiler makes a copy of the standard sort for each element type and comparison. So it does for each `collect` into
//! a `BTreeMap` or `BTreeSet`, which sorts first. Hundreds of copies lengthen the build, and these share one.

use std::cmp::Ordering;

/// The stable sorts of a slice. They allocate an index for each element, and compare through a function pointer.
pub trait ColdSort<T> {
    /// Sorts as [`slice::sort_by`] does.
    fn cold_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts as [`slice::sort_by_key`] does.
    fn cold_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.cold_sort_by(|one, other| key(one).cmp(&key(other)));
    }

    /// Sorts as [`slice::sort`] does.
    fn cold_sort(&mut self)
    where
        T: Ord,
    {
        self.cold_sort_by(T::cmp);
    }
}

#[allow(clippy::indexing_slicing, reason = "the indices are below the length")]
impl<T> ColdSort<T> for [T] {
    fn cold_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let sources = sorted_indices(self.len(), &mut |one, other| compare(&self[one], &self[other]));
        permute(sources, &mut |one, other| self.swap(one, other));
    }
}

#[inline(never)]
fn sorted_indices(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indices: Vec<usize> = (0..len).collect();
    indices.sort_by(|one, other| compare(*one, *other));
    indices
}

/// Brings the element at `sources[i]` to `i`, one cycle at a time. `[2, 0, 1]` swaps 0 with 2, and then 2 with 1.
#[inline(never)]
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut position = start;
        while let Some(slot) = sources.get_mut(position) {
            // A position that is its own source is done.
            let source = std::mem::replace(slot, position);
            if source == start {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

/// Collects into an ordered map or set by inserting each item.
pub trait ColdCollect: Iterator + Sized {
    /// Gives what [`Iterator::collect`] gives.
    fn cold_collect<C: Default + Extend<Self::Item> + IntoIterator<Item = Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> ColdCollect for I {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    proptest::proptest! {
        #[test]
        fn results_equal_those_of_the_standard_library(items: Vec<(u8, u8)>) {
            let map: BTreeMap<u8, u8> = items.iter().copied().cold_collect();
            assert_eq!(map, items.iter().copied().collect());
            let mut expected = items.clone();
            expected.sort_by_key(|(key, _)| key % 8);
            let mut sorted = items;
            sorted.cold_sort_by_key(|(key, _)| key % 8);
            assert_eq!(sorted, expected);
        }
    }
}
