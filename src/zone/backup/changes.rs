//! [`Changes`]: the dirty key ranges of a metastore.

use std::collections::BTreeMap;

use nexus_kernel::ports::metastore::Key;
use nexus_kernel::{Error, Result, Table};
use serde::{Deserialize, Serialize};

/// The most ranges that are tracked separately. Each takes about 100 bytes of memory.
const MAX_RANGES: usize = 1 << 16;
/// Greater than every key.
const MAX_KEY: [u8; 9] = [0xff; 9];

/// Half-open key ranges that cover every changed key. When there are too many, adjacent ranges are merged together with
/// the gap between them, which makes a backup larger but never wrong.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub struct Changes {
    ranges: BTreeMap<(Table, Key), Key>,
}

/// The serialized form: table, start key and end key of each range.
#[derive(Serialize, Deserialize)]
struct Stored(Vec<(u8, Key, Key)>);

impl Changes {
    /// Marks every key as changed.
    pub fn all() -> Changes {
        Changes { ranges: Table::ALL.iter().map(|table| ((*table, Key::new()), Key::from(&MAX_KEY))).collect() }
    }

    /// Whether nothing has changed.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The ranges, sorted and non-overlapping.
    pub fn ranges(&self) -> impl Iterator<Item = (Table, &[u8], &[u8])> {
        self.ranges.iter().map(|((table, start), end)| (*table, start.as_slice(), end.as_slice()))
    }

    /// Marks a key as changed.
    pub fn note(&mut self, table: Table, key: &[u8]) {
        let start = (table, Key::from(key));
        // Ranges do not overlap, so only the last one that starts at or before the key can already cover it.
        if let Some(((before, _), end)) = self.ranges.range(..=&start).next_back()
            && *before == table
            && end.as_slice() > key
        {
            return;
        }
        // The key followed by a zero byte is the next possible key, so the range holds only this one.
        let mut end = start.1.clone();
        end.push(0);
        self.ranges.insert(start, end);
        if self.ranges.len() > MAX_RANGES {
            self.coarsen();
        }
    }

    /// Merges `others` into this set.
    pub fn add(&mut self, others: Changes) {
        let mut all: Vec<_> = std::mem::take(&mut self.ranges).into_iter().chain(others.ranges).collect();
        all.sort_unstable();
        for ((table, start), end) in all {
            match self.ranges.last_entry() {
                Some(mut last) if last.key().0 == table && *last.get() >= start => {
                    if *last.get() < end {
                        last.insert(end);
                    }
                }
                _ => drop(self.ranges.insert((table, start), end)),
            }
        }
        while self.ranges.len() > MAX_RANGES {
            self.coarsen();
        }
    }

    /// Halves the number of ranges by merging adjacent pairs.
    fn coarsen(&mut self) {
        let mut ranges = std::mem::take(&mut self.ranges).into_iter().peekable();
        while let Some((start, mut end)) = ranges.next() {
            if let Some((_, later)) = ranges.next_if(|((table, _), _)| *table == start.0) {
                end = later;
            }
            self.ranges.insert(start, end);
        }
    }

    /// Encodes the set for storing in a file.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let ranges = self.ranges.iter();
        let stored = Stored(ranges.map(|((table, start), end)| (*table as u8, start.clone(), end.clone())).collect());
        postcard::to_vec(&stored)
            .map_err(|error| Error::Corrupt(format!("cannot encode the changed key ranges: {error}")))
    }

    /// Decodes the output of [`Changes::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Changes> {
        let damaged = || Error::Corrupt("the list of changed key ranges is damaged".to_owned());
        let Stored(stored) = postcard::from_bytes(bytes).map_err(|_| damaged())?;
        let mut ranges = BTreeMap::new();
        for (table, start, end) in stored {
            let table = Table::ALL.into_iter().find(|known| *known as u8 == table).ok_or_else(damaged)?;
            ranges.insert((table, start), end);
        }
        Ok(Changes { ranges })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use fastrand::Rng;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn covers(changes: &Changes, table: Table, key: &[u8]) -> bool {
        changes.ranges().any(|(range_table, start, end)| range_table == table && start <= key && key < end)
    }

    fn assert_apart(changes: &Changes) {
        let ranges: Vec<_> = changes.ranges().collect();
        assert!(ranges.iter().all(|(_, start, end)| start < end));
        assert!(ranges.windows(2).all(|two| two[0].0 < two[1].0 || two[0].2 <= two[1].1), "{ranges:?}");
    }

    #[test]
    fn coarsened_ranges_cover_every_change() {
        let mut random = Rng::with_seed(7);
        let (mut changes, mut parts) = (Changes::default(), Changes::default());
        let mut noted = BTreeSet::new();
        for step in 0..3 * MAX_RANGES {
            let table = Table::ALL[random.usize(..3)];
            let key = random.u64(..1 << 40).to_be_bytes();
            let part = if step % 2 == 0 { &mut changes } else { &mut parts };
            part.note(table, &key);
            noted.insert((table, key));
        }
        changes.add(parts);
        assert!(changes.ranges.len() <= MAX_RANGES);
        assert_apart(&changes);
        for (table, key) in noted.iter().step_by(1000) {
            assert!(covers(&changes, *table, key));
        }
        assert_eq!(Changes::decode(&changes.encode().unwrap()).unwrap(), changes);
    }

    #[test]
    fn few_changes_are_tracked_exactly() {
        let mut changes = Changes::default();
        assert!(changes.is_empty());
        for key in [b"b", b"a", b"b"] {
            changes.note(Table::Sys, key);
        }
        assert!(!covers(&changes, Table::Sys, b"ab") && !covers(&changes, Table::Inode, b"a"));
        assert_eq!(changes.ranges().count(), 2);
        changes.add(Changes::all());
        assert_eq!(changes, Changes::all());
        assert!(covers(&changes, Table::Inode, &u64::MAX.to_be_bytes()));
    }

    proptest! {
        #![proptest_config(crate::testing::proptest_config())]

        #[test]
        fn merged_sets_cover_exactly_the_noted_keys(
            keys in vec((any::<bool>(), vec(0..3u8, 0..4)), 0..30),
            probe in vec(0..3u8, 0..4),
        ) {
            let mut sets = [Changes::default(), Changes::default()];
            keys.iter().for_each(|(second, key)| sets[usize::from(*second)].note(Table::Sys, key));
            let [mut changes, others] = sets;
            changes.add(others);
            assert_apart(&changes);
            prop_assert_eq!(covers(&changes, Table::Sys, &probe), keys.iter().any(|(_, key)| *key == probe));
            prop_assert_eq!(Changes::decode(&changes.encode().unwrap()), Ok(changes));
        }
    }
}
