//! The cache's bookkeeping: which ranges of each blob are cached, in flight, or buffered in memory. Does no I/O.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::ids::BlobId;

use super::super::transfer::StoreMemory;
use super::frames::{FRAME, Frames};
use super::whole_blob::Budget;
use super::window::PrefetchWindow;

/// The length limit of the prefetch queue. Anything beyond it is fetched on demand.
const MAX_QUEUED: usize = 1024;
/// How long an unread chunk is protected from eviction from memory. Its reader is about to arrive, and would otherwise
/// have to read it from disk.
const UNREAD_GRACE: Duration = Duration::from_secs(1);
/// How long a prefetched chunk that awaits its reader keeps its blob in a full cache.
const READER_TIMEOUT: Duration = Duration::from_secs(5);
/// The most chunks that wait to be written to disk.
const MAX_DIRTY_CHUNKS: usize = 256;
/// How many streams that reached the end of a blob are remembered.
const MAX_FINISHED: usize = 8;
/// A stream can continue in a blob whose id is at most this much higher.
const NEXT_BLOBS: u64 = 16;
/// The approximate limit on open cache files. The cache may have more blobs than a process can open.
const MAX_OPEN_FILES: usize = 64;

pub(crate) struct State {
    /// Bytes of a unit of [`Frames`].
    pub unit: u64,
    /// Whether there is a cache directory.
    has_files: bool,
    pub blobs: HashMap<BlobId, Cached>,
    /// Blob lengths that the store has reported.
    pub lens: HashMap<BlobId, u64>,
    /// The total of cached bytes.
    pub bytes: u64,
    /// The part of `bytes` that will never be on disk.
    memory_only_bytes: u64,
    /// The prefetch threads that wait for work, and those that were added for a long queue.
    pub idle_fetchers: usize,
    pub extra_fetchers: usize,
    pub clock: u64,
    /// The clock after the files of an earlier run were loaded.
    pub opened_at: u64,
    pub budget: Budget,
    /// Queued prefetch requests.
    pub queue: VecDeque<(BlobId, Range<u64>)>,
    /// Units to prefetch once there is memory.
    pub deferred: VecDeque<(BlobId, Range<u64>)>,
    /// Chunks waiting to be written to disk.
    pub dirty: VecDeque<ChunkId>,
    pub depth: PrefetchWindow,
    /// The bytes reserved from both the prefetch window and the shared memory limit.
    pub memory: u64,
    shared: Arc<StoreMemory>,
    /// Chunks in memory, oldest first.
    held: VecDeque<ChunkId>,
    /// The number of the latest chunk.
    chunks: u64,
    /// How many chunks are being written.
    pub writing: usize,
    /// Streams that reached the end of a blob, with their prefetch windows.
    finished: VecDeque<(BlobId, u64)>,
    /// Blobs whose files are open, oldest first.
    open: VecDeque<BlobId>,
    pub stopping: bool,
}

/// Identifies a chunk by its blob, the generation of the blob's entry, and a serial number. The first unit would not be
/// unique: an evicted range is fetched again even if an older chunk still overlaps it.
pub(crate) type ChunkId = (BlobId, u64, u64);

/// The cache entry of a blob.
pub(crate) struct Cached {
    /// Distinguishes this entry from a later one for the same blob.
    pub generation: u64,
    /// Its file, if that is open.
    pub file: Option<Arc<File>>,
    pub len: u64,
    pub frames: Frames,
    /// When it was last used, by [`State::clock`].
    pub used: u64,
    /// The misses in separate places since it was created, or last requested whole.
    pub separate_misses: u32,
    /// Whether fetched data goes straight to the file. Most of a blob that is fetched whole is not read soon, and would
    /// hold memory that the next blob needs.
    pub writes_through: bool,
    /// Whether small files or extents in it have been prefetched, by a caller that knows where they are.
    pub is_scattered: bool,
    /// Its chunks in memory.
    held: Vec<Chunk>,
}

/// A fetched chunk. It stays in memory until it has been both written to disk and read.
struct Chunk {
    number: u64,
    units: Range<u64>,
    bytes: Bytes,
    /// The approximate number of bytes not yet read.
    unread: u64,
    /// Whether none of it was read when it arrived.
    is_prefetched: bool,
    /// Whether its reader has reached its end, and skipped the gaps between extents.
    is_passed: bool,
    fetched_at: Instant,
    copy: Writeback,
}

