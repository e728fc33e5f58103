//! [`Seed`]: the overlay that makes a branch of a member's base equal to its last applied state.
//!
//! The base's history says which of its inodes and directory entries have changed, and the seed has their differences.
//! Inodes that are numbered after the base have no history, so the seed has all their records. For example, after `rm
//! a; echo text > b` it has the absence of the entry `a`, the entry `b`, the changed records of their directory and of
//! the inode of `a`, and every record of the inode of `b`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use nexus_kernel::model::history_keys::{self, CHANGE, NAME};
use nexus_kernel::model::{self, Dentry, Extent, SnapshotPoint, Usage, keys};
use nexus_kernel::ports::metastore::Key;
use nexus_kernel::query::history::SnapshotView;
use nexus_kernel::{BlobId, Error, Ino, MetaRead, Result, Table};
use nexus_zone::cluster::raft::check_no_nested_zones;

use super::Member;

/// A key and its value, or its absence.
pub(super) type Record = (Table, Key, Option<Bytes>);

/// The differences between a base and the live state.
pub struct Seed {
    pub(super) base: SnapshotPoint,
    pub(super) records: Vec<Record>,
}

impl Seed {
    /// Reads the seed from a member's replica, in time proportional to the changes since its base.
    pub fn read(member: &Member, live: &dyn MetaRead) -> Result<Seed> {
        check_no_nested_zones(live)?;
        let not_ready = || Error::Unavailable("this member has not had a quorum since the zone became eventual".into());
        let base = member.base(live)?.ok_or_else(not_ready)?.point;
        let reserved = member.reserved_inos()?;
        let old = SnapshotView::new(live, base, false);
        let first_new = base.usage.next_ino;
        let mut inodes = BTreeSet::new();
        let mut entries = BTreeSet::new();
        let start = history_keys::key(CHANGE, &[base.id.0]);
        let end = history_keys::range(CHANGE, &[]).1;
        live.try_scan(Table::Sys, &start, &end, &mut |change, _| {
            match history_keys::parse_inner(change)? {
                (Table::Inode, key) => inodes.insert(Ino(keys::parse_one(key)?)),
                (_, key) => entries.insert(Key::from(key)),
            };
            Ok(ControlFlow::Continue(()))
        })?;

        let mut records = Vec::new();
        for key in entries {
            let before = old.get(Table::Dentry, &key)?;
            let after = live.get(Table::Dentry, &key)?;
            for entry in before.iter().chain(&after) {
                inodes.insert(Dentry::decode(entry)?.ino);
            }
            records.push((Table::Dentry, key, after));
        }
        for ino in inodes.into_iter().filter(|ino| *ino < first_new) {
            let mut before = records_of(&old, ino, Ino(ino.0 + 1))?;
            for ((table, key), value) in records_of(live, ino, Ino(ino.0 + 1))? {
                let value = inherit(table, value)?;
                if before.remove(&(table, key.clone())).as_ref() != Some(&value) {
                    records.push((table, key, Some(value)));
                }
            }
            // The records that are left in `before` have been deleted since the base.
            records.extend(before.into_keys().map(|(table, key)| (table, key, None)));
        }
        let mut new = records_of(live, first_new, Ino(u64::MAX))?;
        collect(live, Table::Dentry, keys::ino(first_new)..keys::ino(Ino(u64::MAX)), &mut new)?;
        for ((table, key), value) in new {
            records.push((table, key, Some(inherit(table, value)?)));
        }
        // The branch keeps history only of the inodes below this number.
        let usage = live.usage()?;
        let usage = Usage { next_ino: usage.next_ino.max(Ino(reserved.end)), ..usage };
        records.push((Table::Sys, keys::sys(Usage::KEY), Some(model::encode(&usage)?)));
        Ok(Seed { base, records })
    }

    /// Returns the blobs that have been written to since the base, which therefore does not keep them.
    pub(super) fn blobs(&self) -> Result<BTreeSet<BlobId>> {
        let extents = self.records.iter().filter(|record| record.0 == Table::Extent);
        let extents = extents.filter_map(|record| record.2.as_ref());
        extents.map(|value| Ok(model::decode::<Extent>("extent", value)?.blob)).collect()
    }
}

type Records = BTreeMap<(Table, Key), Bytes>;

/// Returns the records of a range of inodes, except for the entries of directories.
pub(super) fn records_of(state: &dyn MetaRead, first: Ino, end: Ino) -> Result<Records> {
    let mut found = Records::new();
    for table in [Table::Inode, Table::Extent, Table::Symlink, Table::Xattr] {
        collect(state, table, keys::ino(first)..keys::ino(end), &mut found)?;
    }
    let names = history_keys::key(NAME, &[first.0])..history_keys::key(NAME, &[end.0]);
    collect(state, Table::Sys, names, &mut found).map(|()| found)
}

fn collect(state: &dyn MetaRead, table: Table, keys: Range<Key>, found: &mut Records) -> Result<()> {
    state.scan(table, &keys.start, &keys.end, &mut |key, value| {
        found.insert((table, Key::from(key)), Bytes::copy_from_slice(value));
        ControlFlow::Continue(())
    })
}

/// Marks an extent as the zone's, so that the branch's host does not count it.
fn inherit(table: Table, value: Bytes) -> Result<Bytes> {
    match table {
        Table::Extent => model::encode(&model::decode::<Extent>("extent", &value)?.as_inherited()),
        _ => Ok(value),
    }
}
