//! The zone tier: the node log, which makes commands durable; local zones, which it orders too;
//! and zones that several nodes have: their groups (`raft`), their network (`net`), and a node's
//! part in them (`node`); and copies of a zone's metadata (`backup`). Content is reached through the kernel's port alone, and of FUSE nothing
//! is known here.

pub mod backup;
#[cfg(feature = "cluster")]
pub mod cluster;
mod compat;
mod digest;
mod export;
mod local;
mod ranges;
mod replica;
#[cfg(test)]
mod testing;
mod wal;

#[allow(deprecated, reason = "these are the deprecated names")]
pub use crate::compat::*;
pub use crate::digest::digest;
pub use crate::export::{ExportError, Pair, export};
pub use crate::local::{Access, Background, LocalZone, NewZone, Subtree, ZoneConfig, ZoneParts};
pub use crate::wal::{Preallocate, SpaceClass, Truncation, Wal, WalConfig, WalStats};

// UNRELEASED
mod log {
    pub use crate::wal::Wal as NodeLog;
}
