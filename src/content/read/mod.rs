//! Sealed blobs: how long they are, their checksums, and reading those that are not on a
//! local disk, where every frame is held against its checksum.

use std::ops::Range;

use bytes::Bytes;
use nexus_kernel::{BlobId, Error, ObjectStore, Result, block_on};

use crate::checksum::format::{FrameSums, MOST_FRAME_BYTES};
use crate::store::{SegmentStore, Where};

/// Bytes that a scrub reads at a time: of a local blob, and of one that each request costs.
const SCRUB_LOCAL_BYTES: u64 = 16 * MOST_FRAME_BYTES;
const SCRUB_FAR_BYTES: u64 = 64 * MOST_FRAME_BYTES;
/// Blobs whose checksums can be made at the same time, at the most.
pub(crate) const SUMMING: usize = 16;
/// Longest file of checksums that is read: that of a blob of 8 GiB in frames of 4 KiB.
const MAX_SUMS_BYTES: u64 = 8 << 20;

impl SegmentStore {
    /// Bytes of a blob's file, whether a segment or sealed.
    pub(crate) fn blob_len(&self, blob: BlobId) -> Result<u64> {
        match self.local_file(blob) {
            Ok(file) => Ok(file.len()?.max(self.patches.end(blob))),
            Err(Error::NotFound) => self.sealed_len(blob),
            Err(error) => Err(error),
        }
    }

    /// Bytes of a sealed blob.
    pub(crate) fn sealed_len(&self, blob: BlobId) -> Result<u64> {
        block_on(self.mounts.of(blob)?.objects.head(blob)).map(|info| info.len)
    }

    /// The same, without asking a store that is far away where its checksums here tell.
    pub(crate) fn len_as_sealed(&self, blob: BlobId) -> Result<u64> {
        if self.is_far(blob)
            && let Ok(sums) = self.known_sums.get(blob, || self.sums(blob))
        {
            return Ok(sums.len);
        }
        self.sealed_len(blob)
    }

    /// Whether a blob with at least `end` bytes went to a store that is far away, as this disk tells:
    /// its checksums are here, and the segment is gone, which it is only once the store has it. So it
    /// was durable before, and the store need not be asked.
    pub(crate) fn was_sent(&self, blob: BlobId, end: u64) -> bool {
        self.is_far(blob)
            && !self.segments.read().contains_key(&blob)
            && self.known_sums.get(blob, || self.sums(blob)).is_ok_and(|sums| sums.len >= end)
    }

    /// Checksums of a sealed blob.
    pub(crate) fn sums(&self, blob: BlobId) -> Result<FrameSums> {
        let file = self.disk.open(&self.layout.sum(blob))?;
        let len = file.len()?;
        if len > MAX_SUMS_BYTES {
            return Err(Error::Corrupt(format!("the checksums of blob {:016x} are {len} bytes long", blob.0)));
        }
        let bytes = file.read_new(len as usize, 0)?;
        FrameSums::decode(blob, &bytes)
    }

    /// The same; of a blob that was sent before the volume was restored they are made now, of what its store has.
    fn sums_or_new(&self, blob: BlobId) -> Result<FrameSums> {
        match self.sums(blob) {
            Err(Error::NotFound) => {}
            other => return other,
        }
        let store = self.mounts.of(blob)?;
        let len = block_on(store.objects.head(blob))?.len;
        if !self.was_restored(blob) {
            return Err(Error::Corrupt(format!("blob {:016x} has lost its checksums", blob.0)));
        }
        self.make_sums(blob, len)
    }

    /// Whether the metadata that knows a blob may come from a backup.
    pub(crate) fn was_restored(&self, blob: BlobId) -> bool {
        blob.origin().1 < self.config.restored_below
    }

    /// Checksums of what the store has.
    pub(crate) fn make_sums(&self, blob: BlobId, len: u64) -> Result<FrameSums> {
        let _alone = self.summing.get(blob.0 as usize % SUMMING).map(|turn| turn.lock());
        if let Ok(sums) = self.sums(blob) {
            return Ok(sums);
        }
        self.sum_sealed(blob, len)
    }

    fn sum_sealed(&self, blob: BlobId, len: u64) -> Result<FrameSums> {
        let store = self.mounts.of(blob)?;
        // Several requests at once, where that is possible.
        store.objects.want(blob, len, 0..len);
        let frame_bytes = FrameSums::of_frames(blob, 0, store.objects.grain(), Vec::new()).frame_bytes();
        let (mut frames, mut at) = (Vec::new(), 0);
        while at < len {
            let end = (at + SCRUB_FAR_BYTES).min(len);
            let bytes = whole(blob, at..end, block_on(store.objects.get(blob, at..end))?)?;
            frames.extend(bytes.chunks(frame_bytes as usize).map(crc32c::crc32c));
            at = end;
        }
        let sums = FrameSums::of_frames(blob, len, frame_bytes, frames);
        if !self.config.look_only {
            self.write_sums(&sums)?;
        }
        Ok(sums)
    }

    /// Makes checksums anew of what the store has, which may not be what was to be sent; answers its bytes.
    pub(crate) fn renew_sums(&self, blob: BlobId) -> Result<u64> {
        let len = self.sealed_len(blob)?;
        tracing::info!("what the store has of blob {:016x} is read once, for its checksums", blob.0);
        self.sum_sealed(blob, len).map(|sums| sums.len)
    }

