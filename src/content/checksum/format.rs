//! The checksums of a sealed blob, and their file format.
//!
//! A blob has one CRC-32C per *frame*. A frame is 64 KiB, or as little as 4 KiB if the blob's store supports smaller
//! reads; the last frame may be shorter. The checksums are kept in a separate file, so the blob contains exactly the
//! bytes that were written.
//!
//! File `sums/<blob>.sum`, integers big-endian:
//!
//! ```text
//!  0  8  magic "NXSSUMS\0"
//!  8  2  version: 1 for frames of 64 KiB, 2 for others
//! 10  1  log2 of the frame size, 12 to 16
//! 11  1  zero
//! 12  4  number of frames
//! 16  8  blob id
//! 24  8  blob length
//! 32     CRC-32C of each frame, 4 bytes each
//!     4  CRC-32C of all preceding bytes
//! ```

use std::ops::Range;

use nexus_kernel::ports::disk::DiskFile;
use nexus_kernel::util::checksum::combine;
use nexus_kernel::util::verified_read::{RangeChecksum, split_at_frames};
use nexus_kernel::{BlobId, Error, Result};

/// The largest frame size.
pub(crate) const MAX_FRAME_BYTES: u64 = 1 << MAX_FRAME_LOG2;
pub(crate) const MAX_FRAME_LOG2: u8 = 16;
pub(crate) const MIN_FRAME_LOG2: u8 = 12;
const MAGIC: &[u8; 8] = b"NXSSUMS\0";
/// The format version for 64 KiB frames, which every release can read.
const COARSE: u16 = 1;
const FINE: u16 = 2;
const HEAD_BYTES: usize = 32;
/// Read size when checksumming a file; a multiple of every frame size.
const READ_BYTES: u64 = 1 << 20;

/// A blob's checksums.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FrameChecksums {
    /// The blob.
    pub id: BlobId,
    /// The blob's length.
    pub len: u64,
    frame_log2: u8,
    frames: Vec<u32>,
}

impl FrameChecksums {
    /// Checksums the first `len` bytes of a file, for a store that is read in blocks of `grain` bytes.
    pub(crate) fn from_file(id: BlobId, file: &dyn DiskFile, len: u64, grain: u64) -> Result<FrameChecksums> {
        let frame_log2 = frame_log2(grain);
        let mut frames = Vec::new();
        for range in split_at_frames(0..len, READ_BYTES) {
            let bytes = file.read_new((range.end - range.start) as usize, range.start)?;
            frames.extend(bytes.chunks(1 << frame_log2).map(crc32c::crc32c));
        }
        Ok(FrameChecksums { id, len, frame_log2, frames })
    }

    /// Checksums a blob held in memory, for a store that is read in blocks of `grain` bytes.
    pub fn from_bytes(id: BlobId, bytes: &[u8], grain: u64) -> FrameChecksums {
        let frame_log2 = frame_log2(grain);
        let frames = bytes.chunks(1 << frame_log2).map(crc32c::crc32c).collect();
        FrameChecksums { id, len: bytes.len() as u64, frame_log2, frames }
    }

    /// Wraps frame checksums that the caller has computed.
    pub(super) fn from_frames(id: BlobId, len: u64, grain: u64, frames: Vec<u32>) -> FrameChecksums {
        FrameChecksums { id, len, frame_log2: frame_log2(grain), frames }
    }

    /// The frame size.
    pub(crate) fn frame_bytes(&self) -> u64 {
        1 << self.frame_log2
    }

    /// Combines the frame checksums into one per `bytes`, which must be a multiple of the frame size.
    pub fn coarser(&self, bytes: u64) -> Vec<u32> {
        let mut left = self.len;
        let mut join = |before, frame: &u32| {
            let len = left.min(self.frame_bytes());
            left -= len;
            combine(before, *frame, len)
        };
        self.frames.chunks((bytes >> self.frame_log2) as usize).map(|frames| frames.iter().fold(0, &mut join)).collect()
    }

