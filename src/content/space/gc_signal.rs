//! [`GcSignal`]: wake-ups between writers and the GC thread.
//!
//! Writers signal that there is work, or request a *space pass* when the disk is full. The GC thread reports the result
//! of each space pass.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// Why the GC thread woke up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WakeReason {
    /// The interval elapsed.
    Timeout,
    /// There is work, such as a segment to seal.
    Work,
    /// Writers are waiting for disk space.
    LowSpace,
    /// The thread must exit.
    Stop,
}

/// Counters that change with every write, every deletion and every upload to a zone's store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Changes {
    pub writes: u64,
    pub allocated_bytes: u64,
    pub zone_backlog_bytes: u64,
}

/// A space pass that achieved nothing. Another would fail too, until files change or some time has passed.
#[derive(Clone, Copy)]
pub(crate) struct FutilePass {
    pub until_ms: u64,
    /// The counters before the pass.
    pub changes: Changes,
    /// Whether it also tried the blobs that are nearly all live.
    pub squeezed: bool,
}

/// Counts as a writer that waits for disk space, until it is dropped.
pub(crate) struct Waiter(Arc<GcSignal>);

impl Drop for Waiter {
    fn drop(&mut self) {
        self.0.state.lock().waiters -= 1;
    }
}

/// The state shared by writers and the GC thread.
#[derive(Default)]
pub(crate) struct GcSignal {
    state: Mutex<State>,
    to_thread: Condvar,
    to_writers: Condvar,
}

#[derive(Default)]
struct State {
    running: bool,
    stop: bool,
    work: bool,
    request_space: bool,
    /// The number of space passes started and ended.
    started: u64,
    ended: u64,
    /// Set if the last of them achieved nothing.
    futile: Option<FutilePass>,
    waiters: usize,
    /// When blobs were last deleted.
    freed_at: Option<Instant>,
}

impl GcSignal {
    /// Wakes the GC thread for a regular pass.
    pub(crate) fn work(&self) {
        self.state.lock().work = true;
        self.to_thread.notify_one();
    }

    /// Requests a space pass without waiting. Returns whether a GC thread is running.
    pub(super) fn request_space(&self) -> bool {
        self.request_pass().is_some()
    }

    /// Requests a space pass and returns its number, or `None` if no GC thread is running.
    pub(super) fn request_pass(&self) -> Option<u64> {
        let mut state = self.state.lock();
        state.request_space = true;
        self.to_thread.notify_one();
        (state.running && !state.stop).then_some(state.started + 1)
    }

    /// Waits until `pass` ends, space is freed or `timeout` expires. If the pass has ended, returns whether it made
    /// progress.
    pub(super) fn await_pass(&self, pass: u64, timeout: Duration) -> Option<bool> {
        let mut state = self.state.lock();
        if state.ended < pass && state.running && !state.stop {
            self.to_writers.wait_for(&mut state, timeout);
        }
        if !state.running || state.stop {
            return Some(false);
        }
        (state.ended >= pass).then_some(state.futile.is_none())
    }

    /// Whether a space pass is known to be futile.
    pub(super) fn is_futile(&self, now_ms: u64, changes: Changes, needs_space: bool) -> bool {
        let futile = self.state.lock().futile;
        futile.is_some_and(|last| now_ms < last.until_ms && changes == last.changes && (last.squeezed || !needs_space))
    }

    /// Registers a writer that waits for disk space.
    pub(super) fn waiter(self: &Arc<Self>) -> Waiter {
        self.state.lock().waiters += 1;
        Waiter(Arc::clone(self))
    }

    /// Whether any writer waits for disk space.
    pub(crate) fn has_waiters(&self) -> bool {
        self.state.lock().waiters > 0
    }

    /// Tells writers that blobs were deleted, so that they need not wait for the end of the pass.
    pub(crate) fn freed(&self) {
        self.state.lock().freed_at = Some(Instant::now());
        self.to_writers.notify_all();
    }

    /// Whether blobs were deleted within the last `time`.
    pub(super) fn has_freed_within(&self, time: Duration) -> bool {
        self.state.lock().freed_at.is_some_and(|at| at.elapsed() < time)
    }

    /// Waits until a space pass ends, for at most `time`. Returns false if no GC thread is running.
    pub(super) fn pause(&self, time: Duration) -> bool {
        let mut state = self.state.lock();
        let ended = state.ended;
        self.to_writers.wait_while_for(&mut state, |state| state.ended == ended && state.running && !state.stop, time);
        state.running && !state.stop
    }

    /// Marks the GC thread as running.
    pub(crate) fn thread_started(&self) {
        self.state.lock().running = true;
    }

    /// For the GC thread: waits for the next wake-up, for at most `timeout`.
    pub(crate) fn next(&self, timeout: Duration) -> WakeReason {
        let mut state = self.state.lock();
        if !state.stop && !state.work && !state.request_space {
            self.to_thread.wait_for(&mut state, timeout);
        }
        if state.stop {
            return WakeReason::Stop;
        }
        let work = std::mem::take(&mut state.work);
        if std::mem::take(&mut state.request_space) {
            state.started += 1;
            return WakeReason::LowSpace;
        }
        if work { WakeReason::Work } else { WakeReason::Timeout }
    }

    /// For the GC thread: sleeps for `timeout`. Only a stop or a request for space ends the sleep early.
    pub(crate) fn sleep(&self, timeout: Duration) {
        let mut state = self.state.lock();
        self.to_thread.wait_while_for(&mut state, |state| !state.stop && !state.request_space, timeout);
    }

    /// For the GC thread: reports the end of a space pass.
    pub(crate) fn space_pass_ended(&self, futile: Option<FutilePass>) {
        let mut state = self.state.lock();
        state.ended = state.started;
        state.futile = futile;
        self.to_writers.notify_all();
    }

    /// Whether a space pass has been requested and not yet started.
    pub(crate) fn is_space_requested(&self) -> bool {
        self.state.lock().request_space
    }

    /// Whether the GC thread has been asked to exit.
    pub(crate) fn is_stopped(&self) -> bool {
        self.state.lock().stop
    }

    /// Asks the GC thread to exit.
    pub(crate) fn stop(&self) {
        self.state.lock().stop = true;
        self.to_thread.notify_all();
        self.to_writers.notify_all();
    }

    /// Marks the GC thread as exited.
    pub(crate) fn thread_exited(&self) {
        let mut state = self.state.lock();
        state.running = false;
        state.stop = false;
        self.to_writers.notify_all();
    }
}
