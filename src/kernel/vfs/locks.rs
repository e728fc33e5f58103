//! [`LocalLocks`]: fcntl(2) and flock(2) locks on files that no other node shares.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

use super::{Handle, RequestContext};
use crate::error::{Error, Result};
use crate::fs::{LockFound, LockRequest};
use crate::ids::{FileId, ZoneIndex};
use crate::model::{FileLock, FileLocks, LAST_BYTE, LockOwner, LockSession};

/// Most locked ranges per file.
const MAX_RANGES: usize = 65_536;
/// How often a waiter checks for cancellation and retries the mirror. Neither of them wakes it.
const POLL: Duration = Duration::from_millis(10);
/// FUSE reports the last close of a file after close(2) has returned. A lock whose handle may be closing gets this long
/// to go away before it counts as a conflict.
const RELEASE_DELAY: Duration = Duration::from_millis(50);

/// A second lock table that [`LocalLocks`] must agree with: the one that Linux keeps for a mount that does not forward
/// its locks.
pub trait LockMirror: Send + Sync {
    /// Takes the lock without waiting. Fails with [`Error::Conflict`] if it is held there.
    fn try_lock(&self, file: FileId, lock: &FileLock) -> Result<()>;

    /// Releases a range. `is_last` means that the owner holds nothing on the file afterwards.
    fn unlock(&self, file: FileId, range: &FileLock, is_last: bool);

    /// Returns a conflicting lock, if there is one.
    fn test(&self, file: FileId, lock: &FileLock) -> Result<Option<FileLock>>;
}

/// An in-memory lock table, shared by all mounts of a file system.
#[derive(Default)]
pub struct LocalLocks {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    files: HashMap<FileId, LockedFile>,
    /// Blocked requests, for deadlock detection.
    waiting: Vec<(FileId, FileLock)>,
    mirror: Option<Arc<dyn LockMirror>>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct LockedFile {
    locks: FileLocks,
    holders: Vec<Holder>,
}

/// An owner, and a handle through which it has taken a lock.
#[derive(Clone, Serialize, Deserialize)]
struct Holder {
    owner: LockOwner,
    handle: Handle,
    /// A descriptor of the handle has been closed, perhaps the last one.
    may_be_closing: bool,
}

/// All locks of a table. The next release reads this, after a restart.
#[derive(Serialize, Deserialize)]
pub struct SavedLocks(Vec<(FileId, LockedFile)>);

impl LocalLocks {
    /// Returns the locks, for [`LocalLocks::restore`] in another process.
    pub fn save(&self) -> SavedLocks {
        SavedLocks(self.state.lock().files.clone().into_iter().collect())
    }

    /// Adds locks that the mirror holds already.
    pub fn restore(&self, saved: &SavedLocks) {
        self.state.lock().files.extend(saved.0.iter().cloned());
    }

    /// Sets the mirror for locks that are taken from now on.
    pub fn set_mirror(&self, mirror: Option<Arc<dyn LockMirror>>) {
        self.state.lock().mirror = mirror;
    }

    /// Implements [`FileSystem::test_lock`](super::FileSystem::test_lock).
    pub fn test(&self, file: FileId, request: &LockRequest) -> Result<Option<LockFound>> {
        let (state, lock) = (self.state.lock(), file_lock(request));
        let found = match (state.files.get(&file).and_then(|locked| locked.locks.first_blocker(&lock)), &state.mirror) {
            (None, Some(mirror)) => mirror.test(file, &lock)?,
            (found, _) => found,
        };
        Ok(found.map(|lock| LockFound { lock, is_here: true }))
    }

    /// Implements [`FileSystem::lock`](super::FileSystem::lock).
    pub fn lock(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        request: &LockRequest,
        wait: bool,
    ) -> Result<()> {
        let (mut state, lock) = (self.state.lock(), file_lock(request));
        let deadline = Instant::now() + RELEASE_DELAY;
        loop {
            match state.try_lock(file, handle, &lock) {
                Err(Error::Conflict) => {}
                result => {
                    // Replacing an exclusive lock with a shared one can unblock others.
                    self.changed.notify_all();
                    return result;
                }
            }
            // As in Linux, converting a flock(2) lock releases the old one first.
            if lock.owner.flock && state.unlock(file, &lock) {
                self.changed.notify_all();
            }
            if !wait && (Instant::now() >= deadline || !state.has_closing_blocker(file, &lock)) {
                return Err(Error::Conflict);
            }
            if wait && !lock.owner.flock && state.would_deadlock(file, &lock) {
                return Err(Error::Deadlock);
            }
            if wait && ctx.cancel.is_some_and(|token| token.is_cancelled()) {
                return Err(Error::Interrupted);
            }
            state.waiting.extend(wait.then_some((file, lock)));
            self.changed.wait_for(&mut state, POLL);
            if let Some(at) = state.waiting.iter().position(|other| wait && *other == (file, lock)) {
                state.waiting.swap_remove(at);
            }
        }
    }

    /// Returns whether any lock is held on a file.
    pub fn has_locks(&self, file: FileId) -> bool {
        self.state.lock().files.contains_key(&file)
    }

