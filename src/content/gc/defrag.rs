//! Defragmentation of files that were written at random and are read sequentially.
//!
//! Data is stored in write order, so such a file has many small extents and needs one read for each. Once a reader
//! reports this, the extents are copied into file order. Extents stay where they are if other files, pins or backups
//! refer to their bytes, since each copy would add to the space that those hold.
//!
//! For example, a database has written its 4 KiB pages in random order, and a backup program now reads the file from
//! the start. Each *run* of up to 256 adjacent pages is read page by page and written as one copy. The relocated
//! extents then follow one another in the new blob, and the metadata merges them.

use std::collections::HashMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use nexus_kernel::command::Relocation;
use nexus_kernel::model::{self, BlobSlice, Extent, keys};
use nexus_kernel::query::scan::{pages_between, pinned_extents};
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::{BlobId, Error, Ino, Result, StoreId, Table, Zone};

use super::batch::Batch;
use super::{GcState, Progress, Reclaimer};
use crate::metadata::BlobExtent;

/// Maximum size of a run that is copied in one piece, and so held in memory.
const MAX_RUN_BYTES: u64 = 1 << 20;
/// A run whose extents average at least this size is left alone.
const LONG_EXTENT_BYTES: u64 = 32 << 10;
/// Maximum number of a file's extents examined at a time.
const MAX_EXTENTS: usize = 1 << 16;
/// Maximum number of other files' records scanned to find shared extents.
const MAX_SHARED_SCAN: usize = 1 << 20;

/// Finds the ranges that other files and pins use in the blobs of one file.
struct SharedRanges<'a> {
    zones: Vec<Arc<dyn Zone>>,
    zone: &'a Arc<dyn Zone>,
    ino: Ino,
    /// The ranges of each blob; `None` if the scan limit was reached.
    used: HashMap<BlobId, Option<Ranges>>,
    left: usize,
}

impl Reclaimer {
    /// Defragments the files that readers reported. Replicated zones are skipped, because every move would be sent to
    /// all members.
    pub(super) fn defragment(&self, budget: &mut u64, state: &mut GcState, progress: &mut Progress) -> Result<()> {
        let zones = self.zones.all();
        let Some(zone) = zones.iter().find(|zone| !zone.is_replicated()) else { return Ok(()) };
        let mut unfinished = Vec::new();
        while *budget > 0
            && !self.store.signal.is_stopped()
            && !self.zones.holds_everything()
            && let Some((ino, range)) = self.store.fragmented.take()
        {
            let end = range.end;
            let mut batch = None;
            let done = self.defragment_file(zone, ino, range, &mut batch, budget, state, progress);
            let result = done.and_then(|done| {
                if let Some(batch) = &mut batch {
                    self.commit(batch, progress)?;
                }
                Ok(done)
            });
            match (result, batch) {
                (Ok(done), _) if done < end => unfinished.push((ino, done..end)),
                (Ok(_), _) => {}
                (Err(error @ Error::Unavailable(_)), Some(batch)) => {
                    // The next read reports the file again.
                    state.start_backoff(batch.target(), &error, self.now_ms());
                    state.skip_store(batch.target(), error)?;
                }
                (Err(error), _) => return Err(error),
            }
        }
        // Work held back by the rate limit does not justify an immediate next pass.
        progress.more |= *budget == 0 && !unfinished.is_empty();
        // Unfinished ranges are put back only now, or the loop above would take them again.
        for (ino, range) in unfinished {
            self.store.fragmented.note(ino, range);
        }
        Ok(())
    }

