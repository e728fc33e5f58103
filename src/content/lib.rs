//! File content storage: segments, sealed blobs, garbage collection and fsck.
//!
//! This crate stores bytes and knows nothing of FUSE or file names. The extents that map files to those bytes are
//! metadata, which it reaches through [`nexus_kernel::Zone`].
//!
//! A write is appended to a *segment*, a local file. A full or idle segment is *sealed*: it is moved
//! into an object store as an immutable *blob*. The [`Reclaimer`] seals segments, compacts blobs that are mostly dead
//! and deletes those that no file refers to. [`SegmentStore`] is the entry point.
//!
//! | Module | Job |
//! |---|---|
//! | `segment_store`, `port` | the facade: wiring, the public methods and the kernel's ports |
//! | `write`, `read` | the write and read paths |
//! | `segment` | segment files, the choice of segment for each write, and syncs |
//! | `checksum` | checksums of segments and sealed blobs |
//! | `integrity` | known damage, scrubbing and repair |
//! | `upload` | sealing segments into their stores |
//! | `space` | admission, fallocate reservations, backpressure and deletion |
//! | `recovery` | WAL replay, and reconciling content with metadata at startup |
//! | `gc` | background sealing, compaction, defragmentation and migration |
//! | `fsck` | [`check`] and [`plan_repair`] |

mod checksum;
mod config;
mod context;
mod fsck;
mod gc;
mod group_commit;
pub mod integrity;
mod layout;
mod metadata;
mod port;
mod read;
mod recovery;
mod segment;
mod segment_store;
mod space;
mod store_table;
#[cfg(test)]
mod tests;
mod time;
mod upload;
mod write;
mod zones;

pub use checksum::transfer as checksum_transfer;
pub use config::{ContentConfig, ReclaimConfig};
pub use fsck::check::{
    CheckSummary, Finding, NO_FILE, Reading, Scope, Severity, check, check_branches, check_state, check_zone,
};
pub use fsck::repair::{RepairPlan, plan_repair};
#[cfg(test)]
use gc::Progress;
pub use gc::{Garbage, GcTotals, Migrated, ReclaimHandle, Reclaimer, Scrubbed, Unsealed};
pub use read::residency::{Cursor, OthersContent, Residency};
pub use recovery::stale_copy::StaleCopyCheck;
pub use segment_store::{SegmentStore, init_blob_counter};
pub use space::deletion::Sent;
pub use space::waiter::{DiskFullPolicy, WhenFull, ZoneBacklog};
pub use store_table::StoreShape;
pub use zones::{Held, ZoneSet, catch_up_with_earlier_process, is_own};

/// Internals for the fuzz targets. Not a stable API.
#[doc(hidden)]
pub mod fuzz {
    pub use crate::checksum::format::{FrameChecksums, StreamVerifier};
}
