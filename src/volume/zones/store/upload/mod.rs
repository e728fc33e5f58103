//! Moves live content into new objects. That is how new writes, a zone's earlier content and sparse objects all get there.
//!
//! The live ranges of the sources are packed one after the other, so dead bytes and private files stay behind:
//!
//! ```text
//! blobs     aaa..bb   .cccccc.d
//! objects   aaabbccc  cccd
//! ```
//!
//! Each object is uploaded and recorded, and then `Relocate` points the extents at it. The sources die, and their writers
//! and replicas free them like any others.

mod backoff;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::command::Relocation;
use nexus_kernel::model::{BlobSlice, Extent};
use nexus_kernel::ports::object_store::is_archived;
use nexus_kernel::query::scan::{BlobExtent, blob_extents, extents_by_blob};
use nexus_kernel::util::failpoint::reach;
use nexus_kernel::{BlobId, Command, ContentStore, Error, Result, Zone, block_on};
use nexus_zone::cluster::replication::Ranges;
use nexus_zone::cluster::store::records::{
    FRAME_BYTES, Forward, Forwards, HEARTBEAT, MAX_OBJECT_BYTES, OBJECT_IDS, OBJECTS, Object, ObjectIds,
};
use nexus_zone::or_tiny;
use parking_lot::Mutex;

use self::backoff::FullStoreBackoff;
use super::zone_store::ZoneStore;
use super::{access, bucket, reader};

/// The number of objects that one round plans.
const ROUND_OBJECTS: u64 = 16;
/// The number of extents at which a round stops planning.
const ROUND_EXTENTS: usize = 1 << 16;
const MOVES_PER_COMMAND: usize = 1024;
/// The number of object ids that a member takes at a time.
const ID_BLOCK: u64 = 64;
/// How long a blob that no member can supply is left alone.
const UNREADABLE_DELAY: Duration = Duration::from_secs(20);
/// After this many uploads in a row have failed, one that is in flight no longer counts as progress.
const MAX_FAILURES: u32 = 8;
/// How often a slow upload tells the members that it goes on.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);
/// An upload that takes this long shows a saturated link, until one takes less than [`FAST_UPLOAD`].
const SLOW_UPLOAD: Duration = Duration::from_secs(20);
const FAST_UPLOAD: Duration = Duration::from_secs(4);

/// The length of a full object.
pub(super) fn object_bytes() -> u64 {
    or_tiny(MAX_OBJECT_BYTES, 256 << 10)
}

/// How long content waits for more to fill its object.
fn fill_time() -> Duration {
    or_tiny(Duration::from_secs(5), Duration::from_millis(500))
}

/// This node's uploads to one zone's store.
#[derive(Default)]
pub(crate) struct Uploads {
    /// Held while members' blobs are uploaded, so that this node sends no byte twice.
    pub exclusive: Mutex<()>,
    /// The bytes that compaction has copied.
    pub copied_bytes: AtomicU64,
    pub backoff: FullStoreBackoff,
    ids: Mutex<Range<u64>>,
    waiting_since: Mutex<Option<Instant>>,
    is_hurried: AtomicBool,
    is_saturated: AtomicBool,
    /// The failures since the last upload that succeeded.
    failures: AtomicU32,
    /// When each blob was found to be unreadable.
    unreadable: Mutex<BTreeMap<BlobId, Instant>>,
}

impl Uploads {
    /// The blobs and objects of which an upload could not read all a moment ago.
    pub(super) fn unreadable_blobs(&self) -> Vec<BlobId> {
        let unreadable = self.unreadable.lock();
        unreadable.iter().filter(|(_, since)| since.elapsed() < UNREADABLE_DELAY).map(|(id, _)| *id).collect()
    }

    /// Makes the next round upload everything, even if that fills no object.
    pub(super) fn hurry(&self) {
        self.is_hurried.store(true, Ordering::Relaxed);
    }
}

/// Extents to be moved out of a blob.
pub(crate) struct Batch {
    pub blob: BlobId,
    pub extents: Vec<BlobExtent>,
}

/// The ranges of one batch that go into one object.
struct Part<'a> {
    batch: &'a Batch,
    ranges: Ranges,
}

/// The plan of one object.
#[derive(Default)]
struct Pack<'a> {
    parts: Vec<Part<'a>>,
    bytes: u64,
}

