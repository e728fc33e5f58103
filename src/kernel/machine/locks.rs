//! Applies commands on zone-wide file locks.
//!
//! The state is in the `sys` table: each file's locks at `lock/<ino>`, all waiters at `lockwaits`, and each member's
//! last ended session at `lockend/<member>`. A waiter is granted its lock by the command that removes the conflict.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use crate::command::{Command, Outcome};
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::machine::txn::Txn;
use crate::model::{
    self, FileKind, FileLock, FileLocks, LAST_BYTE, LockChange, LockOwner, LockSession, LockWait, keys,
};
use crate::ports::metastore::{MetaRead, Table};

/// The prefix of the `sys` keys that hold the locks of files.
const LOCK_PREFIX: &str = "lock/";
/// The first key after all keys with [`LOCK_PREFIX`].
const LOCK_END: &str = "lock0";
/// The `sys` key of the list of all waiters.
const WAITS_KEY: &str = "lockwaits";

/// The maximum number of locks on one file.
const MAX_LOCKS_PER_FILE: usize = 1024;
/// The maximum number of waiters in a zone.
const MAX_WAITERS: usize = 1024;

/// Each waiter and the file that it waits for.
type Waits = Vec<(LockOwner, Ino)>;

/// The `sys` key of a file's locks.
pub fn lock_key(ino: Ino) -> String {
    format!("{LOCK_PREFIX}{ino}")
}

fn end_key(member: u64) -> String {
    format!("lockend/{member:016x}")
}

/// Returns the locks of a file.
pub fn locks_of(state: &dyn MetaRead, ino: Ino) -> Result<FileLocks> {
    match state.get(Table::Sys, &keys::sys(&lock_key(ino)))? {
        Some(bytes) => model::decode("locks", &bytes),
        None => Ok(FileLocks::default()),
    }
}

/// Returns whether a session has ended, which invalidates all its locks.
pub fn locks_ended(state: &dyn MetaRead, session: LockSession) -> Result<bool> {
    let ended: Option<u64> = match state.get(Table::Sys, &keys::sys(&end_key(session.member)))? {
        Some(bytes) => Some(model::decode("last ended lock session", &bytes)?),
        None => None,
    };
    Ok(ended.is_some_and(|ended| session.number <= ended))
}

/// Returns all sessions that hold or wait for a lock.
pub fn lock_sessions(state: &dyn MetaRead) -> Result<BTreeSet<LockSession>> {
    let mut found = BTreeSet::new();
    for (_, locks) in all_locks(state)? {
        found.extend(locks.owners().map(|owner| owner.session));
    }
    Ok(found)
}

