//! The bell between writers and the collector's thread: segments to seal, or no room left.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// What the collector's thread is to do next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    /// Nothing was asked for; it is simply time.
    Time,
    /// There is something to do.
    Work,
    /// Writers wait for room.
    Room,
    /// End.
    Stop,
}

/// Counters that change with every write and every deletion.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Changes {
    pub writes: u64,
    pub allocated_bytes: u64,
}

/// A pass for room that achieved nothing. Another one would not either, until files change or some time has passed.
#[derive(Clone, Copy)]
pub struct Barren {
    pub until_ms: u64,
    /// As they were before the pass.
    pub changes: Changes,
    /// Whether it also tried the blobs that are nearly all live.
    pub squeezed: bool,
}

/// Counts as a writer that waits for disk space, until it is dropped.
pub struct Waiter(Arc<Wake>);

impl Drop for Waiter {
    fn drop(&mut self) {
        self.0.state.lock().waiters -= 1;
    }
}

/// The bell.
#[derive(Default)]
pub struct Wake {
    state: Mutex<State>,
    to_thread: Condvar,
    to_writers: Condvar,
}

#[derive(Default)]
struct State {
    listening: bool,
    stop: bool,
    work: bool,
    room: bool,
    /// Passes for room that started and ended.
    started: u64,
    ended: u64,
    /// Set if the last of them achieved nothing.
    barren: Option<Barren>,
    waiters: usize,
    /// When blobs were last deleted.
    freed_at: Option<Instant>,
}

impl Wake {
    /// Tells that there is something to do soon.
    pub fn work(&self) {
        self.state.lock().work = true;
        self.to_thread.notify_one();
    }

    /// Asks for room without waiting. Returns whether there is a collector.
    pub fn room(&self) -> bool {
        self.request_pass().is_some()
    }

    /// Asks for a pass for room and returns its number; `None` if there is no collector.
    pub fn request_pass(&self) -> Option<u64> {
        let mut state = self.state.lock();
        state.room = true;
        self.to_thread.notify_one();
        (state.listening && !state.stop).then_some(state.started + 1)
    }

    /// Waits until that pass has ended, space is freed or `timeout` is over. Once it has ended, returns whether it achieved
    /// anything.
    pub fn await_pass(&self, pass: u64, timeout: Duration) -> Option<bool> {
        let mut state = self.state.lock();
        if state.ended < pass && state.listening && !state.stop {
            self.to_writers.wait_for(&mut state, timeout);
        }
        if !state.listening || state.stop {
            return Some(false);
        }
        (state.ended >= pass).then_some(state.barren.is_none())
    }

    /// Whether a pass for room is known to be in vain.
    pub fn is_barren(&self, now_ms: u64, changes: Changes, needs_space: bool) -> bool {
        let barren = self.state.lock().barren;
        barren.is_some_and(|last| now_ms < last.until_ms && changes == last.changes && (last.squeezed || !needs_space))
    }

    /// Registers a writer that waits for disk space.
    pub fn waiter(self: &Arc<Self>) -> Waiter {
        self.state.lock().waiters += 1;
        Waiter(Arc::clone(self))
    }

    /// Whether any writer waits for disk space.
    pub fn has_waiters(&self) -> bool {
        self.state.lock().waiters > 0
    }

    /// Tells writers that blobs were deleted, so that they need not wait for the end of the pass.
    pub fn freed(&self) {
        self.state.lock().freed_at = Some(Instant::now());
        self.to_writers.notify_all();
    }

    /// Whether blobs were deleted within the last `time`.
    pub fn has_freed_within(&self, time: Duration) -> bool {
        self.state.lock().freed_at.is_some_and(|at| at.elapsed() < time)
    }

    /// Waits until a pass for room ends, or for `time`; false if there is no collector that would make some.
    pub fn pause(&self, time: Duration) -> bool {
        let mut state = self.state.lock();
        let ended = state.ended;
        self.to_writers.wait_while_for(
            &mut state,
            |state| state.ended == ended && state.listening && !state.stop,
            time,
        );
        state.listening && !state.stop
    }

    /// The thread's side: it takes calls from now on.
    pub fn listen(&self) {
        self.state.lock().listening = true;
    }

    /// The thread's side: waits for a call, at most `timeout`.
    pub fn next(&self, timeout: Duration) -> Call {
        let mut state = self.state.lock();
        if !state.stop && !state.work && !state.room {
            self.to_thread.wait_for(&mut state, timeout);
        }
        if state.stop {
            return Call::Stop;
        }
        let work = std::mem::take(&mut state.work);
        if std::mem::take(&mut state.room) {
            state.started += 1;
            return Call::Room;
        }
        if work { Call::Work } else { Call::Time }
    }

    /// The thread's side: rests, at most `timeout`; calls other than stop and room wait.
    pub fn rest(&self, timeout: Duration) {
        let mut state = self.state.lock();
        self.to_thread.wait_while_for(&mut state, |state| !state.stop && !state.room, timeout);
    }

    /// The thread's side: a pass for room has ended.
    pub fn room_made(&self, barren: Option<Barren>) {
        let mut state = self.state.lock();
        state.ended = state.started;
        state.barren = barren;
        self.to_writers.notify_all();
    }

    /// Whether somebody waits for a pass that makes room.
    pub fn is_wanted(&self) -> bool {
        self.state.lock().room
    }

    /// Whether the thread is to end.
    pub fn is_stopped(&self) -> bool {
        self.state.lock().stop
    }

    /// Ends the thread.
    pub fn stop(&self) {
        self.state.lock().stop = true;
        self.to_thread.notify_all();
        self.to_writers.notify_all();
    }

    /// The thread's side: it has ended.
    pub fn gone(&self) {
        let mut state = self.state.lock();
        state.listening = false;
        state.stop = false;
        self.to_writers.notify_all();
    }
}
