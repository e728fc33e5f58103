//! Stops the workers of a connection between requests. Further requests then wait in Linux.
//!
//! Idle workers block in read(2), which only a signal ends. Polling first would cost a system call per request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rustix::thread::{Pid, gettid};

/// How often workers are checked and signalled. A signal that arrives just before the read has no effect.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// What a worker is doing.
#[derive(Clone, Copy)]
pub(crate) enum Phase {
    Busy,
    Reading(Pid),
    /// Reading, and a signal has been sent.
    Signalled(Pid),
    Stopped,
}

impl Phase {
    /// Ends the read that the worker is blocked in, if any.
    pub(super) fn interrupt_read(&mut self) {
        if let Phase::Reading(thread) | Phase::Signalled(thread) = *self {
            *self = Phase::Signalled(thread);
            crate::sys::interrupt_thread(thread);
        }
    }
}

/// Whether a connection is paused, and the state of its workers.
#[derive(Default)]
pub(crate) struct Pause {
    is_paused: AtomicBool,
    workers: Mutex<Vec<Weak<Mutex<Phase>>>>,
    resumed: Condvar,
    /// Requests that were read but not answered. Workers take these before they read others.
    postponed: Mutex<Vec<Vec<u8>>>,
    has_postponed: AtomicBool,
}

impl Pause {
    /// Registers a worker until the result is dropped.
    pub(super) fn add_worker(&self) -> Arc<Mutex<Phase>> {
        let (phase, mut workers) = (Arc::new(Mutex::new(Phase::Busy)), self.workers.lock());
        workers.retain(|worker| worker.strong_count() > 0);
        workers.push(Arc::downgrade(&phase));
        phase
    }

    /// Waits while the connection is paused, and then calls `read`, which a pause interrupts.
    pub(super) fn read<T>(&self, phase: &Mutex<Phase>, read: impl FnOnce() -> T) -> T {
        thread_local!(static THREAD: Pid = gettid());
        if self.is_paused() {
            let mut workers = self.workers.lock();
            *phase.lock() = Phase::Stopped;
            self.resumed.wait_while(&mut workers, |_| self.is_paused());
            *phase.lock() = Phase::Busy;
        }
        *phase.lock() = Phase::Reading(THREAD.with(|thread| *thread));
        let result = read();
        let ended = std::mem::replace(&mut *phase.lock(), Phase::Busy);
        if matches!(ended, Phase::Signalled(_)) {
            // A system call delivers a signal that came after the read, before it can interrupt the handler.
            std::thread::yield_now();
        }
        result
    }

    fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::SeqCst)
    }

    pub(crate) fn set_paused(&self, is_paused: bool) {
        let _workers = self.workers.lock();
        self.is_paused.store(is_paused, Ordering::SeqCst);
        self.resumed.notify_all();
    }

    /// Waits until all workers have stopped. Returns `false` at the deadline.
    pub(crate) fn drain(&self, deadline: Instant) -> bool {
        loop {
            let is_drained = self.interrupt_readers();
            if is_drained || Instant::now() >= deadline {
                return is_drained;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Ends the reads that workers are blocked in. Returns whether all workers have stopped.
    pub(super) fn interrupt_readers(&self) -> bool {
        let mut have_stopped = true;
        for worker in self.workers.lock().iter().filter_map(Weak::upgrade) {
            let mut phase = worker.lock();
            phase.interrupt_read();
            have_stopped &= matches!(*phase, Phase::Stopped);
        }
        have_stopped
    }

    pub(super) fn has_postponed(&self) -> bool {
        self.has_postponed.load(Ordering::SeqCst)
    }

    pub(crate) fn postpone(&self, message: Vec<u8>) {
        let mut postponed = self.postponed.lock();
        postponed.push(message);
        self.has_postponed.store(true, Ordering::SeqCst);
    }

    pub(crate) fn postponed(&self) -> Vec<Vec<u8>> {
        self.postponed.lock().clone()
    }

    /// Moves a postponed request into `buffer`, and returns its length.
    pub(super) fn take_postponed(&self, buffer: &mut [u8]) -> Option<usize> {
        let mut postponed = self.has_postponed().then(|| self.postponed.lock())?;
        let message = postponed.pop()?;
        self.has_postponed.store(!postponed.is_empty(), Ordering::SeqCst);
        buffer.get_mut(..message.len())?.copy_from_slice(&message);
        Some(message.len())
    }
}