    /// Memory used by this value.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<FrameChecksums>() + self.frames.capacity() * size_of::<u32>()
    }

    /// Verifies `data`, which holds the blob's bytes from offset `start` on. It must start on a frame boundary, and end
    /// on one or at the end of the blob.
    pub fn check(&self, start: u64, data: &[u8]) -> Result<()> {
        let first = start >> self.frame_log2;
        for (index, frame) in (first..).zip(data.chunks(1 << self.frame_log2)) {
            let expected = usize::try_from(index).ok().and_then(|index| self.frames.get(index));
            if expected != Some(&crc32c::crc32c(frame)) {
                let start = index << self.frame_log2;
                return Err(Error::Corrupt(format!(
                    "blob {:016x} is damaged between bytes {start} and {}",
                    self.id.0,
                    start + frame.len() as u64
                )));
            }
        }
        Ok(())
    }

    /// The checksums of the frames that overlap a range.
    pub(crate) fn overlapping(&self, range: &Range<u64>) -> Vec<RangeChecksum> {
        if range.is_empty() || range.start >= self.len {
            return Vec::new();
        }
        let first = range.start >> self.frame_log2;
        let end = range.end.min(self.len).next_multiple_of(self.frame_bytes()).min(self.len);
        let frames = split_at_frames(first << self.frame_log2..end, self.frame_bytes());
        let crcs = self.frames.get(first as usize..).unwrap_or_default();
        let checksum =
            |frame: Range<u64>, crc| RangeChecksum { offset: frame.start, len: (frame.end - frame.start) as u32, crc };
        frames.zip(crcs).map(|(frame, crc)| checksum(frame, *crc)).collect()
    }

    /// Serializes to the file format.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEAD_BYTES + 4 * self.frames.len() + 4);
        out.extend_from_slice(MAGIC);
        let version = if self.frame_log2 == MAX_FRAME_LOG2 { COARSE } else { FINE };
        out.extend_from_slice(&version.to_be_bytes());
        out.extend_from_slice(&[self.frame_log2, 0]);
        out.extend_from_slice(&(self.frames.len() as u32).to_be_bytes());
        out.extend_from_slice(&self.id.0.to_be_bytes());
        out.extend_from_slice(&self.len.to_be_bytes());
        for crc in &self.frames {
            out.extend_from_slice(&crc.to_be_bytes());
        }
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_be_bytes());
        out
    }

    /// Parses the checksum file of blob `id`.
    pub fn decode(id: BlobId, bytes: &[u8]) -> Result<FrameChecksums> {
        let bad = |what: &str| Error::Corrupt(format!("invalid checksum file for blob {:016x}: {what}", id.0));
        let (rest, stored) = bytes.split_last_chunk::<4>().ok_or_else(|| bad("too short"))?;
        let (head, sums) = rest.split_first_chunk::<HEAD_BYTES>().ok_or_else(|| bad("too short"))?;
        let [
            magic @ ..,
            v0,
            v1,
            log2,
            _,
            n0,
            n1,
            n2,
            n3,
            i0,
            i1,
            i2,
            i3,
            i4,
            i5,
            i6,
            i7,
            l0,
            l1,
            l2,
            l3,
            l4,
            l5,
            l6,
            l7,
        ] = *head;
        if magic != *MAGIC {
            return Err(bad("bad magic number"));
        }
        // Before the version, so that damage to that is recorded and repaired like any other.
        if crc32c::crc32c(rest) != u32::from_be_bytes(*stored) {
            return Err(bad("damaged"));
        }
        let version = u16::from_be_bytes([v0, v1]);
        if version != COARSE && version != FINE {
            return Err(Error::UnknownVersion(format!(
                "the checksum file of blob {:016x} has version {version}",
                id.0
            )));
        }
        let len = u64::from_be_bytes([l0, l1, l2, l3, l4, l5, l6, l7]);
        let (frames, tail) = sums.as_chunks::<4>();
        let shape = tail.is_empty()
            && (MIN_FRAME_LOG2..=MAX_FRAME_LOG2).contains(&log2)
            && (version == COARSE) == (log2 == MAX_FRAME_LOG2)
            && frames.len() as u64 == len.div_ceil(1 << log2)
            && u64::from(u32::from_be_bytes([n0, n1, n2, n3])) == frames.len() as u64;
        if !shape {
            return Err(bad("its length does not match its header"));
        }
        if u64::from_be_bytes([i0, i1, i2, i3, i4, i5, i6, i7]) != id.0 {
            return Err(bad("it belongs to another blob"));
        }
        let frames = frames.iter().map(|bytes| u32::from_be_bytes(*bytes)).collect();
        Ok(FrameChecksums { id, len, frame_log2: log2, frames })
    }
}

