//! Inspection: a GC dry run, and incremental scrubbing.

use std::collections::BTreeMap;

use nexus_kernel::model::BlobState;
use nexus_kernel::query::blob_log::blob_totals;
use nexus_kernel::{BlobId, Result};

use super::Reclaimer;
#[cfg(test)]
use crate::integrity::{Integrity, scrub_step};
use crate::metadata::{known_blobs, known_blobs_exactly};

/// What GC would free.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Garbage {
    /// Blobs that no file refers to.
    pub dead: u64,
    /// Their total size.
    pub dead_bytes: u64,
    /// Blobs that would be compacted.
    pub sparse: u64,
    /// The dead bytes in those blobs.
    pub sparse_bytes: u64,
    /// Unreferenced files and objects queued for deletion.
    pub unknown: u64,
}

/// The result of one scrub step.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Scrubbed {
    /// The last blob verified, or `None` if the scrub is complete.
    pub after: Option<BlobId>,
    /// Blobs verified.
    pub blobs: u64,
    /// Their total size.
    pub bytes: u64,
    /// Total size of the blobs that remain.
    pub left_bytes: u64,
    /// One message for each problem found.
    pub damage: Vec<String>,
}

impl Reclaimer {
    /// Reports what GC would free, without changing anything.
    pub fn estimate_garbage(&self) -> Result<Garbage> {
        let mut found = Garbage { unknown: self.store.deletions.condemned().len() as u64, ..Garbage::default() };
        let percent = self.compact_below(super::Urgency::Full);
        let known = known_blobs_exactly(&self.zones.all(), percent)?;
        for (_, blob) in known.into_iter().filter(|(id, _)| self.is_own(*id)) {
            if blob.live == 0 {
                found.dead += 1;
                found.dead_bytes += blob.len;
            } else if blob.is_below(percent) {
                // An open blob counts too, since it is sealed first.
                found.sparse += 1;
                found.sparse_bytes += blob.len - blob.live;
            }
        }
        Ok(found)
    }

    /// The dead bytes in this node's uploaded blobs. It reads only their records, so bytes that are shared within a blob
    /// hide as many dead ones.
    pub fn dead_remote_bytes(&self) -> Result<u64> {
        let mut dead_by_store = BTreeMap::new();
        for zone in self.zones.all() {
            for (group, sums) in blob_totals(&*zone)? {
                let id = BlobId::in_store(group.writer, group.store, 1);
                let counts = self.is_own(id) && !id.is_zone_object() && self.store.stores.is_remote(id);
                // A blob that two zones share is dead only where neither refers to it, which their sums do not tell.
                if counts && sums.open + sums.sealed > 0 && dead_by_store.insert(group, sums.dead_bytes).is_some() {
                    return self.count_dead_remote_bytes();
                }
            }
        }
        Ok(dead_by_store.values().sum())
    }

    fn count_dead_remote_bytes(&self) -> Result<u64> {
        let mut bytes = 0;
        for (id, blob) in known_blobs(&self.zones.all())? {
            if blob.state == BlobState::Sealed && self.is_own(id) && self.store.stores.is_remote(id) {
                bytes += blob.len.saturating_sub(blob.live);
            }
        }
        Ok(bytes)
    }

    /// Reads about `budget` bytes of the segments and blobs with ids above `after` and verifies their checksums. Call it
    /// again with [`Scrubbed::after`] until that is `None`.
    #[cfg(test)]
    pub(crate) fn scrub(&self, after: BlobId, budget: u64) -> Result<Scrubbed> {
        scrub_step(&[&Integrity::new(self.store.clone(), self.zones.clone())], after, budget)
    }
}
