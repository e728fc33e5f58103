//! [`LocalZone`]: the kernel's [`Zone`] trait, implemented on the node's WAL.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nexus_kernel::model::{Dentry, Inode, Usage, ZoneInfo};
use nexus_kernel::ports::subtree_locks::SubtreeLocks;
use nexus_kernel::ports::zone::ZoneStats;
use nexus_kernel::{Command, Error, Ino, Lsn, MetaRead, Name, Outcome, Result, Timestamp, Zone};
use parking_lot::Mutex;

use super::config::Access;
use super::inner::Inner;
use super::threads::Threads;
use crate::replica::delete_without_history;

/// An unreplicated zone, whose commands are ordered by this node's WAL.
///
/// Dropping it without [`LocalZone::close`] is equivalent to a crash: acknowledged changes are in the WAL. It needs
/// exclusive use of its metastore and of its zone index in the WAL.
pub struct LocalZone {
    pub(super) inner: Arc<Inner>,
    pub(super) threads: Mutex<Option<Threads>>,
}

impl LocalZone {
    /// Atomically replaces a subtree with a zone. `decide` reads the state and returns the command that does so, while
    /// all other changes wait. Later changes to the subtree are rejected.
    pub fn replace_subtree(&self, decide: impl FnOnce() -> Result<(Command, super::Subtree)>) -> Result<Outcome> {
        self.inner.replace_subtree(decide)
    }

    /// Returns whether commands have to wait for longer than `timeout`: behind another command, or for a flush. It may
    /// take that long to find out.
    pub fn is_stalled(&self, timeout: Duration) -> bool {
        self.inner.backpressure.has_stalled_for(timeout) || self.inner.writer.try_lock_for(timeout).is_none()
    }

    /// The most disk space that the next checkpoint needs.
    pub fn checkpoint_bytes(&self) -> Result<u64> {
        let stored_bytes = self.inner.state.metastore.stats()?.stored_bytes;
        Ok(self.inner.state.view.read_recursive().pending_writes().commit_bytes(stored_bytes))
    }

    /// Whether the last checkpoint has failed for lack of disk space.
    pub fn lacks_room(&self) -> bool {
        self.inner.backpressure.is_stuck()
    }

    /// Leaves out the next `count` inode numbers. See [`crate::numbering`].
    pub fn skip_inos(&self, count: u64) {
        self.inner.next_ino.fetch_add(count.min(Ino::MAX.0), Ordering::Relaxed);
    }

    /// `crate::digest::digest` of the zone's state.
    pub fn digest(&self) -> Result<u128> {
        let mut digest = 0;
        self.inner.state.read(&mut |state| {
            digest = crate::digest::digest(state)?;
            Ok(())
        })?;
        Ok(digest)
    }
}

impl Zone for LocalZone {
    fn propose(&self, command: &Command) -> Result<Outcome> {
        match self.inner.propose(command) {
            Err(Error::NoSpace) => delete_without_history(self, command, &|| self.inner.propose_regardless(command)),
            proposed => proposed,
        }
    }

    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.inner.state.read(read)
    }

    fn read_fixed(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        // A zone that cannot flush can still be read.
        let _ = self.inner.checkpoint();
        self.inner.state.read_fixed(read)
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        self.inner.state.inode(ino)
    }

    fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
        self.inner.state.lookup(parent, name)
    }

    fn sync(&self) -> Result<()> {
        self.inner.sync()
    }

    fn gc_barrier(&self) -> Result<()> {
        self.inner.settle()
    }

    fn subtree_locks(&self) -> Option<&SubtreeLocks> {
        Some(&self.inner.subtree_locks)
    }

    fn checkpoint(&self) -> Result<()> {
        self.inner.checkpoint()
    }

    fn release_space(&self) -> Result<()> {
        if self.inner.config.access == Access::ReadOnly {
            return Ok(());
        }
        self.inner.make_room()
    }

    fn allocate_ino(&self) -> Result<Ino> {
        let ino = self.inner.next_ino.fetch_add(1, Ordering::Relaxed);
        if ino > Ino::MAX.0 { Err(Error::NoSpace) } else { Ok(Ino(ino)) }
    }

    fn now(&self) -> Timestamp {
        self.inner.now()
    }

    fn info(&self) -> ZoneInfo {
        self.inner.state.info()
    }

    fn usage(&self) -> Result<Usage> {
        Ok(self.inner.state.view.read_recursive().usage())
    }

    fn stats(&self) -> Result<ZoneStats> {
        let inner = &self.inner;
        let pending_bytes = {
            let view = inner.state.view.read_recursive();
            view.active.bytes() + view.frozen.as_ref().map_or(0, |frozen| frozen.bytes())
        };
        let log = inner.log.stats();
        let last = Lsn(inner.last.load(Ordering::Acquire));
        Ok(ZoneStats {
            last,
            durable: log.durable.min(last),
            checkpoint: Lsn(inner.checkpoint.load(Ordering::Acquire)).min(last),
            pending_bytes,
            log_bytes: log.bytes,
            metastore_bytes: inner.state.metastore.stats()?.stored_bytes,
        })
    }
}
