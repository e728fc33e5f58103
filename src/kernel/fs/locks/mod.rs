//! Operations on zone-wide file locks: acquiring and waiting, tracking locks per handle, and fencing after a lock is
//! lost.

mod offline;
mod releases;
mod returning;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::offline::OfflineLocks;
use self::releases::Releases;
use self::returning::Returns;
use super::NexusFs;
use crate::command::{Command, ReadSet};
use crate::error::{Error, Result};
use crate::ids::{FileId, Ino, ZoneIndex};
use crate::machine::{locks_ended, locks_of};
use crate::model::{FileLock, LAST_BYTE, LockChange, LockOwner, LockSession};
use crate::ports::lock_sessions::{LockSessions, LockSignal};
use crate::ports::zone::Zone;

/// How often a waiter checks that its session is still valid.
const SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A lock to acquire, release or test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockRequest {
    /// The client's id of the owning process or open file.
    pub owner: u64,
    /// Whether this is a flock(2) lock, as opposed to an fcntl(2) lock.
    pub flock: bool,
    /// The process id.
    pub pid: u32,
    /// Whether the lock is exclusive (write) or shared (read).
    pub exclusive: bool,
    /// The first byte of the range.
    pub start: u64,
    /// The last byte of the range, inclusive.
    pub end: u64,
}

impl LockRequest {
    fn of(&self, session: LockSession) -> FileLock {
        let owner = LockOwner { session, owner: self.owner, flock: self.flock };
        let LockRequest { pid, exclusive, start, end, .. } = *self;
        FileLock { owner, pid, exclusive, start, end: end.min(LAST_BYTE) }
    }

    fn whole(owner: u64, flock: bool) -> LockRequest {
        LockRequest { owner, flock, pid: 0, exclusive: false, start: 0, end: LAST_BYTE }
    }
}

/// A conflicting lock, as reported by F_GETLK.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockFound {
    /// The lock that is held.
    pub lock: FileLock,
    /// Whether a process on this node holds it, so that its pid is meaningful here.
    pub is_here: bool,
}

/// A cancellation token for a blocking lock request.
#[derive(Default, Debug)]
pub struct LockTicket {
    cancelled: AtomicBool,
    signal: Mutex<Option<Arc<LockSignal>>>,
}

impl LockTicket {
    /// Cancels the wait.
    pub fn cancel(&self) {
        self.cancelled.store(true, Ordering::Release);
        if let Some(signal) = &*self.signal.lock() {
            signal.notify();
        }
    }

    /// Returns whether the wait has been cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Acquire)
    }
}

/// The lock owners of each open file. This is a superset of the owners that really hold locks.
#[derive(Default)]
pub(super) struct HeldLocks {
    by_file: Mutex<HashMap<FileId, Vec<Held>>>,
    /// The number of tracked handles, readable without the mutex.
    count: AtomicUsize,
    releases: Releases,
    returns: Returns,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Held {
    handle: u64,
    session: LockSession,
    owners: Vec<(u64, bool)>,
    lost: bool,
}

impl HeldLocks {
    pub(super) fn save(&self) -> Vec<(FileId, Vec<Held>)> {
        self.by_file.lock().clone().into_iter().collect()
    }

    pub(super) fn restore(&self, saved: &[(FileId, Vec<Held>)]) {
        self.change(|by_file| by_file.extend(saved.iter().cloned()));
    }

    /// Returns the latest session in which this node may hold locks in a zone.
    pub(super) fn newest_in(&self, zone: ZoneIndex) -> Option<LockSession> {
        let by_file = self.by_file.lock();
        let held = by_file.iter().filter(|(file, _)| file.zone() == zone).flat_map(|(_, held)| held);
        held.filter(|held| !held.lost).map(|held| held.session).max()
    }

    fn change<T>(&self, change: impl FnOnce(&mut HashMap<FileId, Vec<Held>>) -> T) -> T {
        let mut by_file = self.by_file.lock();
        let changed = change(&mut by_file);
        self.count.store(by_file.values().map(Vec::len).sum(), Ordering::Release);
        changed
    }

    fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Records that an owner may hold a lock through a handle. Fails if the handle's locks have been lost.
    fn record(&self, file_id: FileId, handle: u64, owner: &LockOwner) -> Result<()> {
        self.change(|by_file| {
            let files = by_file.entry(file_id).or_default();
            let at = files.iter().position(|file| file.handle == handle).unwrap_or_else(|| {
                files.push(Held { handle, session: owner.session, owners: Vec::new(), lost: false });
                files.len() - 1
            });
            let Some(file) = files.get_mut(at) else { return Err(Error::LockLost) };
            file.lost |= file.session != owner.session;
            if file.lost {
                return Err(Error::LockLost);
            }
            let key = (owner.owner, owner.flock);
            if !file.owners.contains(&key) {
                file.owners.push(key);
            }
            Ok(())
        })
    }

    /// Returns the sessions in which an owner may hold locks on a file.
    fn sessions_of(&self, file_id: FileId, key: (u64, bool)) -> Vec<LockSession> {
        if self.is_empty() {
            return Vec::new();
        }
        let by_file = self.by_file.lock();
        let files = by_file.get(&file_id).into_iter().flatten();
        let mut found: Vec<_> =
            files.filter(|file| !file.lost && file.owners.contains(&key)).map(|file| file.session).collect();
        found.sort_unstable();
        found.dedup();
        found
    }

    /// Records that the owner no longer holds locks on the file.
    fn drop_owner(&self, file_id: FileId, owner: &LockOwner) {
        self.change(|by_file| {
            let Some(files) = by_file.get_mut(&file_id) else { return };
            for file in files.iter_mut().filter(|file| file.session == owner.session) {
                file.owners.retain(|key| *key != (owner.owner, owner.flock));
            }
            files.retain(|file| file.lost || !file.owners.is_empty());
            if files.is_empty() {
                by_file.remove(&file_id);
            }
        });
    }

    /// Removes a handle and returns the owners that may still hold locks through it.
    fn close(&self, file_id: FileId, handle: u64) -> Vec<LockOwner> {
        if self.is_empty() {
            return Vec::new();
        }
        self.change(|by_file| {
            let Some(files) = by_file.get_mut(&file_id) else { return Vec::new() };
            let file = files.extract_if(.., |file| file.handle == handle).last();
            if files.is_empty() {
                by_file.remove(&file_id);
            }
            let Some(Held { session, owners, lost: false, .. }) = file else { return Vec::new() };
            owners.into_iter().map(|(owner, flock)| LockOwner { session, owner, flock }).collect()
        })
    }

    /// Marks all locks of a session as lost.
    fn lose(&self, session: LockSession) {
        self.change(|by_file| {
            let files = by_file.values_mut().flatten();
            files.filter(|file| file.session == session).for_each(|file| file.lost = true);
        });
    }

    /// Marks a handle as having lost a lock. The zone keeps its other locks until it is closed.
    fn lose_handle(&self, file_id: FileId, handle: u64, session: LockSession) {
        let lost = Held { handle, session, owners: Vec::new(), lost: true };
        self.change(|by_file| by_file.entry(file_id).or_default().insert(0, lost));
    }

    /// Stops tracking the locks for which `is_meant` holds, without marking them as lost.
    fn forget(&self, mut is_meant: impl FnMut(FileId, &Held) -> bool) {
        self.change(|by_file| {
            by_file.retain(|file_id, files| {
                files.retain(|held| held.lost || !is_meant(*file_id, held));
                !files.is_empty()
            });
        });
    }

    /// Returns the latest session in which this node may hold locks on a file.
    fn newest(&self, file_id: FileId) -> Option<LockSession> {
        if self.is_empty() {
            return None;
        }
        let by_file = self.by_file.lock();
        by_file.get(&file_id).into_iter().flatten().filter(|file| !file.lost).map(|file| file.session).max()
    }

