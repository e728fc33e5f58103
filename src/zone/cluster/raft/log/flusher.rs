//! The thread that syncs the WAL for all Raft groups of a node, and runs their callbacks in request order.

use std::collections::VecDeque;
use std::sync::Arc;

use nexus_kernel::util::worker::Worker;
use nexus_kernel::{Error, Lsn, Result};
use parking_lot::{Condvar, Mutex};

use crate::wal::Wal;

/// A callback that runs once the preceding records are durable, or the sync has failed.
pub(crate) type Flushed = Box<dyn FnOnce(Result<()>) + Send>;

/// The WAL sync thread and its queue.
pub struct Flusher {
    shared: Arc<Shared>,
    thread: Mutex<Option<Worker>>,
}

struct Shared {
    log: Arc<Wal>,
    queue: Mutex<Queue>,
    filled: Condvar,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<(Lsn, Flushed)>,
    stopping: bool,
}

impl Flusher {
    /// Starts the thread for `log`.
    pub fn start(log: Arc<Wal>) -> Result<Arc<Flusher>> {
        let shared = Arc::new(Shared { log, queue: Mutex::default(), filled: Condvar::new() });
        let worker = shared.clone();
        let thread = Worker::spawn("nexus-flush", move |_| worker.run())?;
        Ok(Arc::new(Flusher { shared, thread: Mutex::new(Some(thread)) }))
    }

    /// Creates a flusher without a thread. The test drives it with [`Flusher::step`].
    #[cfg(test)]
    pub(crate) fn manual(log: Arc<Wal>) -> Arc<Flusher> {
        let shared = Arc::new(Shared { log, queue: Mutex::default(), filled: Condvar::new() });
        Arc::new(Flusher { shared, thread: Mutex::new(None) })
    }

    /// Completes all queued requests. With `failing`, they get that error and nothing is synced.
    #[cfg(test)]
    pub(crate) fn step(&self, failing: Option<&Error>) {
        let waiting = std::mem::take(&mut self.shared.queue.lock().waiting);
        let Some(last) = waiting.iter().map(|(lsn, _)| *lsn).max() else { return };
        let synced = failing.map_or_else(|| self.shared.log.sync_to(last), |error| Err(error.clone()));
        waiting.into_iter().for_each(|(_, flushed)| flushed(synced.clone()));
    }

    /// The WAL.
    pub(super) fn log(&self) -> &Arc<Wal> {
        &self.shared.log
    }

    /// Calls `flushed` once the WAL is durable up to `lsn`. Calls must be made in record order.
    pub(super) fn flush(&self, lsn: Lsn, flushed: Flushed) {
        let mut queue = self.shared.queue.lock();
        if queue.stopping {
            drop(queue);
            return flushed(Err(Error::Unavailable("the WAL is closed".into())));
        }
        queue.waiting.push_back((lsn, flushed));
        self.shared.filled.notify_one();
    }

    /// Completes all queued requests, then stops the thread.
    pub(crate) fn stop(&self) {
        self.shared.queue.lock().stopping = true;
        self.shared.filled.notify_one();
        *self.thread.lock() = None;
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn run(&self) {
        loop {
            let waiting = {
                let mut queue = self.queue.lock();
                while queue.waiting.is_empty() {
                    if queue.stopping {
                        return;
                    }
                    self.filled.wait(&mut queue);
                }
                std::mem::take(&mut queue.waiting)
            };
            let last = waiting.iter().map(|(lsn, _)| *lsn).max().unwrap_or_default();
            let synced = self.log.sync_to(last);
            for (_, flushed) in waiting {
                flushed(synced.clone());
            }
        }
    }
}
