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

/// The zone whose backup another was restored from. It is a `sys` record of the restored zone.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub struct ZoneOrigin {
    pub zone: [u8; 16],
    /// The files with lower numbers are the same in both.
    pub next_ino: u64,
}

impl ZoneOrigin {
    pub const KEY: &str = "restored-from";
}

/// Keeps what is recorded by inode number with a file whose number changes.
pub trait GrantKeeper: Send + Sync {
    /// Durably gives each new inode exactly the grants of the old one. Returns the old ones that have any.
    fn copy_grants(&self, zone: ZoneIndex, replacements: &[Replacement]) -> CodedResult<Vec<Ino>>;
    /// Gives restored files the grants that they had when they were deleted. Each `old` is an inode of the snapshot.
    fn restore_grants(&self, zone: ZoneIndex, restored: &[Replacement]) -> CodedResult<()> {
        let _ = (zone, restored);
        Ok(())
    }
    /// Removes the grants of inodes that have no name any more.
    fn remove_grants(&self, zone: ZoneIndex, inodes: &[Ino]) -> CodedResult<()>;
}