/// The writeback state of a chunk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writeback {
    /// It waits to be written.
    Pending,
    /// It is being written.
    InProgress,
    /// It has been written.
    Done,
    /// There is no file, or no room in the cache.
    Never,
}

/// A part of a cached range.
pub(crate) enum Part {
    /// It is in memory.
    Memory(Bytes),
    /// It is in the file.
    File(Range<u64>),
}

impl Cached {
    /// An entry with no chunks in memory.
    pub(super) fn new(generation: u64, file: Option<Arc<File>>, len: u64, frames: Frames) -> Cached {
        Cached {
            generation,
            file,
            len,
            frames,
            used: generation,
            separate_misses: 0,
            writes_through: false,
            is_scattered: false,
            held: Vec::new(),
        }
    }

    /// Whether it has a prefetched chunk that is about to be read.
    pub(super) fn awaits_reader(&self) -> bool {
        self.held.iter().any(|held| {
            held.is_prefetched && held.unread > 0 && !held.is_passed && held.fetched_at.elapsed() < READER_TIMEOUT
        })
    }

    /// Locates the parts of a cached range, in order, and counts them as read.
    pub(super) fn parts(&mut self, range: &Range<u64>, unit: u64) -> Vec<Part> {
        let (mut parts, mut at) = (Vec::new(), range.start);
        while at < range.end {
            let next = self.held.iter().map(|held| held.units.start * unit).filter(|start| *start > at).min();
            let here = self.held.iter_mut().find(|held| held.range(unit).contains(&at));
            let (end, part) = match here {
                Some(held) => {
                    let (start, end) = (held.units.start * unit, held.range(unit).end.min(range.end));
                    held.unread = held.unread.saturating_sub(end - at);
                    held.is_passed |= self.is_scattered && end == held.range(unit).end;
                    (end, Part::Memory(held.bytes.slice((at - start) as usize..(end - start) as usize)))
                }
                None => {
                    let end = next.unwrap_or(range.end).min(range.end);
                    (end, Part::File(at..end))
                }
            };
            parts.push(part);
            at = end;
        }
        parts
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.shared.give_ahead(self.memory);
    }
}

impl Chunk {
    fn range(&self, unit: u64) -> Range<u64> {
        let start = self.units.start * unit;
        start..start + self.bytes.len() as u64
    }

    /// Whether it needs no further writeback.
    fn is_settled(&self) -> bool {
        matches!(self.copy, Writeback::Done | Writeback::Never)
    }

    /// Whether it can be evicted from memory: either it was read, or it has gone unread for too long. If it is not on
    /// disk, a later read fetches it again.
    fn is_evictable(&self) -> bool {
        if self.unread == 0 {
            self.copy != Writeback::InProgress
        } else {
            self.is_settled() && (self.is_passed || self.fetched_at.elapsed() >= UNREAD_GRACE)
        }
    }
}

impl State {
    /// The state of an empty cache with units of `unit` bytes and a share of a memory limit.
    pub(super) fn new(unit: u64, has_files: bool, shared: Arc<StoreMemory>) -> State {
        State {
            unit,
            has_files,
            blobs: HashMap::new(),
            lens: HashMap::new(),
            bytes: 0,
            memory_only_bytes: 0,
            idle_fetchers: 0,
            extra_fetchers: 0,
            clock: 0,
            opened_at: 0,
            budget: Budget::default(),
            queue: VecDeque::new(),
            deferred: VecDeque::new(),
            dirty: VecDeque::new(),
            depth: PrefetchWindow::default(),
            memory: 0,
            shared,
            held: VecDeque::new(),
            chunks: 0,
            writing: 0,
            finished: VecDeque::new(),
            open: VecDeque::new(),
            stopping: false,
        }
    }

    /// Whether no fetch or writeback is pending.
    #[cfg(test)]
    pub(super) fn is_settled(&self) -> bool {
        let is_busy = self.blobs.values().any(|cached| cached.frames.is_busy());
        !is_busy && self.queue.is_empty() && self.dirty.is_empty() && self.writing == 0
    }

    /// Removes and returns a queued request that overlaps `wanted`.
    pub(super) fn take_queued(&mut self, id: BlobId, wanted: &Range<u64>) -> Option<Range<u64>> {
        let brings =
            |(of, chunk): &(BlobId, Range<u64>)| *of == id && chunk.start < wanted.end && wanted.start < chunk.end;
        let at = self.queue.iter().position(brings)?;
        self.queue.remove(at).map(|(_, chunk)| chunk)
    }

