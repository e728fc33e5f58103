//! [`Placement`]: which store receives a file's new data, and what fsync waits for.

use serde::{Deserialize, Serialize};

use crate::ids::StoreId;
use crate::model::InodeFlags;

/// The bits of [`InodeFlags`] that hold the placement. A new inode inherits them from its parent directory.
const STORE_SHIFT: u32 = 16;
const STORE_BITS: u32 = 0xff << STORE_SHIFT;
const FSYNC_SHIFT: u32 = 24;
const FSYNC_BITS: u32 = 0b11 << FSYNC_SHIFT;

/// What fsync(2) waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum FsyncLevel {
    /// Use the store's default.
    #[default]
    Store,
    /// Wait until the data is durable on this machine.
    Local,
    /// Also wait until the data has been uploaded to its store.
    Remote,
}

/// The placement of a file's new data. On a directory, it is the placement that new entries inherit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Placement {
    /// The store, at most [`StoreId::MAX`].
    pub store: StoreId,
    /// What fsync waits for.
    pub fsync: FsyncLevel,
}

impl InodeFlags {
    /// Returns the placement stored in these flags.
    pub fn placement(self) -> Placement {
        let fsync = match (self.0 & FSYNC_BITS) >> FSYNC_SHIFT {
            1 => FsyncLevel::Local,
            2 => FsyncLevel::Remote,
            _ => FsyncLevel::Store,
        };
        Placement { store: StoreId(((self.0 & STORE_BITS) >> STORE_SHIFT) as u16), fsync }
    }

    /// Returns these flags with the placement replaced.
    pub fn placed(self, placement: Placement) -> InodeFlags {
        let fsync = match placement.fsync {
            FsyncLevel::Store => 0,
            FsyncLevel::Local => 1,
            FsyncLevel::Remote => 2,
        };
        let store = u32::from(placement.store.0.min(StoreId::MAX.0));
        let kept = self.0 & !(STORE_BITS | FSYNC_BITS);
        InodeFlags(kept | (store << STORE_SHIFT) | (fsync << FSYNC_SHIFT))
    }

    /// Returns the initial flags of an inode created in a directory that has these flags.
    pub fn inherited(self) -> InodeFlags {
        InodeFlags::default().placed(self.placement())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placement_leaves_other_flags_alone() {
        for fsync in [FsyncLevel::Store, FsyncLevel::Local, FsyncLevel::Remote] {
            for store in [0, 1, 200, 255] {
                let placement = Placement { store: StoreId(store), fsync };
                for others in [InodeFlags::default(), InodeFlags::XATTR, InodeFlags(63)] {
                    let placed = others.placed(placement);
                    assert_eq!(placed.placement(), placement);
                    assert!(placed.has(others));
                    assert_eq!(placed.placed(Placement::default()), others);
                    assert_eq!(placed.inherited().placement(), placement);
                    assert_eq!(placed.inherited().placed(Placement::default()), InodeFlags::default());
                }
            }
        }
    }
}
