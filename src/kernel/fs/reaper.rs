//! Frees orphans (unlinked inodes) once they are no longer in use.
//!
//! The last user queues an orphan, and a background thread frees the queue in batches. Replicated zones reap their own
//! orphans, because other nodes may be using them.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::handles::OpenCounts;
use crate::command::Command;
use crate::error::{Error, Result};
use crate::ids::{FileId, Ino, ZoneIndex};
use crate::ports::zone::Zone;
use crate::query::scan::orphans;
use crate::router::VfsRouter;
use crate::util::worker::Worker;

/// The maximum number of inodes that one command frees.
const BATCH: usize = 64;
/// The maximum number of extents that one command frees.
const EXTENT_BUDGET: u32 = 4096;
/// How long the first inode of a batch waits for more.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// The delay before a retry when the disk is full.
const NO_SPACE_PAUSE: Duration = Duration::from_secs(1);
/// Backpressure: beyond this queue length, callers that enqueue must free a batch themselves.
const QUEUE_LIMIT: usize = 8192;
/// The number of orphans read from a zone at once.
const SCAN_PAGE: usize = 4096;

/// What keeps an orphan alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Holder {
    /// The client still caches it and will call `forget`.
    Client,
    /// Only open handles.
    Handles,
}

struct Queue {
    files: VecDeque<FileId>,
    stopping: bool,
}

struct Shared {
    router: Arc<VfsRouter>,
    handles: Arc<OpenCounts>,
    read_only: Arc<AtomicBool>,
    /// Orphans that are still in use. `count` is the map's size, readable without the mutex.
    orphans: Mutex<HashMap<FileId, Holder>>,
    count: AtomicUsize,
    queue: Mutex<Queue>,
    filled: Condvar,
    /// Held while a batch is being freed.
    reaping: Mutex<()>,
    /// See [`Handover::is_resuming`](super::Handover::is_resuming).
    is_resuming: AtomicBool,
}

/// Tracks the orphans in use and owns the thread that frees unused ones.
pub(super) struct Reaper {
    shared: Arc<Shared>,
    _worker: Worker,
}

impl Reaper {
    pub(super) fn start(
        router: Arc<VfsRouter>,
        handles: Arc<OpenCounts>,
        read_only: Arc<AtomicBool>,
    ) -> Result<Reaper> {
        let shared = Arc::new(Shared {
            router,
            handles,
            read_only,
            orphans: Mutex::default(),
            count: AtomicUsize::new(0),
            queue: Mutex::new(Queue { files: VecDeque::new(), stopping: false }),
            filled: Condvar::new(),
            reaping: Mutex::new(()),
            is_resuming: AtomicBool::new(false),
        });
        let state = shared.clone();
        Ok(Reaper { shared, _worker: Worker::spawn("nexus-reaper", move |_| state.run())? })
    }

    /// Returns the orphans that are in use.
    pub(super) fn used_orphans(&self) -> Vec<FileId> {
        self.shared.orphans.lock().keys().copied().collect()
    }

    /// Keeps the orphans that were in use in the previous process.
    pub(super) fn resume(&self, orphans: &[FileId]) {
        self.shared.is_resuming.store(true, Ordering::Release);
        orphans.iter().for_each(|file| self.orphaned(*file, Holder::Client));
    }

    pub(super) fn is_resuming(&self) -> bool {
        self.shared.is_resuming.load(Ordering::Acquire)
    }

    pub(super) fn resumed(&self) {
        self.shared.is_resuming.store(false, Ordering::Release);
    }

    /// Records that an inode has lost its last name.
    pub(super) fn orphaned(&self, file: FileId, holder: Holder) {
        let shared = &self.shared;
        let mut orphans = shared.orphans.lock();
        orphans.insert(file, holder);
        shared.count.store(orphans.len(), Ordering::Release);
        let free = holder == Holder::Handles && shared.take_if_unused(&mut orphans, file);
        drop(orphans);
        if free {
            shared.enqueue(file);
        }
    }

    /// Records that an unnamed inode has been linked.
    pub(super) fn named(&self, file: FileId) {
        let shared = &self.shared;
        if shared.count.load(Ordering::Acquire) == 0 {
            return;
        }
        let mut orphans = shared.orphans.lock();
        orphans.remove(&file);
        shared.count.store(orphans.len(), Ordering::Release);
    }

    /// Records that the client has dropped its references to these files.
    pub(super) fn forgotten(&self, files: &[FileId]) {
        let shared = &self.shared;
        for &file in files {
            if shared.count.load(Ordering::Acquire) == 0 || self.is_resuming() {
                return;
            }
            let mut orphans = shared.orphans.lock();
            let Some(holder) = orphans.get_mut(&file) else { continue };
            *holder = Holder::Handles;
            let free = shared.take_if_unused(&mut orphans, file);
            drop(orphans);
            if free {
                shared.enqueue(file);
            }
        }
    }

    /// Records that a file's last handle was released. Call it after updating the open count.
    pub(super) fn closed(&self, file: FileId) {
        let shared = &self.shared;
        if shared.count.load(Ordering::Acquire) == 0 {
            return;
        }
        let mut orphans = shared.orphans.lock();
        let free = orphans.get(&file) == Some(&Holder::Handles) && shared.take_if_unused(&mut orphans, file);
        drop(orphans);
        if free {
            shared.enqueue(file);
        }
    }

