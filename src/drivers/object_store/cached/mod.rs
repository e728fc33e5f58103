//! [`CachedStore`]: a bounded local disk cache, with prefetching, in front of a remote store.
//!
//! Each cached blob is a sparse file named after its id, with the blob's length and with holes where nothing was
//! fetched. There is no other state, so the cache survives a restart. If a crash leaves partly written data, the
//! reader's checksums detect it and the reader invalidates it with [`ObjectStore::invalidate`]. The local file of an
//! uploaded blob is moved into the cache.
//!
//! Without a directory it only prefetches, and keeps data in memory until it is read.

mod frames;
mod port;
mod prefetch;
mod scan;
mod state;
mod whole_blob;
mod window;
mod writeback;

use std::collections::hash_map::Entry;
use std::fs::{self, File, OpenOptions};
use std::future::Future;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ids::BlobId;
use nexus_kernel::ports::object_store::ObjectStore;
use nexus_kernel::util::interrupt::{is_cancelled, unless_cancelled};
use parking_lot::{Condvar, Mutex};

use super::transfer::StoreMemory;
use frames::{FRAME, Frames};
use state::{Cached, Part, State};
use window::PrefetchWindow;

/// Extra prefetch threads, beyond those that full-size chunks keep busy. Each thread runs one request at a time.
const SPARE_FETCHERS: usize = 4;
/// Threads that write fetched data to disk.
const WRITEBACK_THREADS: usize = 2;
/// How often a caller that waits for another thread's fetch checks whether it was cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Limits on the disk space of a cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CacheLimits {
    /// The most bytes to cache.
    pub bytes: u64,
    /// The disk space to leave free.
    pub keep_free: u64,
}

/// A store behind a cache on the local disk.
///
/// Cached data stays readable while the store is unavailable. Concurrent reads of a range share one request. Whole
/// blobs are evicted, least recently used first.
pub struct CachedStore(Arc<Shared>);

struct Shared {
    store: Arc<dyn ObjectStore>,
    reads: Reads,
    /// The cache directory and its limits. `None` if data is only buffered in memory.
    disk: Option<(PathBuf, CacheLimits)>,
    /// The unit of [`Frames`]: the larger of the store's block size and the granularity of holes, at most a frame.
    unit: u64,
    state: Mutex<State>,
    /// Signalled when a fetch finishes.
    fetched: Condvar,
    /// Signalled when a prefetch is queued, and at shutdown.
    wanted: Condvar,
    /// Signalled when a chunk is ready to be written to disk, and at shutdown.
    chunk_ready: Condvar,
    /// Signalled when a chunk has been written.
    chunk_written: Condvar,
}

/// One request to the store.
struct Fetch<'a> {
    id: BlobId,
    /// The generation of the blob's cache entry.
    generation: u64,
    len: u64,
    /// The units to fetch, already marked as in flight.
    units: &'a Range<u64>,
    /// Whether it is a prefetch.
    ahead: bool,
    /// Whether memory is already reserved.
    reserved: bool,
    /// How many of the bytes the caller consumes straight from the result.
    read: u64,
}

/// Counters of cache hits and misses.
#[derive(Default)]
struct Reads {
    hits: AtomicU64,
    hit_bytes: AtomicU64,
    misses: AtomicU64,
    miss_bytes: AtomicU64,
}

