//! Garbage collection in a zone's store: compacts and retires objects, and deletes what no kept backup needs.

use std::collections::{BTreeMap, BTreeSet};

use nexus_kernel::util::failpoint::reach;
use nexus_kernel::{BlobId, Command, MetaRead, Result, Zone, block_on};
use nexus_zone::cluster::store::records::{self, BACKUPS, DAMAGED, OBJECTS, RETIRED, Retired};

use super::history::{DETAILS, History};
use super::zone_store::ZoneStore;
use super::{access, backup, upload};
use crate::volume::backup::retention::Retention;

/// An object with less than this percentage of live bytes is compacted.
const COMPACT_BELOW_PERCENT: u64 = 50;
/// Small objects are merged once there are this many of one size class, so a byte is copied only a few times.
const MERGE_OBJECTS: u64 = 16;
/// The most objects that one pass retires or compacts, and that one request deletes.
const BATCH_OBJECTS: usize = 1000;

/// Whether to wait for what other members may be doing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    Routine,
    /// A user has asked for it.
    Now,
}

/// Remembers the last pass. A new object looks dead until its extents have moved in, so it takes two passes to go.
#[derive(Default)]
pub(crate) struct Collector {
    candidates: BTreeSet<BlobId>,
}

impl Collector {
    /// Retires dead objects, and compacts sparse and small ones. Returns whether there were any.
    pub(super) fn pass(&mut self, store: &ZoneStore, urgency: Urgency) -> Result<bool> {
        let mut damaged = BTreeSet::new();
        DAMAGED.for_each(store.zone(), |id, _| damaged.extend([BlobId(id)]))?;
        // An archived object would be tried again in each pass, and keep `gc` from ending.
        damaged.extend(store.uploads.unreadable_blobs());
        let mut dead = Vec::new();
        let mut sparse = Vec::new();
        let mut small: BTreeMap<u32, Vec<BlobId>> = BTreeMap::new();
        store.for_each_object(|id, blob| {
            let list = match blob.live {
                0 => &mut dead,
                _ if damaged.contains(&id) => return,
                live if live.saturating_mul(100) < blob.len.saturating_mul(COMPACT_BELOW_PERCENT) => &mut sparse,
                _ if blob.len < upload::object_bytes() / 2 => {
                    small.entry(blob.len.max(1).ilog(MERGE_OBJECTS)).or_default()
                }
                _ => return,
            };
            if list.len() < BATCH_OBJECTS {
                list.push(id);
            }
        })?;
        sparse.extend(small.into_values().filter(|class| class.len() as u64 >= MERGE_OBJECTS).flatten());
        let earlier = std::mem::replace(&mut self.candidates, dead.iter().chain(&sparse).copied().collect());
        if urgency == Urgency::Routine {
            dead.retain(|id| earlier.contains(id));
            sparse.retain(|id| earlier.contains(id));
        }
        for blob in dead {
            store.try_commit(&Command::DropBlob { blob })?;
            reach("zone-store.retired");
        }
        upload::compact(store, sparse)?;
        Ok(!self.candidates.is_empty())
    }
}

/// Retires the objects of the newest backup that no file uses any more, so that the next one does not count as needing them.
/// Returns whether that would let any object go.
pub(super) fn retire_dead(store: &ZoneStore) -> Result<bool> {
    let newest = backup::newest(store)?.unwrap_or(0);
    let next_id = store.read(|state| DETAILS.get(state, newest))?.map_or(0, |details| details.next_id);
    let _no_uploads = store.uploads.exclusive.lock();
    let mut dead = Vec::new();
    // A later object may only be waiting for its extents.
    store.for_each_object(|id, blob| dead.extend((blob.live == 0 && id.origin().1 < next_id).then_some(id)))?;
    for blob in dead.into_iter().take(BATCH_OBJECTS) {
        store.try_commit(&Command::DropBlob { blob })?;
    }
    Ok(store.read(|state| RETIRED.last(state, u64::MAX, |retired| retired.last_backup >= newest))?.is_some())
}

