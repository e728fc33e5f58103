//! Segments: the local files that receive writes.
//!
//! A [`Segment`] is *open* while it accepts writes and *closed* afterwards. It is *settled* once it is closed and every
//! writer has dropped its [`Pin`]. Sealing then turns it into an immutable blob with the same id. [`table`] tracks all
//! segments, [`streams`] chooses the one that a write goes to, and [`sync`] makes them durable.

pub(crate) mod counter;
pub(crate) mod damaged;
pub(crate) mod dir_sync;
pub(crate) mod file_cache;
pub(crate) mod fill;
pub(crate) mod overlay;
pub(crate) mod runs;
pub(crate) mod streams;
pub(crate) mod sync;
pub(crate) mod table;
pub(crate) mod unsynced;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use nexus_kernel::ports::disk::{Disk, DiskFile};
use nexus_kernel::{BlobId, Error, Result};
use parking_lot::{Condvar, Mutex, RwLock};

use crate::checksum::inline::InlineChecksums;
use crate::segment::fill::{Fill, Place};

/// Preallocation step used when the disk has no space for a full step.
const SMALL_STEP: u64 = 64 << 10;
/// Minimum size of a write that bypasses the page cache.
const MIN_UNCACHED_BYTES: usize = 128 << 10;

/// One segment file. Ranges are allocated under the write streams' lock; any number of threads then write the data
/// without it.
pub(crate) struct Segment {
    id: BlobId,
    path: PathBuf,
    limit: u64,
    /// `None` once the segment is durable and its descriptor was closed to bound the number of open files.
    file: RwLock<Option<Arc<dyn DiskFile>>>,
    fill: Mutex<State>,
    /// Writers that have allocated a range and have not yet committed it to the metadata, or failed to.
    pins: AtomicUsize,
    /// Whether a thread is waiting for `pins` to reach zero.
    awaited: AtomicBool,
    unpinned: Condvar,
    /// Held while the segment is being sealed.
    sealing: Mutex<()>,
    dirty: AtomicBool,
    /// Set on an inherited segment until its page cache has been invalidated.
    needs_reread: AtomicBool,
    syncing: Mutex<()>,
    written: AtomicU64,
    made_ms: u64,
    last_write_ms: AtomicU64,
    /// Whether all of its data also exists in another blob.
    redundant: AtomicBool,
    /// Whether a previous process wrote it.
    inherited: bool,
    /// Whether it will be uploaded and deleted soon. Only an explicit sync writes a transient segment to disk.
    transient: bool,
    /// Whether it holds the content of a replicated zone.
    replicated: AtomicBool,
    checksums: Arc<InlineChecksums>,
}

struct State {
    fill: Fill,
    allocated: u64,
    closed: bool,
    abandoned: Vec<(u64, u64)>,
}

/// The properties of an open segment that GC uses to decide whether to close it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OpenSegment {
    /// The id of the blob that it becomes.
    pub id: BlobId,
    /// Bytes allocated so far.
    pub bytes: u64,
    /// Capacity in bytes.
    pub limit: u64,
    /// Creation time.
    pub made_ms: u64,
    /// Time of the last write.
    pub last_write_ms: u64,
}

/// Keeps a segment from being sealed or dropped.
pub(crate) struct Pin(Arc<Segment>);

/// A range of a segment allocated to one write.
pub(crate) struct Reserved {
    /// Offset in the segment.
    pub at: u64,
    pin: Pin,
}

impl Segment {
    /// An empty segment backed by a newly created file.
    fn new(id: BlobId, path: PathBuf, limit: u64, file: Arc<dyn DiskFile>, now_ms: u64) -> Segment {
        let state = State { fill: Fill::default(), allocated: 0, closed: false, abandoned: Vec::new() };
        Segment::with(id, path, limit, Some(file), state, false, now_ms)
    }

    /// A segment left by a previous process. It is closed, and is not assumed to be durable.
    pub(crate) fn inherited(id: BlobId, path: PathBuf, len: u64, now_ms: u64) -> Segment {
        let state = State { fill: Fill::up_to(len), allocated: len, closed: true, abandoned: Vec::new() };
        let left = Segment::with(id, path, len, None, state, true, now_ms);
        Segment { needs_reread: AtomicBool::new(true), inherited: true, ..left }
    }

