//! [`Recorder`]: a metastore wrapper that tracks changed keys.

use std::sync::Arc;

use nexus_kernel::ports::metastore::{Durability, MetaSnapshot, MetastoreStats, PendingWrites, SpaceClaim, WriteBatch};
use nexus_kernel::{Metastore, Result};
use parking_lot::Mutex;

use super::Changes;

/// A metastore, and the keys that have changed since the last backup.
pub struct Recorder {
    inner: Arc<dyn Metastore>,
    changes: Mutex<Changes>,
}

impl Recorder {
    /// Wraps a metastore in which `changes` have not been backed up yet.
    pub fn new(inner: Arc<dyn Metastore>, changes: Changes) -> Recorder {
        Recorder { inner, changes: Mutex::new(changes) }
    }

    /// Returns the changes since the last call and a read transaction on the newest state, and resets the changes.
    pub fn take(&self) -> Result<(Changes, Arc<dyn MetaSnapshot>)> {
        // The lock keeps commits out, so the state has exactly the changes that are returned with it.
        let mut changes = self.changes.lock();
        let state = self.inner.snapshot()?;
        Ok((std::mem::take(&mut changes), state))
    }

    /// Restores changes from [`Recorder::take`] whose backup failed.
    pub fn put_back(&self, changes: Changes) {
        self.changes.lock().add(changes);
    }

    /// The changes since the last call of [`Recorder::take`].
    pub fn changes(&self) -> Changes {
        self.changes.lock().clone()
    }
}

impl Metastore for Recorder {
    fn snapshot(&self) -> Result<Arc<dyn MetaSnapshot>> {
        self.inner.snapshot()
    }

    fn commit(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        // Hold the lock, so that `take` never sees a commit without its changes. Record them first, because even a
        // failed commit may have modified the store.
        let mut changes = self.changes.lock();
        for (table, key, _) in &batch.writes {
            changes.note(*table, key);
        }
        self.inner.commit(batch, durability)
    }

    fn stats(&self) -> Result<MetastoreStats> {
        self.inner.stats()
    }

    fn reserve(&self, pending: PendingWrites, claim: SpaceClaim) -> Result<()> {
        self.inner.reserve(pending, claim)
    }

    fn shrink(&self) -> Result<()> {
        self.inner.shrink()
    }
}
