//! Zones: the units in which Nexus orders, stores and replicates metadata.
//!
//! - [`Wal`] makes commands durable. All zones of a node share one.
//! - [`LocalZone`] is a zone on a single node: the WAL, a memtable, and a metastore as its checkpoint.
//! - [`BranchZone`] is a writable copy of a snapshot, stored in another zone.
//! - [`numbering`] keeps inode numbers unique when a zone goes back to an earlier state.
//! - [`backup`] writes and reads backups of a zone's metadata.
//! - `cluster` replicates zones between nodes with Raft over gRPC. It is behind the default feature `cluster`; without
//!   it, the crate needs no async runtime, gRPC or TLS.
//!
//! File content is reached only through the kernel's ports, and nothing here depends on FUSE.

#![cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "parts of the shared modules serve only `cluster`"))]

pub mod backup;
mod branch;
#[cfg(feature = "cluster")]
pub mod cluster;
mod digest;
mod export;
mod local;
pub mod numbering;
mod replica;
#[cfg(test)]
mod testing;
mod tiny_sizes;
mod wal;

pub use crate::branch::{BranchCache, BranchZone, ChangeGuard, Preassigned, overlay_inodes};

pub use crate::export::{ExportError, export};
pub use crate::local::{Access, Background, FrozenSubtree, LocalZone, NewZone, ZoneConfig, ZoneParts};
pub use crate::tiny_sizes::or_tiny;
pub use crate::wal::{Preallocate, SpaceClass, Truncation, Wal, WalConfig, WalStats};
