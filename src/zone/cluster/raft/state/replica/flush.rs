//! Metadata checkpoints: freezes the memtable and writes it to the metastore, with backpressure on further entries.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nexus_kernel::model::{self, keys};
use nexus_kernel::ports::metastore::{Durability, Key, MetaSnapshot, SpaceClaim, WriteBatch};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{Error, Metastore, Result, Table};

use super::Replica;
use super::applied_state::{AppliedState, read_applied_state};
use crate::backup::Changes;
use crate::replica::{Base, MemTable};

/// How often an apply that is stalled behind a flush checks again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Replica {
    /// The position that the metastore has reached.
    pub fn flushed_state(&self) -> AppliedState {
        self.applying.lock().flushed.clone()
    }

    /// Whether every applied entry is in the metastore.
    pub fn is_flushed(&self) -> bool {
        let applying = self.applying.lock();
        applying.mark == applying.flushed
    }

    /// Whether the next entry can be applied without waiting for a flush.
    pub fn has_memtable_space(&self) -> bool {
        self.has_memory() && !self.needs_early_flush()
    }

    fn has_memory(&self) -> bool {
        let state = self.state();
        let (active, frozen) = {
            let view = state.view.read_recursive();
            (view.active.bytes(), view.frozen.as_ref().map_or(0, |frozen| frozen.bytes()))
        };
        active < self.config.memtable_bytes || (frozen > 0 && active < 2 * self.config.memtable_bytes)
    }

    /// Applies backpressure: freezes a full memtable for flushing, and waits while too much is in memory.
    pub(super) fn wait_for_memtable_space(&self) -> Result<()> {
        if self.needs_early_flush() {
            // An entry cannot be refused, so it is applied even if this fails.
            let _ = self.checkpoint();
        }
        loop {
            if self.has_memory() {
                return Ok(());
            }
            match self.flush_lock.try_lock() {
                Some(guard) => {
                    self.freeze(&guard)?;
                    return Ok(());
                }
                None if self.closed.load(Ordering::Acquire) => {
                    return Err(Error::Unavailable("the zone is closed".into()));
                }
                None => {
                    let mut waiting = self.waiting.lock();
                    self.changed.wait_for(&mut waiting, POLL_INTERVAL);
                }
            }
        }
    }

    /// Frees the disk space that the metastore and its reserve hold without need.
    pub(crate) fn make_room(&self) -> Result<()> {
        let flushed = self.checkpoint();
        let _guard = self.flush_lock.lock();
        flushed.and(self.state().shrink())
    }

    /// Whether a frozen memtable awaits a flush.
    pub fn wants_flush(&self) -> bool {
        self.frozen.lock().is_some()
    }

    /// Flushes the frozen memtable, if there is one.
    pub fn flush(&self) -> Result<()> {
        let _guard = self.flush_lock.lock();
        self.flush_frozen()
    }

    /// Durably writes everything applied so far to the metastore.
    pub fn checkpoint(&self) -> Result<()> {
        let guard = self.flush_lock.lock();
        self.flush_frozen()?;
        self.freeze(&guard)?;
        self.flush_frozen()
    }

    /// Freezes the active memtable, after flushing any frozen one that is left.
    fn freeze(&self, _guard: &parking_lot::MutexGuard<'_, ()>) -> Result<()> {
        self.flush_frozen()?;
        let applying = self.applying.lock();
        // Never flush a partly applied entry: its first part would be applied again after a restart.
        if applying.failed.is_some() || applying.mark == applying.flushed {
            return Ok(());
        }
        let state = self.state();
        state.view.write().freeze();
        *self.frozen.lock() = Some(applying.mark.clone());
        Ok(())
    }

    fn flush_frozen(&self) -> Result<()> {
        let Some(mark) = self.frozen.lock().clone() else { return Ok(()) };
        let state = self.state();
        let Some(frozen) = state.view.read_recursive().frozen.clone() else { return Ok(()) };
        if let Some(changes) = &mut *self.changes.lock() {
            frozen.iter().for_each(|(table, key, _)| changes.note(table, key));
        }
        let committed = self.persist_inline(&mark).and_then(|()| commit(&*state.metastore, &frozen, &mark));
        self.is_flush_stuck.store(matches!(committed, Err(Error::NoSpace | Error::QuotaExceeded)), Ordering::Relaxed);
        committed?;
        let base = Base::newest(state.metastore.clone())?;
        let first_new_ino = base.first_new_ino()?;
        let old = state.view.write().rebase(base, first_new_ino);
        *self.frozen.lock() = None;
        self.applying.lock().flushed = mark;
        drop((old, frozen));
        // The reserve can shrink now. A lack of space shows at the next entry.
        let _ = self.reserve(SpaceClaim::Essential);
        self.notify_waiters();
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
        let _guard = self.flush_lock.lock();
        let snapshot = self.state().metastore.snapshot()?;
        Ok((self.changes.lock().replace(Changes::default()).unwrap_or_else(Changes::all), snapshot))
    }

    /// Makes the next [`Replica::take_changes`] report all keys.
    pub(crate) fn forget_changes(&self) {
        *self.changes.lock() = None;
    }
}

/// Writes a memtable and the position that it reaches to the metastore, in one durable commit.
fn commit(metastore: &dyn Metastore, changes: &MemTable, mark: &AppliedState) -> Result<()> {
    let mut batch = WriteBatch::default();
    batch.writes.reserve_exact(changes.len() + 1);
    batch.writes.extend(changes.iter().map(|(table, key, change)| (table, Key::from_slice(key), change.clone())));
    batch.writes.push((Table::Sys, keys::sys(APPLIED_KEY), Some(model::encode(mark)?)));
    metastore.commit(&batch, Durability::Durable)
}
