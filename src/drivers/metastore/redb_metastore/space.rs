//! The disk space of a redb metastore: its claim on the reserve, and giving the space of deleted records back.
//!
//! redb reuses free pages, but its file shrinks only when the last ones are free. After a flood of files has been deleted
//! from a full disk, only a compaction lets the volume write again. Reads wait for it, so it runs only if the disk is
//! short of space.

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::metastore::{Durability, PendingWrites, SpaceClaim};

use super::database::{RedbDatabase, Verify};
use super::{Inner, SharedReserve, Writer};

/// After a change has been refused, the file is compacted if this part of it is free.
const URGENT_FREE_PART: u64 = 32;
/// Otherwise this part must be free. Deletions reuse the free pages, and compactions would only slow them.
const ORDINARY_FREE_PART: u64 = 2;
/// Less than this is not worth a compaction.
const MIN_FREE_BYTES: u64 = 128 << 10;
/// A record takes at most this many times its size in the file.
const MAX_RECORD_OVERHEAD: u64 = 4;

/// One metastore's part of a reserve.
pub(super) struct ReserveShare {
    pub reserve: SharedReserve,
    claimed_bytes: u64,
    /// The disk space of the metastore's file at its last durable commit.
    stored_bytes: u64,
    /// The reserve's number of refusals at the last compaction.
    answered_refusals: u64,
}

impl ReserveShare {
    pub(super) fn new(reserve: SharedReserve, database: &RedbDatabase) -> ReserveShare {
        database.draw_on(&reserve);
        ReserveShare { reserve, claimed_bytes: 0, stored_bytes: stored_bytes(database), answered_refusals: 0 }
    }

    pub(super) fn claim(&mut self, pending: PendingWrites, claim: SpaceClaim) -> Result<()> {
        let bytes = pending.commit_bytes(self.stored_bytes);
        self.reserve.0.lock().claim(self.claimed_bytes, bytes, claim)?;
        self.claimed_bytes = bytes;
        Ok(())
    }
}

impl Drop for ReserveShare {
    fn drop(&mut self) {
        self.reserve.0.lock().release(self.claimed_bytes);
    }
}

/// If the size is unknown, claims have no limit but the number of records.
fn stored_bytes(database: &RedbDatabase) -> u64 {
    database.file().allocated_bytes().unwrap_or(u64::MAX)
}

impl Inner {
    pub(super) fn shared_reserve(&self) -> Option<SharedReserve> {
        self.share.lock().as_ref().map(|share| share.reserve.clone())
    }

    /// Tells the reserve that the file has changed its size.
    pub(super) fn note_size(&self, writer: &Writer) {
        if let Some(database) = &writer.database
            && let Some(share) = &mut *self.share.lock()
        {
            share.stored_bytes = stored_bytes(database);
            share.reserve.0.lock().committed();
        }
    }

    /// Frees what disk space is worth the time. Returns whether it has compacted the file.
    pub(super) fn shrink(&self, writer: &mut Writer) -> Result<bool> {
        let Some(reserve) = self.shared_reserve().filter(|_| writer.refused.is_none()) else { return Ok(false) };
        let is_urgent = reserve.0.lock().is_short();
        // A reader of an earlier state keeps every page that has been replaced since. Reopening ends its transaction.
        let has_old_readers = writer.database.as_ref().is_some_and(|database| database.readers() > 1);
        if has_old_readers && !is_urgent {
            return Ok(false);
        }
        if has_old_readers {
            self.recover(writer, None)?;
        }
        let Some(database) = writer.database.as_ref().filter(|database| database.failure().is_none()) else {
            return Ok(false);
        };
        let refusals = reserve.0.lock().refusals();
        let is_wanted = self.share.lock().as_ref().is_some_and(|share| share.answered_refusals < refusals);
        let part = if is_urgent && is_wanted { URGENT_FREE_PART } else { ORDINARY_FREE_PART };
        let worthwhile_bytes = MIN_FREE_BYTES.max(stored_bytes(database) / part);
        // Measuring takes as long as reading the file, so it waits until enough may have become free.
        if database.deleted_bytes().saturating_mul(MAX_RECORD_OVERHEAD) < worthwhile_bytes {
            return Ok(false);
        }
        // The pages that a commit has replaced become free with the next one.
        // It keeps the last one's number, so that the readers of that state can go on.
        database.commit([], writer.newest, Durability::Durable)?;
        self.publish(database.tables()?, writer.newest);
        let unused_bytes = database.unused_bytes()?;
        writer.forget_retained();
        if unused_bytes < worthwhile_bytes {
            return Ok(false);
        }
        if let Some(share) = &mut *self.share.lock() {
            share.answered_refusals = refusals;
        }
        self.compact(writer, &reserve).map(|()| true)
    }

    fn compact(&self, writer: &mut Writer, reserve: &SharedReserve) -> Result<()> {
        tracing::info!("compacting the metastore {}, because its disk is nearly full", self.path.display());
        // Closing ends all read transactions. Their readers wait for the writer's lock, and go on in the next instance.
        let closed = writer.database.take().map_or(Ok(()), RedbDatabase::close);
        let compacted = closed.and_then(|()| {
            let (mut database, _) = RedbDatabase::open(&*self.disk, &self.path, &self.options, Verify::No)?;
            database.draw_on(reserve);
            database.compact()?;
            database.close()
        });
        match &compacted {
            Ok(()) | Err(Error::NoSpace | Error::QuotaExceeded) => {}
            Err(error) => writer.refuse(&self.path, error),
        }
        self.recover(writer, None)?;
        if let Some(database) = &writer.database {
            database.forget_deletions();
        }
        self.note_size(writer);
        compacted
    }
}
