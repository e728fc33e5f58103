//! [`VfsRouter`]: maps file ids to zones. A zone's index in the table forms the high bits of its file ids.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::error::{Error, Result};
use crate::ids::{FileId, Ino, ZoneIndex};
use crate::ports::zone::Zone;

/// The table of open zones. Index 0 is the root zone, which is always present.
pub struct VfsRouter {
    zones: RwLock<Vec<Option<Arc<dyn Zone>>>>,
    closed: RwLock<Vec<Option<[u8; 16]>>>,
}

impl VfsRouter {
    /// Creates a table with `root` as its only zone.
    pub fn new(root: Arc<dyn Zone>) -> VfsRouter {
        VfsRouter { zones: RwLock::new(vec![Some(root)]), closed: RwLock::default() }
    }

    /// Records the joined zones that failed to open. `None` stands for a zone whose id is unknown.
    pub fn set_closed(&self, zones: Vec<Option<[u8; 16]>>) {
        *self.closed.write() = zones;
    }

    /// Returns whether a zone is, or might be, one that failed to open.
    pub fn is_closed(&self, zone: &[u8; 16]) -> bool {
        self.closed.read().iter().any(|closed| closed.is_none_or(|closed| closed == *zone))
    }

    /// Adds a zone at the next index. Indexes are never reused, so a stale file id cannot name a file in a new zone.
    pub fn attach(&self, zone: Arc<dyn Zone>) -> Result<ZoneIndex> {
        let mut zones = self.zones.write();
        let index = u16::try_from(zones.len()).map_err(|_| Error::NoSpace)?;
        zones.push(Some(zone));
        Ok(ZoneIndex(index))
    }

    /// Adds a zone at a given index. Fails with [`Error::Exists`] if the index is taken.
    pub fn attach_at(&self, index: ZoneIndex, zone: Arc<dyn Zone>) -> Result<()> {
        let mut zones = self.zones.write();
        let slot = usize::from(index.0);
        if zones.len() <= slot {
            zones.resize(slot + 1, None);
        }
        match zones.get_mut(slot) {
            Some(free @ None) => {
                *free = Some(zone);
                Ok(())
            }
            _ => Err(Error::Exists),
        }
    }

    /// Removes a zone, which makes its file ids stale. The root zone cannot be removed.
    pub fn detach(&self, index: ZoneIndex) -> Result<Arc<dyn Zone>> {
        if index == ZoneIndex(0) {
            return Err(Error::Invalid);
        }
        self.zones.write().get_mut(usize::from(index.0)).and_then(Option::take).ok_or(Error::Stale)
    }

    /// Returns the zone and inode number of a file.
    pub fn resolve(&self, file: FileId) -> Result<(Arc<dyn Zone>, Ino)> {
        Ok((self.zone(file.zone())?, file.ino()))
    }

    /// Returns the zone at an index.
    pub fn zone(&self, index: ZoneIndex) -> Result<Arc<dyn Zone>> {
        self.zones.read().get(usize::from(index.0)).cloned().flatten().ok_or(Error::Stale)
    }

    /// Returns all zones with their indexes.
    pub fn zones(&self) -> Vec<(ZoneIndex, Arc<dyn Zone>)> {
        (0u16..).zip(self.zones.read().iter()).filter_map(|(i, z)| z.clone().map(|z| (ZoneIndex(i), z))).collect()
    }
}