    /// Forgets the orphans of a zone, whether they are in use or queued.
    pub(super) fn detached(&self, index: ZoneIndex) {
        let _no_batch = self.shared.reaping.lock();
        let mut orphans = self.shared.orphans.lock();
        orphans.retain(|file, _| file.zone() != index);
        self.shared.count.store(orphans.len(), Ordering::Release);
        drop(orphans);
        self.shared.queue.lock().files.retain(|file| file.zone() != index);
    }

    /// Returns at most `limit` orphans from an earlier run, with numbers above `after`. Call it before the zone accepts
    /// changes in this run.
    pub(super) fn stale_orphans(
        &self,
        index: ZoneIndex,
        zone: &dyn Zone,
        after: Ino,
        limit: usize,
    ) -> Result<Vec<FileId>> {
        let mut found = Vec::new();
        let mut from = Ino(after.0.saturating_add(1));
        while found.len() < limit {
            let page = orphans(zone, from, SCAN_PAGE.min(limit - found.len()))?;
            let Some(last) = page.last() else { break };
            from = Ino(last.0.saturating_add(1));
            found.extend(page.iter().map(|&ino| FileId::new(index, ino)));
        }
        Ok(found)
    }

    /// Queues files to be freed, except those that are in use.
    pub(super) fn enqueue_all(&self, mut files: Vec<FileId>) {
        files.retain(|file| !self.shared.orphans.lock().contains_key(file));
        for file in files {
            self.shared.enqueue(file);
        }
    }

    /// Frees everything in the queue before returning.
    pub(super) fn reap_now(&self) -> Result<()> {
        while self.shared.reap_batch()? {}
        Ok(())
    }

    /// Wakes the thread after the read-only flag may have changed.
    pub(super) fn read_only_changed(&self) {
        let _queue = self.shared.queue.lock();
        self.shared.filled.notify_all();
    }

    #[cfg(test)]
    pub(super) fn in_use(&self) -> usize {
        self.shared.orphans.lock().len()
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        self.shared.queue.lock().stopping = true;
        self.shared.filled.notify_all();
    }
}

impl Shared {
    /// Removes an orphan from the set unless it has an open handle. Returns whether it did.
    fn take_if_unused(&self, orphans: &mut HashMap<FileId, Holder>, file: FileId) -> bool {
        let free = !self.handles.is_open(file) && orphans.remove(&file).is_some();
        self.count.store(orphans.len(), Ordering::Release);
        free
    }

    fn enqueue(&self, file: FileId) {
        let mut queue = self.queue.lock();
        queue.files.push_back(file);
        let len = queue.files.len();
        drop(queue);
        if len == 1 || len == BATCH {
            self.filled.notify_one();
        }
        if len > QUEUE_LIMIT
            && let Err(error) = self.reap_batch()
        {
            tracing::warn!("cannot free unlinked files: {error}");
        }
    }

    fn run(&self) {
        loop {
            let mut queue = self.queue.lock();
            let idle = |queue: &mut Queue| {
                !queue.stopping && (queue.files.is_empty() || self.read_only.load(Ordering::Acquire))
            };
            self.filled.wait_while(&mut queue, idle);
            if !queue.stopping {
                let few = |queue: &mut Queue| !queue.stopping && queue.files.len() < BATCH;
                let _ = self.filled.wait_while_for(&mut queue, few, BATCH_DELAY);
            }
            let stopping = queue.stopping;
            drop(queue);
            match self.reap_batch() {
                Ok(false) if stopping => return,
                Ok(_) => {}
                Err(Error::NoSpace | Error::QuotaExceeded) if stopping => return,
                Err(Error::NoSpace | Error::QuotaExceeded) => {
                    let mut queue = self.queue.lock();
                    let _ = self.filled.wait_while_for(&mut queue, |queue| !queue.stopping, NO_SPACE_PAUSE);
                }
                Err(error) => {
                    tracing::warn!("cannot free unlinked files, so they remain until the next start: {error}")
                }
            }
        }
    }

    /// Frees one batch and returns whether the queue had any entries. If the disk is full, the orphans are queued
    /// again. After any other error they remain in their zone until the next start.
    fn reap_batch(&self) -> Result<bool> {
        let _one_at_a_time = self.reaping.lock();
        if self.read_only.load(Ordering::Acquire) {
            return Ok(false);
        }
        let mut batch: Vec<FileId> = {
            let mut queue = self.queue.lock();
            let len = queue.files.len().min(BATCH);
            queue.files.drain(..len).collect()
        };
        batch.sort_unstable();
        let mut result = Ok(!batch.is_empty());
        for files in batch.chunk_by(|a, b| a.zone() == b.zone()) {
            if let Err(error) = self.reap(files) {
                if matches!(error, Error::NoSpace | Error::QuotaExceeded) {
                    self.queue.lock().files.extend(files);
                }
                result = Err(error);
            }
        }
        result
    }

    /// Frees orphans that all belong to one zone.
    fn reap(&self, files: &[FileId]) -> Result<()> {
        let Some(first) = files.first() else { return Ok(()) };
        // A branch that has been detached in the meantime is swept when it is attached again.
        let Ok(zone) = self.router.zone(first.zone()) else { return Ok(()) };
        let command = Command::Reap { inos: files.iter().map(|file| file.ino()).collect(), budget: EXTENT_BUDGET };
        while zone.propose(&command)?.count > 0 {}
        Ok(())
    }
}
