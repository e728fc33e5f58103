//! The read path: [`BlobReader`] reads segments and sealed blobs.
//!
//! A blob without a local file is read through its store, and every frame is verified against its checksum. A local file
//! is verified if the caller asks for that, or if the range is known to be damaged. Whatever fails is recorded in the
//! list of defects.

pub(crate) mod fragmented;
pub(crate) mod residency;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::model::BlobLocator;
use nexus_kernel::ports::disk::DiskFile;
use nexus_kernel::util::verified_read::{RangeChecksum, crc32c, indexes, read_verified, split_at_frames};
use nexus_kernel::{BlobId, Error, ObjectStore, Result, block_on};

use crate::checksum::format::{FrameChecksums, MAX_FRAME_BYTES};
use crate::checksum::{ChecksumStore, REMOTE_READ_BYTES};
use crate::integrity::defects::{Defect, describe_damage};
use crate::segment::overlay::RecoveryOverlay;
use crate::segment::table::SegmentTable;
use crate::store_table::{StoreTable, check_length};

/// Read size when scrubbing a local file.
const LOCAL_READ_BYTES: u64 = 16 * MAX_FRAME_BYTES;
/// A buffer with this alignment lets a read bypass the page cache.
const DIRECT_READ_ALIGN: usize = 4096;

/// Reads and verifies blobs, wherever they are.
pub(crate) struct BlobReader {
    stores: Arc<StoreTable>,
    segments: Arc<SegmentTable>,
    checksums: Arc<ChecksumStore>,
    overlay: Arc<RecoveryOverlay>,
    verifies_all: AtomicBool,
}

impl BlobReader {
    pub(crate) fn new(
        stores: Arc<StoreTable>,
        segments: Arc<SegmentTable>,
        checksums: Arc<ChecksumStore>,
        overlay: Arc<RecoveryOverlay>,
    ) -> BlobReader {
        BlobReader { stores, segments, checksums, overlay, verifies_all: AtomicBool::new(false) }
    }

    /// Sets whether [`BlobReader::read`] verifies everything.
    pub(crate) fn set_verify_all(&self, verifies: bool) {
        self.verifies_all.store(verifies, Ordering::Relaxed);
    }