    /// Marks the segment as transient: it will be uploaded and deleted soon.
    fn transient(self) -> Segment {
        Segment { transient: true, ..self }
    }

    /// Sets its checksums.
    pub(crate) fn with_checksums(self, checksums: Arc<InlineChecksums>) -> Segment {
        Segment { checksums, ..self }
    }

    fn with(
        id: BlobId,
        path: PathBuf,
        limit: u64,
        file: Option<Arc<dyn DiskFile>>,
        state: State,
        dirty: bool,
        now_ms: u64,
    ) -> Segment {
        Segment {
            id,
            path,
            limit,
            file: RwLock::new(file),
            fill: Mutex::new(state),
            pins: AtomicUsize::new(0),
            awaited: AtomicBool::new(false),
            unpinned: Condvar::new(),
            sealing: Mutex::new(()),
            dirty: AtomicBool::new(dirty),
            needs_reread: AtomicBool::new(false),
            syncing: Mutex::new(()),
            written: AtomicU64::new(0),
            made_ms: now_ms,
            last_write_ms: AtomicU64::new(now_ms),
            redundant: AtomicBool::new(false),
            inherited: false,
            transient: false,
            replicated: AtomicBool::new(false),
            checksums: Arc::new(InlineChecksums::inherited()),
        }
    }

    /// The blob id, which does not change when the segment is sealed.
    pub(crate) fn id(&self) -> BlobId {
        self.id
    }

    /// The path of the segment file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Records that all of its data also exists in a blob that the metadata refers to.
    pub(crate) fn mark_redundant(&self) {
        self.redundant.store(true, Ordering::Relaxed);
    }

    /// Records that it holds the content of a replicated zone.
    pub(crate) fn mark_replicated(&self) {
        self.replicated.store(true, Ordering::Relaxed);
    }

    /// Whether it may hold the only copy of data that has not reached the disk. Damage then means that writeback has
    /// failed.
    pub(crate) fn has_unsynced_only_copy(&self) -> bool {
        !self.inherited && !self.replicated.load(Ordering::Relaxed) && self.is_dirty()
    }

    /// Whether a previous process wrote it.
    pub(crate) fn is_inherited(&self) -> bool {
        self.inherited
    }

    /// Whether it will be uploaded and deleted soon.
    fn is_transient(&self) -> bool {
        self.transient
    }

    /// Whether all of its data also exists in another blob.
    fn is_redundant(&self) -> bool {
        self.redundant.load(Ordering::Relaxed)
    }

    /// The end of the last allocated range.
    pub(crate) fn tail(&self) -> u64 {
        self.fill.lock().fill.tail()
    }

    /// When a range was last allocated.
    fn last_write_ms(&self) -> u64 {
        self.last_write_ms.load(Ordering::Relaxed)
    }

    /// The segment's current size and age.
    pub(crate) fn info(&self) -> OpenSegment {
        let (made_ms, last_write_ms) = (self.made_ms, self.last_write_ms());
        OpenSegment { id: self.id, bytes: self.tail(), limit: self.limit, made_ms, last_write_ms }
    }

    /// Allocates `len` bytes at the tail. Returns `None` if they do not fit.
    pub(crate) fn append(self: &Arc<Self>, len: u64, align: u64, step: u64, now_ms: u64) -> Result<Option<Reserved>> {
        self.reserve(step, now_ms, |fill| fill.at_end(len, align, self.limit))
    }

    /// Allocates `len` bytes at offset `at`. Returns `None` if that range is taken or too far past the tail.
    fn place(self: &Arc<Self>, at: u64, len: u64, step: u64, now_ms: u64) -> Result<Option<Reserved>> {
        self.reserve(step, now_ms, |fill| fill.at_place(at, len, self.limit))
    }

