//! [`CompactionWriter`]: uploads copied data to a remote store before the metadata refers to it.
//!
//! Data that is already in a remote store must never go back to being only on this disk.

use std::sync::Arc;

use nexus_kernel::model::BlobSlice;
use nexus_kernel::{BlobId, Result, StoreId};

use crate::SegmentStore;
use crate::segment::{Pin, Segment};
use crate::space::gauge::SpaceClass;

/// A segment that one compaction fills. It stays pinned, so that it is neither sealed by another thread nor mistaken
/// for garbage while it has no record. If it is dropped before the upload, it does become garbage.
pub(super) struct CompactionWriter {
    segment: Arc<Segment>,
    pin: Option<Pin>,
}

impl CompactionWriter {
    /// Creates a segment for `target` that holds at least `len` bytes.
    pub(super) fn new(store: &SegmentStore, target: StoreId, len: u64) -> Result<CompactionWriter> {
        store.ctx.check_writable()?;
        let limit = store.stores.get(target)?.streams.lock().sizes().shared;
        let segment = store.segments.create(target, limit.max(len), false)?;
        segment.mark_redundant();
        Ok(CompactionWriter { segment, pin: None })
    }

    /// The id of the blob that it becomes.
    pub(super) fn blob(&self) -> BlobId {
        self.segment.id()
    }

    /// Appends `data`. Returns `None` if it does not fit.
    pub(super) fn append(&mut self, store: &SegmentStore, data: &[u8]) -> Result<Option<BlobSlice>> {
        let (ctx, segment, len) = (&store.ctx, &self.segment, data.len() as u64);
        ctx.check_writable()?;
        store.space.budget.charge(len, SpaceClass::Gc)?;
        let Some(reserved) = segment.append(len, 1, ctx.config.allocate_step_bytes, ctx.now_ms())? else {
            return Ok(None);
        };
        let crc = segment.write(data, reserved.at, ctx.config.writeback_step_bytes)?;
        let piece = BlobSlice { len, blob: segment.id(), blob_offset: reserved.at, crc };
        self.pin.get_or_insert(reserved.into_pin());
        Ok(Some(piece))
    }

    /// Uploads the segment, after which the metadata may refer to it. If that never happens, the next start finds the
    /// blob unreferenced and deletes it.
    pub(super) fn upload(&self, store: &SegmentStore) -> Result<()> {
        self.segment.close();
        store.sealer.seal_closed(&self.segment).map(drop)
    }
}

impl Drop for CompactionWriter {
    fn drop(&mut self) {
        // Close it, so that it settles when the pin is dropped.
        self.segment.close();
    }
}
