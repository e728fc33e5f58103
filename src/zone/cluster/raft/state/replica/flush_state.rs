//! [`FlushState`]: the frozen memtable on its way to the metastore, and the lock on that metastore.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::model::{self, keys};
use nexus_kernel::ports::metastore::{Durability, Key, WriteBatch};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{Error, Metastore, Result, Table};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::applied_state::AppliedState;
use super::applying::Applying;
use crate::backup::Changes;
use crate::replica::{Base, MemTable, State};

/// The flushes of one replica.
pub(super) struct FlushState {
    /// The memtable size that triggers a flush.
    memtable_bytes: u64,
    unflushed: Arc<Notify>,
    lock: Mutex<()>,
    /// The keys that were flushed since [`FlushGuard::take_changes`], once that has been called.
    changes: Mutex<Option<Changes>>,
    /// The position that the frozen memtable reaches.
    frozen: Mutex<Option<AppliedState>>,
    is_stuck: AtomicBool,
}

/// The flush lock, which is held while the metastore is written or replaced. It is taken before the apply lock.
pub(super) struct FlushGuard<'a> {
    flushes: &'a FlushState,
    _lock: MutexGuard<'a, ()>,
}

impl FlushState {
    pub(super) fn new(memtable_bytes: u64) -> FlushState {
        FlushState {
            memtable_bytes,
            unflushed: Arc::default(),
            lock: Mutex::new(()),
            changes: Mutex::new(None),
            frozen: Mutex::new(None),
            is_stuck: AtomicBool::new(false),
        }
    }

    pub(super) fn lock(&self) -> FlushGuard<'_> {
        FlushGuard { flushes: self, _lock: self.lock.lock() }
    }

    pub(super) fn try_lock(&self) -> Option<FlushGuard<'_>> {
        Some(FlushGuard { flushes: self, _lock: self.lock.try_lock()? })
    }

    /// Notified when an entry has been applied.
    pub(super) fn unflushed(&self) -> &Arc<Notify> {
        &self.unflushed
    }

    /// Whether the memtables of `state` may grow.
    pub(super) fn has_memory(&self, state: &State) -> bool {
        let (active, frozen) = {
            let view = state.view.read_recursive();
            (view.active.bytes(), view.frozen.as_ref().map_or(0, |frozen| frozen.bytes()))
        };
        active < self.memtable_bytes || (frozen > 0 && active < 2 * self.memtable_bytes)
    }

    /// Whether the last flush has failed for lack of disk space.
    pub(super) fn is_stuck(&self) -> bool {
        self.is_stuck.load(Ordering::Relaxed)
    }

    /// Makes the next [`FlushGuard::take_changes`] report all keys.
    pub(super) fn forget_changes(&self) {
        *self.changes.lock() = None;
    }
}

impl FlushGuard<'_> {
    /// Freezes the active memtable, if it has whole entries to flush. There must be no frozen one.
    pub(super) fn freeze(&self, state: &State, applying: &Applying) {
        // Never flush a partly applied entry: its first part would be applied again after a restart.
        if applying.failure().is_some() || applying.is_flushed() {
            return;
        }
        state.view.write().freeze();
        *self.flushes.frozen.lock() = Some(applying.mark().clone());
    }

    /// Writes the frozen memtable to the metastore, and returns whether there was one. `before_commit` is given the
    /// position that is about to become durable.
    pub(super) fn write_frozen(
        &self,
        state: &State,
        applying: &Mutex<Applying>,
        before_commit: impl FnOnce(&AppliedState) -> Result<()>,
    ) -> Result<bool> {
        let flushes = self.flushes;
        let Some(mark) = flushes.frozen.lock().clone() else { return Ok(false) };
        let Some(frozen) = state.view.read_recursive().frozen.clone() else { return Ok(false) };
        if let Some(changes) = &mut *flushes.changes.lock() {
            frozen.iter().for_each(|(table, key, _)| changes.note(table, key));
        }
        let committed = before_commit(&mark).and_then(|()| commit(&*state.metastore, &frozen, &mark));
        flushes.is_stuck.store(matches!(committed, Err(Error::NoSpace | Error::QuotaExceeded)), Ordering::Relaxed);
        committed?;
        let base = Base::newest(state.metastore.clone())?;
        let first_new_ino = base.first_new_ino()?;
        let old = state.view.write().rebase(base, first_new_ino);
        *flushes.frozen.lock() = None;
        applying.lock().set_flushed(mark);
        drop((old, frozen));
        Ok(true)
    }

    /// Returns the keys that were flushed since the last call. The first call reports all keys.
    pub(super) fn take_changes(&self) -> Changes {
        self.flushes.changes.lock().replace(Changes::default()).unwrap_or_else(Changes::all)
    }

    /// Forgets the flushed keys and the frozen memtable of a state that has been replaced.
    pub(super) fn reset(&self) {
        self.flushes.forget_changes();
        *self.flushes.frozen.lock() = None;
    }
}

/// Writes a memtable and the position that it reaches to the metastore, in one durable commit.
fn commit(metastore: &dyn Metastore, changes: &MemTable, mark: &AppliedState) -> Result<()> {
    let mut batch = WriteBatch::default();
    batch.writes.reserve_exact(changes.len() + 1);
    batch.writes.extend(changes.iter().map(|(table, key, change)| (table, Key::from(key), change.clone())));
    batch.writes.push((Table::Sys, keys::sys(APPLIED_KEY), Some(model::encode(mark)?)));
    metastore.commit(&batch, Durability::Durable)
}
