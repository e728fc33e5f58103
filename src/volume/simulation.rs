//! [`Simulation`]: opens a volume on a disk and a clock that a test controls. It is not part of the supported API.

use std::sync::Arc;

use nexus_content::{ContentConfig, ReclaimConfig, Reclaimer};
use nexus_kernel::Clock;
use nexus_kernel::fs::FsOptions;
use nexus_kernel::ports::disk::Disk;
use nexus_zone::{WalConfig, ZoneConfig};

use super::Volume;
use super::data_dir::DataDir;
use super::recovery::Purpose;
use crate::config::Config;
use crate::error::Result;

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

impl Simulation {
    /// Opens or creates the volume.
    pub fn open(&self, config: &Config, options: FsOptions) -> Result<Volume> {
        let dir = DataDir::open_or_create(&config.data, config.drivers, None)?;
        super::open::open(dir, config, options, Purpose::Serve, Some(self))
    }

    /// Returns a reclaimer, whose passes take the place of the background garbage collector.
    pub fn reclaimer(volume: &Volume, config: ReclaimConfig) -> Reclaimer {
        volume.engine.reclaimer(config)
    }
}
