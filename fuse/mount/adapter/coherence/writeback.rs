//! Makes Linux write back pages that programs have changed through shared mappings.
//!
//! The daemon gets no request when a mapped page becomes dirty, and Linux does not write such pages back before
//! LSEEK. Without this, `cp` and `tar --sparse` would skip them as holes.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::time::Duration;

use nexus_fuse_transport::Notifier;
use nexus_kernel::fs::Seek;
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;

/// How long a request waits for write-back before it gives up.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long the reply to a refused write waits for its pages to be dropped.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(250);
/// Most write-backs in flight for one mount. Each takes a thread.
const MAX_IN_FLIGHT: usize = 64;
/// How long a thread waits for another write-back.
const THREAD_LIFETIME: Duration = Duration::from_secs(1);
/// How long a helper process is kept for further write-backs.
const HELPER_LIFETIME: Duration = Duration::from_secs(10);

/// Sends the notification for a write-back, which waits for pages that unanswered requests may have locked.
pub(crate) trait WritebackSender: Send + Sync {
    /// Returns once Linux has written back and dropped the pages, or `false` if that has failed.
    fn write_back(&self, node: u64, range: Range<u64>) -> bool;

    /// Has Linux start to write back all changed pages of the mount. Returns `false` if that is not possible.
    fn start_sync(&self) -> bool {
        false
    }

    /// Returns once the daemon has answered a request that follows those that Linux has sent so far.
    fn round_trip(&self) {}

    /// Returns how many requests of the mount have no reply yet, if Linux tells.
    fn unanswered_requests(&self) -> Option<u64> {
        None
    }
}

impl WritebackSender for Notifier {
    fn write_back(&self, node: u64, range: Range<u64>) -> bool {
        self.inode_changed(node, range.start as i64, (range.end - range.start) as i64).is_ok()
    }
}

/// Starts a sender in another process, which ends when it is dropped.
type StartHelper = dyn Fn() -> Option<Arc<dyn WritebackSender>> + Send + Sync;

/// Forces write-back on one mount.
#[derive(Default)]
pub(crate) struct Writeback {
    notifier: OnceLock<Notifier>,
    start_helper: OnceLock<Box<StartHelper>>,
    helper: Mutex<Option<Weak<dyn WritebackSender>>>,
    in_flight: Arc<AtomicUsize>,
    /// Takes a job while the thread of the last write-back waits for another.
    idle_thread: Mutex<Option<mpsc::SyncSender<Job>>>,
}

type Job = Box<dyn FnOnce() + Send>;

impl Writeback {
    /// Sets the connection to Linux. Until then nothing is cached there.
    pub(crate) fn connect(&self, notifier: Notifier) {
        let _ = self.notifier.set(notifier);
    }

    /// Has another process send the notifications. A thread that waits in one cannot be killed, so it would keep this
    /// process from exiting, and the requests that it waits for from failing.
    pub(crate) fn use_helper(&self, start: Box<StartHelper>) {
        let _ = self.start_helper.set(start);
    }

    /// Returns the helper process, which starts if necessary, or else the notifier.
    pub(crate) fn sender(&self) -> Option<Arc<dyn WritebackSender>> {
        self.helper().or_else(|| Some(Arc::new(self.notifier.get()?.clone())))
    }

    fn helper(&self) -> Option<Arc<dyn WritebackSender>> {
        let mut current = self.helper.lock();
        current.as_ref().and_then(Weak::upgrade).or_else(|| {
            let helper = self.start_helper.get()?()?;
            *current = Some(Arc::downgrade(&helper));
            let kept = helper.clone();
            // Without this thread, the helper only ends sooner.
            let _ = std::thread::Builder::new().name("keep-helper".into()).spawn(move || {
                std::thread::sleep(HELPER_LIFETIME);
                drop(kept);
            });
            Some(helper)
        })
    }