    /// Fills `buf` from `offset` in a blob. A range that is known to be damaged is served only if it verifies again.
    pub(crate) fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        let range = offset..offset.saturating_add(buf.len() as u64);
        let defects = &self.segments.defects;
        if self.verifies_all.load(Ordering::Relaxed)
            || defects.is_incomplete()
            || defects.affects(blob, Defect::WRONG, &range)
        {
            self.read_verified(blob, offset, buf)
        } else {
            self.read_unverified(blob, offset, buf)
        }
    }

    /// Fills `buf` without verifying a local file.
    pub(crate) fn read_unverified(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        self.segments.damaged.check(blob, offset, buf.len() as u64)?;
        match self.segments.local_file(blob) {
            Ok(file) => self.read_file(blob, &*file, offset, buf),
            Err(Error::NotFound) => self.read_from_store(blob, offset, buf),
            Err(error) => Err(error),
        }
    }

    /// Fills `buf`, and verifies it even if the blob is local.
    pub(crate) fn read_verified(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        let range = offset..offset.saturating_add(buf.len() as u64);
        if self.segments.damaged.has(blob) {
            for part in self.without_checksums(blob, range.clone()) {
                self.segments.damaged.check(blob, part.start, part.end - part.start)?;
            }
        }
        if self.segments.defects.affects(blob, &[Defect::Diverged], &range) {
            return Err(Error::Corrupt(describe_damage(blob, &[range])));
        }
        let file = match self.segments.local_file(blob) {
            Err(Error::NotFound) => return self.read_from_store(blob, offset, buf),
            other => other?,
        };
        let checksums = self.checksums_of(blob, &range)?;
        let damaged = read_verified(&checksums, offset, buf, &|at, part| self.read_file(blob, &*file, at, part))?;
        self.fail_if_damaged(blob, &damaged)
    }

    /// The parts of a range for which no checksum of a segment exists. Recovery can only tell that a whole write is
    /// damaged. Elsewhere, checksums tell which of its frames, and the others may be the only good copy.
    pub(crate) fn without_checksums(&self, blob: BlobId, range: Range<u64>) -> Vec<Range<u64>> {
        match self.segments.get(blob) {
            Some(segment) => segment.checksums().uncovered(range),
            None => vec![range],
        }
    }

    /// The checksums that overlap a range of a segment or sealed blob.
    pub(crate) fn checksums_of(&self, blob: BlobId, range: &Range<u64>) -> Result<Vec<RangeChecksum>> {
        match self.segments.get(blob) {
            Some(segment) => Ok(segment.checksums().overlapping(range)),
            None => Ok(self.sealed_checksums(blob, range.end)?.overlapping(range)),
        }
    }

    /// The checksums of a sealed blob that has at least `end` bytes.
    fn sealed_checksums(&self, blob: BlobId, end: u64) -> Result<Arc<FrameChecksums>> {
        let sums = self.checksums.get_or_rebuild(blob).inspect_err(|error| self.note_unusable(blob, error))?;
        if end > sums.len {
            return Err(Error::Corrupt(format!("blob {:016x} ends at {}, before byte {end}", blob.0, sums.len)));
        }
        Ok(sums)
    }

    fn read_file(&self, blob: BlobId, file: &dyn DiskFile, offset: u64, buf: &mut [u8]) -> Result<()> {
        match self.overlay.read(blob, file, buf, offset) {
            Some(patched) => patched,
            None => file.read_direct(buf, offset),
        }
    }

    fn fail_if_damaged(&self, blob: BlobId, damaged: &[Range<u64>]) -> Result<()> {
        if damaged.is_empty() {
            return Ok(());
        }
        self.segments.defects.add(blob, Defect::Corrupt, damaged);
        Err(Error::Corrupt(describe_damage(blob, damaged)))
    }

    /// Whether reads of the blob go to a remote store or its cache.
    pub(crate) fn is_remote(&self, blob: BlobId) -> bool {
        self.stores.is_remote(blob) && !self.segments.contains(blob)
    }

    /// Whether a range can be read without a request to a remote store.
    pub(crate) fn is_cached(&self, blob: BlobId, range: Range<u64>) -> bool {
        let len = range.end.saturating_sub(range.start);
        !self.is_remote(blob) || self.stores.of(blob).is_ok_and(|store| store.objects.cached(blob, range) >= len)
    }

    /// The bucket address and checksums of an uploaded blob.
    pub(crate) fn locator(&self, blob: BlobId) -> Option<BlobLocator> {
        let address = self.stores.of(blob).ok()?.objects.address().filter(|_| self.is_remote(blob))?;
        let sums = self.checksums.load(blob).ok()?;
        Some(BlobLocator { address, len: sums.len, sums: sums.coarser(BlobLocator::CHUNK) })
    }

    /// Whether no trace of the blob remains on this node.
    pub(crate) fn is_gone(&self, blob: BlobId) -> bool {
        // The order matters: a blob gets its checksum file before it stops being a segment.
        !self.segments.contains(blob) && self.checksums.is_missing(blob)
    }

    /// Records a local blob as missing if its file has been deleted. Reads do not notice while the file is open.
    pub(crate) fn note_if_deleted(&self, blob: BlobId) {
        let is_local = self.stores.of(blob).is_ok_and(|store| store.objects.local_path(blob).is_some());
        if is_local && matches!(self.segments.open_by_name(blob), Err(Error::NotFound)) && !self.is_gone(blob) {
            self.segments.defects.add_missing(blob, 0);
        }
    }

    /// The length of a blob, whether it is a segment or sealed.
    pub(crate) fn blob_len(&self, blob: BlobId) -> Result<u64> {
        match self.segments.local_file(blob) {
            Ok(file) => Ok(file.len()?.max(self.overlay.end(blob))),
            Err(Error::NotFound) => self.stores.sealed_len(blob),
            Err(error) => Err(error),
        }
    }

    /// The length of a sealed blob. For a remote blob, uses the local checksum file if possible to save a request.
    pub(crate) fn len_as_sealed(&self, blob: BlobId) -> Result<u64> {
        if self.stores.is_remote(blob)
            && let Ok(sums) = self.checksums.get(blob)
        {
            return Ok(sums.len);
        }
        self.stores.sealed_len(blob)
    }

    /// Whether local state proves that a blob of at least `end` bytes is durable in a remote store: its checksums exist
    /// and its segment is gone, which happens only after a successful upload.
    pub(crate) fn is_known_uploaded(&self, blob: BlobId, end: u64) -> bool {
        self.stores.is_remote(blob)
            && !self.segments.contains(blob)
            && self.checksums.get(blob).is_ok_and(|sums| sums.len >= end)
    }

    /// Reads from a blob that has no local file, verifying every frame that the range touches.
    fn read_from_store(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        let store = self.stores.of(blob)?;
        let result = match store.objects.local_path(blob) {
            Some(_) => Err(Error::NotFound),
            None => self.read_object(&*store.objects, blob, offset, buf),
        };
        // Garbage collection leaves no trace of a blob, and forgets its defects last.
        if result == Err(Error::NotFound) && !self.is_gone(blob) {
            self.segments.defects.add_missing(blob, 0);
        }
        result
    }

    fn read_object(&self, store: &dyn ObjectStore, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        let end = offset.checked_add(buf.len() as u64).ok_or(Error::Invalid)?;
        let sums = self.sealed_checksums(blob, end)?;
        let frame_bytes = sums.frame_bytes();
        let start = offset / frame_bytes * frame_bytes;
        let stop = end.next_multiple_of(frame_bytes).min(sums.len);
        if (start, stop) == (offset, end) {
            // The range is frame-aligned, so read straight into the caller's buffer.
            return self.read_frames(store, &sums, start, buf);
        }
        let mut frames = vec![0; (stop - start) as usize];
        self.read_frames(store, &sums, start, &mut frames)?;
        buf.copy_from_slice(frames.get(indexes(&(offset..end), start)).ok_or(Error::Invalid)?);
        Ok(())
    }

    /// Reads and verifies whole frames of an object from offset `start`.
    fn read_frames(&self, store: &dyn ObjectStore, sums: &FrameChecksums, start: u64, out: &mut [u8]) -> Result<()> {
        let range = start..start + out.len() as u64;
        let mut read = || match block_on(store.read(sums.id, start, out)) {
            Ok(()) => Ok(mismatches(&sums.overlapping(&range), start, out)),
            // The object cannot be decoded, or is too short.
            Err(error @ (Error::Corrupt(_) | Error::Invalid)) => {
                self.segments.defects.add(sums.id, Defect::Corrupt, std::slice::from_ref(&range));
                match error {
                    Error::Invalid => Err(Error::Corrupt(format!("blob {:016x} is truncated", sums.id.0))),
                    other => Err(other),
                }
            }
            Err(error) => Err(error),
        };
        if read()?.is_empty() {
            return Ok(());
        }
        // The cached copy may be the corrupt one: invalidate it and retry.
        store.invalidate(sums.id, range.clone());
        self.fail_if_damaged(sums.id, &read()?)
    }

    /// Starts prefetching a range of a blob that has no local file. Returns false if the store cannot take the request
    /// now.
    pub(crate) fn prefetch(&self, blob: BlobId, range: Range<u64>) -> bool {
        let Ok(store) = self.stores.of(blob) else { return true };
        // The read itself will report the error.
        let Ok(sums) = self.checksums.get(blob) else { return true };
        // A read takes whole checksum frames. The store rounds to its own block size.
        let step = if sums.frame_bytes() > store.objects.block_size() { sums.frame_bytes() } else { 1 };
        store.objects.prefetch(
            blob,
            sums.len,
            range.start / step * step..range.end.next_multiple_of(step).min(sums.len),
        )
    }

    /// Verifies a range of a blob as its file or store holds it, bypassing any cache, and updates the list of defects.
    /// Returns the number of bytes that had a checksum.
    ///
    /// Damaged frames are no error. It fails with [`Error::NotFound`] if the blob does not exist, and with
    /// [`Error::Corrupt`] if it has the wrong length or its checksums are lost.
    pub(crate) fn scrub(&self, blob: BlobId, range: Range<u64>) -> Result<u64> {
        let store = self.stores.of(blob)?;
        let segment = self.segments.get(blob);
        let file = match self.segments.open_by_name(blob) {
            Ok(file) => Some(file),
            Err(Error::NotFound) if store.objects.local_path(blob).is_none() => None,
            Err(error) => return Err(error),
        };
        let checksums = match (segment, &file) {
            (Some(segment), Some(_)) => segment.checksums().overlapping(&range),
            (_, Some(file)) => self.reload_checksums(blob, file.len()?)?.overlapping(&range),
            (_, None) => self.reload_checksums(blob, self.stored_len(blob)?)?.overlapping(&range),
        };

        let step = if file.is_some() { LOCAL_READ_BYTES } else { REMOTE_READ_BYTES };
        let mut buffer = Vec::new();
        let mut intact = Vec::new();
        let mut damaged = Vec::new();
        // Past the end of its file, a segment has only the journaled ranges, and not the gaps between them.
        let skips_gaps = self.overlay.end(blob) > 0;
        let is_same_read = |a: &RangeChecksum, b: &RangeChecksum| {
            a.offset / step == b.offset / step && !(skips_gaps && a.end() < b.offset)
        };
        for group in checksums.chunk_by(is_same_read) {
            let (Some(first), Some(last)) = (group.first(), group.last()) else { continue };
            let span = first.offset..last.end();
            let failed = match &file {
                Some(file) => {
                    let buf = aligned(&mut buffer, (span.end - span.start) as usize)?;
                    read_verified(group, span.start, buf, &|at, part| self.read_file(blob, &**file, at, part))?
                }
                None => verify_stored(&*store.objects, blob, group)?,
            };
            intact.extend(group.iter().map(RangeChecksum::range).filter(|range| !failed.contains(range)));
            damaged.extend(failed);
        }
        self.segments.defects.add(blob, Defect::Corrupt, &damaged);
        if self.segments.defects.remove(blob, Defect::Corrupt, &intact) {
            // The file may have been replaced by a good one.
            self.segments.close_file(blob);
        }
        Ok(checksums.iter().map(|checksum| u64::from(checksum.len)).sum())
    }

    /// The length of a blob's object. One whose layout cannot be decoded counts as missing.
    fn stored_len(&self, blob: BlobId) -> Result<u64> {
        self.stores.sealed_len(blob).inspect_err(|error| self.note_unusable(blob, error))
    }

    /// Records a blob as missing if `error` says that its layout or its checksums are damaged.
    fn note_unusable(&self, blob: BlobId, error: &Error) {
        if matches!(error, Error::Corrupt(_)) {
            self.segments.defects.add_missing(blob, 0);
        }
    }

    /// Reads the checksums of a sealed blob from their file, and checks that they are for `len` bytes.
    fn reload_checksums(&self, blob: BlobId, len: u64) -> Result<FrameChecksums> {
        let sums = self.checksums.load_or_rebuild(blob).inspect_err(|error| self.note_unusable(blob, error))?;
        if len < sums.len {
            self.segments.defects.add_missing(blob, len);
        }
        if len != sums.len {
            return Err(Error::Corrupt(format!("blob {:016x} has {len} bytes, not {}", blob.0, sums.len)));
        }
        Ok(sums)
    }

    /// Verifies the object that a store has under the id of a segment. Returns the length in the checksum file.
    pub(crate) fn verify_upload(&self, blob: BlobId) -> Result<u64> {
        let sums = self.checksums.load_or_rebuild(blob)?;
        let store = self.stores.of(blob)?;
        for range in split_at_frames(0..sums.len, REMOTE_READ_BYTES) {
            let bytes = block_on(store.objects.get_uncached(blob, range.clone()))?;
            sums.check(range.start, &check_length(blob, range, bytes)?)?;
        }
        Ok(sums.len)
    }
}