/// Verifies a segment that is read from start to end in chunks of any size.
pub struct StreamVerifier {
    sums: FrameChecksums,
    at: u64,
    /// Checksum of the part of the current frame seen so far.
    begun: u32,
}

impl StreamVerifier {
    /// Starts at offset 0.
    pub fn of(sums: FrameChecksums) -> StreamVerifier {
        StreamVerifier { sums, at: 0, begun: 0 }
    }

    /// Verifies the next chunk.
    pub fn pass(&mut self, data: &[u8]) -> Result<()> {
        match self.damaged_frames(data).first() {
            Some(frame) => Err(write_mismatch(frame.start)),
            None => Ok(()),
        }
    }

    /// Verifies the next chunk, and returns the damaged frames that end in it. Data beyond the blob counts as damaged.
    pub(crate) fn damaged_frames(&mut self, mut data: &[u8]) -> Vec<Range<u64>> {
        let mut damaged = Vec::new();
        while !data.is_empty() {
            if self.at == self.sums.len {
                damaged.push(self.at..self.at + data.len() as u64);
                break;
            }
            let frame = self.at >> self.sums.frame_log2;
            let end = ((frame + 1) << self.sums.frame_log2).min(self.sums.len);
            let (part, rest) = data.split_at_checked((end - self.at) as usize).unwrap_or((data, &[]));
            self.begun = crc32c::crc32c_append(self.begun, part);
            self.at += part.len() as u64;
            data = rest;
            if self.at == end && self.sums.frames.get(frame as usize) != Some(&std::mem::take(&mut self.begun)) {
                damaged.push(frame << self.sums.frame_log2..end);
            }
        }
        damaged
    }
}

fn write_mismatch(at: u64) -> Error {
    Error::Io(format!("segment data at offset {at} does not match the checksum taken when it was written"))
}

