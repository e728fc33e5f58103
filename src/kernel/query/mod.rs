//! Read-only queries over a zone's metadata, shared by file operations, GC, fsck and replication.

pub mod blob_log;
pub mod coverage;
pub mod empty_ranges;
pub mod history;
pub mod journal;
pub mod names;
pub mod overlay;
pub mod quota;
pub mod scan;
pub mod tree;
