//! Compaction: copies the live data out of sparse and small blobs, then relocates the extents (see `batch`).
//!
//! Shared data stays shared. Files may change at any time: `Relocate` skips an extent that has changed, and the next
//! pass finds it again.
//!
//! The unit of copying is a *chunk*: a range of the blob without dead bytes. For example, one file refers to bytes
//! 0..100 of a blob, its clone to 50..150, and a third file to 400..500. That gives the chunks 0..150 and 400..500.
//! Each is copied once, and the first two files are relocated to overlapping parts of the same copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nexus_kernel::command::Relocation;
use nexus_kernel::model::{BlobSlice, BlobState};
use nexus_kernel::ports::content::SecurityDomain;
use nexus_kernel::ports::object_store::is_archived;
use nexus_kernel::query::scan::{ExtentsByBlob, extents_by_blob};
use nexus_kernel::{BlobId, Error, Result, Zone};

use super::batch::{Batch, Batches};
use super::{GcState, LAST_RESORT_LIVE_PERCENT, Progress, Reclaimer, Urgency};
use crate::integrity::defects::{Defect, WHOLE_BLOB};
use crate::integrity::extents_within;
use crate::metadata::{BlobExtent, KnownBlob, blob_extents, find_blob, known_blobs_exactly};

/// Maximum bytes copied at a time, and so held in memory.
const COPY_BYTES: u64 = 1 << 20;
/// Maximum number of a blob's extents handled at a time.
const EXTENTS: usize = 1 << 16;
/// An unreadable chunk of another node's blob is tried again extent by extent, until this many bytes in a row have failed.
/// Each extent costs requests, and all of the blob may be lost.
const MAX_UNREADABLE_BYTES: u64 = 1 << 20;
/// An oversized blob is compacted early once fewer than this many of it fit on the disk.
const OVERSIZED_HEADROOM: u64 = 4;

/// A range of the blob to copy, and the extents that refer to it, clipped to the range.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Chunk {
    start: u64,
    end: u64,
    parts: Vec<BlobExtent>,
}

impl Reclaimer {
    /// Compacts the sparse local blobs whose copies fit on this disk, and then the sparse and the small remote ones.
    pub(super) fn compact(
        &self,
        urgency: Urgency,
        budget: &mut u64,
        state: &mut GcState,
        progress: &mut Progress,
    ) -> Result<()> {
        // No blob may be deleted, so copies would only use more space.
        if self.zones.holds_everything() {
            return Ok(());
        }
        let known = match urgency {
            Urgency::Routine => state.survey(self, urgency)?.known.clone(),
            _ => known_blobs_exactly(&self.zones.all(), self.compact_below(urgency))?,
        };
        let headroom = self.store.space.copy_headroom()?;
        let (local, remote): (Vec<_>, Vec<_>) =
            self.sparse(urgency, headroom, &known, state).into_iter().partition(|id| !self.store.stores.is_remote(*id));
        // A blob that is only partly copied frees nothing, and uses up the space that a smaller one needs.
        let live = |id: &BlobId| known.get(id).map_or(0, |blob| blob.live);
        if urgency == Urgency::LastResort {
            let before = progress.copied_bytes;
            for id in local.iter().filter(|id| live(id) <= headroom) {
                self.compact_blobs(&[*id], budget, state, progress)?;
                if progress.copied_bytes > before || *budget == 0 {
                    break;
                }
            }
            return Ok(());
        }
        let mut headroom_left = headroom;
        let mut fitting = Vec::new();
        for id in &local {
            if let Some(rest) = headroom_left.checked_sub(live(id)) {
                headroom_left = rest;
                fitting.push(*id);
            }
        }
        let before = progress.copied_bytes;
        self.compact_blobs(&fitting, budget, state, progress)?;
        progress.more |= fitting.len() < local.len() && progress.copied_bytes > before;
        // Compacting remote blobs frees no local space, and uses some until the upload.
        if urgency == Urgency::LowSpace {
            return Ok(());
        }
        self.compact_remote(urgency, remote, &known, budget, state, progress)
    }

