//! A zone's counters and constants, stored in its `sys` table.

pub(super) mod quota;

use serde::{Deserialize, Serialize};

use crate::ids::Ino;
use crate::ports::clock::Timestamp;

/// A zone's usage counters, stored at `sys/usage`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Inodes, orphans included.
    pub inodes: u64,
    /// Bytes that extents cover.
    pub allocated: u64,
    /// One more than the highest inode number ever used.
    pub next_ino: Ino,
}

/// A zone's constants, stored at `sys/zone`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ZoneInfo {
    /// The zone's random id.
    pub id: [u8; 16],
    /// Seed of [`crate::model::name_hash`].
    pub hash_seed: u64,
    /// When the zone was created.
    pub created: Timestamp,
}

impl Usage {
    /// The key in the `sys` table.
    pub const KEY: &'static str = "usage";
}

impl ZoneInfo {
    /// The key in the `sys` table.
    pub const KEY: &'static str = "zone";
}
