//! [`Slots`]: the decoded records that one command has read or changed.

use std::collections::BTreeMap;

use smallvec::SmallVec;

/// Up to this many records are searched linearly.
const MAX_UNINDEXED: usize = 16;

/// Records in the order of their first use, each with a dirty flag. `None` stands for a record that does not exist.
pub(super) struct Slots<K, T> {
    slots: SmallVec<(K, Option<T>, bool), 4>,
    /// The positions of the records after the first [`MAX_UNINDEXED`].
    index: BTreeMap<K, usize>,
}

impl<K: Copy + Ord, T: Copy> Slots<K, T> {
    pub(super) fn new() -> Self {
        Slots { slots: SmallVec::new(), index: BTreeMap::new() }
    }

    fn position(&self, key: K) -> Option<usize> {
        let first = self.slots.iter().take(MAX_UNINDEXED).position(|slot| slot.0 == key);
        first.or_else(|| self.index.get(&key).copied())
    }

    /// Returns a record, if it has been set.
    pub(super) fn get(&self, key: K) -> Option<Option<T>> {
        self.slots.get(self.position(key)?).map(|slot| slot.1)
    }

    pub(super) fn set(&mut self, key: K, value: Option<T>, dirty: bool) {
        if let Some(slot) = self.position(key).and_then(|at| self.slots.get_mut(at)) {
            *slot = (key, value, dirty);
            return;
        }
        if self.slots.len() >= MAX_UNINDEXED {
            self.index.insert(key, self.slots.len());
        }
        self.slots.push((key, value, dirty));
    }

    /// Removes all records and returns the dirty ones.
    pub(super) fn take_dirty(&mut self) -> impl Iterator<Item = (K, Option<T>)> + use<K, T> {
        self.index.clear();
        std::mem::take(&mut self.slots).into_iter().filter(|slot| slot.2).map(|(key, value, _)| (key, value))
    }
}
