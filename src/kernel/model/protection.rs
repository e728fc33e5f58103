//! The immutable and append-only attributes of chattr(1).

use serde::{Deserialize, Serialize};

use crate::model::{Inode, InodeFlags};

const IMMUTABLE: InodeFlags = InodeFlags(1 << 7);
const APPEND_ONLY: InodeFlags = InodeFlags(1 << 8);

/// Restrictions on an inode that bind every user, root included. New files do not inherit them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Protection {
    /// `chattr +i`: content, attributes and names cannot change.
    pub immutable: bool,
    /// `chattr +a`: as `immutable`, except that a file can grow at its end and a directory can gain entries.
    pub append_only: bool,
}

impl Protection {
    /// Whether either restriction is set.
    pub fn is_set(self) -> bool {
        self.immutable || self.append_only
    }
}

impl Inode {
    /// The inode's restrictions.
    pub fn protection(&self) -> Protection {
        Protection { immutable: self.flags.has(IMMUTABLE), append_only: self.flags.has(APPEND_ONLY) }
    }

    pub(crate) fn set_protection(&mut self, protection: Protection) {
        self.flags.set(IMMUTABLE, protection.immutable);
        self.flags.set(APPEND_ONLY, protection.append_only);
    }

    /// Whether the restrictions allow a write that starts at `offset`.
    pub(crate) fn allows_write_at(&self, offset: u64) -> bool {
        let Protection { immutable, append_only } = self.protection();
        !immutable && (!append_only || offset == self.size)
    }
}
