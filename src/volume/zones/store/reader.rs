//! Reads objects. Whatever their source, the bytes are verified against the checksums in the zone's state.

use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use nexus_drivers::object_store::TransformStore;
use nexus_kernel::ports::object_store::{BlobInfo, BlobSource, BoxFuture, Listed};
use nexus_kernel::util::interrupt::unless_cancelled;
use nexus_kernel::util::verified_read::indexes;
use nexus_kernel::{BlobId, Error, ObjectStore, ReadSet, Result, block_on};
use nexus_zone::cluster::rpc::BlobRange;
use nexus_zone::cluster::store::records::Object;

use super::access;
use super::registry::Registry;
use super::zone_store::ZoneStore;
use crate::volume::backup::repository::is_damage;

/// Fills `out` from an object, through the cache.
pub(super) fn read(store: &ZoneStore, id: BlobId, offset: u64, out: &mut [u8]) -> Result<()> {
    let object = store.object(id)?;
    let wanted = offset..offset.saturating_add(out.len() as u64);
    let frames = object.frames(&wanted)?;
    if frames == wanted {
        return read_frames(store, id, &object, offset, out);
    }
    let mut whole = vec![0; (frames.end - frames.start) as usize];
    read_frames(store, id, &object, frames.start, &mut whole)?;
    out.copy_from_slice(whole.get(indexes(&wanted, frames.start)).ok_or(Error::Invalid)?);
    Ok(())
}

fn read_frames(store: &ZoneStore, id: BlobId, object: &Object, offset: u64, out: &mut [u8]) -> Result<()> {
    let frames = offset..offset + out.len() as u64;
    let cache = store.resources.cache()?;
    match block_on(cache.read(id, offset, out)) {
        Ok(()) if object.damage(&frames, out).is_empty() => return Ok(()),
        Ok(()) => cache.invalidate(id, frames.clone()),
        // The cache fetches more than was asked for, so the damage may be elsewhere.
        Err(error) if is_object_damage(&error) => {}
        // Another member may have deleted it already.
        Err(Error::Unavailable(_)) if !store.zone().switch().is_offline() && is_obsolete(store, id)? => {
            return Err(Error::NotFound);
        }
        Err(error) => return Err(error),
    }
    let mut good = intact(object, &frames, wait(fetch(store, id, frames.clone(), Priority::Demand)))?;
    if good.is_none() {
        store.suspects.lock().insert(id);
        good = intact(object, &frames, wait(store.members.fetch_object(id, frames.clone(), true))).unwrap_or(None);
    }
    match good {
        Some(bytes) => {
            out.copy_from_slice(&bytes);
            Ok(())
        }
        None if is_obsolete(store, id)? => Err(Error::NotFound),
        None => Err(Error::Corrupt(format!(
            "object {:016x} in the store of zone {} is missing or damaged after byte {offset}",
            id.0,
            store.joined.name()
        ))),
    }
}

/// Whether an object has been compacted since its reader looked up the extent.
fn is_obsolete(store: &ZoneStore, id: BlobId) -> Result<bool> {
    nexus_kernel::Zone::try_read_barrier(store.zone(), ReadSet::Anything)?;
    Ok(!store.is_live(id)?)
}

/// Reads a range for another member.
pub(super) fn serve(store: &ZoneStore, range: BlobRange) -> Result<Bytes> {
    let id = range.blob;
    let object = store.object(id)?;
    let wanted = range.offset..range.offset.saturating_add(range.len);
    let frames = object.frames(&wanted)?;
    let cache = store.resources.cache()?;
    let mut good = None;
    if cache.cached(id, frames.clone()) >= frames.end - frames.start {
        good = intact(&object, &frames, block_on(cache.get(id, frames.clone())))?;
    }
    if good.is_none() && !range.at_hand && access::connection(store, object.generation)?.is_some() {
        let stored =
            access::with_bucket(store, object.generation, |bucket| block_on(bucket.objects.get(id, frames.clone())));
        good = intact(&object, &frames, stored)?;
        if good.is_none() {
            store.suspects.lock().insert(id);
        }
    }
    Ok(good.ok_or(Error::NotFound)?.slice(indexes(&wanted, frames.start)))
}

