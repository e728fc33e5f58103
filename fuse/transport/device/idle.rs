//! Ends all workers of an idle connection, and starts them again at its next request.
//!
//! A process can have a thousand connections. One thread watches those that are *parked*, with epoll(7). It never
//! handles a request itself, so a connection that hangs cannot delay the others.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};

use super::DeviceQueue;
use crate::pool::{MIN_IDLE_THREADS, ThreadGuard, WorkerPool};

/// A connection is parked after a whole interval without a request.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a worker could not be started.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The most connections that one system call reports.
const MAX_EVENTS: usize = 64;

/// The connections that the thread has yet to take over. `None` until it has been started.
static NEW_QUEUES: Mutex<Option<Vec<Weak<DeviceQueue>>>> = Mutex::new(None);

/// Whether a connection is in use, and whether its workers must exit.
#[derive(Default)]
pub(super) struct Idleness {
    was_used: AtomicBool,
    is_parked: AtomicBool,
    /// Held to unpark, and by a worker that exits, so that the pool never counts on such a worker.
    leaving: Mutex<()>,
}

impl Idleness {
    pub(super) fn note_request(&self) {
        if !self.was_used.load(Ordering::Relaxed) {
            self.was_used.store(true, Ordering::Relaxed);
        }
    }

    /// Releases a worker's slot and returns `true` if the connection is parked.
    pub(super) fn leave_if_parked(&self, pool: &WorkerPool) -> bool {
        if !self.is_parked.load(Ordering::SeqCst) {
            return false;
        }
        let _leaving = self.leaving.lock();
        let is_parked = self.is_parked.load(Ordering::SeqCst);
        if is_parked {
            pool.leave();
        }
        is_parked
    }

    fn set_parked(&self, is_parked: bool) {
        let _leaving = self.leaving.lock();
        self.is_parked.store(is_parked, Ordering::SeqCst);
    }
}

/// Parks a connection whenever it is idle.
pub(super) fn watch(queue: &Arc<DeviceQueue>) -> io::Result<()> {
    let mut new_queues = NEW_QUEUES.lock();
    if new_queues.is_none() {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let watcher = Watcher { epoll, active: Vec::new(), parked: HashMap::new() };
        std::thread::Builder::new().name("fuse-idle".into()).spawn(move || watcher.run())?;
    }
    new_queues.get_or_insert_default().push(Arc::downgrade(queue));
    Ok(())
}

struct Parked {
    queue: Arc<DeviceQueue>,
    /// The session counts as served although it has no thread.
    _served: ThreadGuard,
}

struct Watcher {
    epoll: OwnedFd,
    /// Weak, so that a connection is closed when its last worker fails.
    active: Vec<Weak<DeviceQueue>>,
    /// By the numbers of their descriptors.
    parked: HashMap<u64, Parked>,
}

impl Watcher {
    fn run(mut self) {
        let timeout = Timespec::try_from(INTERVAL).ok();
        let mut events: Vec<epoll::Event> = Vec::with_capacity(MAX_EVENTS);
        let mut last_check = Instant::now();
        loop {
            // With these arguments, only a signal makes it fail.
            let _ = epoll::wait(&self.epoll, spare_capacity(&mut events), timeout.as_ref());
            for event in events.drain(..) {
                let data = event.data;
                self.unpark(data.u64());
            }
            if last_check.elapsed() >= INTERVAL {
                self.park_idle();
                last_check = Instant::now();
            }
        }
    }

    fn park_idle(&mut self) {
        self.active.append(NEW_QUEUES.lock().get_or_insert_default());
        for weak in std::mem::take(&mut self.active) {
            let Some(queue) = weak.upgrade() else { continue };
            if queue.idleness.was_used.swap(false, Ordering::Relaxed) || queue.pool.is_busy() {
                self.active.push(weak);
            } else if let Err(error) = self.park(queue) {
                tracing::warn!("cannot watch an idle mount, so it keeps its threads: {error}");
            }
        }
        // A worker misses a signal that arrives just before its read, so this is repeated.
        for Parked { queue, .. } in self.parked.values() {
            if queue.pool.has_threads() {
                queue.shared.pause.interrupt_readers();
            }
        }
    }

    fn park(&mut self, queue: Arc<DeviceQueue>) -> io::Result<()> {
        let key = u64::from(queue.shared.device.as_raw_fd().unsigned_abs());
        // The end of the connection is reported too.
        epoll::add(&self.epoll, &*queue.shared.device, epoll::EventData::new_u64(key), epoll::EventFlags::IN)?;
        let served = queue.shared.thread_group.hold();
        queue.idleness.set_parked(true);
        self.parked.insert(key, Parked { queue, _served: served });
        Ok(())
    }

    fn unpark(&mut self, key: u64) {
        let Some(Parked { queue, .. }) = self.parked.get(&key) else { return };
        queue.idleness.set_parked(false);
        if let Err(error) = (0..MIN_IDLE_THREADS).try_for_each(|_| queue.spawn_worker(false))
            && !queue.pool.has_threads()
        {
            tracing::warn!("cannot start a FUSE worker thread, so requests are delayed: {error}");
            std::thread::sleep(RETRY_DELAY);
            return;
        }
        // Cannot fail, because the descriptor is open and registered.
        let _ = epoll::delete(&self.epoll, &*queue.shared.device);
        self.active.push(Arc::downgrade(queue));
        self.parked.remove(&key);
    }
}
