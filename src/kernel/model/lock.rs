//! Zone-wide file locks, stored at `lock/<ino>` in the `sys` table, and the pure rules for how they interact.

use serde::{Deserialize, Serialize};

/// The last byte that a lock can cover, as in Linux.
pub const LAST_BYTE: u64 = i64::MAX as u64;

/// Identifies a set of locks that a member holds and loses together. A member starts a new session after a restart or
/// after losing its locks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct LockSession {
    /// The member's id.
    pub member: u64,
    /// Increases with each new session of the member.
    pub number: u64,
}

/// The holder of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct LockOwner {
    /// The session that the lock belongs to.
    pub session: LockSession,
    /// Linux's lock owner id on the member: a process for fcntl locks, or an open file for flock and OFD locks.
    pub owner: u64,
    /// Whether this is a flock(2) lock. Those never conflict with fcntl(2) locks.
    pub flock: bool,
}

/// A lock that is held or requested.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileLock {
    /// The lock's owner.
    pub owner: LockOwner,
    /// The process id on the owner's node.
    pub pid: u32,
    /// Whether the lock is exclusive (write) or shared (read).
    pub exclusive: bool,
    /// The first byte of the range.
    pub start: u64,
    /// The last byte of the range, inclusive.
    pub end: u64,
}

/// An operation on a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LockChange {
    /// Acquire the lock, or fail on a conflict.
    Try,
    /// Acquire the lock, or queue for it under this id, which is unique within the session.
    Wait(u64),
    /// Unlock the range.
    Release,
    /// Remove the waiter with this id from the queue, unless the lock has already been granted.
    Cancel(u64),
}

/// A queued lock request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockWait {
    /// The waiter's id.
    pub id: u64,
    /// The requested lock.
    pub lock: FileLock,
}

/// All locks of one file.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FileLocks {
    /// The granted locks. No two conflict, and no two of one owner overlap.
    pub held: Vec<FileLock>,
    /// The queued requests, oldest first.
    pub waits: Vec<LockWait>,
}

impl FileLock {
    fn overlaps(&self, other: &FileLock) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    /// Returns whether the two locks cannot be held at the same time.
    fn conflicts(&self, other: &FileLock) -> bool {
        self.owner != other.owner
            && self.owner.flock == other.owner.flock
            && (self.exclusive || other.exclusive)
            && self.overlaps(other)
    }
}

impl FileLocks {
    /// Returns the held locks that conflict with `wanted`.
    pub(crate) fn blockers<'a>(&'a self, wanted: &'a FileLock) -> impl Iterator<Item = &'a FileLock> {
        self.held.iter().filter(move |held| held.conflicts(wanted))
    }

    /// The conflicting lock that F_GETLK reports. Linux searches owner by owner, oldest first, and each owner's
    /// locks by offset. `held` is replicated state, so it is searched in that order instead of being kept in it.
    pub fn first_blocker(&self, wanted: &FileLock) -> Option<FileLock> {
        let age = |lock: &FileLock| self.held.iter().position(|held| held.owner == lock.owner);
        self.blockers(wanted).min_by_key(|lock| (age(lock), lock.start)).copied()
    }

    /// Sets a lock, replacing the owner's locks in that range and merging it with adjacent locks of the same type.
    pub fn set(&mut self, mut lock: FileLock) {
        self.clear(&lock);
        self.held.retain(|held| {
            let near = held.start <= lock.end.saturating_add(1) && lock.start <= held.end.saturating_add(1);
            let joins = held.owner == lock.owner && held.exclusive == lock.exclusive && near;
            if joins {
                lock.start = lock.start.min(held.start);
                lock.end = lock.end.max(held.end);
            }
            !joins
        });
        self.held.push(lock);
    }

    /// Unlocks the range of `lock` for its owner.
    pub fn clear(&mut self, lock: &FileLock) {
        let mut rest = Vec::with_capacity(self.held.len() + 1);
        for held in self.held.drain(..) {
            if held.owner != lock.owner || !held.overlaps(lock) {
                rest.push(held);
                continue;
            }
            if let Some(end) = lock.start.checked_sub(1).filter(|end| *end >= held.start) {
                rest.push(FileLock { end, ..held });
            }
            if let Some(start) = lock.end.checked_add(1).filter(|start| *start <= held.end) {
                rest.push(FileLock { start, ..held });
            }
        }
        self.held = rest;
    }

    /// Grants, in queue order, every request that no longer conflicts. Returns the granted requests.
    pub(crate) fn grant(&mut self) -> Vec<LockWait> {
        let mut granted = Vec::new();
        for wait in std::mem::take(&mut self.waits) {
            if self.blockers(&wait.lock).next().is_none() {
                self.set(wait.lock);
                granted.push(wait);
            } else {
                self.waits.push(wait);
            }
        }
        granted
    }

    /// Returns whether the request with this session and id is queued.
    pub(crate) fn is_waiting(&self, session: LockSession, id: u64) -> bool {
        self.waits.iter().any(|wait| wait.id == id && wait.lock.owner.session == session)
    }

    /// Returns whether the owner holds or waits for any lock.
    pub fn has(&self, owner: &LockOwner) -> bool {
        self.owners().any(|other| other == owner)
    }

