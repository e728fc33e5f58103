//! Metadata checkpoints: freezes the memtable and writes it to the metastore, with backpressure on further entries.

use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::ports::metastore::{MetaSnapshot, SpaceClaim};
use nexus_kernel::{Error, Result};
use tokio::sync::Notify;

use super::Replica;
use super::applied_state::{AppliedState, read_applied_state};
use super::flush_state::FlushGuard;
use crate::backup::Changes;

/// How often an apply that is stalled behind a flush checks again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Replica {
    /// The position that the metastore has reached.
    pub(crate) fn flushed_state(&self) -> AppliedState {
        self.applying.lock().flushed().clone()
    }

    /// Whether every applied entry is in the metastore.
    pub(crate) fn is_flushed(&self) -> bool {
        self.applying.lock().is_flushed()
    }

    /// Whether the next entry can be applied without waiting for a flush.
    pub(crate) fn has_memtable_space(&self) -> bool {
        self.flushes.has_memory(&self.state()) && !self.needs_early_flush()
    }

    /// Notified when an entry has been applied.
    pub(in crate::cluster::raft::state) fn unflushed(&self) -> &Arc<Notify> {
        self.flushes.unflushed()
    }

    /// Applies backpressure: freezes a full memtable for flushing, and waits while too much is in memory.
    pub(super) fn wait_for_memtable_space(&self) -> Result<()> {
        if self.needs_early_flush() {
            // An entry cannot be refused, so it is applied even if this fails.
            let _ = self.checkpoint();
        }
        loop {
            if self.flushes.has_memory(&self.state()) {
                return Ok(());
            }
            match self.flushes.try_lock() {
                Some(guard) => {
                    self.freeze(&guard)?;
                    return Ok(());
                }
                None if self.progress.is_closed() => {
                    return Err(Error::Unavailable("the zone is closed".into()));
                }
                None => self.progress.wait_notified(POLL_INTERVAL),
            }
        }
    }

    /// Frees the disk space that the metastore and its reserve hold without need.
    pub(crate) fn make_room(&self) -> Result<()> {
        let flushed = self.checkpoint();
        let _guard = self.flushes.lock();
        flushed.and(self.state().shrink())
    }

    /// Flushes the frozen memtable, if there is one.
    pub(crate) fn flush(&self) -> Result<()> {
        let guard = self.flushes.lock();
        self.flush_frozen(&guard)
    }

    /// Durably writes everything applied so far to the metastore.
    pub(crate) fn checkpoint(&self) -> Result<()> {
        let guard = self.flushes.lock();
        self.flush_frozen(&guard)?;
        self.freeze(&guard)?;
        self.flush_frozen(&guard)
    }

    /// Freezes the active memtable, after flushing any frozen one that is left.
    fn freeze(&self, guard: &FlushGuard<'_>) -> Result<()> {
        self.flush_frozen(guard)?;
        let applying = self.applying.lock();
        guard.freeze(&self.state(), &applying);
        Ok(())
    }

    fn flush_frozen(&self, guard: &FlushGuard<'_>) -> Result<()> {
        if !guard.write_frozen(&self.state(), &self.applying, |mark| self.persist_inline(mark))? {
            return Ok(());
        }
        // The reserve can shrink now. A lack of space shows at the next entry.
        let _ = self.reserve(SpaceClaim::Essential);
        self.progress.notify_waiters();
        Ok(())
    }

    /// Must precede a durable state at `mark`, whose entries are never applied again.
    pub(super) fn persist_inline(&self, mark: &AppliedState) -> Result<()> {
        match (self.inline.get(), mark.applied) {
            (Some(sink), Some(last)) => sink.persist(last.index),
            _ => Ok(()),
        }
    }

    /// Returns a Raft snapshot: a read transaction on the metastore, and its position. If `newest` is set, checkpoints
    /// first.
    pub fn snapshot(&self, newest: bool) -> Result<(AppliedState, Arc<dyn MetaSnapshot>)> {
        if newest {
            self.checkpoint()?;
        }
        let snapshot = self.state().metastore.snapshot()?;
        Ok((read_applied_state(&*snapshot)?, snapshot))
    }

    /// Checkpoints, and returns the keys that have changed since the last call with a read transaction on the metastore.
    /// The first call reports all keys, as does the first after a Raft snapshot.
    pub fn take_changes(&self) -> Result<(Changes, Arc<dyn MetaSnapshot>)> {
        self.checkpoint()?;
        let guard = self.flushes.lock();
        let snapshot = self.state().metastore.snapshot()?;
        Ok((guard.take_changes(), snapshot))
    }

    /// Makes the next [`Replica::take_changes`] report all keys.
    pub(crate) fn forget_changes(&self) {
        self.flushes.forget_changes();
    }
}
