//! A content store that can also read other members' blobs.
//!
//! Data without a local copy is fetched from its [`Sources`], prefetched for sequential readers, and cached in memory.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use nexus_kernel::content::{Audience, ContentStore, ContentSync, Image, ImageLimits, Staged, WriteHint};
use nexus_kernel::disk::DiskSpace;
use nexus_kernel::interrupt::unless_given_up;
use nexus_kernel::model::{Piece, Placement, Receipt};
use nexus_kernel::{BlobId, Error, Ino, Result, StoreId, Zone, ZoneIndex};
use parking_lot::Mutex;

use super::replica_store::{MirrorStore, Part, Ranges};
use super::sources::{Absences, Sources};
use super::transfer_window::Pace;
use crate::cluster::node::ZoneNode;

/// Size and alignment of a fetch.
const CHUNK: u64 = Receipt::CHUNK;
/// Capacity of the chunk cache. The oldest chunk is evicted first.
const KEPT: usize = 64;
/// Maximum number of chunks prefetched for a sequential reader of one blob.
const AHEAD: u64 = 8;
/// Maximum number of chunks prefetched for a sequential reader of a file, which may span blobs.
const WANTED: u64 = 40;
/// How long a prefetched chunk that nobody has read counts against the prefetch window.
const DUE: Duration = Duration::from_secs(2);
/// If chunks arrive within this time, [`AHEAD`] of them saturate the link, and more would only sit in buffers.
const NEAR: Duration = Duration::from_millis(25);

/// A method that reads the local copy of another member's blob.
type ReadMirror = fn(&MirrorStore, BlobId, u64, &mut [u8]) -> Result<bool>;

/// Wraps the local content store and adds read access to the blobs of other members.
pub struct SharedContent {
    local: Arc<dyn ContentStore>,
    writer: u32,
    node: OnceLock<Weak<ZoneNode>>,
    kept: Mutex<Kept>,
    absences: Arc<Absences>,
    /// The prefetch window, in bytes.
    pace: Arc<Pace>,
    /// When a chunk last arrived within [`NEAR`].
    near: Arc<Mutex<Option<Instant>>>,
}

/// A blob and the offset of a chunk in it.
type Place = (BlobId, u64);
/// A cached or in-flight chunk. It is shorter than [`CHUNK`] if the blob ended within it at the time of the fetch.
type Chunk = Shared<BoxFuture<'static, Option<Bytes>>>;

#[derive(Default)]
struct Kept {
    chunks: HashMap<Place, Chunk>,
    order: VecDeque<Place>,
    /// Prefetched chunks that have not been read yet, with the time of the request.
    unread: HashMap<Place, Instant>,
}

impl Kept {
    /// Returns a chunk that is in flight, or is cached with at least `needed` bytes.
    fn get(&self, place: Place, needed: usize) -> Option<Chunk> {
        let has_enough = |done: &Option<Bytes>| done.as_ref().is_some_and(|bytes| bytes.len() >= needed);
        self.chunks.get(&place).filter(|chunk| chunk.peek().is_none_or(has_enough)).cloned()
    }

    fn put(&mut self, place: Place, chunk: Chunk) {
        if self.chunks.insert(place, chunk).is_none() {
            self.order.push_back(place);
        }
        while self.order.len() > KEPT {
            let Some(oldest) = self.order.pop_front() else { return };
            self.chunks.remove(&oldest);
        }
    }

    /// Invalidates the chunks that overlap `piece`. Blobs are written out of order, so a cached chunk may have a hole
    /// there.
    fn forget(&mut self, piece: &Piece) {
        let end = piece.blob_offset.saturating_add(piece.len);
        let first = piece.blob_offset - piece.blob_offset % CHUNK;
        (first..end).step_by(CHUNK as usize).for_each(|start| drop(self.chunks.remove(&(piece.blob, start))));
        if self.order.len() > self.chunks.len() {
            self.order.retain(|place| self.chunks.contains_key(place));
        }
    }

    /// Returns the prefetched bytes that are in flight or waiting for a reader.
    fn unread_bytes(&mut self) -> u64 {
        let is_due = |chunk: &Chunk, since: &Instant| since.elapsed() < DUE || chunk.clone().now_or_never().is_none();
        self.unread.retain(|place, since| self.chunks.get(place).is_some_and(|chunk| is_due(chunk, since)));
        self.unread.len() as u64 * CHUNK
    }

