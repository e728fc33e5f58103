//! The Raft log of one group: its entries, and how they are stored in the node's WAL.

pub(super) mod disk_full;
pub(super) mod entry;
pub(super) mod flusher;
pub(super) mod group_log;
pub(super) mod unapplied;
