//! A local zone's background threads: one flushes the memtable, and one syncs the WAL periodically.
//!
//! They are separate so that a flush never waits behind a large background sync.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nexus_kernel::util::worker::Worker;
use nexus_kernel::{Error, Lsn, Result};
use parking_lot::{Condvar, Mutex};

use super::inner::Inner;

/// How often a flush that found no disk space is retried.
const RETRY: Duration = Duration::from_secs(1);

/// How many times in a row a periodic sync may be postponed.
const MAX_POSTPONED: u32 = 4;

/// Wakes the threads.
#[derive(Default)]
pub(crate) struct Wake {
    flush: AtomicBool,
    stop: Mutex<bool>,
    changed: Condvar,
}

impl Wake {
    /// Requests a flush.
    pub(super) fn request_flush(&self) {
        if !self.flush.swap(true, Ordering::AcqRel) {
            drop(self.stop.lock());
            self.changed.notify_all();
        }
    }

    /// Waits up to `at_most` for a flush request, and returns whether one came. `None` means that the thread must exit.
    fn wait_for_flush_request(&self, at_most: Duration) -> Option<bool> {
        let mut stop = self.stop.lock();
        let wanted = || self.flush.swap(false, Ordering::AcqRel);
        if *stop {
            return None;
        }
        let mut flush = wanted();
        if !flush && !self.changed.wait_for(&mut stop, at_most).timed_out() {
            flush = wanted();
        }
        (!*stop).then_some(flush)
    }

    /// Sleeps for `time`. Returns `false` if the thread must exit.
    fn sleep(&self, time: Duration) -> bool {
        let mut stop = self.stop.lock();
        let until = std::time::Instant::now() + time;
        while !*stop && !self.changed.wait_until(&mut stop, until).timed_out() {}
        !*stop
    }

    fn stop(&self) {
        *self.stop.lock() = true;
        self.changed.notify_all();
    }
}

/// The running threads. Dropping this stops them, without a final flush or sync.
pub(crate) struct Threads {
    inner: Arc<Inner>,
    workers: Vec<Worker>,
}

impl Threads {
    /// Starts the threads.
    pub(super) fn start(inner: &Arc<Inner>) -> Result<Threads> {
        let mut threads = Threads { inner: inner.clone(), workers: Vec::new() };
        threads.spawn("nexus-drain", run_flush)?;
        threads.spawn("nexus-sync", run_sync)?;
        Ok(threads)
    }

    fn spawn(&mut self, name: &str, run: fn(&Inner)) -> Result<()> {
        let inner = self.inner.clone();
        self.workers.push(Worker::spawn(name, move |_| run(&inner))?);
        Ok(())
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.inner.wake.stop();
    }
}

/// Fails the zone if the flush thread panics, so that stalled writers do not wait forever.
struct PanicGuard<'a>(&'a Inner);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(&Error::Io("the flush thread has panicked".into()));
        }
    }
}

fn run_flush(inner: &Inner) {
    let _guard = PanicGuard(inner);
    let mut last_seen = 0;
    loop {
        let stuck = inner.backpressure.is_stuck();
        let pause = if stuck { RETRY } else { inner.config.checkpoint_idle };
        let Some(wanted) = inner.wake.wait_for_flush_request(pause) else { return };
        let last = inner.last.load(Ordering::Acquire);
        let idle = last == last_seen;
        last_seen = last;
        if wanted || idle || stuck {
            match inner.checkpoint() {
                Ok(()) | Err(Error::NoSpace | Error::QuotaExceeded | Error::Unavailable(_)) => {}
                Err(error) => tracing::error!("the checkpoint of zone {} has failed: {error}", inner.zone),
            }
        }
    }
}

fn run_sync(inner: &Inner) {
    let (mut last_seen, mut waited) = (0, 0);
    while inner.wake.sleep(inner.config.sync_interval) {
        // Other zones cannot go on until this one lets the WAL reuse its segments.
        if inner.log.is_short() && inner.log.held_back_by(inner.zone) > 0 {
            inner.wake.request_flush();
        }
        if waited < MAX_POSTPONED && inner.log.may_wait() {
            waited += 1;
            continue;
        }
        waited = 0;
        let last = inner.last.load(Ordering::Acquire);
        let mut result = inner.log.sync_behind(Lsn(last));
        if result.is_ok() && last == last_seen {
            result = inner.log.mark();
        }
        last_seen = last;
        // The error was logged where it occurred.
        if let Err(Error::Unavailable(_)) = result {
            return;
        }
    }
}
