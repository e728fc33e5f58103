//! The local zone: an unreplicated zone, structured like an LSM tree's write path.
//!
//! Commands are ordered by appending them to the node's WAL. They are applied to a memtable, which is flushed to a
//! metastore in the background.
//!
//! The lock order is `flush_lock`, `writer`, `view`, and last the caches' own locks.

mod backpressure;
mod checkpoint;
mod config;
mod frozen;
mod inner;
mod moved;
mod open;
#[cfg(test)]
mod tests;
mod threads;
mod zone;

pub use config::{Access, Background, NewZone, ZoneConfig, ZoneParts};
pub use frozen::FrozenSubtree;
use moved::Subtree;
pub use zone::LocalZone;