    /// Compacts the `sparse` remote blobs, and merges the small ones. A routine pass is rate-limited.
    fn compact_remote(
        &self,
        urgency: Urgency,
        sparse: Vec<BlobId>,
        known: &BTreeMap<BlobId, KnownBlob>,
        budget: &mut u64,
        state: &mut GcState,
        progress: &mut Progress,
    ) -> Result<()> {
        let now = self.now_ms();
        let mut remote = BTreeSet::from_iter(sparse);
        if urgency == Urgency::Full || !state.merge_pause.is_active(now) {
            remote.extend(self.small(known, state)?);
        }
        let mut remote: Vec<_> = remote
            .into_iter()
            .filter(|id| !state.is_unreachable(id.store()) && !state.is_in_backoff(id.store(), now))
            .collect();
        remote.sort_unstable_by_key(|id| id.store());
        if urgency == Urgency::Full {
            return self.compact_blobs(&remote, budget, state, progress);
        }
        let allowed = state.copy_tokens.left(now, self.config.far_copy_bytes_per_s, self.config.pass_bytes);
        let mut left = allowed.min(*budget);
        if remote.is_empty() || left == 0 {
            // Rate-limited: a later periodic pass continues.
            return Ok(());
        }
        let granted = left;
        let mut remote_progress = Progress::default();
        let compacted = self.compact_blobs(&remote, &mut left, state, &mut remote_progress);
        state.copy_tokens.take(granted - left);
        *budget -= granted - left;
        // Do not request another pass at once: it would be rate-limited too.
        progress.add(Progress { more: false, ..remote_progress });
        compacted
    }

    /// The sparse blobs, sparsest first.
    fn sparse(
        &self,
        urgency: Urgency,
        headroom: u64,
        known: &BTreeMap<BlobId, KnownBlob>,
        state: &GcState,
    ) -> Vec<BlobId> {
        // 0.1.0 (de83ad5) made blobs that are larger than the reserve. They are split while their copies still fit.
        let is_oversized = |id: BlobId, len: u64| headroom / OVERSIZED_HEADROOM < len && self.exceeds_segments(id, len);
        let percent =
            |id, len| if is_oversized(id, len) { LAST_RESORT_LIVE_PERCENT } else { self.compact_below(urgency) };
        // A copy gets new checksums, which would hide any damage in unverified bytes. So unless space is wanted, such a
        // blob stays until it has been compared with a replica.
        let awaits_verification = |id: BlobId| {
            urgency == Urgency::Routine && self.store.segments.defects.affects(id, &[Defect::Unverified], &WHOLE_BLOB)
        };
        let mut sparse: Vec<_> = known
            .iter()
            .filter(|(id, blob)| blob.state == BlobState::Sealed && blob.live > 0 && self.may_compact(**id, state))
            .filter(|(id, blob)| blob.is_below(percent(**id, blob.len)) && !awaits_verification(**id))
            .map(|(id, blob)| (u128::from(blob.live) * 1_000_000 / u128::from(blob.len.max(1)), *id))
            .collect();
        sparse.sort_unstable();
        sparse.into_iter().map(|(_, id)| id).collect()
    }

    /// Whether a local blob is larger than any that is made today.
    fn exceeds_segments(&self, id: BlobId, len: u64) -> bool {
        !self.store.stores.is_remote(id) && len > self.store.stores.largest_segment_bytes(id.store())
    }

    /// Whether a routine pass can find a blob sparse, however full the disk is.
    pub(super) fn may_be_sparse(&self, id: BlobId, blob: &KnownBlob) -> bool {
        blob.is_below(self.compact_below(Urgency::Routine))
            || blob.is_below(LAST_RESORT_LIVE_PERCENT) && self.exceeds_segments(id, blob.len)
    }

    /// Whether this node owns the blob and can compact it.
    pub(super) fn may_compact(&self, id: BlobId, state: &GcState) -> bool {
        self.is_own(id) && !self.zones.holds(id) && !state.excluded.contains(&id) && !self.is_unreadable(id)
    }

