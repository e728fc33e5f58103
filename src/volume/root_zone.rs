//! Opens or creates a volume's root zone and its metastore.

use std::sync::Arc;

use nexus_drivers::metastore::{MemoryMetastore, RedbMetastore, RedbOptions};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{Ino, Metastore, StoreId, Timestamp, Zone};
use nexus_zone::{Access, LocalZone, NewZone, ZoneConfig, ZoneParts, numbering};

use super::data_dir::{DataDir, Layout, random_u64};
use crate::config::MetastoreKind;
use crate::config::memory::MemoryPlan;
use crate::error::{Error, Result};

/// The mode of a new volume's root directory.
const ROOT_MODE: u32 = 0o755;
/// The origin of the inode numbers of volumes that forget when they were created: 1 January 2025.
const EPHEMERAL_ORIGIN: Timestamp = Timestamp { sec: 1_735_689_600, nsec: 0 };

/// Deletes the files that an earlier run of an ephemeral volume left behind.
pub(super) fn clear(layout: &Layout) -> Result<()> {
    let cache = layout.cache_of(StoreId(0));
    let staging = super::stores::staging::path(&layout.folder);
    for dir in [&layout.log, &layout.meta, &layout.segments, &layout.sums, &layout.blobs, &cache, &staging] {
        match std::fs::remove_dir_all(dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(Error::io(format!("clear {}", dir.display()), error));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Opens the root zone's metastore. It is created only for a new or ephemeral volume; otherwise a missing one is
/// damage.
pub(super) fn open_metastore(
    dir: &DataDir,
    layout: &Layout,
    disk: &Arc<dyn Disk>,
    plan: &MemoryPlan,
    access: Access,
) -> Result<Arc<dyn Metastore>> {
    let failed = |error| Error::kernel(dir.path(), format!("open {}", layout.root_meta.display()), error);
    let drivers = dir.identity().drivers;
    match drivers.metastore {
        MetastoreKind::Memory => Ok(Arc::new(MemoryMetastore::new())),
        MetastoreKind::Redb => {
            let options = RedbOptions {
                cache_bytes: usize::try_from(plan.metastore_cache).unwrap_or(usize::MAX),
                ..RedbOptions::default()
            };
            if !may_be_new(dir) {
                let open = if access == Access::ReadOnly { RedbMetastore::open_read_only } else { RedbMetastore::open };
                return match open(disk.clone(), &layout.root_meta, options) {
                    Ok(metastore) => Ok(Arc::new(metastore)),
                    Err(nexus_kernel::Error::NotFound) => Err(Error::Damaged {
                        path: dir.path().to_owned(),
                        problem: format!("{} is missing", layout.root_meta.display()),
                    }),
                    Err(error) => Err(failed(error)),
                };
            }
            disk.create_dir_all(&layout.meta).map_err(failed)?;
            let metastore = RedbMetastore::open_or_create(disk.clone(), &layout.root_meta, options).map_err(failed)?;
            Ok(Arc::new(metastore))
        }
    }
}

/// Opens the root zone on its WAL and metastore. It is created only for a new or ephemeral volume.
pub(super) fn open_zone(dir: &DataDir, parts: ZoneParts, config: ZoneConfig) -> Result<LocalZone> {
    let failed = |error| Error::kernel(dir.path(), format!("open the root zone of {}", dir.path().display()), error);
    match LocalZone::open(parts.clone(), config.clone()) {
        Err(nexus_kernel::Error::NotFound) if may_be_new(dir) => {
            let new = NewZone {
                id: dir.identity().id,
                hash_seed: random_u64().map_err(|error| Error::io("read random numbers", error))?,
                mode: ROOT_MODE,
                uid: rustix::process::geteuid().as_raw(),
                gid: rustix::process::getegid().as_raw(),
            };
            let zone = LocalZone::create(parts, config, &new).map_err(failed)?;
            if dir.is_finished() {
                // An ephemeral volume starts empty again, but clients and grants know it by the same id.
                zone.skip_inos(numbering::gap(Ino::ROOT, EPHEMERAL_ORIGIN, zone.now()));
            }
            Ok(zone)
        }
        Err(nexus_kernel::Error::NotFound) => {
            Err(Error::Damaged { path: dir.path().to_owned(), problem: "the metastore has no root zone".to_owned() })
        }
        Err(error) => Err(failed(error)),
        Ok(zone) => {
            zone.skip_inos(numbering::numbers_to_skip(&zone).map_err(failed)?);
            Ok(zone)
        }
    }
}

/// Whether missing parts are created, and not reported as damage.
fn may_be_new(dir: &DataDir) -> bool {
    !dir.is_finished() || dir.identity().is_ephemeral()
}
