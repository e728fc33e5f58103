//! The staging store: a local store in which new content waits for the store of its zone.
//!
//! Its segments are small and are sealed soon, because only a sealed blob frees its space.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_content::{SegmentStore, StoreShape};
use nexus_drivers::object_store::LocalDiskStore;
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{ContentStore, Error, Result, StoreId};
use nexus_zone::or_tiny;

use super::StoreList;

/// The id that an added store would get last.
pub(crate) const ID: StoreId = StoreId::MAX;

/// Its directory in the data directory `dir`, which exists once it has been used.
pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join("staging")
}

/// Mounts it, unless the volume has given its id to another store.
pub(crate) fn mount(dir: &Path, disk: Arc<dyn Disk>, content: &SegmentStore) -> Result<Option<StoreId>> {
    if StoreList::load(dir).map_err(|error| Error::Io(error.to_string()))?.name(ID).is_some() {
        return Ok(None);
    }
    if content.has_store(ID) {
        return Ok(Some(ID));
    }
    let objects = Arc::new(LocalDiskStore::open(disk.clone(), &path(dir))?);
    disk.sync_dir(dir)?;
    let segment_bytes = or_tiny(8 << 20, 256 << 10);
    let shape = StoreShape {
        segment_bytes,
        stream_segment_bytes: segment_bytes,
        idle_seal_ms: 2_000,
        idle_seal_bytes: 1,
        fsync_uploads: false,
        volatile: false,
    };
    match content.mount_store(ID, objects, shape) {
        // Another thread was faster.
        Ok(()) | Err(Error::Exists) => Ok(Some(ID)),
        Err(error) => Err(error),
    }
}
