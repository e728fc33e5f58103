//! The keys of snapshots and branches, and the encoding of a key's value in a history or overlay record.
//!
//! All are in the `sys` table, so that every metastore, backup and Raft snapshot carries them. Each starts with a
//! control character, which no setting's name does.

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::ids::{BlobId, BranchId, Ino, SnapshotId};
use crate::ports::metastore::{Key, Table};

/// The whole key of the [`HistoryHead`](super::HistoryHead).
pub const HEAD: u8 = 1;
/// `<id>` to [`Snapshot`](super::Snapshot).
pub const SNAPSHOT: u8 = 2;
/// `<name>` to a snapshot's id.
pub const SNAPSHOT_NAME: u8 = 3;
/// `<directory><id>`: `.snapshots` of the directory shows the snapshot.
pub const SNAPSHOT_HOME: u8 = 4;
/// `<ino><parent><position>` to the name of that directory entry.
pub const NAME: u8 = 5;
/// `<table><key>0<epoch>` to the value that the key had when it was first changed in that epoch.
pub const SAVED: u8 = 6;
/// `<epoch><table><key>`: there is such a saved inode or directory entry.
pub const CHANGE: u8 = 7;
/// `<blob><offset>` to [`Pin`](super::Pin).
pub const PIN: u8 = 8;
/// `<blob><original blob>`: pins of the original blob have been moved to the first.
pub const PIN_REF: u8 = 9;
/// `<id>` to [`Branch`](super::Branch).
pub const BRANCH: u8 = 10;
/// `<branch><table><key>` to the key's value in the branch.
pub const OVERLAY: u8 = 11;
/// `<time><nonce><number>` to a part of an encoded command.
pub const STAGED: u8 = 12;
/// `<directory>` to [`Schedule`](super::Schedule).
pub const SCHEDULE: u8 = 13;
/// What services keep in a zone: the [journal](super::JournalState), and the [marks of jobs](super::Attempt).
pub const JOURNAL: u8 = 14;
/// Alone, the list of directories with quotas. Also starts the keys of [`Quota`](super::Quota) and
/// [`OrphanCharge`](super::OrphanCharge).
pub const QUOTA: u8 = 15;
/// All these keys start with a byte below this one.
pub const END: u8 = 16;

/// Returns whether a key of the `sys` table is reserved for this module.
pub(crate) fn is_reserved(key: &[u8]) -> bool {
    key.first().is_some_and(|first| *first < END)
}

/// A key made of a prefix and numbers.
pub fn key(prefix: u8, numbers: &[u64]) -> Key {
    let mut key = Key::from([prefix]);
    numbers.iter().for_each(|number| key.extend(number.to_be_bytes()));
    key
}

/// The half-open range of all keys that start with [`key`] of the same arguments.
pub fn range(prefix: u8, numbers: &[u64]) -> (Key, Key) {
    let start = key(prefix, numbers);
    let mut end = start.clone();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    (start, end)
}

/// Parses the first `N` numbers after a key's prefix.
pub fn numbers<const N: usize>(key: &[u8]) -> Result<[u64; N]> {
    let (mut found, mut rest) = ([0; N], key.get(1..).unwrap_or_default());
    for number in &mut found {
        let (bytes, after) = rest.split_first_chunk().ok_or_else(|| malformed(key))?;
        (*number, rest) = (u64::from_be_bytes(*bytes), after);
    }
    Ok(found)
}

/// The key of a snapshot's name.
pub fn snapshot_name(name: &[u8]) -> Key {
    join(&[&[SNAPSHOT_NAME], name])
}

/// The key of a pin.
pub fn pin(blob: BlobId, offset: u64) -> Key {
    key(PIN, &[blob.0, offset])
}

/// Returns the inode that a record belongs to, if snapshots include that kind of record. A directory entry belongs to
/// its directory.
pub fn owner(table: Table, key: &[u8]) -> Option<Ino> {
    let key = match table {
        Table::Inode | Table::Dentry | Table::Extent | Table::Symlink | Table::Xattr => key,
        Table::Sys => key.strip_prefix(&[NAME])?,
        Table::Blob | Table::BlobRef | Table::Orphan => return None,
    };
    key.first_chunk().map(|ino| Ino(u64::from_be_bytes(*ino)))
}

/// The key of a saved value. The zero keeps attribute names of different lengths in order.
pub fn saved(table: Table, key: &[u8], epoch: SnapshotId) -> Key {
    join(&[&[SAVED, table as u8], key, &[0], &epoch.0.to_be_bytes()])
}

/// Translates a bound of a scan of `table` into the bound for the saved values of the same keys.
pub(crate) fn saved_bound(table: Table, bound: &[u8]) -> Key {
    let key_len = match table {
        Table::Dentry | Table::Extent => 16,
        Table::Sys => 25,
        Table::Xattr => 8 + bound.iter().skip(8).take_while(|byte| **byte != 0).count(),
        _ => 8,
    };
    match bound.split_at_checked(key_len) {
        // The bound is just after a key, so it must be after all its epochs too.
        Some((key, [_, ..])) => join(&[&[SAVED, table as u8], key, &[1]]),
        _ => join(&[&[SAVED, table as u8], bound]),
    }
}

/// Parses the key of a saved value.
pub fn parse_saved(saved: &[u8]) -> Result<(Table, &[u8], SnapshotId)> {
    match saved.split_last_chunk() {
        Some(([SAVED, number, key @ .., 0], epoch)) => {
            Ok((table(*number)?, key, SnapshotId(u64::from_be_bytes(*epoch))))
        }
        _ => Err(malformed(saved)),
    }
}

/// The key that lists a saved value under its epoch, for the tables that have such a list.
pub fn change(table: Table, key: &[u8], epoch: SnapshotId) -> Option<Key> {
    matches!(table, Table::Inode | Table::Dentry)
        .then(|| join(&[&[CHANGE], &epoch.0.to_be_bytes(), &[table as u8], key]))
}

/// The key under which a branch's value of a key is stored.
pub fn overlay(branch: BranchId, table: Table, key: &[u8]) -> Key {
    join(&[&[OVERLAY], &branch.0.to_be_bytes(), &[table as u8], key])
}

/// Parses the table and key at the end of an [`overlay`] or [`change`] key.
pub fn parse_inner(outer: &[u8]) -> Result<(Table, &[u8])> {
    match outer.get(9..) {
        Some([number, key @ ..]) => Ok((table(*number)?, key)),
        _ => Err(malformed(outer)),
    }
}

/// Encodes the value of a saved or overlay record. `None` means that the key is absent.
pub fn wrap(value: Option<&[u8]>) -> Bytes {
    value.map_or_else(Bytes::new, |value| [&[1], value].concat().into())
}

/// Decodes the result of [`wrap`].
pub fn unwrap(record: &Bytes) -> Option<Bytes> {
    (!record.is_empty()).then(|| record.slice(1..))
}

/// Returns the table with this number.
pub(crate) fn table(number: u8) -> Result<Table> {
    let found = Table::ALL.get(usize::from(number).wrapping_sub(1));
    found.copied().ok_or_else(|| Error::Corrupt(format!("a snapshot or branch refers to unknown table {number}")))
}

fn join(parts: &[&[u8]]) -> Key {
    let mut key = Key::with_capacity(parts.iter().map(|part| part.len()).sum());
    parts.iter().for_each(|part| key.extend(*part));
    key
}

fn malformed(key: &[u8]) -> Error {
    Error::Corrupt(format!("malformed snapshot or branch key of {} bytes", key.len()))
}