    /// Reserves memory for a prefetch and queues it. Returns `false` if the queue or the memory is full.
    pub(super) fn enqueue(&mut self, id: BlobId, chunk: &Range<u64>) -> bool {
        let fits = self.queue.len() < MAX_QUEUED && self.reserve(self.chunk_bytes(chunk));
        if fits {
            self.queue.push_back((id, chunk.clone()));
        }
        fits
    }

    /// Reserves memory, evicting chunks if necessary.
    fn reserve(&mut self, bytes: u64) -> bool {
        while self.memory + bytes > self.depth.bytes() || !self.shared.take_ahead(bytes) {
            let Some(place) =
                self.held.iter().copied().find(|place| self.chunk(*place).is_some_and(Chunk::is_evictable))
            else {
                return false;
            };
            self.drop_chunk(place);
        }
        self.memory += bytes;
        true
    }

    /// Feeds a request's duration to the prefetch window. The window is limited to half of the `cache` size, so that
    /// unread data is not evicted.
    pub(super) fn timed(&mut self, bytes: u64, took: Duration, cache: u64) {
        self.depth.record(bytes, took, self.shared.most().min(cache / 2));
    }

    fn chunk_bytes(&self, chunk: &Range<u64>) -> u64 {
        (chunk.end - chunk.start) * self.unit
    }

    /// Releases the memory that [`State::enqueue`] reserved.
    pub(super) fn release(&mut self, chunk: &Range<u64>) {
        let bytes = self.chunk_bytes(chunk).min(self.memory);
        self.memory -= bytes;
        self.shared.give_ahead(bytes);
    }

    /// Tries to reserve memory to buffer a chunk that was fetched on demand until it is written.
    pub(super) fn may_hold(&mut self, chunk: &Range<u64>) -> bool {
        self.dirty.len() < MAX_DIRTY_CHUNKS && self.reserve(self.chunk_bytes(chunk))
    }

    /// Adds a fetched chunk whose memory is reserved, and marks it as cached. `read` bytes of it are already consumed.
    pub(super) fn hold(&mut self, id: BlobId, units: Range<u64>, bytes: Bytes, read: u64) {
        let unit = self.unit;
        let Some(cached) = self.blobs.get_mut(&id) else { return self.release(&units) };
        self.bytes += cached.frames.set(units.clone(), true) * unit;
        self.chunks += 1;
        let number = self.chunks;
        let place = (id, cached.generation, number);
        let unread = (bytes.len() as u64).saturating_sub(read);
        let copy = if self.has_files { Writeback::Pending } else { Writeback::Never };
        cached.held.push(Chunk {
            number,
            units,
            bytes,
            unread,
            is_prefetched: read == 0,
            is_passed: false,
            fetched_at: Instant::now(),
            copy,
        });
        self.held.push_back(place);
        if self.has_files {
            self.dirty.push_back(place);
        }
    }