    /// Returns the locks that are held in a zone, each with a handle that it was taken through.
    pub(crate) fn held_in(&self, zone: ZoneIndex) -> Vec<(FileId, Handle, LockRequest)> {
        let (state, mut found) = (self.state.lock(), Vec::new());
        for (file, locked) in state.files.iter().filter(|(file, _)| file.zone() == zone) {
            for &FileLock { owner, pid, exclusive, start, end } in &locked.locks.held {
                let request = LockRequest { owner: owner.owner, flock: owner.flock, pid, exclusive, start, end };
                let holder = locked.holders.iter().rfind(|holder| holder.owner == owner);
                found.extend(holder.map(|holder| (*file, holder.handle, request)));
            }
        }
        found
    }

    /// Implements [`FileSystem::unlock`](super::FileSystem::unlock).
    pub fn unlock(&self, file: FileId, request: &LockRequest) {
        if self.state.lock().unlock(file, &file_lock(request)) {
            self.changed.notify_all();
        }
    }

    /// The locking part of [`FileSystem::flush`](super::FileSystem::flush).
    pub fn flush(&self, file: FileId, handle: Handle, owner: u64) {
        let mut state = self.state.lock();
        let Some(locked) = state.files.get_mut(&file) else { return };
        locked.holders.iter_mut().for_each(|holder| holder.may_be_closing |= holder.handle == handle);
        if state.unlock(file, &whole_file(lock_owner(owner, false))) {
            self.changed.notify_all();
        }
    }

    /// The locking part of [`FileSystem::release`](super::FileSystem::release).
    pub fn release(&self, file: FileId, handle: Handle) {
        let mut state = self.state.lock();
        let Some(locked) = state.files.get(&file) else { return };
        let holders = locked.holders.iter().filter(|holder| holder.handle == handle);
        for owner in holders.map(|holder| holder.owner).collect::<Vec<_>>() {
            state.unlock(file, &whole_file(owner));
        }
        self.changed.notify_all();
    }
}

impl State {
    fn blockers<'a>(&'a self, file: FileId, lock: &'a FileLock) -> impl Iterator<Item = LockOwner> {
        self.files.get(&file).into_iter().flat_map(|locked| locked.locks.blockers(lock)).map(|held| held.owner)
    }

    fn try_lock(&mut self, file: FileId, handle: Handle, lock: &FileLock) -> Result<()> {
        if self.blockers(file, lock).next().is_some() {
            return Err(Error::Conflict);
        }
        if self.files.get(&file).is_some_and(|locked| locked.locks.held.len() >= MAX_RANGES) {
            return Err(Error::NoLocks);
        }
        if let Some(mirror) = &self.mirror {
            mirror.try_lock(file, lock)?;
        }
        let locked = self.files.entry(file).or_default();
        locked.locks.set(*lock);
        locked.holders.retain(|holder| (holder.owner, holder.handle) != (lock.owner, handle));
        locked.holders.push(Holder { owner: lock.owner, handle, may_be_closing: false });
        Ok(())
    }

    /// Returns whether the owner held anything on the file.
    fn unlock(&mut self, file: FileId, range: &FileLock) -> bool {
        let Some(locked) = self.files.get_mut(&file).filter(|locked| locked.locks.has(&range.owner)) else {
            return false;
        };
        locked.locks.clear(range);
        let is_last = !locked.locks.has(&range.owner);
        locked.holders.retain(|holder| !is_last || holder.owner != range.owner);
        if locked.locks.is_empty() {
            self.files.remove(&file);
        }
        if let Some(mirror) = &self.mirror {
            mirror.unlock(file, range, is_last);
        }
        true
    }

    fn has_closing_blocker(&self, file: FileId, lock: &FileLock) -> bool {
        let holders = || self.files.get(&file).into_iter().flat_map(|locked| &locked.holders);
        self.blockers(file, lock).any(|owner| holders().any(|holder| holder.owner == owner && holder.may_be_closing))
    }

    /// Whether an owner that blocks `lock` waits, directly or through others, for the owner of `lock`.
    fn would_deadlock(&self, file: FileId, lock: &FileLock) -> bool {
        let (mut pending, mut seen): (Vec<_>, _) = (self.blockers(file, lock).collect(), HashSet::new());
        while let Some(owner) = pending.pop() {
            if owner == lock.owner {
                return true;
            }
            if seen.insert(owner) {
                let waits = self.waiting.iter().filter(|(_, wanted)| wanted.owner == owner);
                pending.extend(waits.flat_map(|(file, wanted)| self.blockers(*file, wanted)));
            }
        }
        false
    }
}

fn lock_owner(owner: u64, flock: bool) -> LockOwner {
    LockOwner { session: LockSession { member: 0, number: 0 }, owner, flock }
}

fn file_lock(request: &LockRequest) -> FileLock {
    let LockRequest { owner, flock, pid, exclusive, start, end } = *request;
    FileLock { owner: lock_owner(owner, flock), pid, exclusive, start, end: end.min(LAST_BYTE) }
}

fn whole_file(owner: LockOwner) -> FileLock {
    FileLock { owner, pid: 0, exclusive: false, start: 0, end: LAST_BYTE }
}
