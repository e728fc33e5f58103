//! [`SubtreeLocks`]: gives one thread the sole use of a directory tree, while it applies a patch in several commands.
//!
//! The locks are only in memory. After a crash, the patch is finished before the zone is served.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::command::{Command, HistoryOp};
use crate::error::{Error, Result};
use crate::ids::{Ino, SnapshotId};
use crate::machine::find_dentry;
use crate::ports::metastore::MetaRead;
use crate::ports::zone::Zone;
use crate::query::history::read;
use crate::query::names::names_of;
use crate::query::tree::{ancestors, includes};
use crate::util::{interrupt, progress};

/// How often a waiting thread checks whether it has been cancelled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of locks in all zones of this process.
static HELD_ANYWHERE: AtomicUsize = AtomicUsize::new(0);

/// Returns whether any zone has a locked tree, which spares most calls the search for their own zone's locks.
pub(crate) fn is_any_held() -> bool {
    HELD_ANYWHERE.load(Ordering::SeqCst) > 0
}

/// What a caller is about to read or change.
#[derive(Clone, Copy, Debug)]
pub enum Access {
    /// A file's content or attributes. Those of a locked tree's top can be read, so that its parent can be listed.
    File(Ino),
    /// A directory's entries.
    Entries(Ino),
    /// A directory and everything below it.
    Tree(Ino),
}

/// A lock that is held.
#[derive(Clone, Copy, Debug)]
pub struct HeldSubtree {
    /// The top directory of the tree.
    pub top: Ino,
    /// When the lock was taken.
    pub since: Instant,
    /// When its owner last made progress.
    pub advanced: Instant,
    owner: ThreadId,
    /// The snapshot that has the content which the owner is putting in place.
    source: Option<SnapshotId>,
}

/// The locked trees of one zone or branch. They never overlap.
#[derive(Default)]
pub struct SubtreeLocks {
    held: Mutex<Vec<HeldSubtree>>,
    /// The length of `held`, which every command reads.
    count: AtomicUsize,
    released: Condvar,
}

/// Holds a lock until it is dropped.
pub struct SubtreeGuard<'a> {
    locks: &'a SubtreeLocks,
    owner: ThreadId,
}

impl SubtreeLocks {
    /// Returns whether no tree is locked.
    pub fn is_empty(&self) -> bool {
        self.count.load(Ordering::SeqCst) == 0
    }

    /// Returns the locks that are held.
    pub(crate) fn held(&self) -> Vec<HeldSubtree> {
        self.held.lock().clone()
    }

