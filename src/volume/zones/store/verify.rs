//! Finds, records and repairs damage to the objects in a zone's store.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use nexus_content::integrity::{Scrubbable, StoredBlob, Verification, extents_within};
use nexus_kernel::ports::object_store::is_archived;
use nexus_kernel::util::text::printable;
use nexus_kernel::{BlobId, Error, ReadSet, Result, block_on};
use nexus_zone::cluster::store::records::{DAMAGED, Generation, Object};

use super::backup::checks;
use super::bucket::{Bucket, ObjectSource};
use super::registry::Registry;
use super::zone_store::ZoneStore;
use super::{access, reader, upload};
use crate::volume::backup::chains::Depth;
use crate::volume::backup::repository::salvage;
use crate::volume::check::Checker;

/// What a store has of an object.
pub(crate) struct Stored {
    /// Padded with zeros, which the object's checksums tell from the real bytes.
    pub bytes: Vec<u8>,
    pub damaged: Vec<Range<u64>>,
    /// Whether nothing at all could be read.
    pub is_missing: bool,
}

/// Downloads an object from the store of a generation.
pub(super) fn download(store: &ZoneStore, generation: Generation, id: BlobId, object: &Object) -> Result<Stored> {
    let salvaged = access::with_bucket(store, generation, |bucket| salvage(&*bucket.objects, id))?;
    let mut bytes = salvaged.bytes;
    let mut damaged = object.damage(&(0..object.len), &bytes);
    if !salvaged.is_whole && damaged.is_empty() {
        // The unreadable frames held zeros, so they look right.
        damaged.push(0..object.len);
    }
    let is_missing = bytes.is_empty();
    bytes.resize(object.len as usize, 0);
    Ok(Stored { bytes, damaged, is_missing })
}

/// Verifies an object in the store, and tells all members the result. Returns whether live bytes are damaged.
fn check(store: &ZoneStore, id: BlobId) -> Result<bool> {
    if !store.is_live(id)? {
        return Ok(false);
    }
    let object = store.object(id)?;
    let damaged = download(store, object.generation, id, &object)?.damaged;
    let recorded = store.read(|state| DAMAGED.get(state, id.0))?;
    if damaged.is_empty() && recorded.is_none() {
        return Ok(false);
    }
    // This node may not know yet that the object has been deleted, or has moved to another store.
    nexus_kernel::Zone::read_barrier(store.zone(), ReadSet::Anything)?;
    if store.object(id).ok() != Some(object) || !store.is_live(id)? {
        return Ok(false);
    }
    let found = (!damaged.is_empty()).then_some(&damaged);
    if found != recorded.as_ref() && store.try_commit(&DAMAGED.swap(id.0, recorded.as_ref(), found)?)? {
        store.members.request_census();
    }
    is_any_live(store, id, &damaged)
}

pub(super) fn is_any_live(store: &ZoneStore, id: BlobId, ranges: &[Range<u64>]) -> Result<bool> {
    Ok(!extents_within(store.zone(), id, &ranges.iter().cloned().collect())?.is_empty())
}