/// Uploads some of what this node is responsible for: its own content and, on the maintainer, that of the members who
/// cannot. Returns whether anything was due.
pub(super) fn round(store: &ZoneStore) -> Result<bool> {
    let uploads = &store.uploads;
    let _exclusive = uploads.exclusive.lock();
    let is_maintainer = store.is_maintainer()?;
    let uploaders: BTreeSet<u32> = store.uploaders()?.iter().map(|member| member.about.writer).collect();
    let mut pending = store.pending()?;
    uploads.unreadable.lock().retain(|_, since| since.elapsed() < UNREADABLE_DELAY);
    pending.retain(|id, _| {
        let is_duty = store.is_own(*id) || is_maintainer && !uploaders.contains(&id.origin().0);
        is_duty && !uploads.unreadable.lock().contains_key(id)
    });
    let is_hurried = uploads.is_hurried.swap(false, Ordering::Relaxed);
    if pending.is_empty() {
        *uploads.waiting_since.lock() = None;
        return Ok(false);
    }
    let is_late = is_hurried || uploads.waiting_since.lock().get_or_insert_with(Instant::now).elapsed() >= fill_time();
    if !is_late && pending.values().sum::<u64>() < object_bytes() {
        return Ok(false);
    }
    let batches = batches_of(store, in_turn(&pending))?;
    let mut packs = plan(&batches, uploads.backoff.next_object_bytes());
    let has_more = batches.len() < pending.len();
    if !is_late && (packs.len() > 1 || !has_more) {
        packs.pop_if(|last| last.bytes < object_bytes());
    }
    upload_all(store, &packs)?;
    if is_late && !has_more {
        *uploads.waiting_since.lock() = None;
    }
    Ok(!packs.is_empty())
}

/// Orders blobs so that each writer and each local store gets a turn. A large import then delays no new write.
fn in_turn(pending: &BTreeMap<BlobId, u64>) -> Vec<BlobId> {
    let mut counts = BTreeMap::new();
    let mut ordered = BTreeSet::new();
    for id in pending.keys() {
        let count = counts.entry((id.origin().0, id.store())).or_insert(0u64);
        ordered.insert((*count / (ROUND_OBJECTS / 4), *id));
        *count += 1;
    }
    ordered.into_iter().map(|(_, id)| id).collect()
}

/// Lists the extents in as many of `blobs` as one round takes.
pub(super) fn batches_of(store: &ZoneStore, blobs: Vec<BlobId>) -> Result<Vec<Batch>> {
    /// The files of this many blobs are read once for all of them.
    const LISTED_TOGETHER: usize = 16;
    let mut batches = Vec::new();
    let mut bytes = 0;
    let mut count = 0;
    let mut listed = BTreeMap::new();
    for (index, &blob) in blobs.iter().enumerate() {
        if bytes >= ROUND_OBJECTS * object_bytes() || count >= ROUND_EXTENTS {
            break;
        }
        if index.is_multiple_of(LISTED_TOGETHER) {
            let group = blobs.iter().skip(index).take(LISTED_TOGETHER).copied().collect();
            listed = extents_by_blob(store.zone(), &group, ROUND_EXTENTS)?.unwrap_or_default().blobs;
        }
        let extents = match listed.remove(&blob) {
            Some(extents) => extents,
            None => blob_extents(store.zone(), blob, ROUND_EXTENTS)?.0,
        };
        bytes += extents.iter().map(|extent| extent.len).sum::<u64>();
        count += extents.len();
        batches.push(Batch { blob, extents });
    }
    Ok(batches)
}

/// Moves the extents into new objects. Those that cannot be read stay where they are.
pub(super) fn move_all(store: &ZoneStore, batches: &[Batch]) -> Result<()> {
    upload_all(store, &plan(batches, store.uploads.backoff.next_object_bytes()))
}

