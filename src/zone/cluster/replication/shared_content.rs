//! A content store that can also read other members' blobs.
//!
//! Data without a local copy is fetched from its [`Sources`], prefetched for sequential readers, and cached in memory.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use nexus_kernel::model::{BlobLocator, BlobSlice, Placement};
use nexus_kernel::ports::content::{
    ContentStore, ContentSync, JournalLimits, JournaledData, SecurityDomain, Staged, WriteHint,
};
use nexus_kernel::ports::disk::DiskSpace;
use nexus_kernel::query::history;
use nexus_kernel::query::scan::find_blob;
use nexus_kernel::util::fetch_plan::coalesce;
use nexus_kernel::util::interrupt::unless_cancelled;
use nexus_kernel::util::verified_read::{indexes, overlap};
use nexus_kernel::{BlobId, Error, Ino, ReadSet, Result, StoreId, Zone, ZoneIndex};
use parking_lot::Mutex;

use super::range_cache::{Fetched, RangeCache};
use super::replica_store::{Part, Ranges, ReplicaStore};
use super::room::Urgency;
use super::sources::{RecentFailures, Sources};
use super::transfer_window::TransferWindow;
use crate::cluster::node::ZoneNode;
use crate::cluster::pki::ZoneId;
use crate::cluster::rpc::Padded;
use crate::cluster::store::ObjectAccess;
use crate::cluster::store::records::{Forward, Forwards};

/// Size and alignment of a fetch.
const CHUNK: u64 = BlobLocator::CHUNK;
/// Capacity of the chunk cache. The oldest chunk is evicted first.
const CACHED_CHUNKS: usize = 64;
/// Maximum number of chunks prefetched for a sequential reader of one blob.
const BLOB_PREFETCH_CHUNKS: u64 = 8;
/// Maximum number of chunks prefetched for a sequential reader of a file, which may span blobs.
const FILE_PREFETCH_CHUNKS: u64 = 40;
/// Maximum number of short ranges that a copy fetches together.
const COPY_BATCH_RANGES: usize = 256;
/// How long a prefetched chunk that nobody has read counts against the prefetch window.
const PREFETCH_EXPIRY: Duration = Duration::from_secs(2);
/// If chunks arrive within this time, [`BLOB_PREFETCH_CHUNKS`] of them saturate the link, and more would only sit in
/// buffers.
const LOW_LATENCY: Duration = Duration::from_millis(25);

/// Wraps the local content store and adds read access to the blobs of other members.
pub struct SharedContent {
    local: Arc<dyn ContentStore>,
    writer: u32,
    node: OnceLock<Weak<ZoneNode>>,
    cache: Mutex<ChunkCache>,
    ranges: RangeCache,
    failures: Arc<RecentFailures>,
    /// The prefetch window, in bytes.
    window: Arc<TransferWindow>,
    /// When a chunk last arrived within [`LOW_LATENCY`].
    last_fast_fetch: Arc<Mutex<Option<Instant>>>,
}

/// A blob and the offset of a chunk in it.
type ChunkKey = (BlobId, u64);
/// A cached or in-flight chunk. It is shorter than [`CHUNK`] if the blob ended within it at the time of the fetch.
type Chunk = Fetched;

#[derive(Default)]
struct ChunkCache {
    chunks: HashMap<ChunkKey, Chunk>,
    order: VecDeque<ChunkKey>,
    /// Prefetched chunks that have not been read yet, with the time of the request.
    unread: HashMap<ChunkKey, Instant>,
}

impl ChunkCache {
    /// Returns a chunk that is in flight, or is cached with at least `needed` bytes.
    fn get(&self, key: ChunkKey, needed: usize) -> Option<Chunk> {
        let has_enough = |done: &Option<Arc<Padded>>| done.as_ref().is_some_and(|done| done.bytes.len() >= needed);
        self.chunks.get(&key).filter(|chunk| chunk.peek().is_none_or(has_enough)).cloned()
    }

