//! [`ContentRepair`]: restores zone content that is lost or damaged on this node from other members' copies.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_content::catch_up_with_earlier_process;
use nexus_content::integrity::WHOLE_BLOB;
use nexus_kernel::model::{BlobSlice, BlobState};
use nexus_kernel::query::scan::{blob_extents, find_blob};
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::{BlobId, Command, ReadSet, Result as KernelResult, Zone};

use super::ZoneManager;
use crate::volume::engine::Engine;

/// The maximum number of a blob's extents that are scanned.
const MAX_EXTENTS: usize = 1 << 18;
/// Once a range has failed, a round of repairs stops after this long.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);

/// Repairs of lost zone content; see [`ZoneManager::content_repair`].
pub struct ContentRepair<'a> {
    pub(super) engine: &'a Engine,
    pub(super) zones: &'a ZoneManager,
}

impl ContentRepair<'_> {
    /// Rewrites the live content of missing blobs from other members' copies, as far as copies exist.
    pub fn missing_blobs(&self) {
        for blob in self.engine.content.missing() {
            match self.repair_blob(blob) {
                Ok(true) => {
                    tracing::info!("missing blob {:016x} is no longer referenced", blob.0);
                    self.engine.content.forget_missing(blob);
                }
                Ok(false) => {}
                Err(error) => tracing::debug!("missing blob {:016x} is not repaired yet: {error}", blob.0),
            }
        }
    }

    /// Restores the ranges that this disk lost in a power failure after they were published to other members. Returns
    /// `false` if some remain and the call should be repeated later.
    pub fn damaged_ranges(&self) -> bool {
        let (start, mut is_complete) = (Instant::now(), true);
        for slice in self.engine.content.damaged() {
            match self.repair_range(&slice) {
                Ok(()) => tracing::info!("{} bytes of blob {:016x} are restored", slice.len, slice.blob.0),
                Err(error) => {
                    tracing::debug!("damaged blob {:016x} is not repaired yet: {error}", slice.blob.0);
                    is_complete = false;
                    // An unreachable member would otherwise cost one timeout per range.
                    if start.elapsed() >= ROUND_TIMEOUT {
                        break;
                    }
                }
            }
        }
        is_complete
    }

    /// Repairs this node's blobs and replicas where they have failed their checksums, and compares content that has none
    /// with its copies. Returns whether nothing is left to do.
    pub(super) fn corrupt_content(&self) -> bool {
        let integrity = self.engine.integrity();
        let mut is_complete = true;
        let mut note = |result: KernelResult<bool>| {
            is_complete &=
                result.inspect_err(|error| tracing::debug!("content is not repaired yet: {error}")) == Ok(true);
        };
        // Each kind of work has its own time, so that one that is stuck does not starve the others.
        let deadline = Instant::now() + ROUND_TIMEOUT;
        for blob in integrity.unverified_blobs() {
            let copies = |offset, buf: &mut [u8]| self.zones.deps.shared.read_copy(blob, offset, buf);
            note(integrity.compare(blob, &copies, deadline).map(|()| !integrity.unverified_blobs().contains(&blob)));
        }
        let deadline = Instant::now() + ROUND_TIMEOUT;
        for blob in integrity.damaged_blobs() {
            note(if Instant::now() < deadline { self.repair_corrupt_blob(blob, deadline) } else { Ok(false) });
        }
        let deadline = Instant::now() + ROUND_TIMEOUT;
        for joined in self.zones.joined() {
            note(self.zones.replica_integrity().repair(&joined, deadline));
        }
        is_complete
    }

    /// Repairs what the zones refer to in the damaged ranges of a blob. Returns whether that was all of it.
    fn repair_corrupt_blob(&self, blob: BlobId, deadline: Instant) -> KernelResult<bool> {
        let integrity = self.engine.integrity();
        let copies = |offset, buf: &mut [u8]| self.zones.deps.shared.read_copy(blob, offset, buf);
        let mut bytes = integrity.repair_in_place(blob, &copies, deadline).unwrap_or_else(|error| {
            tracing::warn!("cannot repair blob {:016x} in place: {error}", blob.0);
            0
        });
        for joined in self.zones.joined() {
            // What is left after the deadline may still be repairable in place.
            if Instant::now() < deadline || bytes == 0 {
                let zone: Arc<dyn Zone> = joined.zone().clone();
                bytes += self.engine.rewriter().rewrite(&zone, blob, &integrity.wrong_ranges(blob), deadline)?;
            }
        }
        if bytes > 0 {
            tracing::info!("{bytes} damaged bytes of blob {:016x} are restored from other members' copies", blob.0);
        }
        Ok(integrity.live(blob, &integrity.wrong_ranges(blob))?.replicated.is_empty())
    }

    fn repair_range(&self, slice: &BlobSlice) -> KernelResult<()> {
        if !self.may_need(slice)? {
            return self.engine.content.restore_damaged(slice, None);
        }
        let mut bytes = vec![0; slice.len as usize];
        self.engine.all_content.read_verified(slice.blob, slice.blob_offset, &mut bytes)?;
        self.engine.content.restore_damaged(slice, Some(&bytes))
    }

    /// Whether a file in any zone may refer to part of the range.
    fn may_need(&self, slice: &BlobSlice) -> KernelResult<bool> {
        let Some(node) = self.zones.running_node() else { return Ok(false) };
        let has_any = |zone: &dyn Zone| -> KernelResult<bool> {
            let (extents, all) = blob_extents(zone, slice.blob, MAX_EXTENTS)?;
            let (start, end) = (slice.blob_offset, slice.blob_offset + slice.len);
            let overlaps = |from: u64, len: u64| from < end && start < from + len;
            Ok(!all || extents.iter().any(|extent| overlaps(extent.blob_offset, extent.len)))
        };
        for joined in node.zones() {
            let zone: Arc<dyn Zone> = joined.zone().clone();
            if has_any(&*zone)? {
                return Ok(true);
            }
            // The replica may be behind, or the write may not have committed yet.
            catch_up_with_earlier_process(&*zone)?;
            if has_any(&*zone)? {
                return Ok(true);
            }
        }
        Ok(!node.failed_zones().is_empty())
    }

    /// Rewrites a blob's live content. Returns whether no file refers to the blob any more.
    fn repair_blob(&self, blob: BlobId) -> KernelResult<bool> {
        let mut done = find_blob(&*self.engine.root, blob)?.is_none_or(|known| known.live == 0);
        for joined in self.zones.joined() {
            let zone: Arc<dyn Zone> = joined.zone().clone();
            let Some(known) = find_blob(&*zone, blob)? else { continue };
            zone.read_barrier(ReadSet::Anything)?;
            if known.live > 0 {
                let all = Ranges::from_iter([WHOLE_BLOB]);
                let bytes = self.engine.rewriter().rewrite(&zone, blob, &all, Instant::now() + ROUND_TIMEOUT)?;
                if bytes > 0 {
                    tracing::info!("{bytes} bytes of zone {} were rewritten from other members' copies", joined.name());
                }
            }
            let Some(known) = find_blob(&*zone, blob)? else { continue };
            if known.live == 0 && known.state == BlobState::Open {
                // There is no content left to seal, but only a sealed blob can be dropped.
                zone.propose(&Command::SealBlob { blob, len: known.len })?;
            }
            done &= known.live == 0;
        }
        Ok(done)
    }
}
