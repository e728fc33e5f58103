//! [`VfsRouter`]: maps file ids to zones. A zone's index in the table forms the high bits of its file ids.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::{Error, Result};
use crate::ids::{BranchId, FileId, Ino, SnapshotId, ZoneIndex};
use crate::ports::zone::Zone;

/// The indexes of views. Those below belong to zones, and those above to attached file systems.
const VIEW_INDEXES: Range<u16> = 0x4000..0xC000;

/// A tree that is served like a zone, under an index that it gets when it is first used.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum View {
    /// A branch.
    Branch(BranchId),
    /// A snapshot in the zone or branch at an index.
    Snapshot(ZoneIndex, SnapshotId),
    /// The `.snapshots` directories of the zone or branch at an index. Each has the inode number of its parent.
    SnapshotLists(ZoneIndex),
}

/// What identifies a view in every process, unlike its index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ViewIdentity {
    /// Differs between any two views.
    pub instance: u64,
    /// Is the same for a snapshot and for a later one with its name.
    pub name: u64,
}

#[derive(Default)]
struct Views {
    /// The identity of the view that has each index, or had it last.
    identities: BTreeMap<u16, ViewIdentity>,
    by_index: BTreeMap<u16, (View, Arc<dyn Zone>)>,
    indexes: HashMap<View, u16>,
    /// The index that was assigned last. Indexes are assigned in a circle, so that reuse comes as late as possible.
    last: u16,
    /// The indexes that views had in the previous process, and get again.
    reserved: HashMap<View, u16>,
}

/// The assignment of indexes to views.
#[derive(Serialize, Deserialize)]
pub(crate) struct ViewIndexes {
    assigned: Vec<(View, u16)>,
    last: u16,
}

/// The table of open zones. Index 0 is the root zone, which is always present.
pub struct VfsRouter {
    zones: RwLock<Vec<Option<Arc<dyn Zone>>>>,
    closed: RwLock<Vec<Option<[u8; 16]>>>,
    views: RwLock<Views>,
}

impl VfsRouter {
    /// Creates a table with `root` as its only zone.
    pub fn new(root: Arc<dyn Zone>) -> VfsRouter {
        VfsRouter { zones: RwLock::new(vec![Some(root)]), closed: RwLock::default(), views: RwLock::default() }
    }

    /// Records the joined zones that failed to open. `None` stands for a zone whose id is unknown.
    pub fn set_closed(&self, zones: Vec<Option<[u8; 16]>>) {
        *self.closed.write() = zones;
    }

    /// Returns whether a zone is, or might be, one that failed to open.
    pub(crate) fn is_closed(&self, zone: &[u8; 16]) -> bool {
        self.closed.read().iter().any(|closed| closed.is_none_or(|closed| closed == *zone))
    }

    /// Adds a zone at the next index. Indexes are never reused, so a stale file id cannot name a file in a new zone.
    pub fn attach(&self, zone: Arc<dyn Zone>) -> Result<ZoneIndex> {
        let mut zones = self.zones.write();
        let index =
            u16::try_from(zones.len()).ok().filter(|index| *index < VIEW_INDEXES.start).ok_or(Error::NoSpace)?;
        zones.push(Some(zone));
        Ok(ZoneIndex(index))
    }

    /// Adds a zone at a given index. Fails with [`Error::Exists`] if the index is taken.
    pub(crate) fn attach_at(&self, index: ZoneIndex, zone: Arc<dyn Zone>) -> Result<()> {
        let mut zones = self.zones.write();
        if self.is_view(index) {
            return Err(Error::NoSpace);
        }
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
        self.detach_view(index);
        self.zones.write().get_mut(usize::from(index.0)).and_then(Option::take).ok_or(Error::Stale)
    }

    /// Returns the zone and inode number of a file.
    pub fn resolve(&self, file: FileId) -> Result<(Arc<dyn Zone>, Ino)> {
        Ok((self.zone(file.zone())?, file.ino()))
    }

    /// Returns whether an index is in the range that is reserved for views.
    pub fn is_view(&self, index: ZoneIndex) -> bool {
        VIEW_INDEXES.contains(&index.0)
    }

    /// Returns the view at an index, if there is one.
    pub fn view(&self, index: ZoneIndex) -> Option<View> {
        if self.is_view(index) { self.views.read().by_index.get(&index.0).map(|(view, _)| *view) } else { None }
    }

