//! [`Syncer`]: makes written data durable, by syncing the segments or by handing small amounts to the WAL.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::ports::content::{JournalLimits, JournaledData};
use nexus_kernel::{Error, Result};

use super::Segment;
use super::unsynced::{Unsynced, Written};
use crate::context::Context;
use crate::group_commit::GroupCommit;
use crate::segment::overlay::RecoveryOverlay;
use crate::segment::table::SegmentTable;

/// For this long after a caller waited for a sync of dirty data, more such callers are expected.
const QUIET_MS: u64 = 1_000;

/// Tracks unsynced data and runs syncs as group commits.
pub(crate) struct Syncer {
    ctx: Arc<Context>,
    segments: Arc<SegmentTable>,
    overlay: Arc<RecoveryOverlay>,
    group: GroupCommit,
    unsynced: Unsynced,
    /// When a caller last waited for a sync of dirty data.
    awaited_ms: AtomicU64,
}

impl Syncer {
    pub(crate) fn new(ctx: Arc<Context>, segments: Arc<SegmentTable>, overlay: Arc<RecoveryOverlay>) -> Syncer {
        Syncer {
            ctx,
            segments,
            overlay,
            group: GroupCommit::default(),
            unsynced: Unsynced::default(),
            awaited_ms: AtomicU64::new(0),
        }
    }

    /// Records a range that has been written and is about to be acknowledged.
    pub(crate) fn record_write(&self, segment: &Arc<Segment>, start: u64, end: u64) {
        self.unsynced.note(segment, start, end);
    }

    /// Whether no caller has recently waited for a sync of dirty data.
    pub(crate) fn is_quiet(&self) -> bool {
        self.ctx.now_ms().saturating_sub(self.awaited_ms.load(Ordering::Relaxed)) >= QUIET_MS
    }

    /// Makes all earlier writes durable, for a caller that is waiting.
    pub(crate) fn sync(&self) -> Result<()> {
        if self.segments.any_dirty() {
            self.awaited_ms.store(self.ctx.now_ms(), Ordering::Relaxed);
        }
        self.sync_in_background()
    }

    /// Makes all earlier writes durable, without affecting [`Syncer::is_quiet`].
    pub(crate) fn sync_in_background(&self) -> Result<()> {
        self.group.run([], |_| self.sync_all())
    }

    fn sync_all(&self) -> Result<()> {
        self.ctx.poison.check()?;
        self.overlay
            .write_back(|blob| self.ctx.disk.open(&self.ctx.layout.segment(blob)))
            .map_err(|error| self.ctx.poison.set(error))?;
        self.unsynced.sync_started();
        let segments = self.segments.all();
        if segments.iter().filter(|segment| segment.is_dirty()).nth(1).is_some() {
            for segment in segments.iter().filter(|segment| segment.is_dirty()) {
                segment.start_writeback()?;
            }
        }
        let sync = |segment: &Arc<Segment>| match segment.sync(&*self.ctx.disk) {
            // Deleted since they were listed.
            Err(Error::NotFound) if !self.segments.contains(segment.id()) => Ok(()),
            synced => synced.map(drop),
        };
        let synced = segments.iter().try_for_each(sync);
        synced.map_err(|error| self.ctx.poison.set(error))?;
        self.segments.sync_dir()?;
        self.unsynced.sync_finished();
        Ok(())
    }

    /// Passes all unsynced data to `keep`, to be journaled in the WAL. Returns false if the segments must be synced
    /// instead.
    pub(crate) fn journal(
        &self,
        limits: JournalLimits,
        keep: &mut dyn FnMut(JournaledData<'_>) -> Result<()>,
    ) -> Result<bool> {
        self.ctx.poison.check()?;
        // Journaled data can only be replayed into a file whose directory entry is durable.
        if !self.segments.is_dir_durable() {
            return Ok(false);
        }
        let Some(written) = self.unsynced.take_for_journal(limits.total) else { return Ok(false) };
        // The ranges may include a segment that was created since the first check.
        if !self.segments.is_dir_durable() {
            self.unsynced.journal_failed();
            return Ok(false);
        }
        let journaled = journal_ranges(&written, limits.each, keep);
        if !matches!(journaled, Ok(true)) {
            self.unsynced.journal_failed();
        }
        journaled
    }
}

/// Passes the ranges to `keep`. Returns false if one could not be read; errors come only from `keep`.
fn journal_ranges(
    written: &Written,
    each: usize,
    keep: &mut dyn FnMut(JournaledData<'_>) -> Result<()>,
) -> Result<bool> {
    let mut buf = Vec::new();
    for (segment, offset, len) in written.parts(each) {
        // A segment whose descriptor was closed is already durable.
        let Some(file) = segment.open_descriptor() else { continue };
        buf.resize(len, 0);
        if file.read_at(&mut buf, offset).is_err() {
            return Ok(false);
        }
        keep(JournaledData { blob: segment.id(), offset, bytes: &buf })?;
    }
    Ok(true)
}
