//! The memtable: changes that are not in the metastore yet, sorted by table and key.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use nexus_kernel::ports::metastore::Key;
use nexus_kernel::{Lsn, Table};

/// The measured memory per entry, excluding the value's bytes: the key and the value's handle in a B-tree node that is
/// two thirds full, and the value's allocation overhead.
const ENTRY_BYTES: u64 = 192;
/// The longest key stored as a [`ShortKey`]. Most tables' keys are one or two integers.
const SHORT: usize = 16;

/// The change to one key: its new value, or `None` for a tombstone.
pub(crate) type Change = Option<Bytes>;

/// A key that is compared as one integer, which is much faster than comparing bytes. Keys are padded with zeros and
/// ties go to the shorter one, which gives the same order as byte comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ShortKey {
    bytes: [u8; SHORT],
    /// `SHORT + 1` for a longer range bound. Stored keys are never longer than [`SHORT`].
    len: u8,
}

impl ShortKey {
    fn of(key: &[u8]) -> ShortKey {
        let mut bytes = [0; SHORT];
        for (to, from) in bytes.iter_mut().zip(key) {
            *to = *from;
        }
        ShortKey { bytes, len: key.len().min(SHORT + 1) as u8 }
    }

    fn as_slice(&self) -> &[u8] {
        self.bytes.get(..usize::from(self.len)).unwrap_or(&self.bytes)
    }

    fn rank(&self) -> (u128, u8) {
        (u128::from_be_bytes(self.bytes), self.len)
    }
}

impl PartialOrd for ShortKey {
    fn partial_cmp(&self, other: &ShortKey) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ShortKey {
    fn cmp(&self, other: &ShortKey) -> std::cmp::Ordering {
        self.rank().cmp(&other.rank())
    }
}

/// The changes to one table. They are in `short` until a key does not fit, and from then on all in `long`.
#[derive(Clone, Default)]
struct Tree {
    short: BTreeMap<ShortKey, Change>,
    long: BTreeMap<Key, Change>,
}

impl Tree {
    fn get(&self, key: &[u8]) -> Option<&Change> {
        if self.long.is_empty() { self.short.get(&ShortKey::of(key)) } else { self.long.get(key) }
    }

    fn insert(&mut self, key: &[u8], change: Change) -> Option<Change> {
        if self.long.is_empty() && key.len() <= SHORT {
            return self.short.insert(ShortKey::of(key), change);
        }
        if !self.short.is_empty() {
            let moved = std::mem::take(&mut self.short).into_iter();
            self.long.extend(moved.map(|(key, change)| (Key::from(key.as_slice()), change)));
        }
        self.long.insert(Key::from(key), change)
    }

    fn remove(&mut self, key: &[u8]) -> Option<Change> {
        if self.long.is_empty() { self.short.remove(&ShortKey::of(key)) } else { self.long.remove(key) }
    }

    fn range(&self, start: &[u8], end: &[u8]) -> impl DoubleEndedIterator<Item = (&[u8], &Change)> {
        let (short, long) = (start < end && !self.short.is_empty(), start < end && !self.long.is_empty());
        let short = short.then(|| self.short.range(ShortKey::of(start)..ShortKey::of(end)));
        let bounds = (Bound::Included(start), Bound::Excluded(end));
        let long = long.then(|| self.long.range::<[u8], _>(bounds));
        let short = short.into_iter().flatten().map(|(key, change)| (key.as_slice(), change));
        short.chain(long.into_iter().flatten().map(|(key, change)| (key.as_slice(), change)))
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], &Change)> {
        let short = self.short.iter().map(|(key, change)| (key.as_slice(), change));
        short.chain(self.long.iter().map(|(key, change)| (key.as_slice(), change)))
    }
}

/// Sorted in-memory changes to all tables.
#[derive(Clone, Default)]
pub(crate) struct MemTable {
    tables: [Tree; Table::ALL.len()],
    bytes: u64,
    last: Lsn,
}

impl MemTable {
    /// Whether there are no changes.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// The approximate memory use.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The LSN of the last command applied.
    pub(crate) fn last(&self) -> Lsn {
        self.last
    }

    /// Records that all commands up to `lsn` are in this memtable or an earlier one.
    pub(super) fn set_last(&mut self, lsn: Lsn) {
        debug_assert!(lsn >= self.last);
        self.last = lsn;
    }

    fn tree(&self, table: Table) -> Option<&Tree> {
        self.tables.get(table as usize - 1)
    }

    /// The change to a key, if there is one.
    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<&Change> {
        self.tree(table)?.get(key)
    }