    /// Defragments a range of a file, stopping where its store changes. Returns the offset reached.
    #[allow(clippy::too_many_arguments, reason = "a pass's state, budget and progress are borrowed separately")]
    fn defragment_file(
        &self,
        zone: &Arc<dyn Zone>,
        ino: Ino,
        range: Range<u64>,
        batch: &mut Option<Batch>,
        budget: &mut u64,
        state: &mut GcState,
        progress: &mut Progress,
    ) -> Result<u64> {
        let pieces = pieces(&**zone, ino, &range)?;
        let until = match pieces.last() {
            Some((_, last)) if pieces.len() >= MAX_EXTENTS => last.offset + last.len,
            _ => range.end,
        };
        let now = self.now_ms();
        let max = MAX_RUN_BYTES.min(self.store.writer.max_slice_bytes());
        let mut others =
            SharedRanges { zones: self.zones.all(), zone, ino, used: HashMap::new(), left: MAX_SHARED_SCAN };
        let mut may = |blob, piece: &BlobExtent| self.may_defragment(blob, state) && !others.is_shared(blob, piece);
        for run in fragmented_runs(&pieces, max, &mut may) {
            let Some((first, start)) = run.first() else { continue };
            let len = total(run);
            let batch = batch.get_or_insert_with(|| Batch::new(first.store(), &**zone));
            let is_remote = self.store.stores.is_remote_store(batch.target());
            let mut allowed = || state.copy_tokens.left(now, self.config.far_copy_bytes_per_s, self.config.pass_bytes);
            if batch.target() != first.store()
                || *budget == 0
                || self.store.signal.is_stopped()
                || is_remote && allowed() < len
            {
                return Ok(start.offset);
            }
            // GC may use the reserve only to free space, which this does not.
            if self.store.space.check_free(len).is_err() {
                return Ok(until);
            }
            match self.copy_run(zone, ino, run, batch, progress) {
                // Readers will get the error.
                Err(Error::NotFound | Error::Corrupt(_) | Error::Io(_)) => {}
                Err(Error::NoSpace | Error::QuotaExceeded) => return Ok(until),
                other => other?,
            }
            *budget = budget.saturating_sub(len);
            if is_remote {
                state.copy_tokens.take(len);
            }
        }
        Ok(until)
    }

    fn copy_run(
        &self,
        zone: &Arc<dyn Zone>,
        ino: Ino,
        run: &[(BlobId, BlobExtent)],
        batch: &mut Batch,
        progress: &mut Progress,
    ) -> Result<()> {
        let mut data = vec![0; usize::try_from(total(run)).map_err(|_| Error::Invalid)?];
        let mut rest = data.as_mut_slice();
        let mut sums = Vec::with_capacity(run.len());
        for (blob, piece) in run {
            let (part, after) = rest.split_at_mut_checked(piece.len as usize).ok_or(Error::Invalid)?;
            self.source.read_verified(*blob, piece.blob_offset, part)?;
            sums.push(crc32c::crc32c(part));
            rest = after;
        }
        let copy = self.store_copy(batch, &data, progress)?;
        progress.copied_bytes += copy.len;
        let mut at = copy.blob_offset;
        for ((blob, piece), crc) in run.iter().zip(sums) {
            let to = BlobSlice { len: piece.len, blob: copy.blob, blob_offset: at, crc };
            at += piece.len;
            batch.add(zone, *blob, Relocation { ino, offset: piece.offset, from_offset: piece.blob_offset, to });
        }
        // Moves are committed in file order, so the metadata merges adjacent extents.
        self.commit_if_large(batch, progress)
    }

    /// Whether this node may move data out of the blob now.
    fn may_defragment(&self, blob: BlobId, state: &GcState) -> bool {
        let is_unreachable = || state.is_unreachable(blob.store()) || state.is_in_backoff(blob.store(), self.now_ms());
        let is_in_backups = !self.store.deletions.may_delete(blob);
        !is_in_backups && self.may_compact(blob, state) && !(self.store.stores.is_remote(blob) && is_unreachable())
    }
}

impl SharedRanges<'_> {
    /// Whether another file or a pin uses part of the extent, or this cannot be determined.
    fn is_shared(&mut self, blob: BlobId, piece: &BlobExtent) -> bool {
        if !self.used.contains_key(&blob) {
            let used = self.find(blob).unwrap_or_default();
            self.used.insert(blob, used);
        }
        let end = piece.blob_offset + piece.len;
        self.used.get(&blob).and_then(Option::as_ref).is_none_or(|used| used.overlaps(&(piece.blob_offset..end)))
    }

    fn find(&mut self, blob: BlobId) -> Result<Option<Ranges>> {
        let mut used = Vec::new();
        let (first, last) = (keys::blob_ref(blob, Ino(0)), keys::blob_ref(blob, Ino(u64::MAX)));
        for zone in &self.zones {
            used.extend(pinned_extents(&**zone, blob)?.iter().map(|pin| pin.blob_offset..pin.blob_offset + pin.len));
            let mut inos = Vec::new();
            pages_between(&**zone, Table::BlobRef, first.to_vec(), &last, &mut |key, _| {
                let ino = Ino(keys::parse_pair(key)?.1);
                if ino != self.ino || !Arc::ptr_eq(zone, self.zone) {
                    inos.push(ino);
                }
                Ok(spend_scan_budget(&mut self.left))
            })?;
            for ino in inos {
                let (start, end) = (keys::extent(ino, 0), keys::extent(ino, u64::MAX));
                pages_between(&**zone, Table::Extent, start.to_vec(), &end, &mut |_, value| {
                    let extent: Extent = model::decode("extent", value)?;
                    if extent.blob == blob {
                        used.push(extent.blob_offset..extent.blob_offset + extent.len);
                    }
                    Ok(spend_scan_budget(&mut self.left))
                })?;
            }
        }
        Ok((self.left > 0).then(|| Ranges::from_iter(used)))
    }
}