    /// Returns all views with their indexes.
    pub fn views(&self) -> Vec<(ZoneIndex, View)> {
        self.views.read().by_index.iter().map(|(index, (view, _))| (ZoneIndex(*index), *view)).collect()
    }

    fn attach_as(
        &self,
        view: View,
        identity: Option<ViewIdentity>,
        open: impl FnOnce() -> Arc<dyn Zone>,
    ) -> Result<ZoneIndex> {
        let mut views = self.views.write();
        if let Some(index) = views.indexes.get(&view) {
            return Ok(ZoneIndex(*index));
        }
        let next = VIEW_INDEXES.start.max(views.last + 1);
        let mut candidates = (next..VIEW_INDEXES.end).chain(VIEW_INDEXES.start..next);
        let reserved = views.reserved.remove(&view);
        let is_free =
            |index: &u16| !views.by_index.contains_key(index) && !views.reserved.values().any(|other| other == index);
        let index = reserved.or_else(|| candidates.find(is_free)).ok_or(Error::NoSpace)?;
        views.by_index.insert(index, (view, open()));
        views.indexes.insert(view, index);
        match identity {
            Some(identity) => views.identities.insert(index, identity),
            None => views.identities.remove(&index),
        };
        if reserved.is_none() {
            views.last = index;
        }
        Ok(ZoneIndex(index))
    }

    /// Does as [`VfsRouter::attach_view`]. `name` and `instance` tell the view from the others of its zone or branch.
    pub(crate) fn attach_identified_view(
        &self,
        view: View,
        name: &[u8],
        instance: &[u8],
        open: impl FnOnce() -> Arc<dyn Zone>,
    ) -> Result<ZoneIndex> {
        let parent = match view {
            View::Snapshot(of, _) | View::SnapshotLists(of) => of,
            View::Branch(_) => ZoneIndex(0),
        };
        let seed = match self.view_identity(parent) {
            Some(branch) => branch.instance,
            None => xxh3_64_with_seed(&self.zone(parent)?.info().id, 0),
        };
        let name = xxh3_64_with_seed(name, seed);
        self.attach_as(view, Some(ViewIdentity { instance: xxh3_64_with_seed(instance, name), name }), open)
    }

    /// Returns the identity of the view that has an index, or had it last.
    pub fn view_identity(&self, index: ZoneIndex) -> Option<ViewIdentity> {
        if self.is_view(index) { self.views.read().identities.get(&index.0).copied() } else { None }
    }

    pub(crate) fn view_indexes(&self) -> ViewIndexes {
        let views = self.views.read();
        ViewIndexes { assigned: views.indexes.clone().into_iter().collect(), last: views.last }
    }

    /// Makes views get the indexes that they had in another table. Call it before any is attached.
    pub(crate) fn reserve(&self, saved: &ViewIndexes) {
        let mut views = self.views.write();
        views.reserved = saved.assigned.iter().copied().collect();
        views.last = saved.last;
    }

    pub(crate) fn reserved_views(&self) -> Vec<View> {
        self.views.read().reserved.keys().copied().collect()
    }

    pub(crate) fn clear_reservations(&self) {
        self.views.write().reserved.clear();
    }

    /// Removes the view at an index, and the views of the snapshots there.
    pub fn detach_view(&self, index: ZoneIndex) {
        let Views { by_index, indexes, .. } = &mut *self.views.write();
        let is_of_index = |view: &View| matches!(view, View::Snapshot(of, _) | View::SnapshotLists(of) if *of == index);
        by_index.retain(|at, (view, _)| {
            let stays = *at != index.0 && !is_of_index(view);
            stays || indexes.remove(view).is_none()
        });
    }

    /// Returns the zone or view at an index.
    pub fn zone(&self, index: ZoneIndex) -> Result<Arc<dyn Zone>> {
        if self.is_view(index) {
            return self.views.read().by_index.get(&index.0).map(|(_, zone)| zone.clone()).ok_or(Error::Stale);
        }
        self.zones.read().get(usize::from(index.0)).cloned().flatten().ok_or(Error::Stale)
    }

    /// Returns all zones with their indexes. Views are not among them.
    pub fn zones(&self) -> Vec<(ZoneIndex, Arc<dyn Zone>)> {
        (0u16..).zip(self.zones.read().iter()).filter_map(|(i, z)| z.clone().map(|z| (ZoneIndex(i), z))).collect()
    }
}
