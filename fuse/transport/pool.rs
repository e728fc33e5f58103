//! Elastic worker pools: decides when a request queue needs another thread and when a thread may exit.
//!
//! A handler may block for as long as a disk or the network takes, so a pool keeps more threads than are busy, up to a
//! limit. The limit rises while all threads are stalled. Otherwise the requests waiting for one unresponsive store
//! would block all others.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::sys::request_short_time_slice;

/// Temporary workers exit only while this many others are idle: one to take a request, and a spare.
pub(crate) const MIN_IDLE_THREADS: usize = 2;

/// A thread that was needed at any point stays for at least this long. Blocking requests come in bursts, and starting a
/// thread costs more than most of them.
const PEAK_WINDOW: Duration = Duration::from_secs(1);

/// A queue counts as stalled if none of its requests completes for this long.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);
/// A stalled pool stops growing at this many threads, or once its requests hold this many bytes.
const MAX_STALLED_THREADS: usize = 512;
const MAX_REQUEST_BYTES: usize = 96 << 20;
/// Smaller requests do not count towards `MAX_REQUEST_BYTES`.
const SMALL_REQUEST_BYTES: usize = 16 << 10;

/// The thread accounting of one request queue.
#[derive(Debug)]
pub(crate) struct WorkerPool {
    threads: AtomicUsize,
    busy: AtomicUsize,
    /// The thread limit while the queue is not stalled.
    normal_limit: usize,
    /// The current thread limit.
    limit: AtomicUsize,
    spare: usize,
    request_bytes: AtomicUsize,
    has_watchdog: AtomicBool,
    round: Mutex<Round>,
    /// The peak number of busy threads in the current window.
    peak: AtomicUsize,
    window: Mutex<Window>,
}

/// What has happened since the watchdog last checked the queue.
#[derive(Debug, Default)]
struct Round {
    number: u64,
    /// Requests that started in this round and are still running.
    started: usize,
    any_completed: bool,
}

/// A request that a worker is handling.
pub(crate) struct Work {
    /// Too few threads are idle, and the limit allows another one.
    needs_worker: bool,
    /// The pool has reached its normal limit, so a watchdog must check whether it stalls.
    needs_watchdog: bool,
    round: Option<u64>,
    bytes: usize,
}

#[derive(Debug)]
struct Window {
    began: Instant,
    /// The peak number of busy threads in the previous window.
    peak: usize,
}

impl WorkerPool {
    /// Creates a pool of at most `max_threads` threads that tries to keep `spare` of them idle.
    pub(crate) fn new(max_threads: usize, spare: usize) -> WorkerPool {
        WorkerPool {
            threads: AtomicUsize::new(0),
            busy: AtomicUsize::new(0),
            normal_limit: max_threads.max(1),
            limit: AtomicUsize::new(max_threads.max(1)),
            request_bytes: AtomicUsize::new(0),
            has_watchdog: AtomicBool::new(false),
            round: Mutex::default(),
            spare,
            peak: AtomicUsize::new(0),
            window: Mutex::new(Window { began: Instant::now(), peak: 0 }),
        }
    }

    /// The thread limit while the queue is not stalled.
    pub(crate) fn normal_limit(&self) -> usize {
        self.normal_limit
    }

    /// Whether any thread has a slot.
    pub(crate) fn has_threads(&self) -> bool {
        self.threads.load(Ordering::Acquire) > 0
    }

