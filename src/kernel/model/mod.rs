//! The metadata model: the records in each table, their keys and their encoding.

mod acl;
mod attempt;
mod blob;
mod codec;
mod dentry;
mod extent;
pub mod history_keys;
mod inode;
mod journal;
pub mod keys;
mod locator;
mod lock;
mod mount;
mod name;
mod placement;
mod protection;
mod snapshot;
#[cfg(test)]
mod tests;
mod usage;

pub use acl::{Acl, AclEntry, AclTag, XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT};
pub use attempt::{Attempt, AttemptState};
pub use blob::{Blob, BlobState};
pub use codec::{decode, encode};
pub use dentry::{Dentry, SLOT_BITS, name_hash};
pub use extent::{BlobSlice, Extent};
pub use inode::{FileKind, Inode, InodeFlags, MAX_FILE_BYTES, MAX_LINKS, mode};
pub use journal::{Author, JournalEntry, JournalState, MAX_JOURNAL_PATH_BYTES};
pub use locator::BlobLocator;
pub use lock::{FileLock, FileLocks, LAST_BYTE, LockOwner, LockSession};
pub(crate) use lock::{LockChange, LockWait};
pub use mount::MountTarget;
pub use name::Name;
pub use placement::{FsyncLevel, Placement};
pub use protection::Protection;
pub use snapshot::{
    Branch, BranchParent, BranchRole, HistoryHead, Hold, MAX_BRANCH_DEPTH, MAX_SNAPSHOTS, NameIndex, Pin, Retention,
    SNAPSHOTS_NAME, Schedule, Snapshot, SnapshotKind, SnapshotPoint,
};
pub(crate) use usage::quota::QuotaSet;
pub use usage::quota::{Amount, MAX_QUOTAS, OrphanCharge, Quota};
pub use usage::{Usage, ZoneInfo};