    /// Returns the session of a handle's locks. Fails if they have been lost.
    fn session(&self, file_id: FileId, handle: u64) -> Result<Option<LockSession>> {
        if self.is_empty() {
            return Ok(None);
        }
        let by_file = self.by_file.lock();
        let file = by_file.get(&file_id).into_iter().flatten().find(|file| file.handle == handle);
        match file {
            Some(file) if file.lost => Err(Error::LockLost),
            Some(file) => Ok(Some(file.session)),
            None => Ok(None),
        }
    }
}

/// A fencing token: makes a change to a file conditional on this node's locks on it being valid.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fence(Option<LockSession>);

impl Fence {
    /// Returns whether this node holds locks on the file.
    pub(super) fn is_held(self) -> bool {
        self.0.is_some()
    }

    /// Wraps a command in the fence, if there is one.
    pub(super) fn guard(self, command: Command) -> Command {
        match self.0 {
            Some(session) => Command::Fenced { session, command: Box::new(command) },
            None => command,
        }
    }
}

fn sessions(zone: &dyn Zone) -> Result<&dyn LockSessions> {
    zone.locks().ok_or(Error::NotSupported)
}

impl NexusFs {
    /// Moves locks between a zone and the local table, as this member goes offline and returns.
    pub fn offline_locks(&self) -> OfflineLocks<'_> {
        OfflineLocks(self)
    }

    /// Acquires a zone-wide lock. On a conflict, blocks until the lock is granted or `wait` is cancelled. Without
    /// `wait`, a conflict fails with [`Error::Conflict`].
    pub(super) fn lock(
        &self,
        file_id: FileId,
        handle: u64,
        request: &LockRequest,
        wait: Option<&LockTicket>,
    ) -> Result<()> {
        let (zone, ino) = self.router.resolve(file_id)?;
        let sessions = sessions(&*zone)?;
        let lock = request.of(sessions.begin()?);
        self.held.record(file_id, handle, &lock.owner)?;
        let taken = match wait {
            None => self.try_lock(&*zone, file_id, lock),
            Some(ticket) => self.wait_for_lock(&*zone, ino, lock, ticket),
        };
        match taken {
            // Record the owner again: another thread may have seen no locks and removed it.
            Ok(()) => self.held.record(file_id, handle, &lock.owner),
            Err(error) => {
                self.forget_if_unlocked(&*zone, file_id, &lock.owner);
                Err(error)
            }
        }
    }

    fn try_lock(&self, zone: &dyn Zone, file_id: FileId, lock: FileLock) -> Result<()> {
        let try_once = || self.change_lock(zone, file_id.ino(), lock, LockChange::Try).map(drop);
        let seen = self.held.releases.ended();
        let tried = try_once();
        if tried != Err(Error::Conflict) {
            return tried;
        }
        let mut is_own = false;
        zone.read(&mut |state| {
            let locks = locks_of(state, file_id.ino())?;
            is_own = locks.blockers(&lock).next().is_none_or(|other| other.owner.session == lock.owner.session);
            Ok(())
        })?;
        if is_own && self.held.releases.wait_for_release(file_id, seen) { try_once() } else { tried }
    }

    /// Unlocks a range.
    pub(super) fn unlock(&self, file_id: FileId, request: &LockRequest) -> Result<()> {
        let sessions = self.held.sessions_of(file_id, (request.owner, request.flock));
        if sessions.is_empty() {
            return Ok(());
        }
        let (zone, ino) = self.router.resolve(file_id)?;
        for session in sessions {
            let lock = request.of(session);
            match self.change_lock(&*zone, ino, lock, LockChange::Release) {
                Err(_) if zone.is_offline() => return Ok(()),
                released => released?,
            };
            self.forget_if_unlocked(&*zone, file_id, &lock.owner);
        }
        Ok(())
    }

    /// Releases a process's fcntl(2) locks on a file, as required when it closes any descriptor of that file.
    pub(super) fn unlock_closed(&self, file_id: FileId, owner: u64) -> Result<()> {
        self.unlock(file_id, &LockRequest::whole(owner, false))
    }

