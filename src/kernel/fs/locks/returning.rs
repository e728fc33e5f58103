//! [`Returns`]: the locked files of a member that comes back online, until the zone has granted those locks.
//!
//! A lock that was held offline excludes nobody. For example, a program locks a database offline and finds its end, a
//! colleague's row is merged, and the program then writes its own row over that one. So changes to a locked file wait
//! from the start of a merge until the lock is taken in the zone, and the lock is lost if another member has changed the
//! file before that.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::error::{Error, Result};
use crate::ids::{FileId, ZoneIndex};
use crate::ports::clock::Timestamp;
use crate::util::interrupt;

/// How often a waiting call checks whether it has been cancelled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Ends the wait for a lock that nothing takes again, as when the volume closes.
const MAX_RELOCK_WAIT: Duration = Duration::from_secs(30);

/// What the holders of a file's locks know of it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Known {
    /// The merge has not ended.
    Merging,
    /// The zone's version with this ctime.
    Version(Timestamp),
    /// A version that another member has changed.
    Outdated,
}

#[derive(Default)]
pub(super) struct Returns {
    state: Mutex<State>,
    changed: Condvar,
    /// Whether any file is in `state`, readable without the mutex.
    has_files: AtomicBool,
}

#[derive(Default)]
pub(super) struct State {
    /// The zones whose offline changes are being merged.
    pub merging: HashSet<ZoneIndex>,
    pub files: HashMap<FileId, Known>,
}

impl Returns {
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        self.has_files.store(!state.files.is_empty(), Ordering::Release);
        self.changed.notify_all();
        result
    }

    pub(super) fn known(&self, file: FileId) -> Option<Known> {
        self.state.lock().files.get(&file).copied()
    }

    /// Waits while a zone's offline changes are being merged.
    pub(super) fn await_merge(&self, zone: ZoneIndex) -> Result<()> {
        let mut state = self.state.lock();
        while state.merging.contains(&zone) {
            if interrupt::is_cancelled() {
                return Err(Error::Interrupted);
            }
            self.changed.wait_for(&mut state, POLL_INTERVAL);
        }
        Ok(())
    }

    /// Waits until the zone has granted the locks that this node had on a file offline, or they are lost.
    pub(super) fn await_locks(&self, file: FileId) -> Result<()> {
        if !self.has_files.load(Ordering::Acquire) || self.known(file).is_none() {
            return Ok(());
        }
        self.await_merge(file.zone())?;
        let deadline = Instant::now() + MAX_RELOCK_WAIT;
        let mut state = self.state.lock();
        while state.files.contains_key(&file) {
            if interrupt::is_cancelled() {
                return Err(Error::Interrupted);
            }
            if Instant::now() >= deadline {
                return Err(Error::LockLost);
            }
            self.changed.wait_for(&mut state, POLL_INTERVAL);
        }
        Ok(())
    }
}