    /// Returns the chunks to prefetch after this one: as many as are cached directly before it.
    fn ahead(&self, (blob, start): Place) -> Vec<Place> {
        let is_here = |at: &u64| self.chunks.contains_key(&(blob, *at));
        let before = (1..=AHEAD).map_while(|n| start.checked_sub(n * CHUNK)).take_while(is_here).count();
        (1..=before as u64).map(|n| start + n * CHUNK).filter(|at| !is_here(at)).map(|at| (blob, at)).collect()
    }
}

impl SharedContent {
    /// Wraps `local`, whose blobs carry the writer id `writer`.
    pub fn new(local: Arc<dyn ContentStore>, writer: u32) -> Arc<SharedContent> {
        Arc::new(SharedContent {
            local,
            writer,
            node: OnceLock::new(),
            kept: Mutex::default(),
            absences: Arc::default(),
            near: Arc::default(),
            pace: Arc::new(Pace::within(CHUNK / 2..=WANTED * CHUNK)),
        })
    }

    /// Sets the node through which remote blobs are fetched.
    pub fn connect(&self, node: &Arc<ZoneNode>) {
        let _ = self.node.set(Arc::downgrade(node));
    }

    /// Returns the ranges of another member's blob that this node has a copy of.
    pub fn copied(&self, zone: ZoneIndex, blob: BlobId) -> Result<Ranges> {
        self.node.get().and_then(Weak::upgrade).ok_or(Error::NotFound)?.mirror.ranges(zone, blob)
    }

    /// Makes durable local copies of the missing parts of `ranges`. The zone's files must refer to these ranges.
    pub fn copy(&self, zone: ZoneIndex, ranges: Vec<(BlobId, Range<u64>)>) -> Result<()> {
        let Some(node) = self.node.get().and_then(Weak::upgrade) else { return Ok(()) };
        // Go through each blob in order, so that prefetching helps.
        let mut wanted: BTreeMap<BlobId, Ranges> = BTreeMap::new();
        ranges.into_iter().for_each(|(blob, range)| wanted.entry(blob).or_default().add(range.start, range.end));
        for (blob, ranges) in wanted {
            let here = node.mirror.ranges(zone, blob)?;
            for (start, end) in ranges.iter().flat_map(|(start, end)| here.missing(start, end)) {
                self.local.check_space(end - start)?;
                for offset in (start..end).step_by(CHUNK as usize) {
                    let mut bytes = vec![0; CHUNK.min(end - offset) as usize];
                    self.read_to_copy(blob, offset, &mut bytes)?;
                    node.mirror.put(zone, &[Part { blob, offset, bytes: bytes.into() }], &[])?;
                }
            }
            node.mirror.put(zone, &[], &[blob])?;
        }
        Ok(())
    }

    /// Falls back to another member's copy if the local read found this node's own content damaged or missing.
    fn or_copy(&self, here: Result<()>, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        let Err(error @ (Error::NotFound | Error::Corrupt(_) | Error::Io(_) | Error::Unavailable(_))) = here else {
            return here;
        };
        let copy = self.node.get().and_then(Weak::upgrade).and_then(|node| {
            let sources = Sources::of(&node, blob, self.absences.clone()).ok()?;
            node.handle.block_on(sources.copy(&(offset..offset + buf.len() as u64)))
        });
        buf.copy_from_slice(&copy.ok_or(error)?);
        Ok(())
    }

    /// Reads another member's blob, trying the local copy first through `own`. The blob id names one of the writer's
    /// stores, so this node's stores are not consulted.
    fn fetch(&self, own: ReadMirror, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        let node = self.node.get().and_then(Weak::upgrade).ok_or(Error::NotFound)?;
        match own(&node.mirror, blob, offset, buf) {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => tracing::error!("cannot read the local copy of blob {:016x}: {error}", blob.0),
        }
        let (first, rest) = buf.split_at_mut(buf.len().min((CHUNK - offset % CHUNK) as usize));
        let mut at = offset;
        for to in std::iter::once(first).chain(rest.chunks_mut(CHUNK as usize)) {
            let end = at + to.len() as u64;
            to.copy_from_slice(&unless_given_up(self.part(&node, blob, at..end)).ok_or(Error::Interrupted)??);
            at = end;
        }
        Ok(())
    }

