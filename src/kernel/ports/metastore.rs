//! The [`Metastore`] pillar: an ordered key-value store with read transactions, atomic batches and compare-and-swap.
//!
//! It is the only pillar that the kernel needs in order to start.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::error::Result;
use crate::ids::Ino;
use crate::model::{self, Extent, Inode, Usage, ZoneInfo, keys};
use crate::query::blob_log::BlobLog;
use crate::util::directory_paths::DirectoryPaths;

/// The tables of a metastore, each a separate key space. The numbers are part of the on-disk format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Table {
    /// `<ino>` to inode.
    Inode = 1,
    /// `<parent><position>` to name, child inode and file type.
    Dentry = 2,
    /// `<ino><file offset>` to length, blob and offset in the blob.
    Extent = 3,
    /// `<ino>` to the target of a symbolic link or of a zone mount.
    Symlink = 4,
    /// `<ino><name>` to extended attribute value. ACLs are the attributes named `system.posix_acl_*`.
    Xattr = 5,
    /// `<blob>` to store, state, length and live bytes.
    Blob = 6,
    /// `<blob><ino>`: the inode has, or once had, extents in the blob.
    BlobRef = 7,
    /// `<ino>`: an unlinked inode that is kept until its last user is gone.
    Orphan = 8,
    /// Settings and zone bookkeeping, by name; and [snapshots and branches](model::history_keys).
    Sys = 9,
}

impl Table {
    /// All tables, in numeric order.
    pub const ALL: [Table; 9] = [
        Table::Inode,
        Table::Dentry,
        Table::Extent,
        Table::Symlink,
        Table::Xattr,
        Table::Blob,
        Table::BlobRef,
        Table::Orphan,
        Table::Sys,
    ];

    /// Returns the table's name, for drivers that identify tables by name.
    pub fn name(self) -> &'static str {
        match self {
            Table::Inode => "inode",
            Table::Dentry => "dentry",
            Table::Extent => "extent",
            Table::Symlink => "symlink",
            Table::Xattr => "xattr",
            Table::Blob => "blob",
            Table::BlobRef => "blobref",
            Table::Orphan => "orphan",
            Table::Sys => "sys",
        }
    }
}

/// A key; every fixed-size key of the model fits inline.
pub type Key = SmallVec<u8, 24>;

/// The blob ranges that hold an extent's bytes, in order.
pub type Located = SmallVec<Extent, 1>;

/// The callback that a scan calls for each key-value pair, in key order.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A scan callback that can fail.
pub type TryVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>> + 'a;

/// Read access to metadata. Implementors guarantee that all calls on one reader see the same consistent state.
pub trait MetaRead {
    /// Returns the value at `key`.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>>;

    /// Visits the pairs with `start <= key < end` in ascending order until the visitor breaks.
    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()>;

    /// Visits the pairs with `start <= key < end` in descending order until the visitor breaks.
    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()>;

    /// Scans in ascending order with a fallible visitor. The visitor's first error stops the scan and is returned.
    fn try_scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut TryVisitor<'_>) -> Result<()> {
        let mut failed = Ok(());
        self.scan(table, start, end, &mut |key, value| {
            visit(key, value).unwrap_or_else(|error| {
                failed = Err(error);
                ControlFlow::Break(())
            })
        })?;
        failed
    }

    /// Returns an inode. A reader that caches decoded inodes can override this.
    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        match self.get(Table::Inode, &keys::ino(ino))? {
            Some(bytes) => model::decode("inode", &bytes).map(Some),
            None => Ok(None),
        }
    }

    /// Returns the zone's constants, or `None` before it is formatted. A reader that caches them can override this.
    fn zone_info(&self) -> Result<Option<ZoneInfo>> {
        match self.get(Table::Sys, &keys::sys(ZoneInfo::KEY))? {
            Some(bytes) => model::decode("zone", &bytes).map(Some),
            None => Ok(None),
        }
    }

    /// Returns the zone's counters. A reader that caches them can override this.
    fn usage(&self) -> Result<Usage> {
        match self.get(Table::Sys, &keys::sys(Usage::KEY))? {
            Some(bytes) => model::decode("usage", &bytes),
            None => Ok(Usage::default()),
        }
    }

    /// Returns the cache of paths, if this reader keeps one current. A reader that overlays another must not forward it.
    fn directory_paths(&self) -> Option<&DirectoryPaths> {
        None
    }

    /// Returns the totals and recent changes of the blob records, if this reader keeps them current. A reader that
    /// overlays another must not forward it.
    fn blob_log(&self) -> Option<&BlobLog> {
        None
    }

    /// Returns where the bytes of one of this state's extents, or of a part of one, can be read now. Compaction rewrites
    /// the extents of a zone, but not those of snapshots and branches.
    fn locate(&self, extent: Extent) -> Result<Located> {
        Ok(Located::from([extent]))
    }
}