fn upload_all(store: &ZoneStore, mut packs: &[Pack<'_>]) -> Result<()> {
    // Until the store has shown that it has room again, its answer to one object decides whether the next is sent.
    while store.uploads.backoff.next_object_bytes() < object_bytes()
        && let Some((first, rest)) = packs.split_at_checked(1)
    {
        send_each(store, first, |pack| upload(store, pack))?;
        packs = rest;
    }
    send_each(store, packs, |pack| upload(store, pack))
}

/// Moves the live content of objects into new ones, and counts it as copied.
pub(super) fn compact(store: &ZoneStore, objects: Vec<BlobId>) -> Result<()> {
    let batches = batches_of(store, objects)?;
    move_all(store, &batches)?;
    let bytes: u64 = plan(&batches, object_bytes()).iter().map(|pack| pack.bytes).sum();
    store.uploads.copied_bytes.fetch_add(bytes, Ordering::Relaxed);
    Ok(())
}

/// Calls `send` for the items in parallel, but one at a time while the link is saturated. Uploads that share such a
/// link stall each other until they all time out.
pub(super) fn send_each<T: Sync>(
    store: &ZoneStore,
    mut items: &[T],
    send: impl Fn(&T) -> Result<()> + Sync,
) -> Result<()> {
    while store.uploads.is_saturated.load(Ordering::Relaxed)
        && let Some((first, rest)) = items.split_at_checked(1)
    {
        store.resources.for_each_object(first, &send)?;
        items = rest;
    }
    store.resources.for_each_object(items, send)
}

/// Packs the live ranges into objects, whose size doubles from `first_bytes` up to that of a full one.
fn plan(batches: &[Batch], first_bytes: u64) -> Vec<Pack<'_>> {
    let mut full_bytes = first_bytes;
    let mut packs = Vec::new();
    let mut open = Pack::default();
    for batch in batches {
        let mut live = Ranges::default();
        for extent in &batch.extents {
            live.add(extent.blob_offset, extent.blob_offset.saturating_add(extent.len));
        }
        let mut ranges = Ranges::default();
        for (mut start, end) in live.iter() {
            while start < end {
                let len = (end - start).min(full_bytes - open.bytes);
                ranges.add(start, start + len);
                start += len;
                open.bytes += len;
                if open.bytes == full_bytes {
                    open.parts.push(Part { batch, ranges: std::mem::take(&mut ranges) });
                    packs.push(std::mem::take(&mut open));
                    full_bytes = object_bytes().min(2 * full_bytes);
                }
            }
        }
        if !ranges.is_empty() {
            open.parts.push(Part { batch, ranges });
        }
    }
    if open.bytes > 0 {
        packs.push(open);
    }
    packs
}

/// Makes one object. If a collector or a move to another store gets in between, the extents stay for the next round.
fn upload(store: &ZoneStore, pack: &Pack<'_>) -> Result<()> {
    if let Some(obstacle) = store.members.obstacle() {
        return Err(Error::Unavailable(obstacle.into()));
    }
    // A paused zone would take the record, but not the extents.
    if store.zone().is_paused()? {
        return Err(Error::Paused);
    }
    store.uploads.backoff.check()?;
    let id = next_id(store)?;
    let mut bytes = Vec::with_capacity(pack.bytes as usize);
    let mut placed = Vec::new();
    for part in &pack.parts {
        placed.push(append(store, part, id, &mut bytes)?);
    }
    if bytes.is_empty() {
        return Ok(());
    }
    let sources = pack.parts.iter().map(|part| part.batch.blob).filter(|blob| !blob.is_zone_object()).collect();
    let object = Object::of(&bytes, store.setting()?.current.generation, sources);
    if let Err(error) = with_heartbeat(store, || put(store, id, bytes.into())) {
        if access::observed(store)?.is_full {
            store.uploads.backoff.note_refusal(object.len, &error);
        }
        return Err(error);
    }
    store.uploads.backoff.note_success();
    let stored = access::with_bucket(store, object.generation, |bucket| block_on(bucket.objects.head(id)))?;
    if stored.len != object.len {
        return Err(Error::Io(format!("the store has {} bytes of an upload of {}", stored.len, object.len)));
    }
    reach("zone-store.uploaded");
    if !store.try_commit(&OBJECTS.swap(id.0, None, Some(&object))?)? {
        return Ok(());
    }
    reach("zone-store.recorded");
    for (part, forwards) in pack.parts.iter().zip(placed) {
        for moves in relocations(&part.batch.extents, &forwards).chunks(or_tiny(MOVES_PER_COMMAND, 16)) {
            store.try_commit(&Command::Relocate { from: part.batch.blob, store: id.store(), moves: moves.to_vec() })?;
        }
    }
    Ok(())
}