    /// Returns whether processes on this node may hold locks on a file.
    pub(super) fn has_locks(&self, file_id: FileId) -> bool {
        self.held.newest(file_id).is_some()
    }

    /// Returns the lock that conflicts with a request, for F_GETLK.
    pub(super) fn test_lock(&self, file_id: FileId, request: &LockRequest) -> Result<Option<LockFound>> {
        let (zone, ino) = self.router.resolve(file_id)?;
        let session = sessions(&*zone)?.begin()?;
        zone.try_read_barrier(ReadSet::Anything)?;
        let (wanted, mut found) = (request.of(session), None);
        zone.read(&mut |state| {
            found = locks_of(state, ino)?.first_blocker(&wanted);
            Ok(())
        })?;
        Ok(found.map(|lock| LockFound { lock, is_here: lock.owner.session == session }))
    }

    /// Releases the remaining locks of a released handle. They belong to the open file (flock or OFD), because process
    /// locks were released when the descriptors were closed.
    pub(super) fn unlock_released(&self, file_id: FileId, handle: u64) {
        if self.held.is_empty() {
            return;
        }
        let _release = self.held.releases.begin(file_id);
        for owner in self.held.close(file_id, handle) {
            let lock = LockRequest::whole(owner.owner, owner.flock).of(owner.session);
            let zone = self.router.zone(file_id.zone());
            let released =
                zone.and_then(|zone| self.change_lock(&*zone, file_id.ino(), lock, LockChange::Release).map(drop));
            if let Err(error) = released {
                tracing::warn!("cannot release a lock on inode {}, so it is treated as lost: {error}", file_id.ino());
            }
        }
    }

    /// Fails if locks taken through a handle have been lost. The handle must then no longer be used.
    pub(super) fn check_locks(&self, file_id: FileId, handle: u64) -> Result<()> {
        self.held.returns.await_locks(file_id)?;
        let Some(session) = self.held.session(file_id, handle)? else { return Ok(()) };
        let zone = self.router.zone(file_id.zone())?;
        if zone.is_offline() || sessions(&*zone)?.is_valid(session) {
            return Ok(());
        }
        self.lost(&*zone, session);
        Err(Error::LockLost)
    }

    /// Returns the fence for changes to a file. Checking the lease here is not enough, because any amount of time can
    /// pass before a command is applied. The state machine checks the fence at that point.
    pub(super) fn fence(&self, file_id: FileId) -> Fence {
        Fence(self.held.newest(file_id))
    }

    /// Passes a result through, and marks the session as lost if the fence rejected the change.
    pub(super) fn fenced<T>(&self, zone: &dyn Zone, fence: Fence, changed: Result<T>) -> Result<T> {
        if let (Err(Error::LockLost), Some(session)) = (&changed, fence.0) {
            self.lost(zone, session);
        }
        changed
    }

    fn lost(&self, zone: &dyn Zone, session: LockSession) {
        if let Some(sessions) = zone.locks() {
            sessions.abandon(session);
        }
        match zone.is_offline() {
            true => self.held.forget(|_, held| held.session == session),
            false => self.held.lose(session),
        }
    }

    /// Stops tracking an owner that holds no locks on the file.
    fn forget_if_unlocked(&self, zone: &dyn Zone, file_id: FileId, owner: &LockOwner) {
        let mut has = true;
        let read = zone.read(&mut |state| {
            has = locks_of(state, file_id.ino())?.has(owner);
            Ok(())
        });
        if read.is_ok() && !has {
            self.held.drop_owner(file_id, owner);
        }
    }