    /// Reads a range that lies within one chunk.
    async fn part(&self, node: &ZoneNode, blob: BlobId, range: Range<u64>) -> Result<Bytes> {
        let start = range.start - range.start % CHUNK;
        let (skip, needed) = ((range.start - start) as usize, (range.end - start) as usize);
        let chunk = self.coming(node, (blob, start), needed)?;
        self.kept.lock().unread.remove(&(blob, start));
        let ahead = self.kept.lock().ahead((blob, start));
        for place in ahead.into_iter().filter(|(_, at)| at - start <= self.pace.get()) {
            // A prefetch error is reported by the read that needs the chunk.
            if self.coming(node, place, 0).is_err() {
                break;
            }
        }
        let mut bytes = chunk.await;
        if bytes.as_ref().is_some_and(|bytes| bytes.len() < needed) {
            // The blob has grown since the chunk was fetched.
            bytes = self.coming(node, (blob, start), needed)?.await;
        }
        if let Some(bytes) = bytes.filter(|bytes| bytes.len() >= needed) {
            return Ok(bytes.slice(skip..needed));
        }
        let any = node.handle.spawn(Sources::of(node, blob, self.absences.clone())?.any(range));
        any.await.unwrap_or_else(|error| Err(Error::Io(error.to_string())))
    }

    /// Prefetches a range of another member's blob. Returns `false` if the prefetch window is full.
    fn want_others(&self, node: &ZoneNode, blob: BlobId, range: Range<u64>) -> bool {
        let is_near = self.near.lock().is_some_and(|at| at.elapsed() < DUE);
        let most = self.pace.get().min(if is_near { AHEAD } else { WANTED } * CHUNK);
        for place in (range.start / CHUNK..range.end.div_ceil(CHUNK)).map(|number| (blob, number * CHUNK)) {
            if self.kept.lock().chunks.contains_key(&place) {
                continue;
            }
            if self.kept.lock().unread_bytes() + CHUNK > most {
                return false;
            }
            // A prefetch error is reported by the read that needs the chunk.
            if self.coming(node, place, 0).is_ok() {
                self.kept.lock().unread.insert(place, Instant::now());
            }
        }
        true
    }

    /// Returns the cached or in-flight chunk, or starts to fetch it.
    fn coming(&self, node: &ZoneNode, place: Place, needed: usize) -> Result<Chunk> {
        if let Some(chunk) = self.kept.lock().get(place, needed) {
            return Ok(chunk);
        }
        let sources = Sources::of(node, place.0, self.absences.clone())?;
        if needed == 0 && sources.ends_before(place.1) {
            // An empty chunk would evict a useful one.
            return Err(Error::NotFound);
        }
        let mut kept = self.kept.lock();
        if let Some(chunk) = kept.get(place, needed) {
            return Ok(chunk);
        }
        let (pace, near) = (self.pace.clone(), self.near.clone());
        // Above the per-blob prefetch depth, the window grows only with the bytes that were really in flight.
        let ahead = pace.get().min(kept.unread_bytes().max(AHEAD * CHUNK / 2));
        let fetched = node.handle.spawn(async move {
            let began = Instant::now();
            let chunk = sources.chunk(place.1, needed as u64).await;
            if chunk.as_ref().is_some_and(|bytes| bytes.len() as u64 == CHUNK) {
                pace.took(ahead, began.elapsed());
                if began.elapsed() < NEAR {
                    *near.lock() = Some(Instant::now());
                }
            }
            chunk
        });
        let chunk = fetched.map(|done| done.ok().flatten()).boxed().shared();
        kept.put(place, chunk.clone());
        Ok(chunk)
    }
}

impl ContentSync for SharedContent {
    fn sync(&self) -> Result<()> {
        self.local.sync()
    }

    fn sync_behind(&self) -> Result<()> {
        self.local.sync_behind()
    }

    fn is_leaving(&self) -> bool {
        self.local.is_leaving()
    }

    fn verify(&self, piece: &Piece) -> Result<bool> {
        self.local.verify(piece)
    }

    fn doubt(&self, piece: &Piece) -> Result<()> {
        self.local.doubt(piece)
    }