/// Lists the objects that were retired before the backup `newest`, and that no kept backup or offline branch needs.
pub(super) fn unneeded(store: &ZoneStore, retention: &Retention, newest: u64) -> Result<BTreeMap<BlobId, Retired>> {
    let horizon = newest.min(store.read(offline_horizon)?);
    let mut found = BTreeMap::new();
    RETIRED.for_each(store.zone(), |id, retired| {
        if retired.last_backup < horizon
            && store.ids.contains(&BlobId(id))
            && found.len() < BATCH_OBJECTS
            && !retention.needs_object(BlobId(id), retired.last_backup)
        {
            found.insert(BlobId(id), retired);
        }
    })?;
    Ok(found)
}

/// The last backup from before the base of a member that may be offline. Its branch can refer to objects that are newer
/// than that base, and so are not pinned. Members that are online move on to the newest base.
fn offline_horizon(state: &dyn MetaRead) -> Result<u64> {
    let bases = nexus_history::offline::base::all(state)?;
    let [oldest, _, ..] = bases.as_slice() else { return Ok(u64::MAX) };
    Ok(BACKUPS.last(state, oldest.created.sec.try_into().unwrap_or(0), |_| true)?.unwrap_or(0))
}

/// Deletes expired backups, and a batch of the objects that only they needed. Returns the bytes of those objects, if there
/// were any.
///
/// Both decisions are committed and final, so it does no harm if this node acts on them long after it was deposed.
pub(super) fn delete_expired(store: &ZoneStore) -> Result<Option<u64>> {
    let generation = store.setting()?.current.generation;
    // First, so that the history has every backup up to it.
    let newest = backup::newest(store)?.unwrap_or(0);
    let retention = History::read(store, u64::MAX)?.retention;
    let mut backups = BTreeMap::new();
    BACKUPS.for_each(store.zone(), |number, backup| {
        if !retention.needs_backup(number) {
            backups.insert(number, backup);
        }
    })?;
    access::with_bucket(store, generation, |bucket| bucket.backups.delete(&Vec::from_iter(backups.keys().copied())))?;
    for (number, backup) in &backups {
        if let Some(details) = store.read(|state| DETAILS.get(state, *number))? {
            store.try_commit(&DETAILS.swap(*number, Some(&details), None)?)?;
        }
        store.try_commit(&BACKUPS.swap(*number, Some(backup), None)?)?;
    }
    let objects = unneeded(store, &retention, newest)?;
    if objects.is_empty() {
        return Ok(None);
    }
    reach("zone-store.deleting");
    let ids = Vec::from_iter(objects.keys().copied());
    access::with_bucket(store, generation, |bucket| block_on(bucket.objects.delete_all(&ids)))?;
    reach("zone-store.deleted");
    for (id, retired) in &objects {
        store.try_commit(&RETIRED.swap(id.0, Some(retired), None)?)?;
    }
    Ok(Some(objects.values().map(|retired| retired.len).sum()))
}

/// Retires the objects in a listing that the zone has no record of: abandoned uploads, and those of a fenced zone.
pub(super) fn sweep(store: &ZoneStore, listing: &BTreeMap<BlobId, Option<u64>>) -> Result<()> {
    store.zone().confirm_quorum()?;
    let mut unknown = BTreeMap::new();
    for (id, len) in listing.range(store.ids.clone()) {
        if store.read(|state| Ok(OBJECTS.get(state, id.0)?.is_none() && RETIRED.get(state, id.0)?.is_none()))? {
            unknown.insert(*id, len.unwrap_or(0));
        }
    }
    if !unknown.is_empty() {
        upload::fence(store, 0)?;
    }
    // The backups of a fenced zone may need them.
    let last_backup = store.read(records::last_backup)?;
    for (id, len) in unknown {
        store.try_commit(&RETIRED.swap(id.0, None, Some(&Retired { last_backup, len }))?)?;
    }
    let retention = History::read(store, u64::MAX)?.retention;
    let backups = listing.range(..BlobId::BEFORE_CONTENT).map(|(id, _)| id.0);
    let expired: Vec<u64> = backups.filter(|number| !retention.needs_backup(*number)).collect();
    access::with_bucket(store, store.setting()?.current.generation, |bucket| bucket.backups.delete(&expired))
}
