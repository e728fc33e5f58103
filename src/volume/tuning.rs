//! Segment sizes and sealing delays for stores outside the data directory, and sizes for little memory or a test.

use nexus_content::{ContentConfig, ReclaimConfig, StoreShape};
use nexus_kernel::model::FsyncLevel;
use nexus_zone::{WalConfig, or_tiny};

use crate::config::memory::{MIN_BYTES, MemoryPlan};
use crate::config::{Config, Drivers, ObjectStoreKind, StoreLocation};

/// The content settings for a remote store: a segment is as large as one upload request. A large file is therefore
/// uploaded in parallel while it is being written, small files share a request, and no multipart upload is needed.
fn content_config() -> ContentConfig {
    ContentConfig { segment_bytes: 8 << 20, stream_segment_bytes: 8 << 20, ..ContentConfig::default() }
}

/// The GC settings for a remote store: an idle segment is uploaded soon, however small it is.
pub(crate) fn reclaim_config() -> ReclaimConfig {
    ReclaimConfig { idle_seal_ms: 10_000, idle_seal_bytes: 1, ..ReclaimConfig::default() }
}

/// The settings of [`content_config`] and [`reclaim_config`], for an added store.
pub(super) fn shape(fsync: FsyncLevel, location: &StoreLocation) -> StoreShape {
    let (content, reclaim) = (content_config(), reclaim_config());
    StoreShape {
        segment_bytes: content.segment_bytes,
        stream_segment_bytes: content.stream_segment_bytes,
        idle_seal_ms: reclaim.idle_seal_ms,
        idle_seal_bytes: reclaim.idle_seal_bytes,
        fsync_uploads: fsync != FsyncLevel::Local,
        volatile: location.url.is_volatile(),
    }
}

/// The content settings for a volume's default store.
pub(super) fn content_config_for(drivers: Drivers, config: &Config) -> ContentConfig {
    let usual = match drivers.object_store {
        ObjectStoreKind::Cloud => content_config(),
        // Compaction holds the list of a segment's extents in memory.
        _ if is_small(config) => ContentConfig { segment_bytes: 4 << 20, ..ContentConfig::default() },
        _ => ContentConfig::default(),
    };
    let tiny = ContentConfig {
        segment_bytes: 128 << 10,
        stream_segment_bytes: 512 << 10,
        stream_after_bytes: 64 << 10,
        allocate_step_bytes: 64 << 10,
        sealed_files: 4,
        closed_files: 4,
        ..usual
    };
    or_tiny(usual, tiny)
}

/// The GC settings for a volume's default store.
pub(super) fn reclaim_config_for(drivers: Drivers) -> ReclaimConfig {
    let usual =
        if drivers.object_store == ObjectStoreKind::Cloud { reclaim_config() } else { ReclaimConfig::default() };
    let tiny = ReclaimConfig { interval_ms: 500, idle_seal_bytes: 1, merge_blobs: 4, moves_per_command: 4, ..usual };
    or_tiny(usual, tiny)
}

/// The size at which a memtable is flushed, given its share of the memory limit.
pub(super) fn memtable_bytes(share: u64) -> u64 {
    or_tiny(share, 16 << 10)
}

/// The most checksum files in one directory, before further ones are spread over subdirectories.
pub(super) fn flat_checksum_files() -> usize {
    or_tiny(4096, 8)
}

/// Whether the memory limit is below that of any daemon.
pub(super) fn is_small(config: &Config) -> bool {
    config.memory < MIN_BYTES
}

/// Divides the memory limit. The program and the buffers of fixed size take most of a small one. Each thread that
/// fills the caches also keeps about their size in its own arena of the allocator.
pub(super) fn memory_plan(config: &Config) -> MemoryPlan {
    MemoryPlan::divide(if is_small(config) { config.memory / 16 } else { config.memory }, config.cache)
}

/// The WAL settings for a memory limit. Recovery holds a whole segment and the journaled data in memory.
pub(super) fn wal_config(config: &Config) -> WalConfig {
    match or_tiny(is_small(config), true) {
        true => WalConfig { segment_bytes: 2 << 20, unsettled_bytes: 1 << 20, ..WalConfig::default() },
        false => WalConfig::default(),
    }
}