fn spend_scan_budget(left: &mut usize) -> ControlFlow<()> {
    *left = left.saturating_sub(1);
    if *left > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}

/// A file's extents in a range, in order; at most about [`MAX_EXTENTS`].
fn pieces(zone: &dyn Zone, ino: Ino, range: &Range<u64>) -> Result<Vec<(BlobId, BlobExtent)>> {
    let mut found = Vec::new();
    let (start, end) = (keys::extent(ino, range.start), keys::extent(ino, range.end));
    pages_between(zone, Table::Extent, start.to_vec(), &end, &mut |key, value| {
        let extent: Extent = model::decode("extent", value)?;
        let offset = keys::parse_pair(key)?.1;
        found.push((extent.blob, BlobExtent { ino, offset, blob_offset: extent.blob_offset, len: extent.len }));
        Ok(if found.len() < MAX_EXTENTS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(found)
}

/// Finds the runs of extents that are worth copying: contiguous in the file, in one store, at most `max` bytes in
/// total, accepted by `may`, and short on average.
fn fragmented_runs<'a>(
    pieces: &'a [(BlobId, BlobExtent)],
    max: u64,
    may: &mut dyn FnMut(BlobId, &BlobExtent) -> bool,
) -> Vec<&'a [(BlobId, BlobExtent)]> {
    let mut fragmented_runs = Vec::new();
    let mut rest = pieces;
    while let Some(((blob, first), _)) = rest.split_first() {
        let store: StoreId = blob.store();
        let mut count = 0;
        let mut end = first.offset;
        for (blob, piece) in rest {
            let fits = piece.offset == end && piece.offset + piece.len - first.offset <= max;
            if !fits || !blob.is_some() || blob.store() != store || !may(*blob, piece) {
                break;
            }
            count += 1;
            end = piece.offset + piece.len;
        }
        let (run, after) = rest.split_at(count.max(1).min(rest.len()));
        if count > 1 && (end - first.offset) / (count as u64) < LONG_EXTENT_BYTES {
            fragmented_runs.push(run);
        }
        rest = after;
    }
    fragmented_runs
}

fn total(run: &[(BlobId, BlobExtent)]) -> u64 {
    run.iter().map(|(_, piece)| piece.len).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_consist_of_short_movable_extents() {
        let piece = |offset, len| (BlobId(7), BlobExtent { ino: Ino(1), offset, blob_offset: 0, len });
        let lens = |fragmented_runs: Vec<&[_]>| fragmented_runs.into_iter().map(<[_]>::len).collect::<Vec<_>>();
        let short: Vec<_> = (0..10).map(|at| piece(at * 4096, 4096)).collect();
        assert_eq!(lens(fragmented_runs(&short, 1 << 20, &mut |_, _| true)), [10]);
        assert_eq!(lens(fragmented_runs(&short, 4 * 4096, &mut |_, _| true)), [4, 4, 2], "no more than fits");
        assert_eq!(lens(fragmented_runs(&short, 1 << 20, &mut |_, piece| piece.offset != 5 * 4096)), [5, 4]);
        let long = [piece(0, LONG_EXTENT_BYTES), piece(LONG_EXTENT_BYTES, LONG_EXTENT_BYTES)];
        assert!(fragmented_runs(&long, 1 << 20, &mut |_, _| true).is_empty());
        let holes = [piece(0, 4096), piece(8192, 4096), piece(12_288, 4096)];
        assert_eq!(lens(fragmented_runs(&holes, 1 << 20, &mut |_, _| true)), [2], "not across a hole");
    }
}
