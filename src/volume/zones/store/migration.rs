//! Moves a zone from one store to the next.
//!
//! Objects keep their ids and checksums, so no extent changes. The earlier store is only read, and its backups stay usable.

use std::collections::BTreeMap;
use std::time::Instant;

use nexus_kernel::util::failpoint::reach;
use nexus_kernel::{BlobId, Error, Result, block_on};
use nexus_zone::cluster::store::records::{DAMAGED, OBJECTS, Object, RETIRED, SETTING, Setting};
use parking_lot::Mutex;

use super::zone_store::ZoneStore;
use super::{access, backup, bucket, reader, upload, verify};

/// The number of objects that one step copies.
const STEP_OBJECTS: usize = 64;

/// The objects that are not retired and are in an earlier store, with their lengths.
pub(super) fn remaining(store: &ZoneStore) -> Result<BTreeMap<BlobId, u64>> {
    let setting = store.setting()?;
    let mut found = BTreeMap::new();
    if !setting.earlier.is_empty() {
        OBJECTS.for_each(store.zone(), |id, object| {
            if object.generation != setting.current.generation {
                found.insert(BlobId(id), object.len);
            }
        })?;
        RETIRED.for_each(store.zone(), |id, _| {
            found.remove(&BlobId(id));
        })?;
    }
    Ok(found)
}

/// Copies objects until `deadline`. Returns whether all are in the current store.
pub(super) fn advance(store: &ZoneStore, deadline: Instant) -> Result<bool> {
    let objects = Vec::from_iter(remaining(store)?.into_keys());
    for step in objects.chunks(STEP_OBJECTS) {
        let taken = Mutex::new(Vec::new());
        upload::send_each(store, step, |id| match upload::with_heartbeat(store, || copy(store, *id)) {
            Err(Error::Exists) => {
                taken.lock().push(*id);
                Ok(())
            }
            copied => copied,
        })?;
        upload::move_all(store, &upload::batches_of(store, taken.into_inner())?)?;
        if Instant::now() >= deadline {
            return Ok(false);
        }
    }
    Ok(objects.is_empty() || remaining(store)?.is_empty())
}

/// Forgets the earlier stores once the current one has a backup, which is made only after all objects.
pub(super) fn finish(store: &ZoneStore) -> Result<()> {
    let setting = store.setting()?;
    if !setting.earlier.is_empty() && backup::newest(store)?.is_some() {
        store.try_commit(&SETTING.swap(Some(&setting), &Setting { earlier: Vec::new(), ..setting.clone() })?)?;
    }
    Ok(())
}

/// Fails with [`Error::Exists`] if a damaged copy is in the way, so that the content needs another id.
fn copy(store: &ZoneStore, id: BlobId) -> Result<()> {
    let generation = store.setting()?.current.generation;
    let object = store.object(id)?;
    if object.generation == generation {
        return Ok(());
    }
    let Some(source) = read(store, id, &object)? else { return Ok(()) };
    let mut upload = bucket::ObjectSource::new(source.bytes.into(), None);
    match access::with_bucket(store, generation, |bucket| block_on(bucket.objects.put(id, &mut upload))) {
        // An earlier attempt, or another member, has copied it.
        Err(Error::Exists) => {
            if verify::download(store, generation, id, &object)?.damaged.len() > source.damaged.len() {
                return Err(Error::Exists);
            }
        }
        stored => stored?,
    }
    reach("zone-store.copied");
    // A listing cannot tell that the copy is damaged, so the new store's first backup must say it.
    if !source.damaged.is_empty() && store.try_commit(&DAMAGED.swap(id.0, None, Some(&source.damaged))?)? {
        store.members.request_census();
    }
    store.try_commit(&OBJECTS.swap(id.0, Some(&object), Some(&Object { generation, ..object.clone() }))?)?;
    if !source.damaged.is_empty() {
        store.suspects.lock().insert(id);
    }
    Ok(())
}

/// Returns `None` if the object's store is down and no member has all of it. That store may never return, so the others
/// must not wait for it.
fn read(store: &ZoneStore, id: BlobId, object: &Object) -> Result<Option<verify::Stored>> {
    let intact = |bytes| verify::Stored { bytes, damaged: Vec::new(), is_missing: false };
    if store.access.problem(object.generation).is_some() {
        return Ok(reader::from_caches(store, id, object).map(intact));
    }
    if access::connection(store, object.generation)?.is_some() {
        return verify::download(store, object.generation, id, object).map(Some);
    }
    let mut bytes = vec![0; object.len as usize];
    reader::read(store, id, 0, &mut bytes)?;
    Ok(Some(intact(bytes)))
}