    /// The cached bytes that are on disk, or on their way there.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.memory_only_bytes)
    }

    /// Cancels the writeback of the chunk that [`State::hold`] has just added to a blob.
    pub(super) fn keep_in_memory_only(&mut self, id: BlobId) {
        let Some(held) = self.blobs.get_mut(&id).and_then(|cached| cached.held.last_mut()) else { return };
        held.copy = Writeback::Never;
        self.memory_only_bytes += (held.units.end - held.units.start) * self.unit;
        self.dirty.pop_back();
    }

    fn chunk(&self, (id, generation, number): ChunkId) -> Option<&Chunk> {
        let cached = self.blobs.get(&id).filter(|cached| cached.generation == generation)?;
        cached.held.iter().find(|held| held.number == number)
    }

    /// Takes the next chunk to write to disk, with its offset in the blob.
    pub(super) fn next_dirty(&mut self) -> Option<(ChunkId, u64, Bytes)> {
        while let Some(place) = self.dirty.pop_front() {
            let (id, generation, number) = place;
            let Some(cached) = self.blobs.get_mut(&id).filter(|cached| cached.generation == generation) else {
                continue;
            };
            if let Some(held) = cached.held.iter_mut().find(|held| held.number == number) {
                held.copy = Writeback::InProgress;
                self.writing += 1;
                return Some((place, held.units.start * self.unit, held.bytes.clone()));
            }
        }
        None
    }

    /// Records the outcome of writing a chunk.
    pub(super) fn written(&mut self, place: ChunkId, is_cached: bool) {
        self.writing = self.writing.saturating_sub(1);
        let (id, generation, number) = place;
        let Some(cached) = self.blobs.get_mut(&id).filter(|cached| cached.generation == generation) else { return };
        let Some(held) = cached.held.iter_mut().find(|held| held.number == number) else { return };
        held.copy = if is_cached { Writeback::Done } else { Writeback::Pending };
        if !is_cached || held.unread == 0 {
            self.drop_chunk(place);
        }
    }

    /// Drops a blob's chunks that have been read and need no writeback.
    pub(super) fn drop_read_chunks(&mut self, id: BlobId) {
        let Some(cached) = self.blobs.get(&id) else { return };
        let done = |held: &&Chunk| held.is_settled() && held.unread == 0;
        let places: Vec<_> = cached.held.iter().filter(done).map(|held| (id, cached.generation, held.number)).collect();
        places.into_iter().for_each(|place| self.drop_chunk(place));
    }

    /// Drops all chunks that need no writeback.
    pub(super) fn drop_clean_chunks(&mut self) {
        let places: Vec<_> =
            self.held.iter().copied().filter(|place| self.chunk(*place).is_some_and(Chunk::is_settled)).collect();
        places.into_iter().for_each(|place| self.drop_chunk(place));
    }

    /// Whether anything is in memory.
    pub(super) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Drops a chunk from memory. Unless it is on disk, its range is no longer cached.
    fn drop_chunk(&mut self, place: ChunkId) {
        let (id, generation, number) = place;
        self.held.retain(|other| *other != place);
        let unit = self.unit;
        let Some(cached) = self.blobs.get_mut(&id).filter(|cached| cached.generation == generation) else { return };
        let Some(at) = cached.held.iter().position(|held| held.number == number) else { return };
        let held = cached.held.swap_remove(at);
        if held.copy == Writeback::Never && self.has_files {
            self.memory_only_bytes -= (held.units.end - held.units.start) * unit;
        }
        if held.copy != Writeback::Done {
            self.bytes = self.bytes.saturating_sub(cached.frames.set(held.units.clone(), false) * unit);
        }
        self.release(&held.units);
    }

    /// Invalidates a range of a blob.
    pub(super) fn distrust(&mut self, id: BlobId, range: &Range<u64>) {
        let unit = self.unit;
        let Some(cached) = self.blobs.get_mut(&id) else { return };
        let units = cached.frames.of_bytes(range);
        let generation = cached.generation;
        let overlaps = |held: &&Chunk| held.units.start < units.end && units.start < held.units.end;
        let places: Vec<_> = cached.held.iter().filter(overlaps).map(|held| (id, generation, held.number)).collect();
        self.bytes = self.bytes.saturating_sub(cached.frames.set(units, false) * unit);
        places.into_iter().for_each(|place| self.drop_chunk(place));
    }

    /// Forgets a blob.
    pub(super) fn remove(&mut self, id: BlobId) -> bool {
        let Some(cached) = self.blobs.get(&id) else { return false };
        let places: Vec<_> = cached.held.iter().map(|held| (id, cached.generation, held.number)).collect();
        places.into_iter().for_each(|place| self.drop_chunk(place));
        self.open.retain(|other| *other != id);
        let removed = self.blobs.remove(&id);
        self.bytes = self.bytes.saturating_sub(removed.map_or(0, |cached| cached.frames.present() * self.unit));
        true
    }

    /// Records a blob's open file, and closes the oldest one if there are too many.
    pub(super) fn opened(&mut self, id: BlobId, file: Arc<File>) {
        if let Some(cached) = self.blobs.get_mut(&id) {
            cached.file = Some(file);
            self.open.push_back(id);
        }
        while self.open.len() > MAX_OPEN_FILES {
            let Some(oldest) = self.open.pop_front() else { return };
            if let Some(cached) = self.blobs.get_mut(&oldest) {
                cached.file = None;
            }
        }
    }

    /// Records a read and returns the ranges to prefetch. A stream that finished one blob keeps its window when it
    /// starts a blob that was created soon after.
    pub(super) fn read(&mut self, id: BlobId, wanted: &Range<u64>) -> Vec<Range<u64>> {
        let Some(cached) = self.blobs.get_mut(&id) else { return Vec::new() };
        // The order of such reads in the blob is accidental.
        if cached.is_scattered && (wanted.end - wanted.start) * self.unit < FRAME && cached.awaits_reader() {
            return Vec::new();
        }
        let streams = cached.frames.streams();
        streams.set_max_window(self.depth.bytes() / FRAME);
        if wanted.start == 0 && streams.is_new() {
            let goes_on = |(of, _): &(BlobId, u64)| of.0 < id.0 && id.0 - of.0 <= NEXT_BLOBS;
            let before = self.finished.iter().position(goes_on).and_then(|at| self.finished.remove(at));
            if let Some((_, window)) = before {
                streams.continue_stream(window);
            }
        }
        let ahead = cached.frames.read(wanted);
        if let Some(window) = cached.frames.streams().take_finished() {
            if self.finished.len() >= MAX_FINISHED {
                self.finished.pop_front();
            }
            self.finished.push_back((id, window));
        }
        ahead
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::window::MIN_WINDOW_BYTES;
    use super::*;

    const UNIT: u64 = 4096;
    const UNITS: u64 = 12;
    const ID: BlobId = BlobId(7);

    /// A prefetched chunk stays in memory for its reader, but not indefinitely.
    #[test]
    fn a_recent_unread_chunk_is_not_evicted() {
        let mut state = State::new(UNIT, true, StoreMemory::alone());
        let units = MIN_WINDOW_BYTES / UNIT;
        state.blobs.insert(ID, Cached::new(1, None, MIN_WINDOW_BYTES, Frames::new(MIN_WINDOW_BYTES, UNIT)));
        assert!(state.may_hold(&(0..units)));
        state.hold(ID, 0..units, vec![0; MIN_WINDOW_BYTES as usize].into(), 0);
        let (place, ..) = state.next_dirty().unwrap();
        state.written(place, true);
        let fetched_at = |state: &mut State, at| state.blobs.get_mut(&ID).unwrap().held[0].fetched_at = at;
        fetched_at(&mut state, Instant::now() + Duration::from_secs(3600));
        assert!(!state.enqueue(ID, &(0..1)) && state.is_holding());
        fetched_at(&mut state, Instant::now() - UNREAD_GRACE);
        assert!(state.enqueue(ID, &(0..1)) && !state.is_holding());
    }

    /// Chunks are added and dropped in any order, overlap, and are written by two threads.
    #[test]
    fn every_cached_unit_is_in_memory_or_on_disk() {
        for seed in 0..500 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut state = State::new(UNIT, true, StoreMemory::alone());
            let len = UNITS * UNIT;
            state.blobs.insert(ID, Cached::new(1, None, len, Frames::new(len, UNIT)));
            let (mut file, mut writing) = (BTreeSet::new(), Vec::new());
            for step in 0..300 {
                match random.u64(..=5) {
                    0 | 1 => {
                        let missing: Vec<_> = (0..UNITS).filter(|unit| !state.blobs[&ID].frames.has(*unit)).collect();
                        let Some(start) = missing.get(random.u64(..=UNITS) as usize % missing.len().max(1)) else {
                            continue;
                        };
                        let units = *start..(start + 1 + random.u64(..=6)).min(UNITS);
                        if state.may_hold(&units) {
                            let bytes = Bytes::from(vec![0; (state.chunk_bytes(&units)) as usize]);
                            let read = if random.u64(..=1) == 0 { bytes.len() as u64 } else { 0 };
                            state.hold(ID, units, bytes, read);
                        }
                    }
                    2 if writing.len() < 2 => writing.extend(state.next_dirty()),
                    3 if !writing.is_empty() => {
                        let (place, offset, bytes) = writing.swap_remove(random.u64(..=1) as usize % writing.len());
                        let is_cached = random.u64(..=9) > 0;
                        if is_cached {
                            file.extend(offset / UNIT..(offset + bytes.len() as u64) / UNIT);
                        }
                        state.written(place, is_cached);
                    }
                    // Memory pressure.
                    4 => {
                        let spare = |held: &Chunk| held.is_settled() || held.is_evictable();
                        let place = state.held.iter().copied().find(|place| state.chunk(*place).is_some_and(spare));
                        place.into_iter().for_each(|place| state.drop_chunk(place));
                    }
                    _ => state.drop_read_chunks(ID),
                }
                let cached = &state.blobs[&ID];
                for unit in (0..UNITS).filter(|unit| cached.frames.has(*unit)) {
                    let is_held = cached.held.iter().any(|held| held.units.contains(&unit));
                    assert!(is_held || file.contains(&unit), "seed {seed}, step {step}: unit {unit} is nowhere");
                }
            }
        }
    }
}
