//! The pool of spare segments: preallocated and synced files that a writer can use without waiting for the disk.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::disk::{Disk, DiskFile};
use nexus_kernel::util::worker::Worker;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::config::{Preallocate, WalConfig};
use super::segment::{spare_path, unfinished_path};

/// The target number of spares: the next segment, and one reserved for commands that free space.
const WANTED: usize = 2;
/// While a spare is filled with zeros, writeback starts after each step of this size.
const STEP_BYTES: u64 = 1 << 20;
/// How often the background thread retries on a full disk.
const RETRY: Duration = Duration::from_secs(1);

/// A spare segment.
pub(crate) struct Spare {
    /// The serial number in its file name.
    pub serial: u64,
    /// The file.
    pub file: Arc<dyn DiskFile>,
}

/// Whether a record may use the WAL space that is reserved for a full disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpaceClass {
    /// An ordinary record, which is rejected when the disk is full.
    Normal,
    /// A command that frees space, or a bookkeeping record. It may use the reserve.
    Reserved,
}

/// The spare segments of one WAL.
pub(crate) struct Pool {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    config: WalConfig,
    state: Mutex<State>,
    changed: Condvar,
    /// Whether there are too few spares and the last attempt to create one failed.
    short: AtomicBool,
}

#[derive(Default)]
struct State {
    ready: VecDeque<Spare>,
    next_serial: u64,
    /// The error of the last attempt to create a spare.
    failure: Option<Error>,
    /// The number of finished attempts.
    attempts: u64,
    /// Whether a caller is waiting for an attempt, even though the last one failed.
    requested: bool,
    stopped: bool,
}

