//! [`BlobLog`]: the totals of a zone's blob records, and which of them have changed lately.
//!
//! A volume has 131,000 blobs for each TiB, and nearly all of them never change. With this log, `status` and the
//! collector need not read them. It is in memory, and built when a zone is opened, so it is no part of the zone's state.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::Result;
use crate::ids::{BlobId, StoreId};
use crate::model::{self, Blob, BlobState, keys};
use crate::ports::metastore::{MetaRead, Table};
use crate::ports::zone::Zone;
use crate::query::history::read;
use crate::query::scan::pages;

/// The most changed blobs that are remembered. A reader that falls further behind reads all records again.
const MAX_CHANGED: usize = 8192;

/// The blobs that one node has written to one store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BlobGroup {
    /// The node's writer id.
    pub writer: u32,
    /// The store.
    pub store: StoreId,
}

/// Sums over blob records. They wrap around, so that even the values of a damaged record can be taken out again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BlobSums {
    /// The number of open blobs.
    pub open: u64,
    /// Their length.
    pub open_bytes: u64,
    /// The number of sealed blobs.
    pub sealed: u64,
    /// Their length.
    pub sealed_bytes: u64,
    /// The bytes of both kinds that extents and pins refer to.
    pub live_bytes: u64,
    /// The bytes of sealed blobs that nothing refers to.
    pub dead_bytes: u64,
}

/// The sums of each group.
pub type BlobTotals = BTreeMap<BlobGroup, BlobSums>;

impl BlobSums {
    fn count(&mut self, blob: &Blob, operation: fn(u64, u64) -> u64) {
        self.live_bytes = operation(self.live_bytes, blob.live);
        match blob.state {
            BlobState::Open => {
                self.open = operation(self.open, 1);
                self.open_bytes = operation(self.open_bytes, blob.len);
            }
            BlobState::Sealed => {
                self.sealed = operation(self.sealed, 1);
                self.sealed_bytes = operation(self.sealed_bytes, blob.len);
                self.dead_bytes = operation(self.dead_bytes, blob.len.saturating_sub(blob.live));
            }
        }
    }
}

/// A position in a [`BlobLog`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlobCursor {
    /// Tells the log from that of another zone, or of a state that has been replaced.
    log: u64,
    change: u64,
}

/// The totals and recent changes of one state's blob records.
pub struct BlobLog {
    end: BlobCursor,
    /// `None` if a record could not be read.
    totals: Option<BlobTotals>,
    /// The number of each blob's last change.
    changed: BTreeMap<BlobId, u64>,
    /// The changes up to this one may be missing from `changed`.
    forgotten: u64,
}

impl BlobLog {
    /// Starts the log of a state, and reads all its blob records for the totals.
    pub fn of(state: &dyn MetaRead) -> BlobLog {
        static NEXT_LOG: AtomicU64 = AtomicU64::new(0);
        let mut totals = BlobTotals::new();
        // A damaged zone must still open, so that fsck can report it.
        let scanned = state.try_scan(Table::Blob, &[], &[0xff; 9], &mut |key, value| add(&mut totals, key, value));
        let end = BlobCursor { log: NEXT_LOG.fetch_add(1, Ordering::Relaxed), change: 0 };
        BlobLog { end, totals: scanned.ok().map(|()| totals), changed: BTreeMap::new(), forgotten: 0 }
    }

    /// Records that the record at `key` changes from `old` to `new`. `old` is the result of reading it.
    pub fn note(&mut self, key: &[u8], old: Result<Option<bytes::Bytes>>, new: Option<&[u8]>) {
        if let Some(totals) = &mut self.totals
            && old.and_then(|old| replace(totals, key, old.as_deref(), new)).is_err()
        {
            self.totals = None;
        }
        let Ok(id) = keys::parse_one(key) else { return };
        self.end.change += 1;
        self.changed.insert(BlobId(id), self.end.change);
        if self.changed.len() > MAX_CHANGED {
            self.forgotten = self.end.change - MAX_CHANGED as u64 / 2;
            self.changed.retain(|_, change| *change > self.forgotten);
        }
    }

    /// The position after the last change.
    fn end(&self) -> BlobCursor {
        self.end
    }