    fn put(&mut self, key: ChunkKey, chunk: Chunk) {
        if self.chunks.insert(key, chunk).is_none() {
            self.order.push_back(key);
        }
        while self.order.len() > CACHED_CHUNKS {
            let Some(oldest) = self.order.pop_front() else { return };
            self.chunks.remove(&oldest);
        }
    }

    /// Invalidates the chunks that overlap `piece`. Blobs are written out of order, so a cached chunk may have a hole
    /// there.
    fn forget(&mut self, piece: &BlobSlice) {
        let end = piece.blob_offset.saturating_add(piece.len);
        let first = piece.blob_offset - piece.blob_offset % CHUNK;
        (first..end).step_by(CHUNK as usize).for_each(|start| drop(self.chunks.remove(&(piece.blob, start))));
        if self.order.len() > self.chunks.len() {
            self.order.retain(|key| self.chunks.contains_key(key));
        }
    }

    /// Returns the prefetched bytes that are in flight or waiting for a reader.
    fn unread_bytes(&mut self) -> u64 {
        let is_due = |chunk: &Chunk, since: &Instant| {
            since.elapsed() < PREFETCH_EXPIRY || chunk.clone().now_or_never().is_none()
        };
        self.unread.retain(|key, since| self.chunks.get(key).is_some_and(|chunk| is_due(chunk, since)));
        self.unread.len() as u64 * CHUNK
    }

    /// Returns the chunks to prefetch after this one: as many as are cached directly before it.
    fn prefetch(&self, (blob, start): ChunkKey) -> Vec<ChunkKey> {
        let is_here = |at: &u64| self.chunks.contains_key(&(blob, *at));
        let before = (1..=BLOB_PREFETCH_CHUNKS).map_while(|n| start.checked_sub(n * CHUNK)).take_while(is_here).count();
        (1..=before as u64).map(|n| start + n * CHUNK).filter(|at| !is_here(at)).map(|at| (blob, at)).collect()
    }
}

impl SharedContent {
    /// Wraps `local`, whose blobs carry the writer id `writer`.
    pub fn new(local: Arc<dyn ContentStore>, writer: u32) -> Arc<SharedContent> {
        let window = Arc::new(TransferWindow::within(CHUNK / 2..=FILE_PREFETCH_CHUNKS * CHUNK));
        Arc::new(SharedContent {
            local,
            writer,
            node: OnceLock::new(),
            cache: Mutex::default(),
            failures: Arc::default(),
            last_fast_fetch: Arc::default(),
            ranges: RangeCache::new(window.clone()),
            window,
        })
    }

    /// Sets the node through which remote blobs are fetched.
    pub fn connect(&self, node: &Arc<ZoneNode>) {
        let _ = self.node.set(Arc::downgrade(node));
    }

    /// Returns the ranges of another member's blob that this node has a copy of.
    pub fn copied(&self, zone: ZoneIndex, blob: BlobId) -> Result<Ranges> {
        self.node.get().and_then(Weak::upgrade).ok_or(Error::NotFound)?.replica_store.ranges(zone, blob)
    }