impl Reads {
    fn count(&self, bytes: u64, hit: bool) {
        let (reads, of) = if hit { (&self.hits, &self.hit_bytes) } else { (&self.misses, &self.miss_bytes) };
        reads.fetch_add(1, Ordering::Relaxed);
        of.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl CachedStore {
    #[cfg(test)]
    fn open(store: Arc<dyn ObjectStore>, dir: &Path, limits: CacheLimits) -> Result<CachedStore> {
        CachedStore::within(store, dir, limits, StoreMemory::alone())
    }

    /// Opens a cache for `store` in `dir`, creating the directory if necessary. Existing cache files are reused. `memory` is
    /// its share of a limit that covers several stores.
    pub fn within(
        store: Arc<dyn ObjectStore>,
        dir: &Path,
        limits: CacheLimits,
        memory: Arc<StoreMemory>,
    ) -> Result<CachedStore> {
        fs::create_dir_all(dir).map_err(|error| Error::from_io(format!("create {}", dir.display()), &error))?;
        CachedStore::start(store, Some((dir.to_owned(), limits)), memory)
    }

    /// Creates a prefetcher without a disk cache. Data stays in memory until it is read.
    pub(super) fn reading_ahead(store: Arc<dyn ObjectStore>, memory: Arc<StoreMemory>) -> Result<CachedStore> {
        CachedStore::start(store, None, memory)
    }

    fn start(
        store: Arc<dyn ObjectStore>,
        disk: Option<(PathBuf, CacheLimits)>,
        memory: Arc<StoreMemory>,
    ) -> Result<CachedStore> {
        let hole_bytes = disk.as_ref().map_or(1, |(dir, _)| scan::hole_bytes(dir));
        let unit = store.block_size().max(hole_bytes).clamp(1, FRAME);
        let fetchers = PrefetchWindow::requests(memory.most()) + SPARE_FETCHERS;
        let mut state = State::new(unit, disk.is_some(), memory);
        let found = disk.as_ref().map(|(dir, _)| scan::scan(dir, unit)).transpose()?;
        for (id, frames, len) in found.into_iter().flatten() {
            state.clock += 1;
            state.bytes += frames.present() * unit;
            let cached = Cached::new(state.clock, None, len, frames);
            state.blobs.insert(id, cached);
        }
        state.opened_at = state.clock;
        let shared = Arc::new(Shared {
            store,
            reads: Reads::default(),
            disk,
            unit,
            state: Mutex::new(state),
            fetched: Condvar::new(),
            wanted: Condvar::new(),
            chunk_ready: Condvar::new(),
            chunk_written: Condvar::new(),
        });
        let start = |name: String, work: fn(&Shared)| {
            let shared = Arc::clone(&shared);
            let started = std::thread::Builder::new().name(name).spawn(move || work(&shared));
            started.map(drop).map_err(|error| Error::from_io("cannot start a thread of the cache", &error))
        };
        for number in 0..fetchers {
            start(format!("nexus-ahead-{number}"), Shared::prefetch_loop)?;
        }
        for number in 0..WRITEBACK_THREADS {
            start(format!("nexus-keep-{number}"), Shared::writeback_loop)?;
        }
        shared.enforce_limits(&mut shared.state.lock(), None);
        Ok(CachedStore(shared))
    }
}

/// Waits for a request, or until the caller is cancelled.
fn wait<T>(answer: impl Future<Output = Result<T>>) -> Result<T> {
    unless_cancelled(answer).unwrap_or(Err(Error::Interrupted))
}

impl CachedStore {
    /// Drops all state of a blob, even while it is being fetched.
    pub(super) fn forget(&self, id: BlobId) {
        self.0.state.lock().lens.remove(&id);
        self.0.forget(id);
    }
}

impl Drop for CachedStore {
    fn drop(&mut self) {
        // Prefetch threads are not joined, because one may be in a slow request.
        self.0.state.lock().stopping = true;
        self.0.wanted.notify_all();
        self.0.flush();
    }
}

impl Shared {
    fn path(&self, id: BlobId) -> Option<PathBuf> {
        self.disk.as_ref().map(|(dir, _)| dir.join(format!("{:016x}", id.0)))
    }

    fn len(&self, id: BlobId) -> Result<u64> {
        if let Some(len) = self.state.lock().lens.get(&id) {
            return Ok(*len);
        }
        // A cache file from an earlier run has the blob's length.
        if let Some(cached) = self.state.lock().blobs.get(&id) {
            return Ok(cached.len);
        }
        let len = wait(self.store.head(id))?.len;
        self.state.lock().lens.insert(id, len);
        Ok(len)
    }

    /// Takes note of the length that the store has reported, which changes if an object is truncated or put back.
    fn learn_len(&self, id: BlobId, len: u64) {
        let mut state = self.state.lock();
        let cached_len = state.blobs.get(&id).map_or(len, |cached| cached.len);
        if cached_len < len {
            self.remove(&mut state, id);
        }
        state.lens.insert(id, len.max(cached_len));
    }

    /// Fetches whatever is missing of a range. Returns its parts in order, and the cache file if any part is in it.
    fn find(&self, id: BlobId, range: &Range<u64>) -> Result<(Vec<Part>, Option<Arc<File>>)> {
        let all = |bytes: Bytes| (vec![Part::Memory(bytes)], None);
        let direct = || wait(self.store.get(id, range.clone())).map(all);
        let len = self.len(id)?;
        if range.start > range.end || range.end > len {
            return Err(Error::Invalid);
        }
        if range.is_empty() {
            return Ok((Vec::new(), None));
        }
        let wanted = range.start / self.unit..range.end.div_ceil(self.unit);
        let mut requested = false;
        let mut counted = false;
        let mut state = self.state.lock();
        loop {
            let Some(cached) = self.cached(&mut state, id, len) else {
                drop(state);
                if !counted {
                    self.reads.count(range.end - range.start, false);
                }
                return direct();
            };
            let generation = cached.generation;
            if !std::mem::replace(&mut counted, true) {
                let hit = !cached.frames.is_loading(&wanted) && cached.frames.has_all(wanted.clone());
                self.reads.count(range.end - range.start, hit);
                state.budget.refill(range.end - range.start);
                if !hit {
                    self.record_miss(&mut state, id, &wanted);
                }
            }
            let Some(cached) = state.blobs.get_mut(&id) else { continue };
            if cached.frames.is_loading(&wanted) {
                // Request the rest now, so that it does not cost another round trip afterwards.
                let gaps = cached.frames.gaps(wanted.clone());
                gaps.iter().for_each(|gap| cached.frames.begin(gap.clone()));
                self.queue(&mut state, id, gaps);
                match state.take_queued(id, &wanted) {
                    // No prefetch thread has started it, and they may all stay busy for a long time.
                    Some(units) => {
                        drop(state);
                        self.fetch(&Fetch {
                            id,
                            generation,
                            len,
                            units: &units,
                            ahead: false,
                            reserved: true,
                            read: 0,
                        })?;
                        state = self.state.lock();
                    }
                    None if is_cancelled() => return Err(Error::Interrupted),
                    None => {
                        let _ = self.fetched.wait_for(&mut state, CANCEL_POLL_INTERVAL);
                    }
                }
                continue;
            }
            let missing = !cached.frames.has_all(wanted.clone());
            let mut gaps = if missing { cached.frames.gaps(cached.frames.widened(&wanted)) } else { Vec::new() };
            for gap in &gaps {
                cached.frames.begin(gap.clone());
            }
            let missing = if gaps.is_empty() { None } else { Some(gaps.remove(0)) };
            self.queue(&mut state, id, gaps);
            if !std::mem::replace(&mut requested, true) {
                let ahead = state.read(id, &wanted);
                self.queue(&mut state, id, ahead);
            }
            let Some(units) = missing else {
                let Some(cached) = state.blobs.get_mut(&id) else { continue };
                if !cached.frames.has_all(wanted.clone()) {
                    // It was only in memory, and was evicted for a prefetch.
                    continue;
                }
                let parts = cached.parts(range, self.unit);
                state.drop_read_chunks(id);
                self.retry_deferred(&mut state);
                let in_file = parts.iter().any(|part| matches!(part, Part::File(_)));
                return match in_file.then(|| self.file(&mut state, id)).transpose() {
                    Ok(file) => Ok((parts, file)),
                    Err(error) => {
                        tracing::warn!("cannot open the cache file of blob {:016x}: {error}", id.0);
                        self.remove(&mut state, id);
                        drop(state);
                        direct()
                    }
                };
            };
            drop(state);
            let start = units.start * self.unit;
            let end = (units.end * self.unit).min(len);
            // Any excess is read from memory later, like prefetched data.
            let is_all = start <= range.start && range.end <= end;
            let read = if is_all { range.end - range.start } else { 0 };
            let got = self.fetch(&Fetch { id, generation, len, units: &units, ahead: false, reserved: false, read })?;
            if start <= range.start && range.end <= start + got.len() as u64 {
                return Ok(all(got.slice((range.start - start) as usize..(range.end - start) as usize)));
            }
            state = self.state.lock();
            // The write to disk may have failed, so do not rely on the file.
            if state.blobs.get(&id).is_none_or(|cached| !cached.frames.has_all(units)) {
                drop(state);
                return direct();
            }
        }
    }

    fn get(&self, id: BlobId, range: Range<u64>) -> Result<Bytes> {
        let (parts, file) = self.find(id, &range)?;
        if let [Part::Memory(bytes)] = parts.as_slice() {
            return Ok(bytes.clone());
        }
        let mut out = vec![0; (range.end - range.start) as usize];
        self.fill(id, range.start, &parts, file.as_deref(), &mut out)?;
        Ok(out.into())
    }

    fn read(&self, id: BlobId, offset: u64, out: &mut [u8]) -> Result<()> {
        let (parts, file) = self.find(id, &(offset..offset.saturating_add(out.len() as u64)))?;
        self.fill(id, offset, &parts, file.as_deref(), out)
    }

    /// Copies the parts into `out`. Falls back to the store if the cache file cannot be read.
    fn fill(&self, id: BlobId, offset: u64, parts: &[Part], file: Option<&File>, out: &mut [u8]) -> Result<()> {
        let mut rest = &mut *out;
        for part in parts {
            let len = match part {
                Part::Memory(bytes) => bytes.len(),
                Part::File(range) => (range.end - range.start) as usize,
            };
            let (to, after) = rest.split_at_mut_checked(len).ok_or(Error::Invalid)?;
            rest = after;
            match (part, file) {
                (Part::Memory(bytes), _) => to.copy_from_slice(bytes),
                (Part::File(range), Some(file)) => {
                    if let Err(error) = file.read_exact_at(to, range.start) {
                        tracing::warn!("cannot read the cache file of blob {:016x}: {error}", id.0);
                        self.forget(id);
                        let bytes = wait(self.store.get(id, offset..offset + out.len() as u64))?;
                        if bytes.len() != out.len() {
                            return Err(Error::Invalid);
                        }
                        out.copy_from_slice(&bytes);
                        return Ok(());
                    }
                }
                (Part::File(_), None) => return Err(Error::Invalid),
            }
        }
        Ok(())
    }

    /// Returns a blob's entry, creating it if necessary. `None` if its file cannot be created.
    fn cached<'s>(&self, state: &'s mut State, id: BlobId, len: u64) -> Option<&'s mut Cached> {
        // A power loss can cut off a file that was moved into the cache. Its missing end could never be fetched.
        if state.blobs.get(&id).is_some_and(|cached| cached.len < len) {
            self.remove(state, id);
        }
        state.clock += 1;
        let now = state.clock;
        let mut opened = None;
        if let Entry::Vacant(place) = state.blobs.entry(id) {
            if let Some(path) = self.path(id) {
                let mut options = OpenOptions::new();
                options.read(true).write(true).create(true).truncate(true).mode(0o600);
                let made = options.open(path).and_then(|file| file.set_len(len).map(|()| file));
                let file =
                    made.inspect_err(|error| tracing::debug!("blob {:016x} is not cached: {error}", id.0)).ok()?;
                opened = Some(file);
            }
            place.insert(Cached::new(now, None, len, Frames::new(len, self.unit)));
        }
        if let Some(file) = opened {
            state.opened(id, Arc::new(file));
        }
        let cached = state.blobs.get_mut(&id)?;
        cached.used = now;
        Some(cached)
    }