/// Appends the readable bytes of a part to those of the object `id`. Returns where they are.
fn append(store: &ZoneStore, part: &Part<'_>, id: BlobId, bytes: &mut Vec<u8>) -> Result<Forwards> {
    let blob = part.batch.blob;
    let before = bytes.len();
    let mut forwards = Vec::new();
    let mut add = |from_offset: u64, read: &[u8]| {
        forwards.push(Forward {
            from_offset,
            to: Extent { len: read.len() as u64, blob: id, blob_offset: bytes.len() as u64 },
        });
        bytes.extend_from_slice(read);
    };
    if blob.is_zone_object() {
        read_object(store, blob, &part.ranges, &mut add)?;
    } else if let Err(error) = store.members.read(blob, &part.ranges, &mut add) {
        tracing::debug!("zone {}: cannot upload blob {:016x} yet: {error}", store.joined.name(), blob.0);
    }
    if ((bytes.len() - before) as u64) < part.ranges.bytes() {
        store.uploads.unreadable.lock().insert(blob, Instant::now());
    }
    Ok(Forwards::new(forwards))
}

/// Visits the intact parts of ranges of an object.
fn read_object(store: &ZoneStore, id: BlobId, ranges: &Ranges, visit: &mut dyn FnMut(u64, &[u8])) -> Result<()> {
    for (mut start, end) in ranges.iter() {
        while start < end {
            let mut bytes = vec![0; (end - start).min(FRAME_BYTES - start % FRAME_BYTES) as usize];
            let is_pinned = store.members.read_pinned(id, start, &mut bytes);
            match if is_pinned { Ok(()) } else { reader::read(store, id, start, &mut bytes) } {
                Ok(()) => visit(start, &bytes),
                Err(Error::Corrupt(_)) => {}
                Err(Error::NotFound) => return Ok(()),
                Err(error) if is_archived(&error) => return Ok(()),
                Err(error) => return Err(error),
            }
            start += bytes.len() as u64;
        }
    }
    Ok(())
}

/// Runs `send`, and tells all members from time to time that it is still at work.
///
/// On a slow link, no object may be finished for minutes, and those who wait may be on other machines. A request in
/// which no bytes move times out by itself.
pub(super) fn with_heartbeat<T>(store: &ZoneStore, send: impl FnOnce() -> Result<T>) -> Result<T> {
    let failures = &store.uploads.failures;
    let (sending, ended) = mpsc::channel::<()>();
    let beat = move || {
        while ended.recv_timeout(or_tiny(HEARTBEAT_INTERVAL, Duration::from_secs(3))) == Err(RecvTimeoutError::Timeout)
        {
            if failures.load(Ordering::Relaxed) < MAX_FAILURES
                && let Err(error) = store.update(&HEARTBEAT, |count| Ok(count.unwrap_or(0).wrapping_add(1)))
            {
                tracing::debug!("zone {}: cannot report the progress of an upload: {error}", store.joined.name());
            }
        }
    };
    let began = Instant::now();
    let result = std::thread::scope(|scope| {
        let _sending = sending;
        // Without the thread, only finished objects count as progress.
        let _ = std::thread::Builder::new().name("nexus-heartbeat".into()).spawn_scoped(scope, beat);
        send()
    });
    let took = began.elapsed();
    if took >= SLOW_UPLOAD || result.is_ok() && took < FAST_UPLOAD {
        store.uploads.is_saturated.store(took >= SLOW_UPLOAD, Ordering::Relaxed);
    }
    if result.is_ok() {
        failures.store(0, Ordering::Relaxed);
    } else {
        failures.fetch_add(1, Ordering::Relaxed);
    }
    result
}

/// Follows the uploads of all members for somebody who waits.
pub(crate) struct Progress {
    left_bytes: u64,
    heartbeat: Option<u64>,
    changed: Instant,
}

impl Progress {
    pub(super) fn start() -> Progress {
        Progress { left_bytes: 0, heartbeat: None, changed: Instant::now() }
    }

    /// The time since `left_bytes` last changed, or an upload was last known to go on.
    pub(super) fn stalled_for(&mut self, store: &ZoneStore, left_bytes: u64) -> Result<Duration> {
        let heartbeat = store.read(|state| HEARTBEAT.get(state))?;
        if left_bytes != self.left_bytes || heartbeat != self.heartbeat {
            *self = Progress { left_bytes, heartbeat, changed: Instant::now() };
        }
        Ok(self.changed.elapsed())
    }
}

