//! [`GrantKeeper`]: how a volume keeps the grants of the files that it replaces.

use nexus_errors::CodedResult;
use nexus_kernel::{Ino, ZoneIndex};

/// A file that a merge, restore or undo gives a new inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Replacement {
    /// The inode that it has.
    pub old: Ino,
    /// The inode that it gets.
    pub new: Ino,
}

/// Keeps what is recorded by inode number with a file whose number changes.
pub trait GrantKeeper: Send + Sync {
    /// Durably gives each new inode exactly the grants of the old one. Returns the old ones that have any.
    fn copy_grants(&self, zone: ZoneIndex, replacements: &[Replacement]) -> CodedResult<Vec<Ino>>;
    /// Removes the grants of inodes that have no name any more.
    fn remove_grants(&self, zone: ZoneIndex, inodes: &[Ino]) -> CodedResult<()>;
}