fn all_locks(state: &dyn MetaRead) -> Result<Vec<(Ino, FileLocks)>> {
    let mut found = Vec::new();
    state.try_scan(Table::Sys, LOCK_PREFIX.as_bytes(), LOCK_END.as_bytes(), &mut |key, value| {
        let number = key.get(LOCK_PREFIX.len()..).and_then(|digits| std::str::from_utf8(digits).ok());
        if let Some(ino) = number.and_then(|digits| digits.parse().ok()) {
            found.push((Ino(ino), model::decode("locks", value)?));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

impl Txn<'_> {
    /// Runs a command only if the session's locks are still valid.
    pub(super) fn fenced(&mut self, session: LockSession, command: &Command) -> Result<Outcome> {
        if matches!(command, Command::Fenced { .. } | Command::Authored { .. }) {
            return Err(Error::Invalid);
        }
        if locks_ended(self, session)? { Err(Error::LockLost) } else { self.run(command) }
    }

    /// The outcome's count is 1 if the request was queued, or if a queued request was cancelled.
    pub(super) fn set_lock(&mut self, ino: Ino, lock: &FileLock, change: LockChange) -> Result<Outcome> {
        if lock.start > lock.end || lock.end > LAST_BYTE {
            return Err(Error::Invalid);
        }
        let session = lock.owner.session;
        let mut locks = locks_of(self, ino)?;
        let before = locks.clone();
        let waits = match change {
            LockChange::Try | LockChange::Wait(_) => {
                if locks_ended(self, session)? {
                    return Err(Error::LockLost);
                }
                if self.inode(ino)?.kind != FileKind::Regular {
                    return Err(Error::Invalid);
                }
                self.take(ino, &mut locks, lock, change)?
            }
            LockChange::Release => {
                locks.clear(lock);
                false
            }
            LockChange::Cancel(id) => {
                let waited = locks.is_waiting(session, id);
                locks.waits.retain(|wait| wait.id != id || wait.lock.owner.session != session);
                waited
            }
        };
        self.grant_and_store_locks(vec![(ino, before, locks)])?;
        Ok(Outcome { count: u64::from(waits), ..Outcome::default() })
    }

    /// Acquires the lock or queues the request. Returns whether it was queued.
    fn take(&mut self, ino: Ino, locks: &mut FileLocks, lock: &FileLock, change: LockChange) -> Result<bool> {
        if locks.blockers(lock).next().is_none() {
            locks.set(*lock);
            return if locks.held.len() > MAX_LOCKS_PER_FILE { Err(Error::NoLocks) } else { Ok(false) };
        }
        let LockChange::Wait(id) = change else { return Err(Error::Conflict) };
        if self.waits()?.len() >= MAX_WAITERS {
            return Err(Error::NoLocks);
        }
        if lock.owner.flock {
            // As in Linux, a flock conversion that has to wait first releases the old lock.
            locks.clear(lock);
        } else if self.would_deadlock(ino, locks, lock)? {
            return Err(Error::Deadlock);
        }
        locks.waits.push(LockWait { id, lock: *lock });
        Ok(true)
    }

    /// Returns whether the holders of the conflicting locks wait for this owner, directly or transitively.
    fn would_deadlock(&mut self, ino: Ino, locks: &FileLocks, lock: &FileLock) -> Result<bool> {
        let waits = self.waits()?;
        let (mut to_visit, mut seen) = (Vec::new(), Vec::new());
        to_visit.extend(locks.blockers(lock).map(|held| held.owner));
        while let Some(owner) = to_visit.pop() {
            if owner == lock.owner {
                return Ok(true);
            }
            if seen.contains(&owner) {
                continue;
            }
            seen.push(owner);
            for (_, other) in waits.iter().filter(|(waiting, _)| *waiting == owner) {
                let other_locks = if *other == ino { locks.clone() } else { locks_of(self, *other)? };
                for wait in other_locks.waits.iter().filter(|wait| wait.lock.owner == owner) {
                    to_visit.extend(other_locks.blockers(&wait.lock).map(|held| held.owner));
                }
            }
        }
        Ok(false)
    }

    /// Releases all locks of a member's sessions up to and including this one.
    pub(super) fn end_locks(&mut self, session: LockSession) -> Result<Outcome> {
        let is_ended =
            |owner: &LockOwner| owner.session.member == session.member && owner.session.number <= session.number;
        let mut changed = Vec::new();
        for (ino, before) in all_locks(self)? {
            let mut locks = before.clone();
            locks.held.retain(|held| !is_ended(&held.owner));
            locks.waits.retain(|wait| !is_ended(&wait.lock.owner));
            if locks != before {
                changed.push((ino, before, locks));
            }
        }
        let count = changed.len() as u64;
        self.grant_and_store_locks(changed)?;
        let key = keys::sys(&end_key(session.member));
        if session.number == u64::MAX {
            // The member has been removed permanently.
            self.delete(Table::Sys, key);
        } else if !locks_ended(self, session)? {
            self.put(Table::Sys, key, model::encode(&session.number)?);
        }
        Ok(Outcome { count, ..Outcome::default() })
    }

    fn waits(&self) -> Result<Waits> {
        match self.get(Table::Sys, &keys::sys(WAITS_KEY))? {
            Some(bytes) => model::decode("lock waiters", &bytes),
            None => Ok(Waits::new()),
        }
    }

    /// Grants the requests that no longer conflict, then writes the changed locks and the list of waiters.
    fn grant_and_store_locks(&mut self, changed: Vec<(Ino, FileLocks, FileLocks)>) -> Result<()> {
        let old = self.waits()?;
        let mut waits = old.clone();
        for (ino, before, mut locks) in changed {
            locks.grant();
            waits.retain(|(_, other)| *other != ino);
            waits.extend(locks.waits.iter().map(|wait| (wait.lock.owner, ino)));
            let key = keys::sys(&lock_key(ino));
            match locks.is_empty() {
                _ if locks == before => {}
                true => self.delete(Table::Sys, key),
                false => self.put(Table::Sys, key, model::encode(&locks)?),
            }
        }
        match waits.is_empty() {
            _ if waits == old => {}
            true => self.delete(Table::Sys, keys::sys(WAITS_KEY)),
            false => self.put(Table::Sys, keys::sys(WAITS_KEY), model::encode(&waits)?),
        }
        Ok(())
    }
}
