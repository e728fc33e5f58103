//! Checkpoints: flushing the memtable to the metastore, in key order and in one atomic commit.
//!
//! The commit must be atomic. A partial flush that survived a crash would match no prefix of the WAL, so replay would
//! fail. Reads and writes continue during a flush, on the frozen memtable and a new active one.

use std::sync::atomic::Ordering;

use nexus_kernel::model::{self, keys};
use nexus_kernel::ports::metastore::{Durability, Key, WriteBatch};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{Error, Lsn, MetaRead, Result, Table};

use super::config::Access;
use super::inner::{Inner, Writing};
use crate::replica::{Base, MemTable};

impl Inner {
    /// Durably writes all changes so far to the metastore, and releases WAL space.
    pub(super) fn checkpoint(&self) -> Result<()> {
        if self.config.access == Access::ReadOnly {
            return Ok(());
        }
        let guard = self.flush_lock.lock();
        // First finish any earlier flush that failed.
        self.flush_frozen()?;
        let idle_at = self.freeze()?;
        self.flush_frozen()?;
        if let Some(lsn) = idle_at {
            self.advance_idle_checkpoint(lsn)?;
        }
        drop(guard);
        Ok(())
    }

    /// Freezes the active memtable. If it is empty, returns the WAL's last LSN instead.
    fn freeze(&self) -> Result<Option<Lsn>> {
        let writer = self.writer.lock();
        writer.check()?;
        let mut view = self.state.view.write();
        if view.active.is_empty() {
            return Ok(Some(self.log.last()));
        }
        view.freeze();
        self.backpressure.frozen();
        Ok(None)
    }

    fn flush_frozen(&self) -> Result<()> {
        let Some(frozen) = self.state.view.read_recursive().frozen.clone() else { return Ok(()) };
        let flushed = self.flush_to_metastore(&frozen);
        let no_space = matches!(flushed, Err(Error::NoSpace | Error::QuotaExceeded));
        if let Err(error) = &flushed {
            if no_space {
                tracing::warn!("the metastore's disk is full; {} changes stay in memory and in the WAL", frozen.len());
            } else {
                self.fail(error);
            }
        }
        self.backpressure.flushed(no_space);
        flushed?;
        // Freeing this much memory is slow, so do it outside the state's lock.
        drop(frozen);
        self.renew_claim();
        self.log.checkpointed(self.zone, Lsn(self.checkpoint.load(Ordering::Acquire)))
    }

    fn flush_to_metastore(&self, frozen: &MemTable) -> Result<()> {
        let last = frozen.last();
        // The metastore must never be ahead of the durable WAL.
        self.log.sync_to(last)?;
        let mut batch = WriteBatch::default();
        batch.writes.reserve_exact(frozen.len() + 1);
        batch.writes.extend(frozen.iter().map(|(table, key, change)| (table, Key::from(key), change.clone())));
        self.commit(batch, last)?;
        let base = Base::newest(self.state.metastore.clone())?;
        let first_new_ino = base.first_new_ino()?;
        let old = self.state.view.write().rebase(base, first_new_ino);
        drop(old);
        Ok(())
    }

    /// Advances the checkpoint of an idle zone, so that it does not pin segments that hold only marks and other zones'
    /// records.
    fn advance_idle_checkpoint(&self, lsn: Lsn) -> Result<()> {
        if lsn.0 <= self.checkpoint.load(Ordering::Acquire) || !self.log.keeps_segments() {
            return Ok(());
        }
        self.log.sync_to(lsn)?;
        match self.commit(WriteBatch::default(), lsn) {
            Ok(()) => {
                // A full disk may have ended the base's transaction, which cannot be replaced after a later commit.
                self.state.renew_base()?;
                self.log.checkpointed(self.zone, lsn)
            }
            Err(error) if matches!(error, Error::NoSpace | Error::QuotaExceeded) => Err(error),
            Err(error) => {
                self.fail(&error);
                Err(error)
            }
        }
    }

    /// Commits a batch that brings the metastore up to `last`.
    fn commit(&self, mut batch: WriteBatch, last: Lsn) -> Result<()> {
        batch.writes.push((Table::Sys, keys::sys(APPLIED_KEY), Some(model::encode(&last)?)));
        self.state.metastore.commit(&batch, Durability::Durable)?;
        self.checkpoint.store(last.0, Ordering::Release);
        Ok(())
    }

    /// Rejects all further commands.
    pub(super) fn fail(&self, error: &Error) {
        tracing::error!("cannot checkpoint zone {}: {error}; all further changes are rejected", self.zone);
        let mut writer = self.writer.lock();
        if matches!(*writer, Writing::Open) {
            *writer = Writing::Failed(error.clone());
        }
    }
}

/// Reads the LSN of the last WAL record that a metastore includes.
pub(super) fn read_applied(state: &dyn MetaRead) -> Result<Option<Lsn>> {
    let value = state.get(Table::Sys, &keys::sys(APPLIED_KEY))?;
    value.map(|bytes| model::decode("applied", &bytes)).transpose()
}