    /// Whether any thread is handling a request.
    pub(crate) fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Acquire) > 0
    }

    /// Reserves a slot for another thread. Returns the previous number of threads, or `None` at the limit.
    pub(crate) fn join(&self) -> Option<usize> {
        let more = |threads| (threads < self.limit.load(Ordering::Acquire)).then_some(threads + 1);
        self.threads.try_update(Ordering::AcqRel, Ordering::Acquire, more).ok()
    }

    /// Releases a thread's slot.
    pub(crate) fn leave(&self) {
        self.threads.fetch_sub(1, Ordering::AcqRel);
    }

    /// Releases a thread's slot and returns `true` if the pool is above its limit, or if `keep` other threads would
    /// remain idle even at the recent peak load.
    pub(crate) fn leave_if_idle(&self, keep: usize, now: Instant) -> bool {
        let fewer = |threads: usize| (threads > self.limit.load(Ordering::Acquire)).then(|| threads - 1);
        if self.threads.try_update(Ordering::AcqRel, Ordering::Acquire, fewer).is_ok() {
            return true;
        }
        let busy = self.busy.load(Ordering::Acquire);
        if self.threads.load(Ordering::Acquire).saturating_sub(busy) <= keep {
            return false;
        }
        let needed = busy.max(self.recent_peak(busy, now));
        let fewer = |threads: usize| (threads.saturating_sub(needed) > keep).then(|| threads - 1);
        self.threads.try_update(Ordering::AcqRel, Ordering::Acquire, fewer).is_ok()
    }

    /// The peak number of busy threads over the current and the previous window.
    fn recent_peak(&self, busy: usize, now: Instant) -> usize {
        let mut window = self.window.lock();
        let passed = now.saturating_duration_since(window.began);
        if passed >= PEAK_WINDOW {
            let peak = self.peak.swap(busy, Ordering::AcqRel);
            *window = Window { began: now, peak: if passed < 2 * PEAK_WINDOW { peak } else { 0 } };
        }
        window.peak.max(self.peak.load(Ordering::Acquire))
    }

    /// Records that a thread has started on a request of `bytes` bytes.
    fn begin(&self, bytes: usize) -> Work {
        let busy = self.busy.fetch_add(1, Ordering::AcqRel) + 1;
        if busy > self.peak.load(Ordering::Relaxed) {
            self.peak.fetch_max(busy, Ordering::AcqRel);
        }
        let threads = self.threads.load(Ordering::Acquire);
        if bytes >= SMALL_REQUEST_BYTES {
            self.request_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        let round = self.has_watchdog.load(Ordering::SeqCst).then(|| {
            let mut round = self.round.lock();
            round.started += 1;
            round.number
        });
        let needs_worker = busy + self.spare > threads && threads < self.limit.load(Ordering::Acquire);
        let needs_watchdog = busy >= self.normal_limit && !self.has_watchdog.swap(true, Ordering::SeqCst);
        Work { needs_worker, needs_watchdog, round, bytes }
    }

    /// Records that a thread has finished a request.
    pub(crate) fn end(&self, work: Work) {
        self.busy.fetch_sub(1, Ordering::AcqRel);
        if work.bytes >= SMALL_REQUEST_BYTES {
            self.request_bytes.fetch_sub(work.bytes, Ordering::Relaxed);
        }
        if work.round.is_some() || self.has_watchdog.load(Ordering::Relaxed) {
            let mut round = self.round.lock();
            round.started -= usize::from(work.round == Some(round.number));
            round.any_completed = true;
        }
    }

    /// Whether the watchdog must keep running. It stops once fewer threads than the normal limit are busy.
    fn keep_watchdog(&self) -> bool {
        // A thread that fills the pool concurrently either sees no watchdog and starts one, or is counted below.
        self.has_watchdog.store(false, Ordering::SeqCst);
        if self.busy.load(Ordering::SeqCst) < self.normal_limit {
            self.limit.store(self.normal_limit, Ordering::Release);
            return false;
        }
        !self.has_watchdog.swap(true, Ordering::SeqCst)
    }

    /// Adjusts the limit to what has happened since the last check. Returns whether the queue is stalled and may grow.
    fn check_stall(&self) -> bool {
        let mut round = self.round.lock();
        let (busy, threads) = (self.busy.load(Ordering::Acquire), self.threads.load(Ordering::Acquire));
        let is_stalled =
            !round.any_completed && busy >= threads && self.request_bytes.load(Ordering::Relaxed) < MAX_REQUEST_BYTES;
        let limit = match is_stalled {
            true => (2 * threads).min(MAX_STALLED_THREADS),
            false => self.limit.load(Ordering::Acquire).min(self.normal_limit + busy.saturating_sub(round.started)),
        };
        self.limit.store(limit.max(self.normal_limit), Ordering::Release);
        *round = Round { number: round.number + 1, ..Round::default() };
        is_stalled
    }
}

/// A transport's request queue, served by a [`WorkerPool`].
pub(crate) trait Queue: Send + Sync + Sized + 'static {
    /// The queue's thread accounting.
    fn pool(&self) -> &WorkerPool;

    /// Starts another worker if the pool has a free slot.
    fn add_worker(self: &Arc<Self>) -> io::Result<()>;

    /// Records that a worker has taken a request of `bytes` bytes, and makes sure that another worker is ready for the
    /// next one.
    fn begin(self: &Arc<Self>, bytes: usize) -> Work {
        let work = self.pool().begin(bytes);
        if work.needs_worker && self.add_worker().is_err() {
            tracing::warn!("cannot start another FUSE worker thread; requests may be delayed");
        }
        if work.needs_watchdog {
            // A weak reference, so that the watchdog does not keep the connection open after the workers have exited.
            let queue = Arc::downgrade(self);
            let watchdog = move || {
                loop {
                    std::thread::sleep(STALL_TIMEOUT);
                    let Some(queue) = queue.upgrade() else { return };
                    if queue.pool().check_stall() && queue.add_worker().is_err() {
                        tracing::warn!("all FUSE worker threads are blocked, and another one cannot be started");
                    }
                    if !queue.pool().keep_watchdog() {
                        return;
                    }
                }
            };
            if std::thread::Builder::new().name("fuse-watch".into()).spawn(watchdog).is_err() {
                self.pool().has_watchdog.store(false, Ordering::SeqCst);
            }
        }
        work
    }
}