    /// Whether a segment that an earlier run has left is what its checksums tell, and so what its store was sent.
    pub(crate) fn is_as_sent(&self, blob: BlobId) -> bool {
        let look = || -> Result<bool> {
            let (sums, file) = (self.sums(blob)?, self.disk.open(&self.layout.segment(blob))?);
            Ok(file.len()? >= sums.len && FrameSums::of_file(blob, &*file, sums.len, sums.frame_bytes())? == sums)
        };
        // What can't be read tells nothing.
        look().unwrap_or(false)
    }

    /// Reads a blob that has no local file. One read at a time holds the frames that it touches.
    pub(crate) fn read_sealed(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        let store = self.mounts.of(blob)?;
        if store.objects.local_path(blob).is_some() {
            return Err(Error::NotFound);
        }
        let sums = self.known_sums.get(blob, || self.sums_or_new(blob))?;
        let end = offset.checked_add(buf.len() as u64).ok_or(Error::Invalid)?;
        if end > sums.len {
            return Err(Error::Corrupt(format!("blob {:016x} ends at {}, before byte {end}", blob.0, sums.len)));
        }
        let frame_bytes = sums.frame_bytes();
        let start = offset / frame_bytes * frame_bytes;
        let stop = end.next_multiple_of(frame_bytes).min(sums.len);
        if (start, stop) == (offset, end) {
            // Nothing but what was asked for.
            return read_checked(&*store.objects, &sums, start, buf);
        }
        let mut frames = vec![0; (stop - start) as usize];
        read_checked(&*store.objects, &sums, start, &mut frames)?;
        let skip = (offset - start) as usize;
        buf.copy_from_slice(frames.get(skip..skip + buf.len()).ok_or(Error::Invalid)?);
        Ok(())
    }

    /// Has a part of a blob that has no local file fetched for somebody who will read it; `false` if not
    /// now.
    pub(crate) fn want_sealed(&self, blob: BlobId, range: Range<u64>) -> bool {
        let Ok(store) = self.mounts.of(blob) else { return true };
        // Who reads it is told what is wrong.
        let Ok(sums) = self.known_sums.get(blob, || self.sums(blob)) else { return true };
        store.objects.want(blob, sums.len, range.start..range.end.min(sums.len))
    }

    /// Holds the frames of a range against their checksums where reading does not, as the blob lies on this
    /// disk. Whoever copies content asks first: the copy gets checksums of its own, which would hide the damage.
    pub(crate) fn check_here(&self, blob: BlobId, range: Range<u64>) -> Result<()> {
        let is_read_unchecked = self.mounts.of(blob).is_ok_and(|store| store.objects.local_path(blob).is_some());
        if !is_read_unchecked || self.place_of(blob) != Where::Elsewhere {
            return Ok(());
        }
        // Those of another node's blob are there; where they are lost, nothing tells what is right.
        let Ok(sums) = self.known_sums.get(blob, || self.sums(blob)) else { return Ok(()) };
        let mut at = range.start / sums.frame_bytes() * sums.frame_bytes();
        let end = range.end.min(sums.len).next_multiple_of(sums.frame_bytes()).min(sums.len);
        let mut frames = Vec::new();
        while at < end {
            frames.resize((end - at).min(SCRUB_LOCAL_BYTES) as usize, 0);
            nexus_kernel::ContentStore::read(self, blob, at, &mut frames)?;
            sums.check(at, &frames)?;
            at += frames.len() as u64;
        }
        Ok(())
    }

    /// Holds a whole sealed blob against its checksums, as it is in its store; answers its bytes.
    pub(crate) fn scrub(&self, blob: BlobId) -> Result<u64> {
        let sums = self.sums_or_new(blob)?;
        let len = self.blob_len(blob)?;
        if len != sums.len {
            return Err(Error::Corrupt(format!("blob {:016x} has {len} bytes, not {}", blob.0, sums.len)));
        }
        let store = self.mounts.of(blob)?;
        let local = store.objects.local_path(blob).is_some();
        let step = if local { SCRUB_LOCAL_BYTES } else { SCRUB_FAR_BYTES };
        let mut buf = vec![0; if local { step.min(len) as usize } else { 0 }];
        let mut at = 0;
        while at < len {
            let end = (at + step).min(len);
            if local {
                let part = buf.get_mut(..(end - at) as usize).unwrap_or_default();
                nexus_kernel::ContentStore::read(self, blob, at, part)?;
                sums.check(at, part)?;
            } else {
                let bytes = whole(blob, at..end, block_on(store.objects.get_original(blob, at..end))?)?;
                sums.check(at, &bytes)?;
            }
            at = end;
        }
        Ok(len)
    }
}

/// Reads whole frames, from `start` on.
fn read_checked(store: &dyn ObjectStore, sums: &FrameSums, start: u64, out: &mut [u8]) -> Result<()> {
    block_on(store.read(sums.id, start, out))?;
    if sums.check(start, out).is_ok() {
        return Ok(());
    }
    // A copy nearby may be what is wrong.
    store.distrust(sums.id, start..start + out.len() as u64);
    block_on(store.read(sums.id, start, out))?;
    sums.check(start, out)
}

/// Refuses an answer that is shorter or longer than what was asked for.
fn whole(blob: BlobId, range: Range<u64>, bytes: Bytes) -> Result<Bytes> {
    if bytes.len() as u64 != range.end - range.start {
        return Err(Error::Corrupt(format!(
            "blob {:016x}: the store answered {} bytes for {}..{}",
            blob.0,
            bytes.len(),
            range.start,
            range.end
        )));
    }
    Ok(bytes)
}

pub(crate) mod fragmented;
pub(crate) mod residency;