    /// Locks a tree of `zone` for this thread, and keeps the snapshot `source` from being removed. A command that is
    /// being applied may still change the tree, so the caller has to propose one before it relies on what it reads.
    pub fn lock(&self, zone: &dyn Zone, top: Ino, source: Option<SnapshotId>) -> Result<SubtreeGuard<'_>> {
        let owner = thread::current().id();
        loop {
            let checked = self.held();
            if read(zone, |state| is_any_locked(state, &checked, Access::Tree(top)))? {
                self.wait()?;
                continue;
            }
            let mut held = self.held.lock();
            if held.iter().all(|lock| checked.iter().any(|known| known.top == lock.top)) {
                let now = Instant::now();
                held.push(HeldSubtree { top, since: now, advanced: now, owner, source });
                self.count.store(held.len(), Ordering::SeqCst);
                HELD_ANYWHERE.fetch_add(1, Ordering::SeqCst);
                return Ok(SubtreeGuard { locks: self, owner });
            }
        }
    }

    /// Returns whether another thread has locked what this one wants to use.
    pub fn is_locked(&self, zone: &dyn Zone, access: Access) -> Result<bool> {
        let others = self.of_others();
        Ok(!others.is_empty() && read(zone, |state| is_any_locked(state, &others, access))?)
    }

    /// Waits until no other thread has locked what this one wants to use.
    pub fn wait_for(&self, zone: &dyn Zone, access: Access) -> Result<()> {
        while self.is_locked(zone, access)? {
            self.wait()?;
        }
        Ok(())
    }

    /// Returns whether a command of this thread has to wait. A zone calls this under the lock that orders its commands.
    /// Fails with [`Error::Busy`] if the command would remove a snapshot that a lock's owner needs.
    pub fn delays(&self, state: &dyn MetaRead, command: &Command) -> Result<bool> {
        let others = self.of_others();
        let is_locked = |access| is_any_locked(state, &others, access);
        let is_any_inside = |inodes: &mut dyn Iterator<Item = Ino>| {
            inodes.map(|ino| is_locked(Access::Entries(ino))).find(|found| *found != Ok(false)).unwrap_or(Ok(false))
        };
        // The top must be neither removed while it is empty for a moment, nor moved away from a snapshot or quota.
        let names_locked_tree = |parent: Ino, name: &[u8]| -> Result<bool> {
            let seed = state.zone_info()?.ok_or(Error::NotFound)?.hash_seed;
            find_dentry(state, seed, parent, name)?.map_or(Ok(false), |(_, entry)| is_locked(Access::Tree(entry.ino)))
        };
        let is_indirectly_locked = match command.unfenced() {
            // These change nothing that a patch depends on.
            Command::Reap { .. } | Command::Relocate { .. } | Command::SetAtime { .. } => return Ok(false),
            Command::RemoveDir { parent, name, .. } => names_locked_tree(*parent, name)?,
            Command::Rename { parent, name, new_parent, new_name, .. } => {
                names_locked_tree(*parent, name)? || names_locked_tree(*new_parent, new_name)?
            }
            Command::History(op) => match (&**op, op.patch()) {
                (HistoryOp::RemoveSnapshot { id, .. }, _) if others.iter().any(|lock| lock.source == Some(*id)) => {
                    return Err(Error::Busy);
                }
                (HistoryOp::CreateSnapshot(new), _) => is_locked(Access::Tree(new.dir))?,
                (_, Some(patch)) => {
                    let parents = patch.unlink.iter().chain(&patch.link).map(|name| name.parent);
                    let mut trees =
                        patch.unlink.iter().map(|name| name.ino).chain(patch.snapshot.iter().map(|new| new.dir));
                    is_any_inside(&mut parents.chain(patch.inodes.iter().map(|inode| inode.ino)))?
                        || trees.try_fold(false, |found, ino| Ok::<_, Error>(found || is_locked(Access::Tree(ino))?))?
                }
                _ => false,
            },
            _ => false,
        };
        Ok(is_indirectly_locked || is_any_inside(&mut command.inodes().into_iter())?)
    }

    /// Waits for a moment, or until a lock is released. Fails if this thread's request has been cancelled.
    pub fn wait(&self) -> Result<()> {
        let mut held = self.held.lock();
        if !held.is_empty() {
            self.released.wait_for(&mut held, POLL_INTERVAL);
        }
        drop(held);
        if interrupt::is_cancelled() { Err(Error::Interrupted) } else { progress::check() }
    }

    /// Returns the locks that bind this thread. An owner never waits, since two trees can share a hard link.
    fn of_others(&self) -> Vec<HeldSubtree> {
        if self.is_empty() {
            return Vec::new();
        }
        let held = self.held();
        let this = thread::current().id();
        if held.iter().any(|lock| lock.owner == this) { Vec::new() } else { held }
    }
}

impl SubtreeGuard<'_> {
    /// Records that the owner has made progress.
    pub(crate) fn advance(&self) {
        let mut held = self.locks.held.lock();
        held.iter_mut().filter(|lock| lock.owner == self.owner).for_each(|lock| lock.advanced = Instant::now());
    }
}

impl Drop for SubtreeGuard<'_> {
    fn drop(&mut self) {
        let mut held = self.locks.held.lock();
        held.retain(|lock| lock.owner != self.owner);
        self.locks.count.store(held.len(), Ordering::SeqCst);
        HELD_ANYWHERE.fetch_sub(1, Ordering::SeqCst);
        self.locks.released.notify_all();
    }
}

fn is_any_locked(state: &dyn MetaRead, locks: &[HeldSubtree], access: Access) -> Result<bool> {
    for &HeldSubtree { top, .. } in locks {
        let is_locked = match access {
            Access::File(ino) => ino != top && is_within(state, ino, top)?,
            Access::Entries(dir) => is_within(state, dir, top)?,
            Access::Tree(dir) => is_within(state, dir, top)? || includes(ancestors(state, top), dir)?,
        };
        if is_locked {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether a file is `top`, or has a name below it.
fn is_within(state: &dyn MetaRead, ino: Ino, top: Ino) -> Result<bool> {
    match state.inode(ino)? {
        None => return Ok(false),
        Some(inode) if inode.is_dir() => return includes(ancestors(state, ino), top),
        Some(_) => {}
    }
    for name in names_of(state, ino)? {
        if includes(ancestors(state, name.parent), top)? {
            return Ok(true);
        }
    }
    Ok(false)
}