    /// Returns a blob's file, opening it if necessary.
    fn file(&self, state: &mut State, id: BlobId) -> std::io::Result<Arc<File>> {
        if let Some(file) = state.blobs.get(&id).and_then(|cached| cached.file.clone()) {
            return Ok(file);
        }
        let path = self.path(id).ok_or(std::io::ErrorKind::NotFound)?;
        let file = Arc::new(OpenOptions::new().read(true).write(true).open(path)?);
        state.opened(id, Arc::clone(&file));
        Ok(file)
    }

    /// Fetches a range of units. They are written to disk in the background if there is memory to buffer them.
    fn fetch(&self, fetch: &Fetch<'_>) -> Result<Bytes> {
        let Fetch { id, generation, len, units, ahead, reserved, read } = *fetch;
        let start = units.start * self.unit;
        let end = (units.end * self.unit).min(len);
        let began = Instant::now();
        let got = if ahead { self.store.get_low_priority(id, start..end) } else { self.store.get(id, start..end) };
        let got = wait(got);
        let whole = got.as_ref().ok().filter(|bytes| bytes.len() as u64 == end - start);
        let mut state = self.state.lock();
        let cache = self.disk.as_ref().map_or(u64::MAX, |(_, limits)| limits.bytes);
        state.timed(whole.map_or(0, |_| end - start), began.elapsed(), cache);
        let writes_through = state.blobs.get(&id).is_some_and(|cached| cached.writes_through);
        let may_hold = !writes_through && (reserved || whole.is_some() && state.may_hold(units));
        // The blob may have been evicted, and even cached again under a new generation.
        let is_same = |cached: &&mut Cached| cached.generation == generation;
        let mut is_written = false;
        if let Some(bytes) = whole.filter(|_| !may_hold)
            && let Ok(file) = self.file(&mut state, id)
        {
            is_written = parking_lot::MutexGuard::unlocked(&mut state, || file.write_all_at(bytes, start).is_ok());
        }
        if reserved && writes_through {
            state.release(units);
            self.retry_deferred(&mut state);
        }
        let Some(cached) = state.blobs.get_mut(&id).filter(is_same) else {
            if may_hold {
                state.release(units);
            }
            return got;
        };
        cached.frames.end(units);
        match whole {
            Some(bytes) if may_hold => {
                state.hold(id, units.clone(), bytes.clone(), read);
                if !self.make_room(&mut state, id) {
                    state.keep_in_memory_only(id);
                }
                self.chunk_ready.notify_one();
            }
            Some(_) if is_written => {
                let added = cached.frames.set(units.clone(), true);
                state.bytes += added * self.unit;
            }
            _ if may_hold => state.release(units),
            _ => {}
        }
        self.enforce_limits(&mut state, Some(id));
        drop(state);
        self.fetched.notify_all();
        got
    }

