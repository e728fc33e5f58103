//! [`DirtyPages`]: follows the pages that programs have changed in Linux's cache, and has Linux write them back.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nexus_fuse_transport::Notifier;
use nexus_kernel::vfs::Handle;

use crate::adapter::coherence::{Call, InFlight, Writeback, WritebackSender};
use crate::adapter::handler::writeback_cache::WritebackCache;

/// How long the requests of syncfs(2) may keep arriving. After that, the files are written back one by one.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// After this many round trips without a new WRITE, all have arrived. One is not enough: a worker may have read a
/// request and not have begun it yet.
const QUIET_ROUNDS: u32 = 3;
/// If there may be a WRITE, the pause must also last this long. On a busy machine, the worker that has got it can be
/// without a processor for many round trips.
const QUIET_TIME: Duration = Duration::from_millis(100);
/// How often Linux's count of unanswered requests is read during the pause.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(crate) struct DirtyPages {
    writeback: Writeback,
    /// Counts the WRITE requests that come from the page cache, and not from a program's call.
    writes_begun: AtomicU64,
    writes_in_flight: InFlight,
    /// Present with the mount option `writeback`.
    cache: Option<WritebackCache>,
}

impl DirtyPages {
    pub(crate) fn new(has_writeback_cache: bool) -> DirtyPages {
        DirtyPages {
            writeback: Writeback::default(),
            writes_begun: AtomicU64::new(0),
            writes_in_flight: InFlight::default(),
            cache: has_writeback_cache.then(WritebackCache::default),
        }
    }

    pub(crate) fn connect(&self, notifier: Notifier) {
        self.writeback.connect(notifier);
    }

    /// Sets how the process that sends the notifications is started.
    pub(crate) fn use_helper(&self, start: impl Fn() -> Option<Arc<dyn WritebackSender>> + Send + Sync + 'static) {
        self.writeback.use_helper(Box::new(start));
    }

    /// Who sends the notifications that make Linux write pages back.
    pub(crate) fn sender(&self) -> Option<Arc<dyn WritebackSender>> {
        self.writeback.sender()
    }

    /// Whether a thread waits inside Linux for a write-back.
    pub(crate) fn is_writing_back(&self) -> bool {
        self.writeback.is_in_flight()
    }

    /// Has Linux write a range back, and returns whether that has finished in time.
    pub(crate) fn write_back(&self, node: u64, range: Range<u64>) -> bool {
        self.writeback.force(node, range)
    }

    /// Drops the pages of a write that was refused.
    pub(crate) fn drop_refused(&self, node: u64, range: Range<u64>) {
        self.writeback.drop_refused(node, range);
    }

    /// Starts dropping the pages of an append that went to another offset.
    pub(crate) fn drop_misplaced(&self, node: u64, range: Range<u64>) {
        self.writeback.start(node, range);
    }

    /// Records a handle that is open for writing. Only the writeback cache needs to know.
    pub(crate) fn add_writer(&self, handle: Handle, node: impl FnOnce() -> u64) {
        if let Some(cache) = &self.cache {
            cache.add_writer(handle, node());
        }
    }

    pub(crate) fn release(&self, handle: Handle) {
        if let Some(cache) = &self.cache {
            cache.release(handle);
        }
    }

    /// Waits briefly until no handle writes to a file through the writeback cache. Returns whether none does.
    pub(crate) fn await_no_cached_writers(&self, node: u64) -> bool {
        self.cache.as_ref().is_none_or(|cache| cache.await_no_writers(node))
    }

    /// Marks a WRITE that comes from the page cache, until the result is dropped.
    pub(crate) fn begin_page_write(&self) -> Call<'_> {
        let call = self.writes_in_flight.begin();
        self.writes_begun.fetch_add(1, Ordering::SeqCst);
        call
    }

    /// Has Linux write all pages back with syncfs(2). Returns `false` if that cannot start, or does not end in time.
    pub(crate) fn sync(&self, sender: &dyn WritebackSender) -> bool {
        let begun = self.writes_begun.load(Ordering::SeqCst);
        sender.start_sync() && self.await_page_writes(sender, begun)
    }

    /// Waits for the WRITE requests that syncfs(2) has started. They are done for certain once the mount has no unanswered
    /// request at all. On a mount that is never idle, a pause has to do: Linux holds most of them back until earlier ones are
    /// answered, so they arrive without one until the last. Returns `false` if there is no such pause in time.
    fn await_page_writes(&self, sender: &dyn WritebackSender, begun_earlier: u64) -> bool {
        let end = Instant::now() + SYNC_TIMEOUT;
        let mut quiet_rounds = 0;
        while quiet_rounds < QUIET_ROUNDS {
            let before = self.writes_begun.load(Ordering::SeqCst);
            if Instant::now() >= end || !self.writes_in_flight.await_earlier(end) {
                return false;
            }
            let pause_end = Instant::now() + QUIET_TIME / QUIET_ROUNDS;
            while Instant::now() < pause_end {
                match sender.unanswered_requests() {
                    Some(0) => return true,
                    None if before == begun_earlier => break,
                    _ => std::thread::sleep(POLL_INTERVAL),
                }
            }
            sender.round_trip();
            quiet_rounds = if self.writes_begun.load(Ordering::SeqCst) == before { quiet_rounds + 1 } else { 0 };
        }
        true
    }
}