    /// Returns the owners of all held and queued locks, possibly with duplicates.
    pub(crate) fn owners(&self) -> impl Iterator<Item = &LockOwner> {
        self.held.iter().map(|held| &held.owner).chain(self.waits.iter().map(|wait| &wait.lock.owner))
    }

    /// Returns whether there are no held or queued locks.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty() && self.waits.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(owner: u64, exclusive: bool, start: u64, end: u64) -> FileLock {
        let session = LockSession { member: 1, number: 1 };
        FileLock { owner: LockOwner { session, owner, flock: false }, pid: 7, exclusive, start, end }
    }

    fn ranges(locks: &FileLocks) -> Vec<(u64, bool, u64, u64)> {
        let mut all: Vec<_> =
            locks.held.iter().map(|held| (held.owner.owner, held.exclusive, held.start, held.end)).collect();
        all.sort_unstable();
        all
    }

    #[test]
    fn an_owners_ranges_are_split_merged_and_converted() {
        let mut locks = FileLocks::default();
        locks.set(lock(1, false, 0, 99));
        locks.set(lock(1, true, 40, 59));
        assert_eq!(ranges(&locks), [(1, false, 0, 39), (1, false, 60, 99), (1, true, 40, 59)]);
        locks.set(lock(1, false, 40, 59));
        assert_eq!(ranges(&locks), [(1, false, 0, 99)]);
        locks.clear(&lock(1, false, 10, 19));
        locks.clear(&lock(2, false, 0, LAST_BYTE));
        assert_eq!(ranges(&locks), [(1, false, 0, 9), (1, false, 20, 99)]);
        locks.set(lock(1, false, 10, LAST_BYTE));
        assert_eq!(ranges(&locks), [(1, false, 0, LAST_BYTE)]);
        locks.clear(&lock(1, true, 0, LAST_BYTE));
        assert!(locks.is_empty());
    }

    #[test]
    fn waiters_are_granted_in_order_unless_they_conflict() {
        let mut locks = FileLocks::default();
        locks.set(lock(1, true, 0, 9));
        for (id, wanted) in [(1, lock(2, false, 0, 4)), (2, lock(3, true, 0, 9)), (3, lock(4, false, 5, 9))] {
            assert!(locks.blockers(&wanted).next().is_some());
            locks.waits.push(LockWait { id, lock: wanted });
        }
        assert!(locks.grant().is_empty());
        locks.clear(&lock(1, true, 0, 9));
        assert_eq!(locks.grant().iter().map(|wait| wait.id).collect::<Vec<_>>(), [1, 3]);
        assert!(locks.is_waiting(LockSession { member: 1, number: 1 }, 2));
        locks.clear(&lock(2, true, 0, 9));
        assert!(locks.grant().is_empty());
        locks.clear(&lock(4, true, 0, 9));
        assert_eq!(locks.grant().len(), 1);
        assert_eq!(ranges(&locks), [(3, true, 0, 9)]);
    }

    #[test]
    fn getlk_reports_the_oldest_owners_lowest_conflicting_lock() {
        let mut locks = FileLocks::default();
        for held in [lock(1, true, 40, 43), lock(2, true, 10, 13), lock(2, true, 30, 33), lock(1, false, 20, 23)] {
            locks.set(held);
        }
        let first = |wanted| locks.first_blocker(&wanted).map(|found| found.start);
        assert_eq!(first(lock(3, true, 0, LAST_BYTE)), Some(20));
        assert_eq!(first(lock(3, true, 0, 35)), Some(20));
        assert_eq!(first(lock(3, false, 0, LAST_BYTE)), Some(40));
        assert_eq!(first(lock(1, true, 0, LAST_BYTE)), Some(10));
        assert_eq!(first(lock(3, true, 44, LAST_BYTE)), None);
    }

    /// Compares random operations with a model that stores the lock state of each byte.
    #[test]
    fn ranges_match_a_per_byte_model() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut locks = FileLocks::default();
        let mut cells = [[None; 32]; 3];
        for _ in 0..20_000 {
            let (owner, start) = (rng.u64(..3) as usize, rng.u64(..32));
            let end = start + rng.u64(..32 - start);
            let exclusive = rng.u64(..2) == 0;
            let wanted = lock(owner as u64, exclusive, start, end);
            let span = start as usize..=end as usize;
            if rng.u64(..3) == 0 {
                locks.clear(&wanted);
                cells[owner][span].fill(None);
                continue;
            }
            let blocked = cells.iter().enumerate().any(|(other, cells)| {
                other != owner
                    && cells[span.clone()].iter().any(|cell: &Option<bool>| cell.is_some_and(|held| held || exclusive))
            });
            assert_eq!(locks.blockers(&wanted).next().is_some(), blocked);
            if !blocked {
                locks.set(wanted);
                cells[owner][span].fill(Some(exclusive));
            }
            let mut seen = [[None; 32]; 3];
            for held in &locks.held {
                let cells = &mut seen[held.owner.owner as usize][held.start as usize..=held.end as usize];
                assert!(cells.iter().all(Option::is_none), "overlap");
                cells.fill(Some(held.exclusive));
            }
            assert_eq!(seen, cells);
        }
    }
}