    /// Proposes a lock change and returns whether the request is, or was, queued. If the outcome is unknown, the whole
    /// session is abandoned so that no lock is leaked.
    fn change_lock(&self, zone: &dyn Zone, ino: Ino, lock: FileLock, change: LockChange) -> Result<bool> {
        // Flush all files, because a lock may protect other files than its own. Taking a shared lock may downgrade an
        // exclusive one, so it counts as a release.
        if let Some(behind) = zone.write_behind().filter(|_| change == LockChange::Release || !lock.exclusive) {
            // Lost writes are reported to the handles that made them.
            let _ = behind.flush_all();
        }
        let changed = zone.propose(&Command::SetLock { ino, lock, change });
        if changed.as_ref().is_err_and(|error| error.is_indeterminate() || *error == Error::LockLost) {
            self.lost(zone, lock.owner.session);
        }
        Ok(changed?.count == 1)
    }

    fn wait_for_lock(&self, zone: &dyn Zone, ino: Ino, lock: FileLock, ticket: &LockTicket) -> Result<()> {
        let (sessions, session) = (sessions(zone)?, lock.owner.session);
        let signal = sessions.signal();
        *ticket.signal.lock() = Some(signal.clone());
        let id = self.next_handle.fetch_add(1, Ordering::Relaxed);
        if !self.change_lock(zone, ino, lock, LockChange::Wait(id))? {
            return Ok(());
        }
        loop {
            let seen = signal.count();
            let (mut waits, mut ended) = (true, false);
            zone.read(&mut |state| {
                waits = locks_of(state, ino)?.is_waiting(session, id);
                ended = locks_ended(state, session)?;
                Ok(())
            })?;
            if ended || !sessions.is_valid(session) {
                self.lost(zone, session);
                return Err(Error::LockLost);
            }
            if !waits {
                return Ok(());
            }
            if ticket.is_cancelled() {
                // The lock may have been granted just before the cancellation.
                let cancelled = self.change_lock(zone, ino, lock, LockChange::Cancel(id))?;
                return if cancelled { Err(Error::Interrupted) } else { Ok(()) };
            }
            signal.wait(seen, SESSION_CHECK_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileId = FileId(7);

    fn owner(number: u64, owner: u64, flock: bool) -> LockOwner {
        LockOwner { session: LockSession { member: 1, number }, owner, flock }
    }

    #[test]
    fn an_owner_is_tracked_on_every_handle_that_it_used() {
        let held = HeldLocks::default();
        held.record(FILE, 1, &owner(5, 10, false)).unwrap();
        held.record(FILE, 2, &owner(5, 10, false)).unwrap();
        held.record(FILE, 2, &owner(5, 20, true)).unwrap();
        assert_eq!(held.sessions_of(FILE, (10, false)), [owner(5, 10, false).session]);
        assert!(held.sessions_of(FILE, (10, true)).is_empty());
        held.drop_owner(FILE, &owner(5, 10, false));
        assert_eq!(held.session(FILE, 1), Ok(None));
        assert_eq!(held.close(FILE, 2), [owner(5, 20, true)]);
        assert!(held.is_empty() && held.close(FILE, 2).is_empty());
    }

    #[test]
    fn lost_locks_stay_lost_until_the_handle_is_released() {
        let held = HeldLocks::default();
        held.record(FILE, 1, &owner(5, 10, false)).unwrap();
        held.record(FILE, 2, &owner(6, 10, false)).unwrap();
        held.lose(owner(5, 10, false).session);
        assert_eq!(held.session(FILE, 1), Err(Error::LockLost));
        assert_eq!(held.session(FILE, 2), Ok(Some(owner(6, 0, false).session)));
        assert_eq!(held.newest(FILE), Some(owner(6, 0, false).session));
        assert_eq!(held.record(FILE, 1, &owner(6, 10, false)), Err(Error::LockLost));
        assert_eq!(
            held.record(FILE, 2, &owner(7, 10, false)),
            Err(Error::LockLost),
            "the handle had a lock from an earlier session"
        );
        assert!(held.sessions_of(FILE, (10, false)).is_empty(), "there is nothing to release");
        assert!(held.close(FILE, 1).is_empty() && held.close(FILE, 2).is_empty());
        assert!(held.is_empty());
    }
}