/// Uploads an object, and leaves it in the cache if there is room.
fn put(store: &ZoneStore, id: BlobId, bytes: Bytes) -> Result<()> {
    let resources = &store.resources;
    let cache = resources.cache()?;
    let len = bytes.len() as u64;
    let path = resources.scratch_file()?;
    let has_room = cache.cache_limit() >= Some(len) && resources.content.space()?.available > 4 * MAX_OBJECT_BYTES;
    let is_cached = has_room && std::fs::write(&path, &bytes).is_ok();
    let stored = block_on(cache.put(id, &mut bucket::ObjectSource::new(bytes, is_cached.then_some(path.as_path()))));
    // The cache has taken it, unless something has failed.
    let _ = std::fs::remove_file(&path);
    stored
}

fn relocations(extents: &[BlobExtent], forwards: &Forwards) -> Vec<Relocation> {
    let mut moves = Vec::new();
    for extent in extents {
        for Forward { from_offset, to } in forwards.follow(extent.blob_offset, extent.len) {
            if to.blob.is_some() {
                // The object's record has the checksums.
                let to = BlobSlice { len: to.len, blob: to.blob, blob_offset: to.blob_offset, crc: 0 };
                let offset = extent.offset + (from_offset - extent.blob_offset);
                moves.push(Relocation { ino: extent.ino, offset, from_offset, to });
            }
        }
    }
    moves
}

fn next_id(store: &ZoneStore) -> Result<BlobId> {
    let mut block = store.uploads.ids.lock();
    let floor = store.read(|state| OBJECT_IDS.get(state))?.map_or(0, |ids| ids.floor.0);
    if block.is_empty() || block.start < floor {
        let taken = store.update(&OBJECT_IDS, |ids| {
            let ids = ids.unwrap_or(ObjectIds { next: store.ids.start, floor: store.ids.start });
            Ok(ObjectIds { next: BlobId(ids.next.0.saturating_add(ID_BLOCK)), ..ids })
        })?;
        *block = taken.next.0 - ID_BLOCK..taken.next.0;
    }
    let id = block.next().map(BlobId).filter(|id| store.ids.contains(id));
    id.ok_or_else(|| Error::Io("the zone has used all of its object ids: copy its files to a new zone".into()))
}

/// Keeps all uploads that have begun from being recorded, and leaves `skipped` further ids unused.
pub(super) fn fence(store: &ZoneStore, skipped: u64) -> Result<()> {
    let fenced = store.update(&OBJECT_IDS, |ids| {
        let next = BlobId(ids.map_or(store.ids.start, |ids| ids.next).0.saturating_add(skipped));
        Ok(ObjectIds { next, floor: next })
    });
    fenced.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_live_bytes_are_packed_and_shared_ones_once() {
        let extent = |ino, blob_offset, len| BlobExtent { ino: nexus_kernel::Ino(ino), offset: 0, blob_offset, len };
        let full = object_bytes();
        let batches = [
            Batch { blob: BlobId(1), extents: vec![extent(2, 100, 10), extent(3, 105, 10), extent(4, 500, 5)] },
            Batch { blob: BlobId(2), extents: vec![extent(5, 0, full)] },
        ];
        let ranges = |pack: &Pack<'_>| pack.parts.iter().flat_map(|part| part.ranges.iter()).collect::<Vec<_>>();
        let planned: Vec<_> = plan(&batches, full).iter().map(ranges).collect();
        assert_eq!(planned, [vec![(100, 115), (500, 505), (0, full - 20)], vec![(full - 20, full)]]);
    }

    #[test]
    fn objects_grow_back_to_their_full_size() {
        let full = object_bytes();
        let extent = BlobExtent { ino: nexus_kernel::Ino(2), offset: 0, blob_offset: 0, len: 3 * full };
        let batches = [Batch { blob: BlobId(1), extents: vec![extent] }];
        let sizes: Vec<_> = plan(&batches, full / 4).iter().map(|pack| pack.bytes).collect();
        assert_eq!(sizes, [full / 4, full / 2, full, full, full / 4]);
    }
}
