//! The records of quotas. docs/internals/quotas.md explains how they are kept exact.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::ids::Ino;
use crate::model::Inode;
use crate::model::history_keys::{self, QUOTA};
use crate::ports::metastore::Key;

/// The maximum number of quotas in a zone.
pub const MAX_QUOTAS: usize = 10_000;

/// Quotas, each named by its directory.
pub(crate) type QuotaSet = SmallVec<Ino, 2>;

/// A number of bytes and of inodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Amount {
    /// Allocated bytes of content.
    pub bytes: u64,
    /// Files of any type.
    pub inodes: u64,
}

impl Amount {
    /// A limit that is never reached.
    pub const UNLIMITED: Amount = Amount { bytes: u64::MAX, inodes: u64::MAX };

    /// What a file counts as while it has a name.
    pub fn of(inode: &Inode) -> Amount {
        Amount { bytes: inode.allocated, inodes: 1 }
    }

    /// The saturating sum.
    pub(crate) fn plus(self, other: Amount) -> Amount {
        Amount { bytes: self.bytes.saturating_add(other.bytes), inodes: self.inodes.saturating_add(other.inodes) }
    }

    /// The saturating difference.
    pub(crate) fn minus(self, other: Amount) -> Amount {
        Amount { bytes: self.bytes.saturating_sub(other.bytes), inodes: self.inodes.saturating_sub(other.inodes) }
    }
}

/// The limits and usage of everything below a directory, or of a whole branch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Quota {
    /// The limits of [`Quota::used`].
    pub limit: Amount,
    /// The sum of the files that it covers.
    pub total: Amount,
    /// The part of `total` that is free of charge: what a branch started with.
    pub base: Amount,
    /// While the existing files are being counted, the first inode that `total` does not include yet.
    pub cursor: Option<Ino>,
}

impl Quota {
    /// Stands for the directory of a branch's quota.
    pub const WHOLE_BRANCH: Ino = Ino(0);
    /// The number after [`QUOTA`] in the keys of these records.
    pub(crate) const KIND: u64 = 0;

    /// The key of a directory's quota.
    pub fn key(dir: Ino) -> Key {
        history_keys::key(QUOTA, &[Quota::KIND, dir.0])
    }

    /// What counts against the limits.
    pub fn used(&self) -> Amount {
        self.total.minus(self.base)
    }

    /// What can still be added.
    pub fn room(&self) -> Amount {
        self.limit.plus(self.base).minus(self.total)
    }

    /// Whether the first count has reached an inode.
    pub(crate) fn has_counted(&self, ino: Ino) -> bool {
        self.cursor.is_none_or(|cursor| ino < cursor)
    }
}

/// Ties a regular file without a name to the quotas that it was last under. Only its growth counts, so that deleting
/// makes room at once although the file is freed later.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OrphanCharge {
    /// The quotas. Some may have been removed since.
    pub quotas: QuotaSet,
    /// What it had allocated when it lost its last name.
    pub base_bytes: u64,
}

impl OrphanCharge {
    /// The number after [`QUOTA`] in the keys of these records.
    pub(crate) const KIND: u64 = 1;

    /// The key of a file's record.
    pub fn key(ino: Ino) -> Key {
        history_keys::key(QUOTA, &[OrphanCharge::KIND, ino.0])
    }

    /// What the file counts as.
    pub(crate) fn amount(&self, inode: &Inode) -> Amount {
        Amount { bytes: inode.allocated.saturating_sub(self.base_bytes), inodes: 0 }
    }
}