/// The ranges that fail their checksums. `bytes` holds all of them, from offset `start` on.
fn mismatches(checksums: &[RangeChecksum], start: u64, bytes: &[u8]) -> Vec<Range<u64>> {
    let mut failed = Vec::new();
    for checksum in checksums {
        if bytes.get(indexes(&checksum.range(), start)).map(crc32c) != Some(checksum.crc) {
            failed.push(checksum.range());
        }
    }
    failed
}

/// Downloads consecutive frames, and returns the damaged ones.
fn verify_stored(store: &dyn ObjectStore, blob: BlobId, frames: &[RangeChecksum]) -> Result<Vec<Range<u64>>> {
    let (Some(first), Some(last)) = (frames.first(), frames.last()) else { return Ok(Vec::new()) };
    match block_on(store.get_uncached(blob, first.offset..last.end())) {
        Ok(bytes) => Ok(mismatches(frames, first.offset, &bytes)),
        Err(Error::Corrupt(_)) if frames.len() == 1 => Ok(vec![first.range()]),
        // A compressed or encrypted object fails the whole request, so bisect it.
        Err(Error::Corrupt(_)) => {
            let (front, back) = frames.split_at(frames.len() / 2);
            Ok([verify_stored(store, blob, front)?, verify_stored(store, blob, back)?].concat())
        }
        Err(error) => Err(error),
    }
}

/// Returns `len` bytes of `buffer` that suit a direct read.
fn aligned(buffer: &mut Vec<u8>, len: usize) -> Result<&mut [u8]> {
    buffer.resize(len + DIRECT_READ_ALIGN, 0);
    let skip = buffer.as_ptr().align_offset(DIRECT_READ_ALIGN).min(DIRECT_READ_ALIGN);
    buffer.get_mut(skip..skip + len).ok_or(Error::Invalid)
}
