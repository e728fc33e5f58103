//! The local zone: commands are ordered by appending to this node's log, applied to a table
//! in memory, and drained behind into a metastore.
//!
//! Locks, in the order in which they are taken: `drain`, `writer`, `view`. Caches have their
//! own, and are taken last.

mod backpressure;
mod checkpoint;
mod config;
mod inner;
mod moved;
mod open;
#[cfg(test)]
mod tests;
mod threads;
mod zone;

pub use config::{Access, Background, NewZone, ZoneConfig, ZoneParts};
pub use moved::Subtree;
pub use zone::LocalZone;