/// log2 of the frame size for a store that is read in blocks of `grain` bytes.
pub(crate) fn frame_log2(grain: u64) -> u8 {
    (grain.max(1).ilog2() as u8).clamp(MIN_FRAME_LOG2, MAX_FRAME_LOG2)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample() -> FrameChecksums {
        let frames = vec![0x01020304, 0xa0b0c0d0];
        FrameChecksums { id: BlobId::new(3, 9), len: MAX_FRAME_BYTES + 1, frame_log2: MAX_FRAME_LOG2, frames }
    }

    fn fine() -> FrameChecksums {
        let frames = vec![0x01020304, 0xa0b0c0d0];
        FrameChecksums { id: BlobId::new(3, 9), len: 4097, frame_log2: 12, frames }
    }

    #[test]
    fn format_version_1_is_fixed() {
        let mut expected = b"NXSSUMS\0".to_vec();
        expected.extend_from_slice(&[0, 1, 16, 0, 0, 0, 0, 2]);
        expected.extend_from_slice(&[0, 0, 3, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 1, 0, 1]);
        expected.extend_from_slice(&[1, 2, 3, 4, 0xa0, 0xb0, 0xc0, 0xd0]);
        let crc = crc32c::crc32c(&expected);
        expected.extend_from_slice(&crc.to_be_bytes());
        assert_eq!(sample().encode(), expected);
        assert_eq!(FrameChecksums::decode(BlobId::new(3, 9), &expected).unwrap(), sample());
    }

    #[test]
    fn format_version_2_is_fixed() {
        let mut expected = b"NXSSUMS\0".to_vec();
        expected.extend_from_slice(&[0, 2, 12, 0, 0, 0, 0, 2]);
        expected.extend_from_slice(&[0, 0, 3, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0x10, 1]);
        expected.extend_from_slice(&[1, 2, 3, 4, 0xa0, 0xb0, 0xc0, 0xd0]);
        let crc = crc32c::crc32c(&expected);
        expected.extend_from_slice(&crc.to_be_bytes());
        assert_eq!(fine().encode(), expected);
        assert_eq!(FrameChecksums::decode(BlobId::new(3, 9), &expected).unwrap(), fine());
        // Each version allows only its own frame sizes, and there is no version 3.
        for (at, byte) in [(9, 1), (9, 3), (10, 16), (10, 11)] {
            let mut other = expected.clone();
            other[at] = byte;
            let body = other.len() - 4;
            let crc = crc32c::crc32c(&other[..body]);
            other[body..].copy_from_slice(&crc.to_be_bytes());
            assert!(FrameChecksums::decode(BlobId::new(3, 9), &other).is_err(), "{byte} at {at}");
        }
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let good = sample().encode();
        let id = BlobId::new(3, 9);
        assert_eq!(FrameChecksums::decode(id, &good).unwrap(), sample());
        assert!(FrameChecksums::decode(BlobId::new(3, 8), &good).is_err());
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(FrameChecksums::decode(id, &bad).is_err(), "bit {bit}");
        }
        for cut in 0..good.len() {
            assert!(FrameChecksums::decode(id, &good[..cut]).is_err(), "cut to {cut}");
        }
    }

    #[test]
    fn stream_verifier_accepts_any_chunk_size_and_detects_corruption() {
        let frame = 4096;
        let data: Vec<u8> = (0..2 * frame + 10).map(|at| (at % 251) as u8).collect();
        let sums = FrameChecksums::from_bytes(BlobId(1), &data, frame as u64);
        for piece in [1, 7000, frame, data.len()] {
            let pass = |data: &[u8]| {
                let mut check = StreamVerifier::of(sums.clone());
                data.chunks(piece).try_for_each(|piece| check.pass(piece))
            };
            pass(&data).unwrap();
            for at in [0, frame, data.len() - 1] {
                let mut bad = data.clone();
                bad[at] ^= 1;
                assert!(matches!(pass(&bad), Err(Error::Io(_))), "byte {at}, by {piece}");
            }
        }
    }

    #[test]
    fn the_error_names_the_corrupt_frame() {
        let data = vec![5u8; MAX_FRAME_BYTES as usize + 10];
        let frames = data.chunks(MAX_FRAME_BYTES as usize).map(crc32c::crc32c).collect();
        let sums = FrameChecksums { id: BlobId(1), len: data.len() as u64, frame_log2: MAX_FRAME_LOG2, frames };
        sums.check(0, &data).unwrap();
        sums.check(MAX_FRAME_BYTES, &data[MAX_FRAME_BYTES as usize..]).unwrap();
        let mut bad = data;
        bad[MAX_FRAME_BYTES as usize + 3] = 6;
        let Err(Error::Corrupt(text)) = sums.check(0, &bad) else { panic!("not detected") };
        assert!(text.contains("65536") && text.contains("65546"), "{text}");
    }

    proptest! {
        #![proptest_config(crate::tests::random::proptest_config())]

        #[test]
        fn checksum_files_round_trip(id in any::<u64>(), len in 0..200_000usize, grain_log2 in 0..20u32) {
            let sums = FrameChecksums::from_bytes(BlobId(id), &vec![id as u8; len], 1 << grain_log2);
            prop_assert_eq!(FrameChecksums::decode(BlobId(id), &sums.encode()), Ok(sums));
        }

        /// The trailing CRC is valid, so that the header's fields are reached.
        #[test]
        fn decoding_any_header_does_not_panic(version in 0..4u16, rest in prop::collection::vec(any::<u8>(), 0..64)) {
            let mut bytes = [&MAGIC[..], &version.to_be_bytes(), &rest].concat();
            bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
            let _ = FrameChecksums::decode(BlobId(1), &bytes);
        }
    }
}