/// Reads a whole object from this node's cache or another member's, without a request to the store.
pub(super) fn from_caches(store: &ZoneStore, id: BlobId, object: &Object) -> Option<Vec<u8>> {
    let here = serve(store, BlobRange { blob: id, offset: 0, len: object.len, at_hand: true });
    let reply = here.or_else(|_| wait(store.members.fetch_object(id, 0..object.len, true)));
    intact(object, &(0..object.len), reply).ok()?.map(Vec::from)
}

/// Returns the bytes of a reply if they are right, and `None` if the source has them wrong or not at all.
fn intact(object: &Object, frames: &Range<u64>, reply: Result<Bytes>) -> Result<Option<Bytes>> {
    match reply {
        Ok(bytes) if bytes.len() as u64 == frames.end - frames.start && object.damage(frames, &bytes).is_empty() => {
            Ok(Some(bytes))
        }
        Err(error) if !is_object_damage(&error) => Err(error),
        _ => Ok(None),
    }
}

/// A range of a truncated object is invalid.
fn is_object_damage(error: &Error) -> bool {
    is_damage(error) || *error == Error::Invalid
}

fn wait(reply: impl Future<Output = Result<Bytes>>) -> Result<Bytes> {
    unless_cancelled(reply).unwrap_or(Err(Error::Interrupted))
}

#[derive(Clone, Copy)]
enum Priority {
    Demand,
    Prefetch,
}

/// Fetches unverified bytes from the store, or from other members if this node cannot use the store.
async fn fetch(store: &ZoneStore, id: BlobId, range: Range<u64>, priority: Priority) -> Result<Bytes> {
    let generation = store.object(id)?.generation;
    let bucket = access::connection(store, generation).unwrap_or(None);
    let is_down =
        matches!(store.access.problem(generation), Some(access::Problem::Failed(_) | access::Problem::Slow(_)));
    if bucket.is_none() || is_down {
        match store.members.fetch_object(id, range.clone(), true).await {
            Err(Error::Unavailable(_)) => {}
            cached => return cached,
        }
    }
    let mut failure = None;
    // Also if it was down, since the next check may be seconds away.
    if let Some(bucket) = bucket {
        let reply = match priority {
            Priority::Demand => bucket.objects.get(id, range.clone()).await,
            Priority::Prefetch => bucket.objects.get_low_priority(id, range.clone()).await,
        };
        let error = match reply {
            Err(error) if matches!(error, Error::Unavailable(_)) || TransformStore::is_missing_key(&error) => error,
            reply => return reply,
        };
        store.access.note(generation, &error);
        failure = Some(error);
    }
    // Each of the others would wait for a store that is down.
    let only_cached = failure.is_some() && store.uploaders()?.iter().all(|member| member.id == store.joined.member());
    store.members.fetch_object(id, range, only_cached).await.map_err(|error| match error {
        Error::Remote => error,
        _ => failure.unwrap_or(error),
    })
}

/// The objects of all zones as one store, so that they share one cache. An object's id names its zone.
pub(crate) struct AllObjects(pub Weak<Registry>);

impl AllObjects {
    fn store_of(&self, id: BlobId) -> Result<Arc<ZoneStore>> {
        self.0.upgrade().ok_or(Error::Interrupted)?.of_object(id)
    }
}

impl ObjectStore for AllObjects {
    fn put<'a>(&'a self, id: BlobId, source: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let store = self.store_of(id)?;
            let generation = store.setting()?.current.generation;
            let bucket = access::connection(&store, generation)?.ok_or_else(access::not_approved)?;
            bucket.objects.put(id, source).await.inspect_err(|error| store.access.note(generation, error))
        })
    }

    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move { fetch(&*self.store_of(id)?, id, range, Priority::Demand).await })
    }

    fn get_low_priority<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move { fetch(&*self.store_of(id)?, id, range, Priority::Prefetch).await })
    }

    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>> {
        Box::pin(async move { Ok(BlobInfo { id, len: self.store_of(id)?.object(id)?.len }) })
    }

    /// Only a zone's collector deletes and lists.
    fn delete<'a>(&'a self, _: BlobId) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { Err(Error::NotSupported) })
    }

    fn list<'a>(&'a self, _: BlobId, _: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        Box::pin(async { Err(Error::NotSupported) })
    }

    fn is_local(&self) -> bool {
        false
    }
}
