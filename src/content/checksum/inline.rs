//! [`InlineChecksums`]: frame checksums computed at write time.
//!
//! They save reading a segment back when it is sealed. By then, data that bypassed the page cache is no longer in
//! memory. An upload can also make its checksums durable before it has any memory to read into.

use std::sync::LazyLock;

use nexus_kernel::util::checksum::combine;
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::checksum::format::{MAX_FRAME_LOG2, MIN_FRAME_LOG2, frame_log2};

/// The checksum of each frame of a segment that a single write filled; `None` for the other frames.
pub struct InlineChecksums {
    frame_log2: u8,
    frames: Mutex<Vec<Option<u32>>>,
}

impl InlineChecksums {
    /// For a store that is read in blocks of `grain` bytes.
    pub fn of(grain: u64) -> InlineChecksums {
        InlineChecksums { frame_log2: frame_log2(grain), frames: Mutex::default() }
    }

    /// Records the frames of `data`, written at offset `at`, and returns the checksum of all of `data`.
    pub fn note(&self, at: u64, data: &[u8]) -> u32 {
        let whole = data.chunks_exact(1 << self.frame_log2);
        if !at.is_multiple_of(1 << self.frame_log2) || whole.len() == 0 {
            return crc32c::crc32c(data);
        }
        let rest = whole.remainder();
        let first = (at >> self.frame_log2) as usize;
        let sums: SmallVec<[Option<u32>; 16]> = whole.map(|frame| Some(crc32c::crc32c(frame))).collect();
        let past = FRAME_SHIFTS.get(usize::from(self.frame_log2 - MIN_FRAME_LOG2));
        let Some(past) = past else { return crc32c::crc32c(data) };
        let of_all = sums.iter().flatten().fold(0, |before, frame| past.of(before) ^ frame);
        let mut frames = self.frames.lock();
        if frames.len() < first + sums.len() {
            frames.resize(first + sums.len(), None);
        }
        for (frame, sum) in frames.iter_mut().skip(first).zip(sums) {
            *frame = sum;
        }
        crc32c::crc32c_append(of_all, rest)
    }

    /// The checksums by frame index; the segment may have further frames. Empty if `grain` implies a different frame
    /// size.
    pub fn all(&self, grain: u64) -> Vec<Option<u32>> {
        if frame_log2(grain) == self.frame_log2 { self.frames.lock().clone() } else { Vec::new() }
    }
}

/// Lookup tables, one per byte of a CRC, that advance the CRC past one frame of zeros. CRCs are linear, so the CRC of
/// two parts is the advanced CRC of the first XOR the CRC of the second.
struct ZeroShift([[u32; 256]; 4]);

/// The tables for each frame size, smallest first.
static FRAME_SHIFTS: LazyLock<Vec<ZeroShift>> =
    LazyLock::new(|| (MIN_FRAME_LOG2..=MAX_FRAME_LOG2).map(|log2| ZeroShift::past(1 << log2)).collect());

impl ZeroShift {
    fn past(zeros: u64) -> ZeroShift {
        let moved: Vec<u32> = (0..32).map(|bit| combine(1 << bit, 0, zeros)).collect();
        let is_set = |value: u32, bit: usize| value >> bit & 1 == 1;
        let of = |value| moved.iter().enumerate().filter(|(bit, _)| is_set(value, *bit)).fold(0, |a, (_, b)| a ^ b);
        ZeroShift(std::array::from_fn(|byte| std::array::from_fn(|value| of((value as u32) << (8 * byte)))))
    }

    fn of(&self, sum: u32) -> u32 {
        let parts = self.0.iter().zip(sum.to_le_bytes());
        parts.fold(0, |all, (table, byte)| all ^ table.get(usize::from(byte)).copied().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::random::Rng;

    #[test]
    fn checksums_are_correct_for_any_write_alignment() {
        const MAX_FRAME: usize = 64 << 10;
        let mut random = Rng::with_seed(5);
        let data: Vec<u8> = (0..5 * MAX_FRAME).map(|_| random.u64(..256) as u8).collect();
        for frame in [MAX_FRAME, 4096] {
            for (at, len) in [
                (0, 5 * MAX_FRAME),
                (MAX_FRAME, 2 * MAX_FRAME + 77),
                (MAX_FRAME, 100),
                (4096, 3 * MAX_FRAME),
                (100, MAX_FRAME),
                (0, 0),
            ] {
                let frames = InlineChecksums::of(frame as u64);
                let part = &data[..len];
                assert_eq!(frames.note(at as u64, part), crc32c::crc32c(part), "{len} bytes at {at}");
                let mut expected = Vec::new();
                if at % frame == 0 && len >= frame {
                    expected.resize(at / frame, None);
                    expected.extend(part.chunks_exact(frame).map(|frame| Some(crc32c::crc32c(frame))));
                }
                assert_eq!(frames.all(frame as u64), expected, "{len} bytes at {at}");
                assert_eq!(frames.all(16 << 10), Vec::new(), "a different frame size");
            }
        }
    }
}
