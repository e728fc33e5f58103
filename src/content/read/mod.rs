//! The read path: [`BlobReader`] reads segments and sealed blobs.
//!
//! A blob with a local file is read directly. A blob without one is read through its store, and every frame is verified
//! against its checksum.

pub(crate) mod fragmented;
pub(crate) mod residency;

use std::ops::Range;
use std::sync::Arc;

use nexus_kernel::model::BlobLocator;
use nexus_kernel::{BlobId, Error, ObjectStore, Result, block_on};

use crate::checksum::format::{FrameChecksums, MAX_FRAME_BYTES};
use crate::checksum::{ChecksumStore, REMOTE_READ_BYTES};
use crate::segment::overlay::RecoveryOverlay;
use crate::segment::table::{BlobPhase, SegmentTable};
use crate::store_table::{StoreTable, check_length};

/// Read size when verifying a local blob.
const LOCAL_READ_BYTES: u64 = 16 * MAX_FRAME_BYTES;

/// Reads and verifies blobs, wherever they are.
pub struct BlobReader {
    stores: Arc<StoreTable>,
    segments: Arc<SegmentTable>,
    checksums: Arc<ChecksumStore>,
    overlay: Arc<RecoveryOverlay>,
}

impl BlobReader {
    pub fn new(
        stores: Arc<StoreTable>,
        segments: Arc<SegmentTable>,
        checksums: Arc<ChecksumStore>,
        overlay: Arc<RecoveryOverlay>,
    ) -> BlobReader {
        BlobReader { stores, segments, checksums, overlay }
    }