    fn reserve(
        self: &Arc<Self>,
        step: u64,
        now_ms: u64,
        find: impl FnOnce(&Fill) -> Option<Place>,
    ) -> Result<Option<Reserved>> {
        let mut state = self.fill.lock();
        if state.closed {
            return Ok(None);
        }
        let Some(place) = find(&state.fill) else { return Ok(None) };
        if place.end > state.allocated {
            state.allocated = self.allocate(state.allocated, place.end, step)?;
        }
        state.fill.take(place);
        self.pins.fetch_add(1, Ordering::AcqRel);
        self.last_write_ms.store(now_ms, Ordering::Relaxed);
        Ok(Some(Reserved { at: place.at, pin: Pin(Arc::clone(self)) }))
    }

    /// Preallocates disk space up to at least `needed`, and returns the new end of the preallocated range.
    fn allocate(&self, from: u64, needed: u64, step: u64) -> Result<u64> {
        let file = self.open_file()?;
        let full = needed.saturating_add(step).min(self.limit.max(needed));
        match file.allocate(from, full - from) {
            Ok(()) => return Ok(full),
            Err(Error::NoSpace | Error::QuotaExceeded) => {}
            Err(error) => return Err(error),
        }
        let small = needed.next_multiple_of(SMALL_STEP).min(self.limit.max(needed));
        file.allocate(from, small - from)?;
        Ok(small)
    }

    /// Abandons the gaps below the tail, so that no later write is placed in them.
    fn forget_gaps(&self) {
        let mut state = self.fill.lock();
        let gaps = state.fill.forget_gaps();
        state.abandoned.extend(gaps);
    }

    /// Ranges below the tail that hold no data.
    pub(crate) fn unused(&self) -> Vec<(u64, u64)> {
        let state = self.fill.lock();
        state.abandoned.iter().chain(state.fill.gaps()).copied().collect()
    }

    /// Stops accepting writes.
    pub(crate) fn close(&self) {
        self.fill.lock().closed = true;
    }

    /// Reopens an inherited segment for writes from `tail` on. The metadata must not refer to any byte at or after
    /// `tail`.
    pub(crate) fn reopen(self: Segment, tail: u64, limit: u64, file: Arc<dyn DiskFile>) -> Segment {
        let allocated = self.fill.lock().allocated;
        let state = State { fill: Fill::up_to(tail), allocated, closed: false, abandoned: Vec::new() };
        let now_ms = self.last_write_ms();
        Segment::with(self.id, self.path, limit, Some(file), state, true, now_ms).with_checksums(self.checksums)
    }

    /// Raises the tail of an inherited segment to at least `end`.
    pub(crate) fn extend_tail(&self, end: u64) {
        let mut state = self.fill.lock();
        state.fill = Fill::up_to(end.max(state.fill.tail()));
    }

    /// Lowers the tail of an inherited segment to at most `tail`.
    pub(crate) fn cut_tail(&self, tail: u64) {
        let mut state = self.fill.lock();
        state.fill = Fill::up_to(tail.min(state.fill.tail()));
    }

    /// Whether the segment is closed and unpinned, so that the metadata reflects every write to it.
    pub(crate) fn is_settled(&self) -> bool {
        // Pins are only created while the segment is open, so checking in this order cannot miss one.
        self.fill.lock().closed && self.pins.load(Ordering::Acquire) == 0
    }

    /// Waits until a closed segment has no pins.
    pub(crate) fn await_settled(&self) {
        let mut state = self.fill.lock();
        // Set the flag before reading the count. `Pin::drop` does the reverse, so one side always sees the other.
        self.awaited.store(true, Ordering::SeqCst);
        while self.pins.load(Ordering::SeqCst) != 0 {
            self.unpinned.wait(&mut state);
        }
    }

    /// The lock that is held while the segment is being sealed.
    pub(crate) fn sealing(&self) -> &Mutex<()> {
        &self.sealing
    }

    /// Invalidates the page cache of an inherited segment, once. Recovery must see what is on disk, and after a failed
    /// sync the cache can hold data that never got there.
    pub(crate) fn reread(&self, disk: &dyn Disk) {
        if self.needs_reread.swap(false, Ordering::AcqRel)
            && let Ok(file) = disk.open(&self.path)
        {
            file.invalidate();
        }
    }

    /// The file, unless its descriptor has been closed.
    fn open_descriptor(&self) -> Option<Arc<dyn DiskFile>> {
        self.file.read().clone()
    }

