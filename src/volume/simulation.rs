//! [`Simulation`]: opens a volume on a disk and a clock that a test controls. It is not part of the supported API.

use std::sync::Arc;

use nexus_content::ContentConfig;
use nexus_kernel::Clock;
use nexus_kernel::ports::disk::Disk;
use nexus_zone::{WalConfig, ZoneConfig};

/// Replaces the disk, the clock and the sizes of a local volume. The volume makes no backups, and does no background
/// work except freeing unlinked inodes.
#[derive(Clone)]
pub struct Simulation {
    /// Has the WAL, the metastore and the content. The rest of the data directory is on the real disk.
    pub disk: Arc<dyn Disk>,
    /// The source of all timestamps.
    pub clock: Arc<dyn Clock>,
    /// The settings of the content store.
    pub content: ContentConfig,
    /// The settings of the WAL.
    pub wal: WalConfig,
    /// The settings of the root zone.
    pub zone: ZoneConfig,
}
