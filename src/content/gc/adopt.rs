//! Rewrites content into new blobs: that of a node that is leaving a zone, and damaged content that has a good copy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::{BlobId, ContentStore, Error, Result, StoreId, Zone};

use super::batch::Batch;
use super::{GcState, Progress, Reclaimer};
use crate::integrity::extents_within;
use crate::metadata::member_blobs;
use crate::zones::is_own;

/// Maximum number of passes. More than one is needed when files change concurrently.
const PASSES: usize = 8;

impl Reclaimer {
    /// Copies all of a zone's data in blobs of `writer` to blobs of this node, and returns the bytes copied. On success
    /// no file refers to that writer's blobs. Unreadable data is reported after everything else has been copied.
    pub fn adopt(&self, zone: &Arc<dyn Zone>, writer: u32) -> Result<u64> {
        let _pass = self.store.gc_lock.lock();
        let mut copied = 0;
        let mut lost = BTreeSet::new();
        let mut failed = None;
        for _ in 0..PASSES {
            let mut blobs = member_blobs(&**zone)?;
            blobs.retain(|id, blob| is_own(writer, *id) && blob.live > 0 && !lost.contains(id));
            if blobs.is_empty() {
                return failed.map_or(Ok(copied), Err);
            }
            let mut batch = Batch::new(StoreId(0), &**zone);
            for id in blobs.into_keys() {
                let (bytes, unread) = self.copy_live_data(zone, id, &mut batch)?;
                copied += bytes;
                // One call moves only so many extents, so the blob may have more that are readable.
                if let Some(error) = unread
                    && bytes == 0
                {
                    lost.insert(id);
                    failed.get_or_insert(error);
                }
            }
            self.commit(&mut batch, &mut Progress::default())?;
        }
        Err(Error::Unavailable("the node being removed is still writing".into()))
    }

    /// Copies a zone's data in these blobs, of any node, to new blobs in this node's default store, and returns the bytes
    /// copied. One call moves only so many extents of each blob.
    pub fn take_over(&self, zone: &Arc<dyn Zone>, blobs: &[BlobId]) -> Result<u64> {
        let _pass = self.store.gc_lock.lock();
        let mut batch = Batch::new(StoreId(0), &**zone);
        let mut copied = 0;
        for blob in blobs {
            let (bytes, unread) = self.copy_live_data(zone, *blob, &mut batch)?;
            if let Some(error) = unread {
                return Err(error);
            }
            copied += bytes;
        }
        self.commit(&mut batch, &mut Progress::default())?;
        Ok(copied)
    }

    /// Moves a zone's data in `ranges` of a damaged blob to a new blob, as far as the source can supply it before
    /// `deadline`. Returns the bytes copied.
    pub fn rewrite(&self, zone: &Arc<dyn Zone>, blob: BlobId, ranges: &Ranges, deadline: Instant) -> Result<u64> {
        let extents = extents_within(&**zone, blob, ranges)?;
        if extents.is_empty() {
            return Ok(0);
        }
        // Its file may be gone, so it must take no more data.
        self.store.stores.close_segments(|open| open.id == blob);
        let _pass = self.store.gc_lock.lock();
        let target = if self.store.has_store(blob.store()) { blob.store() } else { StoreId(0) };
        let mut batch = Batch::new(target, &**zone);
        let mut budget = u64::MAX;
        let mut state = GcState::default();
        let mut progress = Progress::default();
        self.copy_out(zone, blob, extents, &mut batch, &mut budget, &mut state, &mut progress)?;
        self.commit(&mut batch, &mut progress)?;
        // `copy_out` excludes a blob if it could not read all of it.
        if !state.excluded.contains(&blob) {
            return Ok(progress.copied_bytes);
        }
        // Data without a copy must not hold up the files after it.
        for extent in extents_within(&**zone, blob, ranges)? {
            self.copy_out(zone, blob, vec![extent], &mut batch, &mut budget, &mut state, &mut progress)?;
            if Instant::now() >= deadline {
                break;
            }
        }
        self.commit(&mut batch, &mut progress)?;
        Ok(progress.copied_bytes)
    }

    /// Copies the live data out of a blob. Returns the bytes copied, and an error if some could not be read.
    fn copy_live_data(&self, zone: &Arc<dyn Zone>, blob: BlobId, batch: &mut Batch) -> Result<(u64, Option<Error>)> {
        let mut budget = u64::MAX;
        let mut state = GcState::default();
        let mut progress = Progress::default();
        self.compact_blob(zone, blob, batch, &mut budget, &mut state, &mut progress)?;
        let unread = state.excluded.contains(&blob).then(|| {
            let lost = format!("cannot read blob {:016x} of another node", blob.0);
            state.failed.take().unwrap_or(Error::Io(lost))
        });
        Ok((progress.copied_bytes, unread))
    }
}