    /// Whether a write-back has not finished yet.
    pub(crate) fn is_in_flight(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) > 0
    }

    /// Writes back the dirty pages of a range and drops its cached pages. Returns whether that has finished.
    pub(crate) fn force(&self, node: u64, range: Range<u64>) -> bool {
        self.start(node, range).recv_timeout(TIMEOUT) == Ok(true)
    }

    /// Drops the pages of a refused write before its caller can read them. Linux has copied the bytes into them already.
    /// A page that was not cached before stays locked until the reply, so the wait may time out, but such a page is
    /// never valid.
    pub(crate) fn drop_refused(&self, node: u64, range: Range<u64>) {
        let _ = self.start(node, range).recv_timeout(REFUSAL_TIMEOUT);
    }

    /// Starts [`Writeback::force`] on another thread. The notification blocks until the WRITE requests that it causes
    /// are answered, so a request's thread must be free to stop waiting for it.
    pub(crate) fn start(&self, node: u64, range: Range<u64>) -> mpsc::Receiver<bool> {
        let (done, finished) = mpsc::channel();
        let Some(sender) = (!range.is_empty()).then(|| self.sender()).flatten() else {
            let _ = done.send(true);
            return finished;
        };
        let in_flight = self.in_flight.clone();
        let notify = move || {
            let succeeded = sender.write_back(node, range);
            in_flight.fetch_sub(1, Ordering::Relaxed);
            let _ = done.send(succeeded);
        };
        let has_slot = self.in_flight.fetch_add(1, Ordering::Relaxed) < MAX_IN_FLIGHT;
        if !has_slot || self.run_on_other_thread(Box::new(notify)).is_err() {
            self.in_flight.fetch_sub(1, Ordering::Relaxed);
        }
        finished
    }

    /// Runs `job` on the last job's thread if that is idle, and else on a new one. `cp` asks twice for every hole.
    fn run_on_other_thread(&self, mut job: Job) -> std::io::Result<()> {
        let mut idle_thread = self.idle_thread.lock();
        if let Some(thread) = &*idle_thread {
            match thread.try_send(job) {
                Ok(()) => return Ok(()),
                Err(mpsc::TrySendError::Full(unsent) | mpsc::TrySendError::Disconnected(unsent)) => job = unsent,
            }
        }
        // Without a buffer, the channel never queues a job behind one that hangs.
        let (sender, jobs) = mpsc::sync_channel::<Job>(0);
        std::thread::Builder::new().name("fuse-writeback".into()).spawn(move || {
            job();
            while let Ok(job) = jobs.recv_timeout(THREAD_LIFETIME) {
                job();
            }
        })?;
        *idle_thread = Some(sender);
        Ok(())
    }
}

/// Answers SEEK_DATA or SEEK_HOLE in a file of `size` bytes without calling a dirty page a hole.
///
/// `seek` answers from what the daemon has. Only ranges that it calls holes are passed to `write_back`, so cached
/// data stays cached. If write-back fails, the rest of the file is reported as data, which is always correct.
pub(crate) fn seek_past_dirty_pages(
    (offset, what): (u64, Seek),
    size: u64,
    seek: impl Fn(u64, Seek) -> Result<u64>,
    write_back: impl Fn(Range<u64>) -> bool,
) -> Result<u64> {
    let end_of_hole = |start| match seek(start, Seek::Data) {
        Err(Error::NoSuchOffset) => Ok(size),
        found => found,
    };
    if offset >= size {
        return Err(Error::NoSuchOffset);
    }
    if what == Seek::Data {
        let end = end_of_hole(offset)?;
        return if end > offset && write_back(offset..end) { seek(offset, Seek::Data) } else { Ok(offset) };
    }
    let (mut hole, mut clean_until) = (seek(offset, Seek::Hole)?, offset);
    while (clean_until..size).contains(&hole) {
        clean_until = end_of_hole(hole)?.max(hole + 1);
        if !write_back(hole..clean_until) {
            return Ok(size);
        }
        hole = seek(hole, Seek::Hole)?;
    }
    Ok(hole)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Seeks in a file with one byte for each block: `D` is data, `.` a hole, `m` a dirty mapped page in a hole.
    /// Returns the answer, and the blocks that were written back or dropped.
    fn seek_in(blocks: &str, offset: u64, what: Seek, succeeds: bool) -> (Result<u64>, Vec<u64>) {
        let (file, touched) = (RefCell::new(blocks.as_bytes().to_vec()), RefCell::new(Vec::new()));
        let size = blocks.len() as u64;
        let seek = |from: u64, what| {
            let found = (from..size).find(|at| (file.borrow()[*at as usize] == b'D') == (what == Seek::Data));
            found.or((what == Seek::Hole).then_some(size)).ok_or(Error::NoSuchOffset)
        };
        let write_back = |range: Range<u64>| {
            for at in range.filter(|_| succeeds) {
                touched.borrow_mut().push(at);
                let block = &mut file.borrow_mut()[at as usize];
                *block = if *block == b'm' { b'D' } else { *block };
            }
            succeeds
        };
        (seek_past_dirty_pages((offset, what), size, seek, write_back), touched.take())
    }

    #[test]
    fn dirty_pages_count_as_data_and_cached_data_is_left_alone() {
        assert_eq!(seek_in("..m.D", 0, Seek::Data, true), (Ok(2), vec![0, 1, 2, 3]));
        assert_eq!(seek_in("D..m", 1, Seek::Data, true), (Ok(3), vec![1, 2, 3]));
        assert_eq!(seek_in("D..", 1, Seek::Data, true).0, Err(Error::NoSuchOffset));
        assert_eq!(seek_in("DmDm.D.", 0, Seek::Hole, true), (Ok(4), vec![1, 3, 4]));
        assert_eq!(seek_in("Dmm", 0, Seek::Hole, true).0, Ok(3));
        assert_eq!(seek_in("DDD", 0, Seek::Hole, true), (Ok(3), vec![]));
        assert_eq!(seek_in("DDD", 1, Seek::Data, true), (Ok(1), vec![]));
    }

    #[test]
    fn without_write_back_everything_counts_as_data() {
        assert_eq!(seek_in("..m.D", 1, Seek::Data, false).0, Ok(1));
        assert_eq!(seek_in("D.m.D", 0, Seek::Hole, false).0, Ok(5));
    }
}