    fn open_file(&self) -> Result<Arc<dyn DiskFile>> {
        self.open_descriptor().ok_or_else(|| Error::Unavailable(format!("{} is not open", self.path.display())))
    }

    /// Writes to an allocated range, bypassing the page cache if the write is large. Returns the checksum of `data`.
    pub(crate) fn write_uncached(&self, data: &[u8], at: u64, writeback_step: u64) -> Result<u32> {
        if data.len() < MIN_UNCACHED_BYTES {
            return self.write(data, at, writeback_step);
        }
        let written = self.open_file()?.write_uncached(data, at);
        self.dirty.store(true, Ordering::Release);
        if !written? {
            self.pace_writeback(data.len(), writeback_step)?;
        }
        Ok(self.checksums.note(at, data))
    }

    /// The checksums of what has been written.
    pub(crate) fn checksums(&self) -> &Arc<InlineChecksums> {
        &self.checksums
    }

    /// Writes to an allocated range. Returns the checksum of `data`.
    pub(crate) fn write(&self, data: &[u8], at: u64, writeback_step: u64) -> Result<u32> {
        let result = self.open_file()?.write_at(data, at);
        // Even a failed write may have dirtied pages. The flag must be set after the write, not before.
        self.dirty.store(true, Ordering::Release);
        result?;
        self.pace_writeback(data.len(), writeback_step)?;
        Ok(self.checksums.note(at, data))
    }

    /// Starts writeback every `writeback_step` bytes, which bounds dirty data and keeps a later sync short.
    fn pace_writeback(&self, written: usize, writeback_step: u64) -> Result<()> {
        let written = self.written.fetch_add(written as u64, Ordering::Relaxed) + written as u64;
        if !self.transient && written >= writeback_step && self.written.swap(0, Ordering::Relaxed) >= writeback_step {
            self.start_writeback()?;
        }
        Ok(())
    }

    /// Whether it may hold data that is not durable.
    fn is_dirty(&self) -> bool {
        self.dirty.load(Ordering::Acquire)
    }

    /// Starts writeback of all dirty data.
    fn start_writeback(&self) -> Result<()> {
        match self.open_descriptor() {
            Some(file) => file.start_writeback(0, self.tail()),
            None => Ok(()),
        }
    }

    /// Makes all earlier writes durable. Returns whether this call had to sync the file. Waits for a sync that is
    /// already in flight, since that one may cover the caller's data.
    pub(crate) fn sync(&self, disk: &dyn Disk) -> Result<bool> {
        let _syncing = self.syncing.lock();
        // A checksum is recorded after its data is written, so the sync covers all that are taken before it.
        let unlogged = self.checksums.take_unlogged();
        let synced = self.sync_data(disk)?;
        self.checksums.write_log(disk, &unlogged);
        Ok(synced)
    }

    fn sync_data(&self, disk: &dyn Disk) -> Result<bool> {
        if !self.dirty.swap(false, Ordering::AcqRel) {
            return Ok(false);
        }
        let file = match self.open_descriptor() {
            Some(file) => file,
            None => disk.open(&self.path)?,
        };
        let synced = file.sync_data();
        if synced.is_err() {
            self.dirty.store(true, Ordering::Release);
        }
        synced.map(|()| true)
    }

    /// Syncs a closed segment and closes its file descriptor.
    fn park(&self, disk: &dyn Disk) -> Result<()> {
        self.sync(disk)?;
        if self.is_settled() {
            self.checksums.shrink();
            let file = self.file.write().take();
            drop(file);
        }
        Ok(())
    }
}

impl Reserved {
    /// The segment that contains the range.
    pub(crate) fn segment(&self) -> &Arc<Segment> {
        &self.pin.0
    }

    /// Returns the pin, which the writer holds until the metadata refers to the range.
    pub(crate) fn into_pin(self) -> Pin {
        self.pin
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let last = self.0.pins.fetch_sub(1, Ordering::SeqCst) == 1;
        if last && self.0.awaited.load(Ordering::SeqCst) {
            // Taking the lock ensures that a waiter that has already read the count is now waiting.
            drop(self.0.fill.lock());
            self.0.unpinned.notify_all();
        }
    }
}
