//! [`MountTarget`]: the zone that a mount point refers to.

use serde::{Deserialize, Serialize};

/// The zone that is mounted on a directory. Stored in the `symlink` table under the inode of a directory whose entry
/// has the kind [`crate::model::FileKind::Mount`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MountTarget {
    /// The zone's id.
    pub zone: [u8; 16],
    /// The zone's human-readable name.
    pub name: String,
    /// Last known addresses (`host:port`) of some of its members. These are only hints.
    pub addresses: Vec<String>,
}