/// Whether the store is known to have lost bytes that the zone refers to.
pub(super) fn has_lost_content(store: &ZoneStore) -> Result<bool> {
    let mut damaged = BTreeMap::new();
    DAMAGED.for_each(store.zone(), |id, ranges| damaged.extend([(BlobId(id), ranges)]))?;
    for (id, ranges) in damaged {
        if is_any_live(store, id, &ranges)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Verifies the objects that reads or a listing have cast doubt on, and moves what any member still has out of them.
pub(super) fn repair_suspects(store: &ZoneStore) -> Result<()> {
    let suspects = store.suspects.lock().clone();
    for id in suspects {
        let repaired = repair(store, id);
        // The repair's own reads add it again.
        store.suspects.lock().remove(&id);
        match repaired {
            // The store's own warning reports it.
            Err(error) if is_archived(&error) => {}
            repaired => repaired?,
        }
    }
    Ok(())
}

fn repair(store: &ZoneStore, id: BlobId) -> Result<()> {
    if check(store, id)? {
        tracing::error!("zone {}: object {:016x} in its store is missing or damaged", store.joined.name(), id.0);
        if !upload_from_caches(store, id)? || check(store, id)? {
            upload::move_all(store, &upload::batches_of(store, vec![id])?)?;
        }
        store.members.request_census();
    }
    Ok(())
}

/// Uploads a missing object under its old id if a member has all of it, so that the kept backups are whole again too.
fn upload_from_caches(store: &ZoneStore, id: BlobId) -> Result<bool> {
    let object = store.object(id)?;
    let Some(bytes) = reader::from_caches(store, id, &object) else { return Ok(false) };
    let mut source = ObjectSource::new(bytes.into(), None);
    match access::with_bucket(store, object.generation, |bucket| block_on(bucket.objects.put(id, &mut source))) {
        Err(Error::Exists) => Ok(false),
        stored => stored.map(|()| true),
    }
}

/// Lists the current store, and makes suspects of the live objects that it lacks.
pub(super) fn list(store: &ZoneStore) -> Result<Listing> {
    let generation = store.setting()?.current.generation;
    // Before the listing, which may lack later uploads.
    let live = live_objects(store)?;
    let retired = checks::retired_objects(store)?;
    let objects = access::with_bucket(store, generation, Bucket::list)?;
    if store.members.obstacle().is_none() {
        checks::note_listing(store, &retired, |id| objects.contains_key(&id))?;
    }
    let mut missing = Vec::new();
    for blob in live {
        let is_listed = objects.get(&blob.id).is_some_and(|len| len.is_none_or(|len| len == blob.len));
        if !is_listed && store.object(blob.id).is_ok_and(|object| object.generation == generation) {
            missing.push(blob.id);
        }
    }
    store.suspects.lock().extend(&missing);
    Ok(Listing { objects, missing })
}

/// The result of [`list`].
pub(crate) struct Listing {
    pub objects: BTreeMap<BlobId, Option<u64>>,
    pub missing: Vec<BlobId>,
}

pub(super) fn live_objects(store: &ZoneStore) -> Result<Vec<StoredBlob>> {
    let mut live = Vec::new();
    store.for_each_object(|id, blob| {
        if blob.live > 0 {
            live.push(StoredBlob { id, len: blob.len, is_remote: true });
        }
    })?;
    Ok(live)
}

/// Checks an object for a user, and has it repaired. Describes the damage.
fn examine(store: &ZoneStore, id: BlobId) -> Result<Option<String>> {
    if !check(store, id)? {
        return Ok(None);
    }
    store.suspects.lock().insert(id);
    let name = printable(store.joined.name());
    Ok(Some(format!(
        "zone {name}: object {:016x} in its store is missing or damaged. It is repaired from the members' caches if they \
         have it; `nexus-fuse zone lost {name}` lists the files otherwise",
        id.0
    )))
}

/// Adds a zone's store to the findings of fsck.
pub(super) fn fsck(store: &ZoneStore, checker: &mut Checker) -> Result<()> {
    let name = printable(store.joined.name());
    if access::connection(store, store.setting()?.current.generation)?.is_none() {
        checker.add_checked(format!("zone {name}: its store was not checked, since this member has no access"));
        return Ok(());
    }
    let mut wanted = BTreeSet::from_iter(list(store)?.missing);
    DAMAGED.for_each(store.zone(), |id, _| wanted.extend([BlobId(id)]))?;
    let live = live_objects(store)?;
    if checker.deep {
        wanted.extend(live.iter().map(|blob| blob.id));
    }
    if let Some(problem) =
        checks::check_chains(store, if checker.deep { Depth::AllChains } else { Depth::NewestChain })?
    {
        checker.add_damage(&format!("zone {name}: {problem}; it is being made again"));
    }
    for id in wanted {
        match examine(store, id) {
            Err(error) if is_archived(&error) => {
                checker.add_note(&format!("zone {name}: object {:016x}: {error}", id.0))
            }
            examined => examined?.iter().for_each(|damage| checker.add_damage(damage)),
        }
    }
    if let Some(loss) = checks::earlier_loss(store)? {
        checker.add_note(&format!("zone {name}: {loss}"));
    }
    let how = if checker.deep { "read" } else { "listed" };
    checker.add_checked(format!("zone {name}: {} objects in its store {how}", live.len()));
    Ok(())
}

impl Scrubbable for Registry {
    fn blobs(&self) -> Result<Vec<StoredBlob>> {
        let mut blobs = Vec::new();
        for store in self.all() {
            if access::connection(&store, store.setting()?.current.generation)?.is_some() {
                blobs.extend(live_objects(&store)?);
                blobs.extend(checks::retired_blobs(&store)?);
            }
        }
        Ok(blobs)
    }

    /// Verifies all of the object with its first range.
    fn scrub(&self, blob: BlobId, range: Range<u64>) -> Result<Verification> {
        let verify = || {
            let store = self.of_object(blob)?;
            let bytes = range.end.min(store.object(blob)?.len).saturating_sub(range.start);
            let is_live = range.start == 0 && !checks::scrub_retired(&store, blob)?;
            Ok(Verification { bytes, damage: if is_live { examine(&store, blob)? } else { None } })
        };
        match verify() {
            Err(Error::NotFound) => Ok(Verification::default()),
            verified => verified,
        }
    }
}
