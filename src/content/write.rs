//! The write path: [`SegmentWriter`] admits a write, allocates ranges in segments and writes the data.

use std::cell::Cell;
use std::sync::Arc;

use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::{SecurityDomain, Staged, WriteHint};
use nexus_kernel::{Error, Result, StoreId};
use smallvec::SmallVec;

use crate::context::Context;
use crate::segment::Pin;
use crate::segment::streams::Origin;
use crate::segment::sync::Syncer;
use crate::segment::table::SegmentTable;
use crate::space::SpaceManager;
use crate::space::gauge::SpaceClass;
use crate::space::gc_signal::GcSignal;
use crate::space::waiter::{WaitFor, WaitState};
use crate::store_table::StoreTable;

/// Maximum size of a slice; a longer write is split.
const MAX_SLICE_BYTES: u64 = 16 << 20;
/// New segments are transient only while the store's upload backlog is at most this. It bounds the work of a sync.
const MAX_TRANSIENT_BACKLOG_BYTES: u64 = 256 << 20;

/// Writes file data and GC copies to segments.
pub(crate) struct SegmentWriter {
    ctx: Arc<Context>,
    stores: Arc<StoreTable>,
    segments: Arc<SegmentTable>,
    syncer: Arc<Syncer>,
    space: Arc<SpaceManager>,
    signal: Arc<GcSignal>,
    max_slice_bytes: usize,
}

impl SegmentWriter {
    /// `segment_bytes` is the capacity of a shared segment in store 0, which limits the size of a slice.
    pub(crate) fn new(
        ctx: Arc<Context>,
        stores: Arc<StoreTable>,
        segments: Arc<SegmentTable>,
        syncer: Arc<Syncer>,
        space: Arc<SpaceManager>,
        signal: Arc<GcSignal>,
        segment_bytes: u64,
    ) -> SegmentWriter {
        SegmentWriter {
            ctx,
            stores,
            segments,
            syncer,
            space,
            signal,
            max_slice_bytes: usize::try_from(segment_bytes.min(MAX_SLICE_BYTES)).unwrap_or(usize::MAX).max(1),
        }
    }

    /// The largest write that is stored as one slice.
    pub(crate) fn max_slice_bytes(&self) -> u64 {
        self.max_slice_bytes as u64
    }

    /// Writes file data, waiting for disk space or uploads if necessary.
    pub(crate) fn write(&self, hint: WriteHint, data: &[u8]) -> Result<Staged> {
        let hint = WriteHint { store: self.stores.target(hint.store), ..hint };
        let (mut wait, mut is_retry, has_drawn) = (WaitState::default(), false, Cell::new(false));
        loop {
            if let Err(full) = self.space.waiter.check_backlog(hint.store, data.len() as u64) {
                self.space.waiter.wait(&mut wait, WaitFor::Uploads, full)?;
                continue;
            }
            // Space that a placeholder gives up must go to the data, not to the unused end of a segment.
            let admit = |len| self.space.admit(hint, len, is_retry, &has_drawn).map(|()| !has_drawn.get());
            match self.stage(hint.store, Origin::File(hint), &admit, data) {
                Err(full @ (Error::NoSpace | Error::QuotaExceeded)) => {
                    let shortfall_bytes = self.space.budget.gauge.shortfall(data.len() as u64, SpaceClass::Writer);
                    self.space.waiter.wait(&mut wait, WaitFor::Space { shortfall_bytes }, full)?
                }
                other => return other.inspect(|_| self.space.waiter.count_write()),
            }
            is_retry = true;
        }
    }

    /// Writes data copied by GC. It may use most of the reserve.
    pub(crate) fn write_copy(&self, store: StoreId, domain: SecurityDomain, data: &[u8]) -> Result<Staged> {
        self.stage(store, Origin::Gc(domain), &|len| self.space.budget.charge(len, SpaceClass::Gc).map(|()| true), data)
    }

    /// Writes `data` to segments, once `admit` has charged disk space for its length. That returns whether more
    /// may be preallocated.
    fn stage(
        &self,
        store: StoreId,
        origin: Origin,
        admit: &dyn Fn(u64) -> Result<bool>,
        data: &[u8],
    ) -> Result<Staged> {
        let mounted = self.stores.get(store)?;
        self.ctx.check_writable()?;
        let preallocate = admit(data.len() as u64)?;
        // A large file is read back from the mount's page cache, so its segment needs no caching unless it is uploaded.
        let is_deep_in_file =
            |offset: u64| offset.saturating_add(data.len() as u64) >= self.ctx.config.stream_after_bytes;
        let is_large = match origin {
            Origin::File(hint) => hint.audience == SecurityDomain::Private && is_deep_in_file(hint.offset),
            Origin::Gc(_) => false,
        };
        let is_uncached = mounted.is_local() && is_large;
        let mut pieces = SmallVec::new();
        let mut pins: SmallVec<Pin, 2> = SmallVec::new();
        let mut done = 0u64;
        for part in data.chunks(self.max_slice_bytes) {
            let part_origin = match origin {
                Origin::File(hint) => Origin::File(WriteHint { offset: hint.offset.saturating_add(done), ..hint }),
                gc @ Origin::Gc(_) => gc,
            };
            let mut created = false;
            let reserved = mounted.streams.lock().reserve(
                part_origin,
                (part.len() as u64, preallocate),
                self.ctx.now_ms(),
                &mut |limit| {
                    created = true;
                    self.segments.create(store, limit, is_large && self.can_skip_disk(store))
                },
            )?;
            let segment = reserved.segment();
            if created && origin.domain() != SecurityDomain::Private {
                segment.mark_replicated();
            }
            let step = self.ctx.config.writeback_step_bytes;
            let crc = if is_uncached {
                segment.write_uncached(part, reserved.at, step)?
            } else {
                segment.write(part, reserved.at, step)?
            };
            self.syncer.record_write(segment, reserved.at, reserved.at + part.len() as u64);
            pieces.push(BlobSlice { len: part.len() as u64, blob: segment.id(), blob_offset: reserved.at, crc });
            pins.push(reserved.into_pin());
            done += part.len() as u64;
            if created {
                self.signal.work();
                self.segments.park_closed()?;
            }
        }
        Ok(Staged { pieces, store, pin: Box::new(pins) })
    }

    /// Whether new data for a store can stay off this disk: it will be uploaded soon, it would not delay callers that
    /// wait for syncs, and the backlog is small.
    fn can_skip_disk(&self, store: StoreId) -> bool {
        self.stores.is_remote_store(store)
            && self.syncer.is_quiet()
            && self.segments.unsealed_bytes_for(store) <= MAX_TRANSIENT_BACKLOG_BYTES
    }
}