    /// Evicts other blobs for a new chunk of `newest`, but none whose own chunks have yet to be read. Returns
    /// whether the cache is within its size.
    fn make_room(&self, state: &mut State, newest: BlobId) -> bool {
        let Some((_, limits)) = &self.disk else { return true };
        while state.disk_bytes() > limits.bytes {
            let others = state.blobs.iter().filter(|(id, _)| **id != newest);
            let unused = others.filter(|(_, cached)| !cached.frames.is_busy() && !cached.awaits_reader());
            let Some((&oldest, _)) = unused.min_by_key(|(_, cached)| cached.used) else { return false };
            self.remove(state, oldest);
        }
        true
    }

    /// Makes all further fetches of a blob go straight to its file.
    fn write_through(&self, id: BlobId) -> Result<()> {
        let len = self.len(id)?;
        if let Some(cached) = self.cached(&mut self.state.lock(), id, len) {
            cached.writes_through = self.disk.is_some();
        }
        Ok(())
    }

    /// Evicts blobs until the cache is within its limits. `newest` is evicted last.
    fn enforce_limits(&self, state: &mut State, newest: Option<BlobId>) {
        let Some((dir, limits)) = &self.disk else { return };
        while state.disk_bytes() > 0 && (state.disk_bytes() > limits.bytes || is_tight(dir, limits)) {
            if !self.remove_oldest(state, newest) {
                return;
            }
        }
    }