    /// Whether live bytes of a blob are known to be damaged or missing, so that copying it would fail.
    fn is_unreadable(&self, id: BlobId) -> bool {
        let damage = self.store.segments.defects.ranges(id, Defect::DAMAGE);
        let is_affected = |zone: &Arc<dyn Zone>| extents_within(&**zone, id, &damage).is_ok_and(|all| !all.is_empty());
        !damage.is_empty() && self.zones.all().iter().any(is_affected)
    }

    /// Moves the live data of `blobs` to new blobs in the same stores.
    fn compact_blobs(
        &self,
        blobs: &[BlobId],
        budget: &mut u64,
        state: &mut GcState,
        progress: &mut Progress,
    ) -> Result<()> {
        let mut batches = Batches::new();
        let now = self.now_ms();
        let mut zones = Vec::new();
        for zone in self.zones.all().into_iter().filter(|zone| !self.is_unavailable(&**zone)) {
            if self.lacks_quorum_to_relocate(&*zone, blobs)? {
                continue;
            }
            let listed = list_extents(&*zone, blobs, *budget)?;
            // Only remote blobs are merged.
            if blobs.first().is_some_and(|id| self.store.stores.is_remote(*id)) {
                state.merge_pause.start(now, listed.skipped);
            }
            zones.push((zone, listed));
        }
        for id in blobs {
            let store = id.store();
            for (zone, listed) in zones.iter_mut().filter(|(zone, _)| !self.is_unavailable(&**zone)) {
                let batch =
                    batches.entry((store, SecurityDomain::of(&**zone))).or_insert_with(|| Batch::new(store, &**zone));
                let compacted = match listed.blobs.remove(id) {
                    Some(extents) => self.copy_out(zone, *id, extents, batch, budget, state, progress),
                    // The common listing stops at the budget, and is empty if there are too many extents.
                    None => self.compact_blob(zone, *id, batch, budget, state, progress),
                };
                match compacted {
                    // Space is freed once the blobs compacted so far are dropped.
                    Err(Error::NoSpace) => return self.commit_all(batches, state, progress),
                    Err(error) => {
                        state.start_backoff(store, &error, self.now_ms());
                        return Err(error);
                    }
                    Ok(()) => {}
                }
                if *budget == 0 || self.store.signal.is_stopped() {
                    progress.more = true;
                    return self.commit_all(batches, state, progress);
                }
            }
        }
        self.commit_all(batches, state, progress)
    }

    fn commit_all(&self, batches: Batches, state: &mut GcState, progress: &mut Progress) -> Result<()> {
        let mut ended = Ok(());
        for ((store, _), mut batch) in batches {
            if let Err(error) = self.commit(&mut batch, progress) {
                state.start_backoff(store, &error, self.now_ms());
                ended = Err(error);
            }
        }
        ended
    }

    /// Moves a zone's data out of a blob. For a remote target, the move takes effect when the batch is committed.
    pub(super) fn compact_blob(
        &self,
        zone: &Arc<dyn Zone>,
        blob: BlobId,
        batch: &mut Batch,
        budget: &mut u64,
        state: &mut GcState,
        progress: &mut Progress,
    ) -> Result<()> {
        let (extents, complete) = blob_extents(&**zone, blob, EXTENTS)?;
        if extents.is_empty() && complete {
            // The blob may have died since it was listed. Otherwise its live counter is wrong.
            if find_blob(&**zone, blob)?.is_some_and(|blob| blob.live > 0)
                && blob_extents(&**zone, blob, 1)?.0.is_empty()
                && state.excluded.insert(blob)
            {
                tracing::error!("blob {:016x} has live bytes, but no file has extents in it; run fsck", blob.0);
            }
            return Ok(());
        }
        progress.more |= !complete;
        self.copy_out(zone, blob, extents, batch, budget, state, progress)
    }

