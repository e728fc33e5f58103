//! The Raft log of one group: its entries, and how they are stored in the node's WAL.

pub mod disk_full;
pub mod entry;
pub mod flusher;
pub mod group_log;
pub mod unapplied;