    /// Evicts blobs to free `bytes`, and returns the bytes freed.
    fn shrink(&self, bytes: u64) -> u64 {
        let mut state = self.state.lock();
        let before = state.disk_bytes();
        while state.disk_bytes() > before.saturating_sub(bytes) && self.remove_oldest(&mut state, None) {}
        before.saturating_sub(state.disk_bytes())
    }

    /// Evicts the least recently used blob, with `newest` last. Returns `false` if all remaining blobs are being
    /// fetched.
    fn remove_oldest(&self, state: &mut State, newest: Option<BlobId>) -> bool {
        let idle = state.blobs.iter().filter(|(_, cached)| !cached.frames.is_busy());
        let oldest = idle.min_by_key(|(id, cached)| (Some(**id) == newest, cached.used)).map(|(id, _)| *id);
        oldest.into_iter().for_each(|id| self.remove(state, id));
        oldest.is_some()
    }

    fn forget(&self, id: BlobId) {
        self.remove(&mut self.state.lock(), id);
    }

    fn remove(&self, state: &mut State, id: BlobId) {
        if state.remove(id) {
            match self.path(id).map(fs::remove_file) {
                Some(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => {
                    tracing::warn!("cannot remove the cache file of blob {:016x}: {error}", id.0);
                }
                _ => {}
            }
            nexus_kernel::util::failpoint::reach("cache.evicted");
            self.fetched.notify_all();
        }
    }

    /// Moves the local file of an uploaded blob into the cache.
    fn adopt(&self, id: BlobId, path: &Path, len: u64) {
        let mut state = self.state.lock();
        state.lens.insert(id, len);
        self.remove(&mut state, id);
        let Some(place) = self.path(id) else { return };
        match fs::rename(path, place) {
            Ok(()) => {
                let mut frames = Frames::new(len, self.unit);
                state.bytes += frames.set(0..u64::MAX, true) * self.unit;
                state.clock += 1;
                let cached = Cached::new(state.clock, None, len, frames);
                state.blobs.insert(id, cached);
                self.enforce_limits(&mut state, Some(id));
            }
            Err(error) => tracing::debug!("blob {:016x} is not kept in the cache: {error}", id.0),
        }
    }
}

fn is_tight(dir: &Path, limits: &CacheLimits) -> bool {
    free_bytes(dir).is_some_and(|free| free < limits.keep_free)
}

fn free_bytes(dir: &Path) -> Option<u64> {
    rustix::fs::statvfs(dir).ok().map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize))
}

#[cfg(test)]
mod tests;