    /// Copies extents out of `blob` into a batch.
    ///
    /// `Ok` does not mean that all were copied. It stops at the budget, and when the collector is stopped. A blob that
    /// cannot be read is added to `state.excluded`, which callers must check: `state.failed` has only some of the causes.
    #[allow(clippy::too_many_arguments, reason = "a pass's state, budget and progress are borrowed separately")]
    pub(super) fn copy_out(
        &self,
        zone: &Arc<dyn Zone>,
        blob: BlobId,
        extents: Vec<BlobExtent>,
        batch: &mut Batch,
        budget: &mut u64,
        state: &mut GcState,
        progress: &mut Progress,
    ) -> Result<()> {
        let mut unreadable_bytes = 0;
        for chunk in chunks(extents, COPY_BYTES.min(self.store.writer.max_slice_bytes())) {
            if *budget == 0 || self.store.signal.is_stopped() {
                break;
            }
            // An extent is no proof that its zone may read the bytes, because other nodes can create extents too.
            if !zone.is_granted(blob, chunk.start, chunk.end - chunk.start) {
                tracing::error!("a file refers to a range of blob {:016x} that its zone may not read", blob.0);
                state.excluded.insert(blob);
                break;
            }
            let mut data = vec![0; usize::try_from(chunk.end - chunk.start).map_err(|_| Error::Invalid)?];
            if let Err(error) = self.source.read_verified(blob, chunk.start, &mut data) {
                self.finish_source(batch, progress)?;
                if is_archived(&error) {
                    // The store's own warning reports it, and the other blobs can be read.
                    state.excluded.insert(blob);
                    return Ok(());
                }
                // An outage says nothing about the blob, so it is not excluded.
                if matches!(error, Error::Unavailable(_)) {
                    return Err(error);
                }
                if error == Error::NotFound && self.records(blob)?.is_empty() {
                    // Compacted and deleted since it was listed.
                    progress.missed_bytes += chunk.end - chunk.start;
                    return Ok(());
                }
                if state.excluded.insert(blob) && self.is_own(blob) {
                    tracing::error!("cannot read blob {:016x}, so its space cannot be reclaimed: {error}", blob.0);
                }
                // Some ranges of another node's blob may have a replica even if this one has none.
                if matches!(error, Error::NotFound | Error::Corrupt(_)) && !self.is_own(blob) {
                    // So the chunk is tried again extent by extent.
                    if chunk.parts.len() > 1 && unreadable_bytes < MAX_UNREADABLE_BYTES {
                        for part in chunk.parts {
                            let copied_before = progress.copied_bytes;
                            unreadable_bytes += part.len;
                            self.copy_out(zone, blob, vec![part], batch, budget, state, progress)?;
                            if progress.copied_bytes > copied_before {
                                unreadable_bytes = 0;
                            }
                            if state.failed.is_some() {
                                return Ok(());
                            }
                        }
                    }
                    continue;
                }
                // A missing blob does not fail the pass. Reads and fsck report it.
                return if error == Error::NotFound { Ok(()) } else { state.skip_error(error) };
            }
            unreadable_bytes = 0;
            let piece = match self.store_copy(batch, &data, progress) {
                Ok(piece) => piece,
                Err(error) => {
                    self.finish_source(batch, progress)?;
                    return Err(error);
                }
            };
            *budget = budget.saturating_sub(chunk.end - chunk.start);
            progress.copied_bytes += chunk.end - chunk.start;
            for part in &chunk.parts {
                batch.add(zone, blob, relocation(&chunk, part, &piece, &data).ok_or(Error::Invalid)?);
            }
            self.commit_if_large(batch, progress)?;
        }
        self.finish_source(batch, progress)
    }
}

/// Lists the extents of as many of `blobs` as `budget` can move, or of none if they have too many.
fn list_extents(zone: &dyn Zone, blobs: &[BlobId], mut budget: u64) -> Result<ExtentsByBlob> {
    let mut chosen = BTreeSet::new();
    for id in blobs {
        if budget == 0 {
            break;
        }
        if let Some(record) = find_blob(zone, *id)? {
            budget = budget.saturating_sub(record.live);
            chosen.insert(*id);
        }
    }
    Ok(extents_by_blob(zone, &chosen, EXTENTS)?.unwrap_or_default())
}