    /// Makes durable local copies of the missing parts of `ranges`. The zone's files must refer to these ranges.
    pub fn copy(&self, zone: ZoneIndex, ranges: Vec<(BlobId, Range<u64>)>) -> Result<()> {
        let Some(node) = self.node.get().and_then(Weak::upgrade) else { return Ok(()) };
        // Go through each blob in order, so that prefetching helps.
        let mut wanted: BTreeMap<BlobId, Ranges> = BTreeMap::new();
        ranges.into_iter().for_each(|(blob, range)| wanted.entry(blob).or_default().add(range.start, range.end));
        for (blob, ranges) in wanted {
            let here = node.replica_store.ranges(zone, blob)?;
            let missing: Vec<_> = ranges.iter().flat_map(|(start, end)| here.missing(start, end)).collect();
            for (index, &(start, end)) in missing.iter().enumerate() {
                node.room.admit(&*self.local, end - start, Urgency::Background)?;
                if !blob.is_zone_object() && end - start < CHUNK && !self.is_requested(blob, &(start..end)) {
                    self.prefetch_batch(&node, blob, missing.get(index..).unwrap_or_default());
                }
                for offset in (start..end).step_by(CHUNK as usize) {
                    let mut bytes = vec![0; CHUNK.min(end - offset) as usize];
                    self.read_verified(blob, offset, &mut bytes)?;
                    node.replica_store.put(zone, &[Part { blob, offset, bytes: bytes.into() }], &[])?;
                }
            }
            node.replica_store.put(zone, &[], &[blob])?;
        }
        Ok(())
    }

    /// Starts to fetch the first few of these short ranges together.
    fn prefetch_batch(&self, node: &ZoneNode, blob: BlobId, bounds: &[(u64, u64)]) {
        let mut batch = Vec::new();
        let mut total_bytes = 0;
        for &(start, end) in bounds.iter().take(COPY_BATCH_RANGES) {
            total_bytes += end - start;
            if total_bytes <= BLOB_PREFETCH_CHUNKS * CHUNK && !self.is_requested(blob, &(start..end)) {
                batch.push((blob, start..end));
            }
        }
        for (blob, range) in coalesce(batch) {
            self.prefetch_remote(node, blob, range);
        }
    }

    /// Returns this node's copies of other members' blobs, while the node runs.
    pub fn replica_store(&self) -> Option<Arc<ReplicaStore>> {
        Some(self.node.get()?.upgrade()?.replica_store.clone())
    }