/// A set of changes that is applied atomically.
#[derive(Default, Debug, Clone)]
pub struct WriteBatch {
    /// Preconditions: the batch is applied only if each key has exactly this value (`None`: is absent).
    pub expect: Vec<(Table, Key, Option<Bytes>)>,
    /// Puts (`Some`) and deletes (`None`), in order. The last write to a key wins.
    pub writes: Vec<(Table, Key, Option<Bytes>)>,
}

/// How durable a commit must be when it returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// Visible to readers in this process. A crash may lose it, but only together with all later commits.
    Buffered,
    /// On stable storage, together with all earlier commits.
    Durable,
}

/// Sizes that a metastore can report cheaply.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct MetastoreStats {
    /// Bytes used on disk.
    pub stored_bytes: u64,
    /// Bytes of memory currently used by the cache.
    pub cache_bytes: u64,
}

/// The writes that a zone has accepted, but not yet committed to its metastore.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct PendingWrites {
    /// The number of changed keys.
    pub records: u64,
    /// At least the size of their keys and values.
    pub bytes: u64,
}

impl PendingWrites {
    /// The most disk space that committing them takes in a copy-on-write B-tree of `stored_bytes`.
    ///
    /// Each record may have a leaf and a branch copied for it, but each of the two commits that can be pending copies a
    /// page only once. New pages are at least half full.
    pub fn commit_bytes(self, stored_bytes: u64) -> u64 {
        const COPIED_PER_RECORD: u64 = 8 << 10;
        let copied = self.records.saturating_mul(COPIED_PER_RECORD).min(stored_bytes.saturating_mul(2));
        copied.saturating_add(self.bytes.saturating_mul(2))
    }
}

/// How much of a metastore's reserve a change may use when the disk is nearly full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceClaim {
    /// A change that adds metadata. It leaves the whole reserve.
    Growth,
    /// A change that adds metadata, but should outlast the others: it records content that is already on the disk, or
    /// deletes what a snapshot holds. It leaves half of the reserve.
    Limited,
    /// A change that frees space, or is small and keeps the volume working. It may use all of the reserve.
    Essential,
}

/// An ordered key-value store.
///
/// Implementors guarantee:
/// - A batch is atomic, both for readers and across a crash.
/// - A read transaction started after `commit` has returned sees that commit, and never changes.
/// - Commits are ordered: after a crash the store holds a prefix of them that includes every `Durable` one.
/// - Checking `expect` and applying the batch is one atomic step. On a mismatch nothing changes and `commit` fails with
///   [`crate::Error::Conflict`].
/// - On a full disk nothing changes and `commit` fails with [`crate::Error::NoSpace`]. Later commits succeed once there
///   is space.
pub trait Metastore: Send + Sync {
    /// Starts a read transaction on the latest state.
    fn snapshot(&self) -> Result<Arc<dyn MetaSnapshot>>;

    /// Applies `batch`.
    fn commit(&self, batch: &WriteBatch, durability: Durability) -> Result<()>;

    /// Returns the store's disk and cache usage.
    fn stats(&self) -> Result<MetastoreStats>;

    /// Sets disk space aside for committing `pending`, in place of what the last call has set aside. Fails with
    /// [`crate::Error::NoSpace`] if that takes more than `claim` allows. A store that is not on this disk needs none.
    fn reserve(&self, pending: PendingWrites, claim: SpaceClaim) -> Result<()> {
        let _ = (pending, claim);
        Ok(())
    }

    /// Gives the disk the space of deleted records back, if that is worth the time. Read transactions on earlier
    /// states may fail afterwards, because they keep such space in use.
    fn shrink(&self) -> Result<()> {
        Ok(())
    }
}

/// A read transaction that threads can share.
pub trait MetaSnapshot: MetaRead + Send + Sync {}
impl<T: MetaRead + Send + Sync> MetaSnapshot for T {}
