//! [`Progress`]: the number of applied entries, and the threads that wait for it to grow.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// How far a replica is. It can be read without the apply lock.
pub(super) struct Progress {
    /// One past the index of the last applied entry.
    applied: AtomicU64,
    changed: Condvar,
    waiting: Mutex<()>,
    closed: AtomicBool,
}

impl Progress {
    pub(super) fn new(applied: u64) -> Progress {
        Progress {
            applied: AtomicU64::new(applied),
            changed: Condvar::new(),
            waiting: Mutex::new(()),
            closed: AtomicBool::new(false),
        }
    }

    /// One past the index of the last applied entry.
    pub(super) fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Publishes a new position. [`Progress::notify_waiters`] must follow, once the apply lock is released.
    pub(super) fn set_applied(&self, applied: u64) {
        self.applied.store(applied, Ordering::Release);
    }

    /// Waits up to `at_most` for the entry at `index` to be applied. Returns whether it was.
    pub(super) fn wait_applied(&self, index: u64, at_most: Duration) -> bool {
        let until = Instant::now() + at_most;
        let mut waiting = self.waiting.lock();
        while self.applied() <= index {
            if self.changed.wait_until(&mut waiting, until).timed_out() {
                return self.applied() > index;
            }
        }
        true
    }

    /// Waits up to `at_most` for [`Progress::applied`] to exceed `seen`, or for the replica to close.
    pub(super) fn wait_change(&self, seen: u64, at_most: Duration) {
        let until = Instant::now() + at_most;
        let mut waiting = self.waiting.lock();
        while self.applied() <= seen && !self.is_closed() {
            if self.changed.wait_until(&mut waiting, until).timed_out() {
                return;
            }
        }
    }

    /// Waits up to `at_most` for the next [`Progress::notify_waiters`].
    pub(super) fn wait_notified(&self, at_most: Duration) {
        let mut waiting = self.waiting.lock();
        self.changed.wait_for(&mut waiting, at_most);
    }

    pub(super) fn notify_waiters(&self) {
        // A waiter holds the lock from its check until it sleeps, so it cannot miss this notification.
        drop(self.waiting.lock());
        self.changed.notify_all();
    }

    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.notify_waiters();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }
}