    /// Fills `buf` from `offset` in a blob.
    pub fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        self.segments.damaged.check(blob, offset, buf.len() as u64)?;
        match self.segments.local_file(blob) {
            Ok(file) => match self.overlay.read(blob, &*file, buf, offset) {
                Some(patched) => patched,
                None => file.read_through(buf, offset),
            },
            Err(Error::NotFound) => self.read_from_store(blob, offset, buf),
            Err(error) => Err(error),
        }
    }

    /// Reads data that is about to be copied, verifying it even if the blob is local.
    pub fn read_to_copy(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        self.verify_local(blob, offset..offset.saturating_add(buf.len() as u64))?;
        self.read(blob, offset, buf)
    }

    /// Whether reads of the blob go to a remote store or its cache.
    pub fn is_fetched(&self, blob: BlobId) -> bool {
        self.stores.is_remote(blob) && !self.segments.contains(blob)
    }

    /// Whether a range can be read without a request to a remote store.
    pub fn is_cached(&self, blob: BlobId, range: Range<u64>) -> bool {
        let len = range.end.saturating_sub(range.start);
        !self.is_fetched(blob) || self.stores.of(blob).is_ok_and(|store| store.objects.cached(blob, range) >= len)
    }

    /// The bucket address and checksums of an uploaded blob.
    pub fn locator(&self, blob: BlobId) -> Option<BlobLocator> {
        let address = self.stores.of(blob).ok()?.objects.address().filter(|_| self.is_fetched(blob))?;
        let sums = self.checksums.load(blob).ok()?;
        Some(BlobLocator { address, len: sums.len, sums: sums.coarser(BlobLocator::CHUNK) })
    }

    /// Whether no trace of the blob remains on this node.
    pub fn is_gone(&self, blob: BlobId) -> bool {
        // The order matters: a blob gets its checksum file before it stops being a segment.
        !self.segments.contains(blob) && self.checksums.is_missing(blob)
    }

    /// The length of a blob, whether it is a segment or sealed.
    pub fn blob_len(&self, blob: BlobId) -> Result<u64> {
        match self.segments.local_file(blob) {
            Ok(file) => Ok(file.len()?.max(self.overlay.end(blob))),
            Err(Error::NotFound) => self.stores.sealed_len(blob),
            Err(error) => Err(error),
        }
    }

    /// The length of a sealed blob. For a remote blob, uses the local checksum file if possible to save a request.
    pub fn len_as_sealed(&self, blob: BlobId) -> Result<u64> {
        if self.stores.is_remote(blob)
            && let Ok(sums) = self.checksums.get(blob)
        {
            return Ok(sums.len);
        }
        self.stores.sealed_len(blob)
    }

    /// Whether local state proves that a blob of at least `end` bytes is durable in a remote store: its checksums exist
    /// and its segment is gone, which happens only after a successful upload.
    pub fn is_known_uploaded(&self, blob: BlobId, end: u64) -> bool {
        self.stores.is_remote(blob)
            && !self.segments.contains(blob)
            && self.checksums.get(blob).is_ok_and(|sums| sums.len >= end)
    }

    /// Reads from a blob that has no local file, verifying every frame that the range touches.
    fn read_from_store(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        let store = self.stores.of(blob)?;
        if store.objects.local_path(blob).is_some() {
            return Err(Error::NotFound);
        }
        let sums = self.checksums.get_or_rebuild(blob)?;
        let end = offset.checked_add(buf.len() as u64).ok_or(Error::Invalid)?;
        if end > sums.len {
            return Err(Error::Corrupt(format!("blob {:016x} ends at {}, before byte {end}", blob.0, sums.len)));
        }
        let frame_bytes = sums.frame_bytes();
        let start = offset / frame_bytes * frame_bytes;
        let stop = end.next_multiple_of(frame_bytes).min(sums.len);
        if (start, stop) == (offset, end) {
            // The range is frame-aligned, so read straight into the caller's buffer.
            return read_checked(&*store.objects, &sums, start, buf);
        }
        let mut frames = vec![0; (stop - start) as usize];
        read_checked(&*store.objects, &sums, start, &mut frames)?;
        let skip = (offset - start) as usize;
        buf.copy_from_slice(frames.get(skip..skip + buf.len()).ok_or(Error::Invalid)?);
        Ok(())
    }

    /// Starts prefetching a range of a blob that has no local file. Returns false if the store cannot take the request
    /// now.
    pub fn prefetch(&self, blob: BlobId, range: Range<u64>) -> bool {
        let Ok(store) = self.stores.of(blob) else { return true };
        // The read itself will report the error.
        let Ok(sums) = self.checksums.get(blob) else { return true };
        store.objects.want(blob, sums.len, range.start..range.end.min(sums.len))
    }

    /// Verifies a range of a local sealed blob, which ordinary reads do not. Call this before copying data: the copy
    /// gets new checksums, which would hide any corruption.
    pub fn verify_local(&self, blob: BlobId, range: Range<u64>) -> Result<()> {
        let is_read_unchecked = self.stores.of(blob).is_ok_and(|store| store.objects.local_path(blob).is_some());
        if !is_read_unchecked || self.segments.phase_of(blob) != BlobPhase::NotASegment {
            return Ok(());
        }
        // Another node's blob has its checksums on that node. Without checksums there is nothing to verify against.
        let Ok(sums) = self.checksums.get(blob) else { return Ok(()) };
        let mut at = range.start / sums.frame_bytes() * sums.frame_bytes();
        let end = range.end.min(sums.len).next_multiple_of(sums.frame_bytes()).min(sums.len);
        let mut frames = Vec::new();
        while at < end {
            frames.resize((end - at).min(LOCAL_READ_BYTES) as usize, 0);
            self.read(blob, at, &mut frames)?;
            sums.check(at, &frames)?;
            at += frames.len() as u64;
        }
        Ok(())
    }

    /// Verifies a whole sealed blob as its store holds it, bypassing any cache. Returns its length.
    pub fn scrub(&self, blob: BlobId) -> Result<u64> {
        let sums = self.checksums.load_or_rebuild(blob)?;
        let len = self.blob_len(blob)?;
        if len != sums.len {
            return Err(Error::Corrupt(format!("blob {:016x} has {len} bytes, not {}", blob.0, sums.len)));
        }
        let store = self.stores.of(blob)?;
        let local = store.objects.local_path(blob).is_some();
        let step = if local { LOCAL_READ_BYTES } else { REMOTE_READ_BYTES };
        let mut buf = vec![0; if local { step.min(len) as usize } else { 0 }];
        let mut at = 0;
        while at < len {
            let end = (at + step).min(len);
            if local {
                let part = buf.get_mut(..(end - at) as usize).unwrap_or_default();
                self.read(blob, at, part)?;
                sums.check(at, part)?;
            } else {
                let bytes = check_length(blob, at..end, block_on(store.objects.get_original(blob, at..end))?)?;
                sums.check(at, &bytes)?;
            }
            at = end;
        }
        Ok(len)
    }
}

/// Reads and verifies whole frames from offset `start`.
fn read_checked(store: &dyn ObjectStore, sums: &FrameChecksums, start: u64, out: &mut [u8]) -> Result<()> {
    block_on(store.read(sums.id, start, out))?;
    if sums.check(start, out).is_ok() {
        return Ok(());
    }
    // The cached copy may be the corrupt one: invalidate it and retry.
    store.distrust(sums.id, start..start + out.len() as u64);
    block_on(store.read(sums.id, start, out))?;
    sums.check(start, out)
}