    fn published(&self, piece: Option<&Piece>) {
        match piece {
            None => *self.kept.lock() = Kept::default(),
            Some(piece) if piece.blob.origin().0 == self.writer => {}
            Some(piece) => self.kept.lock().forget(piece),
        }
    }

    fn images(&self, limits: ImageLimits, keep: &mut dyn FnMut(Image<'_>) -> Result<()>) -> Result<bool> {
        self.local.images(limits, keep)
    }

    fn restore(&self, image: Image<'_>) -> Result<()> {
        self.local.restore(image)
    }
}

impl ContentStore for SharedContent {
    fn write(&self, hint: WriteHint, data: &[u8]) -> Result<Staged> {
        // Zones created by older builds can name a store that only the creating member has.
        let is_known = hint.audience == Audience::Private || self.local.has_store(hint.store);
        let store = if is_known { hint.store } else { StoreId(0) };
        self.local.write(WriteHint { store, ..hint }, data)
    }

    fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        match blob.origin().0 == self.writer {
            true => self.or_copy(self.local.read(blob, offset, buf), blob, offset, buf),
            false => self.fetch(MirrorStore::read, blob, offset, buf),
        }
    }

    fn read_to_copy(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        match blob.origin().0 == self.writer {
            true => self.or_copy(self.local.read_to_copy(blob, offset, buf), blob, offset, buf),
            false => self.fetch(MirrorStore::read_to_copy, blob, offset, buf),
        }
    }

    fn fsync_uploads(&self, placement: Placement) -> bool {
        self.local.fsync_uploads(placement)
    }

    fn is_only_here(&self, blob: BlobId) -> bool {
        self.local.is_only_here(blob)
    }

    fn upload(&self, blobs: &[BlobId]) -> Result<()> {
        self.local.upload(blobs)
    }

    fn has_store(&self, store: StoreId) -> bool {
        self.local.has_store(store)
    }

    fn is_fetched(&self, blob: BlobId) -> bool {
        match blob.origin().0 == self.writer {
            true => self.local.is_fetched(blob),
            false => self.node.get().and_then(Weak::upgrade).is_some_and(|node| !node.mirror.knows(blob)),
        }
    }

    fn want(&self, blob: BlobId, range: Range<u64>) -> bool {
        match blob.origin().0 == self.writer {
            true => self.local.want(blob, range),
            false => self.node.get().and_then(Weak::upgrade).is_none_or(|node| self.want_others(&node, blob, range)),
        }
    }

    fn depth(&self, blob: BlobId) -> u64 {
        if blob.origin().0 == self.writer { self.local.depth(blob) } else { 0 }
    }

    fn closed(&self, ino: Ino) {
        self.local.closed(ino);
    }

    fn scattered(&self, ino: Ino, range: Range<u64>) {
        self.local.scattered(ino, range);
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
    fn chunks_are_fetched_ahead_of_who_reads_in_order() {
        let at = |n: u64| (BlobId(7), n * CHUNK);
        let mut kept = Kept::default();
        let put = |kept: &mut Kept, n, len: usize| {
            let chunk = futures_util::future::ready(Some(Bytes::from(vec![0; len]))).boxed().shared();
            assert!(chunk.clone().now_or_never().is_some());
            kept.put(at(n), chunk);
        };
        put(&mut kept, 5, 10);
        assert_eq!(kept.ahead(at(5)), []);
        put(&mut kept, 6, 10);
        assert_eq!(kept.ahead(at(6)), [at(7)]);
        put(&mut kept, 8, 10);
        assert_eq!(kept.ahead(at(6)), [at(7)]);
        (7..100).for_each(|n| put(&mut kept, n, 10));
        assert_eq!(kept.ahead(at(99)), (100..108).map(at).collect::<Vec<_>>());
        assert_eq!((kept.chunks.len(), kept.order.len()), (KEPT, KEPT));
        kept.forget(&Piece { blob: BlobId(7), blob_offset: 98 * CHUNK - 1, len: 2, crc: 0 });
        assert!([97, 98].iter().all(|n| kept.get(at(*n), 0).is_none()) && kept.get(at(96), 10).is_some());
        // A chunk that is too short is fetched again, since the blob has grown.
        assert!(kept.get(at(99), 10).is_some() && kept.get(at(99), 11).is_none() && kept.get(at(5), 0).is_none());
    }
}