    /// The blobs whose records have been written or deleted after `cursor`, or `None` if that is not known.
    fn changed_since(&self, cursor: BlobCursor) -> Option<Vec<BlobId>> {
        if cursor.log != self.end.log || cursor.change < self.forgotten {
            return None;
        }
        if cursor == self.end {
            return Some(Vec::new());
        }
        Some(self.changed.iter().filter(|(_, change)| **change > cursor.change).map(|(id, _)| *id).collect())
    }
}

/// The result of [`changed_blobs`].
pub struct ChangedBlobs {
    /// The blobs, or `None` if any blob may have changed.
    pub blobs: Option<Vec<BlobId>>,
    /// The cursor for the next call.
    pub next: Option<BlobCursor>,
}

/// Returns the blobs whose records in `zone` have changed since the call that returned `since`.
pub fn changed_blobs(zone: &dyn Zone, since: Option<BlobCursor>) -> Result<ChangedBlobs> {
    read(zone, |state| {
        let log = state.blob_log();
        let blobs = log.zip(since).and_then(|(log, since)| log.changed_since(since));
        Ok(ChangedBlobs { blobs, next: log.map(BlobLog::end) })
    })
}

/// Returns the totals of a zone's blob records. It reads them only if the zone keeps no totals.
pub fn blob_totals(zone: &dyn Zone) -> Result<BlobTotals> {
    let mut kept = None;
    zone.read_committed(&mut |state| {
        kept = state.blob_log().and_then(|log| log.totals.clone());
        Ok(())
    })?;
    if let Some(totals) = kept {
        return Ok(totals);
    }
    let mut totals = BlobTotals::new();
    pages(zone, Table::Blob, 0, u64::MAX, &mut |key, value| add(&mut totals, key, value))?;
    Ok(totals)
}

fn add(totals: &mut BlobTotals, key: &[u8], record: &[u8]) -> Result<ControlFlow<()>> {
    replace(totals, key, None, Some(record)).map(ControlFlow::Continue)
}

fn replace(totals: &mut BlobTotals, key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) -> Result<()> {
    let id = BlobId(keys::parse_one(key)?);
    let sums = totals.entry(BlobGroup { writer: id.origin().0, store: id.store() }).or_default();
    if let Some(old) = old {
        sums.count(&model::decode("blob", old)?, u64::wrapping_sub);
    }
    if let Some(new) = new {
        sums.count(&model::decode("blob", new)?, u64::wrapping_add);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty_log(log: u64) -> BlobLog {
        let end = BlobCursor { log, change: 0 };
        BlobLog { end, totals: Some(BlobTotals::new()), changed: BTreeMap::new(), forgotten: 0 }
    }

    #[test]
    fn totals_follow_a_blob_from_its_creation_to_its_deletion() {
        let mut log = empty_log(0);
        let key = keys::blob(BlobId::new(7, 1));
        let record = |state, live| model::encode(&Blob { store: StoreId(0), state, len: 100, live }).unwrap();
        let sums = |log: &BlobLog| *log.totals.as_ref().unwrap().values().next().unwrap();
        let [open, sealed] = [record(BlobState::Open, 100), record(BlobState::Sealed, 30)];
        log.note(&key, Ok(None), Some(&open));
        log.note(&key, Ok(Some(open)), Some(&sealed));
        let expected = BlobSums { sealed: 1, sealed_bytes: 100, live_bytes: 30, dead_bytes: 70, ..BlobSums::default() };
        assert_eq!(sums(&log), expected);
        log.note(&key, Ok(Some(sealed)), None);
        assert_eq!(sums(&log), BlobSums::default());
    }

    #[test]
    fn a_reader_gets_every_change_or_learns_that_it_has_missed_some() {
        let mut log = empty_log(0);
        let start = log.end();
        let mut recent = start;
        for counter in 1..=MAX_CHANGED as u64 + 1 {
            recent = log.end();
            log.note(&keys::blob(BlobId::new(7, counter)), Ok(None), None);
        }
        assert_eq!(log.changed_since(recent), Some(vec![BlobId::new(7, MAX_CHANGED as u64 + 1)]));
        assert_eq!(log.changed_since(start), None);
        assert_eq!(empty_log(1).changed_since(start), None);
    }
}
