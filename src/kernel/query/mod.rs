//! Read-only queries over a zone's metadata, shared by file operations, GC, fsck and replication.

pub mod coverage;
pub mod overlay;
pub mod scan;