    /// Fills `buf` from other members' copies of one of this node's blobs. Returns whether they have all of it.
    pub fn read_copy(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> bool {
        let Some(node) = self.node.get().and_then(Weak::upgrade) else { return false };
        let Ok(sources) = Sources::of(&node, blob, self.failures.clone()) else { return false };
        let Some(copy) = node.handle.block_on(sources.copy(&(offset..offset + buf.len() as u64))) else { return false };
        buf.copy_from_slice(&copy);
        true
    }

    /// Falls back to another member's copy if the local read found this node's own content damaged or missing.
    fn or_copy(&self, here: Result<()>, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        let Err(error @ (Error::NotFound | Error::Corrupt(_) | Error::Io(_) | Error::Unavailable(_))) = here else {
            return here;
        };
        if self.read_copy(blob, offset, buf) {
            return Ok(());
        }
        // The copies may be damaged too, but in other places.
        let whole = offset..offset + buf.len() as u64;
        let mut bounds = vec![whole.start];
        for damaged in self.local.damaged_ranges(blob).iter().filter_map(|damaged| overlap(damaged, &whole)) {
            bounds.extend([damaged.start, damaged.end]);
        }
        bounds.push(whole.end);
        bounds.dedup();
        if bounds.len() <= 2 {
            return Err(error);
        }
        for (start, end) in bounds.iter().zip(bounds.iter().skip(1)) {
            let part = buf.get_mut(indexes(&(*start..*end), offset)).ok_or(Error::Invalid)?;
            if self.local.read_verified(blob, *start, part).is_err() && !self.read_copy(blob, *start, part) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Reads another member's blob from the local copy, and fetches what that lacks. The blob id names one of the
    /// writer's stores, so this node's stores are not consulted.
    fn read_foreign(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        let node = self.node.get().and_then(Weak::upgrade).ok_or(Error::NotFound)?;
        let missing = match node.replica_store.read_available(blob, offset, buf) {
            Ok(missing) => missing,
            Err(error) => {
                tracing::error!("cannot read the local copy of blob {:016x}: {error}", blob.0);
                return self.fetch(blob, offset, buf);
            }
        };
        for range in read_inline(&node, blob, offset, buf, missing) {
            self.fetch(blob, range.start, buf.get_mut(indexes(&range, offset)).ok_or(Error::Invalid)?)?;
        }
        Ok(())
    }

    fn objects(&self) -> Option<Arc<dyn ObjectAccess>> {
        self.node.get()?.upgrade()?.parts.listeners.objects()
    }

    /// Fetches a range of a blob that this node did not write.
    fn fetch(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        if blob.is_zone_object() {
            return self.objects().ok_or(Error::NotFound)?.read(blob, offset, buf);
        }
        match self.fetch_from_members(blob, offset, buf) {
            Err(error @ (Error::NotFound | Error::Io(_))) => self.follow_upload(blob, offset, buf, error),
            fetched => fetched,
        }
    }

    /// Handles the `error` of a fetch whose blob may have just moved into its zone's store.
    fn follow_upload(&self, blob: BlobId, offset: u64, buf: &mut [u8], error: Error) -> Result<()> {
        let node = self.node.get().and_then(Weak::upgrade).ok_or(Error::NotFound)?;
        for joined in node.zones().iter().filter(|joined| joined.store_writer().is_some()) {
            let zone = joined.zone();
            if find_blob(&**zone, blob)?.is_some() {
                // The others delete their copies without waiting for this member to learn of the upload.
                zone.try_read_barrier(ReadSet::Anything)?;
            }
            let forwards = history::read(&**zone, |state| Forwards::read(state, blob, &|_| Ok(true)))?;
            let parts = forwards.follow(offset, buf.len() as u64);
            if !parts.iter().all(|part| joined.has_object(part.to.blob)) {
                continue;
            }
            // Only an offline branch keeps the old extent. Any other reader looks it up again.
            if !zone.switch().is_offline() {
                return Err(Error::NotFound);
            }
            for Forward { from_offset, to } in parts {
                let part = buf.get_mut(indexes(&(from_offset..from_offset + to.len), offset)).ok_or(Error::Invalid)?;
                self.read_foreign(to.blob, to.blob_offset, part)?;
            }
            return Ok(());
        }
        Err(error)
    }

    /// Waits for room in the upload backlog if a write is to a zone with a store. Returns where the data is to wait.
    fn admit(&self, domain: SecurityDomain, len: u64) -> Result<Option<StoreId>> {
        if let SecurityDomain::Zone(id) = domain
            && let Some(joined) = self.node.get().and_then(Weak::upgrade).and_then(|node| node.zone(ZoneId(id)))
            && joined.store_writer().is_some()
            && let Some(objects) = self.objects()
        {
            return objects.admit(&joined, len);
        }
        Ok(None)
    }

    /// Fetches a range of another member's blob.
    fn fetch_from_members(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        let node = self.node.get().and_then(Weak::upgrade).ok_or(Error::NotFound)?;
        let (first, rest) = buf.split_at_mut(buf.len().min((CHUNK - offset % CHUNK) as usize));
        let mut at = offset;
        for to in std::iter::once(first).chain(rest.chunks_mut(CHUNK as usize)) {
            let end = at + to.len() as u64;
            to.copy_from_slice(&unless_cancelled(self.part(&node, blob, at..end)).ok_or(Error::Interrupted)??);
            at = end;
        }
        Ok(())
    }

    /// Reads a range that lies within one chunk.
    async fn part(&self, node: &ZoneNode, blob: BlobId, range: Range<u64>) -> Result<Bytes> {
        if let Some(bytes) = self.ranges.read(blob, &range).await {
            return Ok(bytes);
        }
        let start = range.start - range.start % CHUNK;
        let (skip, needed) = ((range.start - start) as usize, (range.end - start) as usize);
        let chunk = self.get_or_fetch(node, (blob, start), needed)?;
        self.cache.lock().unread.remove(&(blob, start));
        let prefetch = self.cache.lock().prefetch((blob, start));
        for key in prefetch.into_iter().filter(|(_, at)| at - start <= self.window.get()) {
            // A prefetch error is reported by the read that needs the chunk.
            if self.get_or_fetch(node, key, 0).is_err() {
                break;
            }
        }
        let mut chunk = chunk.await;
        if chunk.as_ref().is_some_and(|chunk| chunk.bytes.len() < needed) {
            // The blob has grown since the chunk was fetched.
            chunk = self.get_or_fetch(node, (blob, start), needed)?.await;
        }
        if let Some(chunk) = chunk
            && chunk.bytes.len() >= needed
            && chunk.gaps.overlap(range.clone()) == 0
        {
            return Ok(chunk.bytes.slice(skip..needed));
        }
        let sources = Sources::of(node, blob, self.failures.clone())?;
        let any = node.handle.spawn(async move { sources.any(range).await });
        any.await.unwrap_or_else(|error| Err(Error::Io(error.to_string())))
    }

    /// Prefetches a range of another member's blob. Returns `false` if the prefetch window is full.
    fn prefetch_remote(&self, node: &ZoneNode, blob: BlobId, range: Range<u64>) -> bool {
        if range.end - range.start < CHUNK {
            // A prefetch error is reported by the read that needs the range.
            let Ok(sources) = Sources::of(node, blob, self.failures.clone()) else { return true };
            if !sources.has_bucket() {
                return self.ranges.start(&node.handle, blob, range.clone(), sources.range(range).boxed());
            }
        }
        let is_low_latency = self.last_fast_fetch.lock().is_some_and(|at| at.elapsed() < PREFETCH_EXPIRY);
        let max_bytes =
            self.window.get().min(if is_low_latency { BLOB_PREFETCH_CHUNKS } else { FILE_PREFETCH_CHUNKS } * CHUNK);
        for key in (range.start / CHUNK..range.end.div_ceil(CHUNK)).map(|number| (blob, number * CHUNK)) {
            if self.cache.lock().chunks.contains_key(&key) {
                continue;
            }
            if self.cache.lock().unread_bytes() + CHUNK > max_bytes {
                return false;
            }
            // A prefetch error is reported by the read that needs the chunk.
            if self.get_or_fetch(node, key, 0).is_ok() {
                self.cache.lock().unread.insert(key, Instant::now());
            }
        }
        true
    }

    /// Whether a range of another member's blob is in memory or in flight.
    fn is_requested(&self, blob: BlobId, range: &Range<u64>) -> bool {
        let is_here = |number| self.cache.lock().chunks.contains_key(&(blob, number * CHUNK));
        (range.start / CHUNK..range.end.div_ceil(CHUNK)).all(is_here) || self.ranges.has(blob, range)
    }

    /// Returns the cached or in-flight chunk, or starts to fetch it.
    fn get_or_fetch(&self, node: &ZoneNode, key: ChunkKey, needed: usize) -> Result<Chunk> {
        if let Some(chunk) = self.cache.lock().get(key, needed) {
            return Ok(chunk);
        }
        let sources = Sources::of(node, key.0, self.failures.clone())?;
        if needed == 0 && sources.ends_before(key.1) {
            // An empty chunk would evict a useful one.
            return Err(Error::NotFound);
        }
        let mut cache = self.cache.lock();
        if let Some(chunk) = cache.get(key, needed) {
            return Ok(chunk);
        }
        let (window, last_fast_fetch) = (self.window.clone(), self.last_fast_fetch.clone());
        // Above the per-blob prefetch depth, the window grows only with the bytes that were really in flight.
        let prefetch = window.get().min(cache.unread_bytes().max(BLOB_PREFETCH_CHUNKS * CHUNK / 2));
        let fetched = node.handle.spawn(async move {
            let began = Instant::now();
            let chunk = sources.chunk(key.1, needed as u64).await;
            if chunk.as_ref().is_some_and(|chunk| chunk.bytes.len() as u64 == CHUNK) {
                window.record(prefetch, began.elapsed());
                if began.elapsed() < LOW_LATENCY {
                    *last_fast_fetch.lock() = Some(Instant::now());
                }
            }
            chunk.map(Arc::new)
        });
        let chunk = fetched.map(|done| done.ok().flatten()).boxed().shared();
        cache.put(key, chunk.clone());
        Ok(chunk)
    }
}

/// Fills `buf` with content that this node has only from log entries. Returns what is left of the `missing` ranges.
fn read_inline(
    node: &ZoneNode,
    blob: BlobId,
    offset: u64,
    buf: &mut [u8],
    missing: Vec<Range<u64>>,
) -> Vec<Range<u64>> {
    if missing.is_empty() {
        return missing;
    }
    let mut found = Ranges::default();
    for joined in node.zones() {
        found.add_all(&joined.local_content().inline().read(blob, offset, buf));
    }
    missing.iter().flat_map(|range| found.missing(range.start, range.end)).map(|(start, end)| start..end).collect()
}

impl ContentSync for SharedContent {
    fn sync(&self) -> Result<()> {
        self.local.sync()
    }

    fn background_sync(&self) -> Result<()> {
        self.local.background_sync()
    }

    fn is_uploading(&self) -> bool {
        self.local.is_uploading()
    }

    fn verify(&self, piece: &BlobSlice) -> Result<bool> {
        self.local.verify(piece)
    }

    fn verify_recovered(&self, piece: &BlobSlice) -> Result<()> {
        self.local.verify_recovered(piece)
    }

    fn invalidate(&self, piece: Option<&BlobSlice>) {
        match piece {
            None => {
                *self.cache.lock() = ChunkCache::default();
                self.ranges.clear();
            }
            Some(piece) if piece.blob.origin().0 == self.writer => {}
            Some(piece) => {
                self.cache.lock().forget(piece);
                self.ranges.forget(piece.blob, piece.blob_offset..piece.blob_offset.saturating_add(piece.len));
            }
        }
    }

    fn journal(&self, limits: JournalLimits, keep: &mut dyn FnMut(JournaledData<'_>) -> Result<()>) -> Result<bool> {
        self.local.journal(limits, keep)
    }

    fn replay(&self, image: JournaledData<'_>) -> Result<()> {
        self.local.replay(image)
    }
}

impl ContentStore for SharedContent {
    fn write(&self, hint: WriteHint, data: &[u8]) -> Result<Staged> {
        if let Some(store) = self.admit(hint.audience, data.len() as u64)? {
            return self.local.write(WriteHint { store, ..hint }, data);
        }
        // Zones created by 0.1.0 (de83ad5) can name a store that only the creating member has.
        let is_known = hint.audience == SecurityDomain::Private || self.local.has_store(hint.store);
        let store = if is_known { hint.store } else { StoreId(0) };
        self.local.write(WriteHint { store, ..hint }, data)
    }

    fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        match blob.origin().0 == self.writer {
            true => self.or_copy(self.local.read(blob, offset, buf), blob, offset, buf),
            false => self.read_foreign(blob, offset, buf),
        }
    }

    fn read_verified(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        match blob.origin().0 == self.writer {
            true => self.or_copy(self.local.read_verified(blob, offset, buf), blob, offset, buf),
            false => self.read_foreign(blob, offset, buf),
        }
    }

    fn damaged_ranges(&self, blob: BlobId) -> Vec<Range<u64>> {
        self.local.damaged_ranges(blob)
    }

    fn damage_events(&self) -> u64 {
        self.local.damage_events()
    }

    fn fsync_uploads(&self, placement: Placement) -> bool {
        self.local.fsync_uploads(placement)
    }

    fn is_pending_upload(&self, blob: BlobId) -> bool {
        self.local.is_pending_upload(blob)
    }

    fn pending_uploads(&self) -> Option<Vec<BlobId>> {
        self.local.pending_uploads()
    }

    fn upload(&self, blobs: &[BlobId]) -> Result<()> {
        self.local.upload(blobs)
    }

    fn has_store(&self, store: StoreId) -> bool {
        self.local.has_store(store)
    }

    fn is_remote(&self, blob: BlobId) -> bool {
        match blob.origin().0 == self.writer {
            true => self.local.is_remote(blob),
            false => self.node.get().and_then(Weak::upgrade).is_some_and(|node| !node.replica_store.knows(blob)),
        }
    }

    fn is_cached(&self, blob: BlobId, range: Range<u64>) -> bool {
        if blob.origin().0 == self.writer {
            return self.local.is_cached(blob, range);
        }
        if !self.is_remote(blob) {
            return true;
        }
        if blob.is_zone_object() {
            return self.objects().is_some_and(|objects| objects.is_cached(blob, range));
        }
        self.is_requested(blob, &range)
    }

    fn prefetch(&self, blob: BlobId, range: Range<u64>) -> bool {
        if blob.is_zone_object() {
            return self.objects().is_none_or(|objects| objects.prefetch(blob, range));
        }
        match blob.origin().0 == self.writer {
            true => self.local.prefetch(blob, range),
            false => {
                self.node.get().and_then(Weak::upgrade).is_none_or(|node| self.prefetch_remote(&node, blob, range))
            }
        }
    }

    fn prefetch_window(&self, blob: BlobId) -> u64 {
        if blob.is_zone_object() {
            return self.objects().map_or(0, |objects| objects.prefetch_window());
        }
        if blob.origin().0 == self.writer { self.local.prefetch_window(blob) } else { 0 }
    }

    fn closed(&self, ino: Ino) {
        self.local.closed(ino);
    }

    fn note_fragmented(&self, ino: Ino, range: Range<u64>) {
        self.local.note_fragmented(ino, range);
    }

    fn check_space(&self, len: u64) -> Result<()> {
        self.local.check_space(len)
    }

    fn reserve(&self, zone: &dyn Zone, len: u64) -> Result<Box<dyn Send>> {
        self.local.reserve(zone, len)
    }

    fn space(&self) -> Result<DiskSpace> {
        self.local.space()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequential_reads_trigger_prefetch() {
        let at = |n: u64| (BlobId(7), n * CHUNK);
        let mut cache = ChunkCache::default();
        let put = |cache: &mut ChunkCache, n, len: usize| {
            let chunk = futures_util::future::ready(Some(Arc::new(Bytes::from(vec![0; len]).into()))).boxed().shared();
            assert!(chunk.clone().now_or_never().is_some());
            cache.put(at(n), chunk);
        };
        put(&mut cache, 5, 10);
        assert_eq!(cache.prefetch(at(5)), []);
        put(&mut cache, 6, 10);
        assert_eq!(cache.prefetch(at(6)), [at(7)]);
        put(&mut cache, 8, 10);
        assert_eq!(cache.prefetch(at(6)), [at(7)]);
        (7..100).for_each(|n| put(&mut cache, n, 10));
        assert_eq!(cache.prefetch(at(99)), (100..108).map(at).collect::<Vec<_>>());
        assert_eq!((cache.chunks.len(), cache.order.len()), (CACHED_CHUNKS, CACHED_CHUNKS));
        cache.forget(&BlobSlice { blob: BlobId(7), blob_offset: 98 * CHUNK - 1, len: 2, crc: 0 });
        assert!([97, 98].iter().all(|n| cache.get(at(*n), 0).is_none()) && cache.get(at(96), 10).is_some());
        // A chunk that is too short is fetched again, since the blob has grown.
        assert!(cache.get(at(99), 10).is_some() && cache.get(at(99), 11).is_none() && cache.get(at(5), 0).is_none());
    }
}