/// The relocation of one extent of a chunk to the chunk's copy.
fn relocation(chunk: &Chunk, part: &BlobExtent, piece: &BlobSlice, data: &[u8]) -> Option<Relocation> {
    let skip = part.blob_offset.checked_sub(chunk.start)?;
    let bytes = data.get(usize::try_from(skip).ok()?..)?.get(..usize::try_from(part.len).ok()?)?;
    let crc = if part.len == piece.len { piece.crc } else { crc32c::crc32c(bytes) };
    let to = BlobSlice { len: part.len, blob: piece.blob, blob_offset: piece.blob_offset + skip, crc };
    Some(Relocation { ino: part.ino, offset: part.offset, from_offset: part.blob_offset, to })
}

/// Groups extents into chunks of at most `max` bytes, in blob order.
fn chunks(mut extents: Vec<BlobExtent>, max: u64) -> impl Iterator<Item = Chunk> {
    extents.sort_unstable_by_key(|extent| (extent.blob_offset, extent.ino, extent.offset));
    let mut waiting = extents.into_iter().peekable();
    // Extents that begin before the next chunk, and end after its start.
    let mut active: Vec<BlobExtent> = Vec::new();
    let mut at = 0;
    std::iter::from_fn(move || {
        active.retain(|extent| extent.blob_offset + extent.len > at);
        if active.is_empty() {
            at = waiting.peek()?.blob_offset;
        }
        let limit = at + max;
        let mut end = active.iter().map(|extent| extent.blob_offset + extent.len).max().unwrap_or(at);
        while let Some(extent) = waiting
            .next_if(|extent| extent.blob_offset < limit && (extent.blob_offset <= end || extent.blob_offset == at))
        {
            end = end.max(extent.blob_offset + extent.len);
            active.push(extent);
        }
        let (start, end) = (at, end.min(limit));
        at = end;
        let parts = active.iter().filter_map(|extent| {
            let from = extent.blob_offset.max(start);
            let to = (extent.blob_offset + extent.len).min(end);
            (from < to).then(|| BlobExtent {
                ino: extent.ino,
                offset: extent.offset + (from - extent.blob_offset),
                blob_offset: from,
                len: to - from,
            })
        });
        Some(Chunk { start, end, parts: parts.collect() })
    })
}

#[cfg(test)]
mod tests {
    use nexus_kernel::Ino;

    use super::*;

    #[test]
    fn chunks_cover_every_extent_once_and_nothing_else() {
        for seed in 0..300 {
            let mut random = fastrand::Rng::with_seed(seed);
            let extents: Vec<_> = (0..1 + random.u64(..40))
                .map(|ino| {
                    let (offset, blob_offset) = (random.u64(..1 << 30), random.u64(..8 << 20));
                    let max = random.choice([100, 5000, 3 << 20]).unwrap();
                    BlobExtent { ino: Ino(ino), offset, blob_offset, len: 1 + random.u64(..max) }
                })
                .collect();
            let mut covered = vec![0; extents.len()];
            let mut last = 0;
            for chunk in chunks(extents.clone(), COPY_BYTES) {
                assert!(chunk.start >= last && chunk.start < chunk.end, "seed {seed}: {chunk:?}");
                assert!(chunk.end - chunk.start <= COPY_BYTES);
                last = chunk.end;
                let mut live: Vec<_> =
                    chunk.parts.iter().map(|part| (part.blob_offset, part.blob_offset + part.len)).collect();
                live.sort_unstable();
                let mut reach = chunk.start;
                for (start, end) in live {
                    assert!(start <= reach, "seed {seed}: dead bytes at {reach} are copied");
                    reach = reach.max(end);
                }
                assert_eq!(reach, chunk.end, "seed {seed}");
                for part in &chunk.parts {
                    let extent = &extents[part.ino.0 as usize];
                    assert_eq!(part.offset - extent.offset, part.blob_offset - extent.blob_offset);
                    assert_eq!(part.offset - extent.offset, covered[part.ino.0 as usize], "seed {seed}: in order");
                    covered[part.ino.0 as usize] += part.len;
                }
            }
            for (extent, covered) in extents.iter().zip(covered) {
                assert_eq!(extent.len, covered, "seed {seed}: {extent:?}");
            }
        }
    }
}