    /// Sets the change to a key.
    pub(crate) fn insert(&mut self, table: Table, key: &[u8], change: Change) {
        let Some(tree) = self.tables.get_mut(table as usize - 1) else { return };
        let added = value_bytes(&change);
        match tree.insert(key, change) {
            None => self.bytes += entry_bytes(key) + added,
            Some(old) => self.bytes = self.bytes + added - value_bytes(&old),
        }
    }

    /// Forgets the change to a key, without leaving a tombstone.
    pub(super) fn remove(&mut self, table: Table, key: &[u8]) {
        let Some(tree) = self.tables.get_mut(table as usize - 1) else { return };
        if let Some(old) = tree.remove(key) {
            self.bytes -= entry_bytes(key) + value_bytes(&old);
        }
    }

    /// The changes in a key range, in order.
    pub(crate) fn range(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> impl DoubleEndedIterator<Item = (&[u8], &Change)> {
        self.tree(table).map(|tree| tree.range(start, end)).into_iter().flatten()
    }

    /// All changes, in order of table and key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Table, &[u8], &Change)> {
        let tables = Table::ALL.into_iter().zip(&self.tables);
        tables.flat_map(|(table, tree)| tree.iter().map(move |(key, change)| (table, key, change)))
    }

    /// The number of changed keys.
    pub(crate) fn len(&self) -> usize {
        self.tables.iter().map(|tree| tree.short.len() + tree.long.len()).sum()
    }
}

fn value_bytes(change: &Change) -> u64 {
    change.as_ref().map_or(0, |value| value.len() as u64)
}

fn entry_bytes(key: &[u8]) -> u64 {
    let inline = SHORT + 8;
    ENTRY_BYTES + if key.len() > inline { key.len() as u64 } else { 0 }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;

    #[test]
    fn counts_each_entry_once() {
        let mut table = MemTable::default();
        assert!(table.is_empty());
        table.insert(Table::Inode, b"key", Some(Bytes::from_static(b"12345")));
        let one = table.bytes();
        table.insert(Table::Inode, b"key", Some(Bytes::from_static(b"54321")));
        assert_eq!(table.bytes(), one);
        table.insert(Table::Inode, b"key", None);
        assert_eq!(table.bytes(), one - 5);
        table.insert(Table::Dentry, b"key", None);
        assert_eq!((table.bytes(), table.len()), (2 * (one - 5), 2));
        assert_eq!(table.get(Table::Dentry, b"key"), Some(&None));
        assert_eq!(table.get(Table::Dentry, b"other"), None);
        table.remove(Table::Dentry, b"other");
        table.remove(Table::Dentry, b"key");
        assert_eq!((table.bytes(), table.len()), (one - 5, 1));
        table.remove(Table::Inode, b"key");
        assert!(table.is_empty());
    }

    /// Uses keys and bounds of any length with many zero bytes, which are common in integer keys.
    #[test]
    fn keys_are_in_the_order_of_their_bytes() {
        let mut random = Rng::with_seed(3);
        for longest in [16, 40] {
            let (mut table, mut model) = (MemTable::default(), BTreeMap::<Vec<u8>, Change>::new());
            let key = |random: &mut Rng, longest: u64| -> Vec<u8> {
                let len = random.u64(..longest + 1);
                (0..len).map(|_| [0, 0, 1, 255][random.usize(..4)]).collect()
            };
            for step in 0..2000 {
                let (changed, start, end) = (key(&mut random, longest), key(&mut random, 20), key(&mut random, 20));
                if random.u64(..4) == 0 {
                    table.remove(Table::Xattr, &changed);
                    model.remove(&changed);
                } else {
                    let change = (random.u64(..3) > 0).then(|| Bytes::copy_from_slice(&changed));
                    table.insert(Table::Xattr, &changed, change.clone());
                    model.insert(changed.clone(), change);
                }
                let within = |(key, _): &(&Vec<u8>, &Change)| **key >= start && **key < end;
                let expected: Vec<_> = model.iter().filter(within).map(|(key, v)| (key.as_slice(), v)).collect();
                let found: Vec<_> = table.range(Table::Xattr, &start, &end).collect();
                assert_eq!(found, expected, "step {step}: {start:?} to {end:?}");
                assert_eq!(table.get(Table::Xattr, &start), model.get(&start), "step {step}");
            }
            let all: Vec<_> = table.iter().map(|(_, key, change)| (key.to_vec(), change.clone())).collect();
            assert_eq!((all.len(), all), (table.len(), model.into_iter().collect()));
        }
    }
}