/// Tracks the running threads of a session, and the first error of any of them.
#[derive(Debug, Default)]
pub(crate) struct ThreadGroup {
    state: Mutex<GroupState>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct GroupState {
    threads: usize,
    failure: Option<String>,
}

impl ThreadGroup {
    /// Starts a thread that belongs to the group until `work` returns or panics.
    pub(crate) fn spawn(
        self: &Arc<Self>,
        name: String,
        work: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let guard = self.hold();
        let body = move || {
            let guard = guard;
            if let Err(error) = request_short_time_slice() {
                tracing::debug!("cannot shorten the time slice of a FUSE session thread: {error}");
            }
            if let Err(error) = work() {
                tracing::error!("a FUSE session thread failed: {error}");
                guard.0.state.lock().failure.get_or_insert_with(|| error.to_string());
            }
        };
        std::thread::Builder::new().name(name).spawn(body).map(drop)
    }

    /// Counts one more thread until the result is dropped.
    pub(crate) fn hold(self: &Arc<Self>) -> ThreadGuard {
        self.state.lock().threads += 1;
        ThreadGuard(Arc::clone(self))
    }

    /// Whether any thread is still running.
    pub(crate) fn is_alive(&self) -> bool {
        self.state.lock().threads > 0
    }

    /// Waits until all threads have exited. Returns the first error.
    pub(crate) fn wait(&self) -> Result<(), String> {
        let mut state = self.state.lock();
        while state.threads > 0 {
            self.ended.wait(&mut state);
        }
        state.failure.clone().map_or(Ok(()), Err)
    }
}

/// Counts one thread until it is dropped, which also happens if the thread fails to start.
pub(crate) struct ThreadGuard(Arc<ThreadGroup>);

impl Drop for ThreadGuard {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.threads -= 1;
        if state.threads == 0 {
            self.0.ended.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_worker_is_needed_when_all_are_busy() {
        let pool = WorkerPool::new(2, 1);
        assert!(pool.join().is_some());
        let first = pool.begin(0);
        assert!(first.needs_worker, "the only thread is busy");
        assert!(pool.join().is_some());
        assert!(pool.join().is_none(), "the limit is two");
        let second = pool.begin(0);
        assert!(!second.needs_worker && second.needs_watchdog, "the pool is at its limit");
        pool.end(first);
        pool.end(second);
        assert!(!pool.begin(0).needs_worker, "one thread is idle");
    }

    #[test]
    fn the_limit_rises_only_for_stalled_workers() {
        let pool = WorkerPool::new(2, 1);
        let fill = |bytes| std::iter::from_fn(|| pool.join().map(|_| pool.begin(bytes))).collect::<Vec<_>>();
        let replace =
            |all: Vec<Work>| all.into_iter().map(|work| pool.end(work)).map(|()| pool.begin(0)).collect::<Vec<_>>();
        let large = fill(MAX_REQUEST_BYTES / 2);
        assert!(!pool.check_stall(), "more large requests would use too much memory");
        let mut all = replace(large);
        assert!(!pool.check_stall() && fill(0).is_empty(), "the queue is busy, not stalled");
        assert!(pool.check_stall());
        all.extend(fill(0));
        assert_eq!(all.len(), 4);
        replace(all.split_off(1));
        assert!(!pool.check_stall());
        let leaves = || pool.leave_if_idle(2, Instant::now());
        assert!(leaves() && !leaves(), "the limit is the normal two plus the stalled thread");
    }

    #[test]
    fn workers_beyond_the_recent_peak_may_exit() {
        let pool = WorkerPool::new(8, 1);
        let began = Instant::now();
        for _ in 0..6 {
            assert!(pool.join().is_some());
        }
        let [first, second, third] = [0; 3].map(|bytes| pool.begin(bytes));
        assert!(pool.leave_if_idle(2, began), "three busy and two idle threads leave one surplus");
        pool.end(first);
        pool.end(second);
        assert!(!pool.leave_if_idle(2, began), "three threads were busy in this window");
        assert!(!pool.leave_if_idle(2, began + PEAK_WINDOW), "the previous window counts too");
        assert!(pool.leave_if_idle(2, began + 2 * PEAK_WINDOW));
        assert!(pool.leave_if_idle(2, began + 2 * PEAK_WINDOW));
        assert!(!pool.leave_if_idle(2, began + 9 * PEAK_WINDOW), "one thread is busy and two are idle");
        pool.end(pool.begin(0));
        pool.end(third);
        assert!(pool.leave_if_idle(2, began + 99 * PEAK_WINDOW), "an old peak does not count");
    }

    #[test]
    fn wait_returns_the_first_error_after_the_last_thread_exits() {
        let thread_group = Arc::new(ThreadGroup::default());
        let (go, wait) = std::sync::mpsc::channel::<()>();
        thread_group.spawn("fails".into(), || Err(io::Error::other("broken"))).unwrap();
        thread_group
            .spawn("waits".into(), move || {
                let _ = wait.recv();
                Ok(())
            })
            .unwrap();
        drop(go);
        assert_eq!(thread_group.wait(), Err("broken".to_owned()));
        assert!(!thread_group.is_alive());
    }
}