impl Pool {
    /// Creates a pool from existing spares, whose serials must be below `next_serial`.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        config: WalConfig,
        ready: VecDeque<Spare>,
        next_serial: u64,
    ) -> Pool {
        let state = Mutex::new(State { ready, next_serial, ..State::default() });
        Pool { disk, dir, config, state, changed: Condvar::new(), short: AtomicBool::new(false) }
    }

    /// Whether spares are short, so that the end of the current segment is reserved.
    pub(super) fn is_short(&self) -> bool {
        self.short.load(Ordering::Acquire)
    }

    /// The number of spares.
    pub(super) fn len(&self) -> usize {
        self.state.lock().ready.len()
    }

    /// Takes a spare. Waits while one is being created, but fails if the disk is full.
    pub(super) fn take(&self, class: SpaceClass) -> Result<Spare> {
        let kept_back = match class {
            SpaceClass::Normal => WANTED - 1,
            SpaceClass::Reserved => 0,
        };
        let mut state = self.state.lock();
        if state.ready.len() <= kept_back {
            self.refill(&mut state, kept_back + 1);
        }
        if state.ready.len() <= kept_back {
            return Err(state.failure.clone().unwrap_or(Error::NoSpace));
        }
        let spare = state.ready.pop_front().ok_or(Error::NoSpace)?;
        self.note(&state);
        match self.config.preallocate {
            Preallocate::Background => drop(self.changed.notify_all()),
            Preallocate::Inline => self.refill(&mut state, WANTED),
        }
        Ok(spare)
    }

    /// Creates a spare of `len` bytes, outside the pool.
    pub(super) fn make_short(&self, len: u64) -> Result<Spare> {
        let serial = self.new_serial();
        Ok(Spare { serial, file: make_spare(&*self.disk, &self.dir, serial, len)? })
    }

    /// Tries to refill the pool. Returns whether it is full.
    pub(super) fn try_refill(&self) -> bool {
        let mut state = self.state.lock();
        self.refill(&mut state, WANTED);
        state.ready.len() >= WANTED
    }

    /// Creates spares, or waits for the thread to, until there are `wanted` or an attempt fails.
    fn refill(&self, state: &mut MutexGuard<'_, State>, wanted: usize) {
        while state.ready.len() < wanted && !state.stopped {
            match self.config.preallocate {
                Preallocate::Inline => self.make(state),
                Preallocate::Background => {
                    let attempts = state.attempts;
                    state.requested = true;
                    self.changed.notify_all();
                    while state.attempts == attempts && state.ready.len() < wanted && !state.stopped {
                        self.changed.wait(state);
                    }
                }
            }
            if state.failure.is_some() {
                return;
            }
        }
    }

    /// Makes one attempt to create a spare, releasing the lock meanwhile.
    fn make(&self, state: &mut MutexGuard<'_, State>) {
        let serial = state.next_serial;
        state.next_serial += 1;
        state.requested = false;
        let made =
            MutexGuard::unlocked(state, || make_spare(&*self.disk, &self.dir, serial, self.config.segment_bytes));
        state.attempts += 1;
        match made {
            Ok(file) => {
                state.failure = None;
                state.ready.push_back(Spare { serial, file });
            }
            Err(error) => {
                if state.failure.is_none() {
                    tracing::warn!("cannot create a WAL segment in {}: {error}", self.dir.display());
                }
                state.failure = Some(error);
            }
        }
        self.note(state);
        self.changed.notify_all();
    }

    /// Allocates the serial for a segment that is being recycled.
    pub(super) fn new_serial(&self) -> u64 {
        let mut state = self.state.lock();
        state.next_serial += 1;
        state.next_serial - 1
    }

    /// Adds a recycled segment. It must already have been durably renamed to a spare.
    pub(super) fn add(&self, spare: Spare) {
        let mut state = self.state.lock();
        state.ready.push_back(spare);
        // There may be space again.
        state.failure = None;
        self.note(&state);
        self.changed.notify_all();
    }

    /// Deletes the spares beyond those that the WAL needs to keep going.
    pub(super) fn shrink(&self) -> Result<()> {
        let surplus: Vec<Spare> = {
            let mut state = self.state.lock();
            let kept = WANTED.min(state.ready.len());
            state.ready.drain(kept..).collect()
        };
        surplus.into_iter().try_for_each(|spare| self.disk.remove(&spare_path(&self.dir, spare.serial)))
    }

    fn note(&self, state: &State) {
        self.short.store(state.ready.len() < WANTED && state.failure.is_some(), Ordering::Release);
    }

    /// Starts the preallocation thread, or in inline mode fills the pool directly.
    pub(super) fn start(self: &Arc<Self>) -> Result<Option<Worker>> {
        match self.config.preallocate {
            Preallocate::Inline => {
                self.refill(&mut self.state.lock(), WANTED);
                Ok(None)
            }
            Preallocate::Background => {
                let pool = self.clone();
                Worker::spawn("nexus-log", move |_| pool.run()).map(Some)
            }
        }
    }

    fn run(&self) {
        let mut state = self.state.lock();
        while !state.stopped {
            if state.requested && state.ready.len() >= WANTED {
                state.requested = false;
            }
            if state.ready.len() < WANTED && (state.failure.is_none() || state.requested) {
                self.make(&mut state);
            } else if state.failure.is_some() && state.ready.len() < WANTED {
                if self.changed.wait_for(&mut state, RETRY).timed_out() {
                    state.requested = true;
                }
            } else {
                self.changed.wait(&mut state);
            }
        }
    }

    /// Stops the thread and ends all waits.
    pub(super) fn stop(&self) {
        self.state.lock().stopped = true;
        self.changed.notify_all();
    }
}

/// Durably creates a spare filled with zeros.
fn make_spare(disk: &dyn Disk, dir: &std::path::Path, serial: u64, len: u64) -> Result<Arc<dyn DiskFile>> {
    // A failing fallocate(2) holds all free space for a moment, and makes other writes fail too.
    if disk.space(dir).is_ok_and(|space| space.total > 0 && space.free < len) {
        return Err(Error::NoSpace);
    }
    let unfinished = unfinished_path(dir, serial);
    let made = (|| {
        let file = disk.create(&unfinished)?;
        // Detects a full disk early and cheaply.
        match file.allocate(0, len) {
            Ok(()) | Err(Error::NotSupported) => {}
            Err(error) => return Err(error),
        }
        // Write one page at a time. Otherwise Linux caches the file in large folios, and a small write dirties a whole
        // one.
        let zeros = vec![0; disk.page_bytes()];
        for at in (0..len).step_by(zeros.len()) {
            let page = zeros.get(..(len - at).min(zeros.len() as u64) as usize).unwrap_or(&zeros);
            file.write_at(page, at)?;
            let end = at + page.len() as u64;
            if end.is_multiple_of(STEP_BYTES) {
                file.start_writeback(end - STEP_BYTES, STEP_BYTES)?;
            }
        }
        file.sync_data()?;
        disk.rename(&unfinished, &spare_path(dir, serial))?;
        disk.sync_dir(dir)?;
        disk.open_in_place(&spare_path(dir, serial))
    })();
    if made.is_err() {
        // If this fails, the next recovery removes the file.
        let _ = disk.remove(&unfinished);
    }
    made
}
