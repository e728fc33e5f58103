//! Checksums of frames that are taken as large writes pass by, so that a segment is not read again for them when it is
//! sealed: of what was written through, nothing is in memory any more by then, and what goes elsewhere has them before
//! there is memory to read it.

use std::sync::LazyLock;

use nexus_kernel::checksum::combine;
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::checksum::format::{LEAST_FRAME_LOG2, MOST_FRAME_LOG2, frame_log2};

/// Of a segment: the checksum of each frame that one write filled, `None` for others.
pub struct PassedFrames {
    frame_log2: u8,
    frames: Mutex<Vec<Option<u32>>>,
}

impl PassedFrames {
    /// For a store that is read by `grain` bytes.
    pub fn of(grain: u64) -> PassedFrames {
        PassedFrames { frame_log2: frame_log2(grain), frames: Mutex::default() }
    }

    /// Notes what lies at `at` from now on; answers the checksum of all of `data`.
    pub fn note(&self, at: u64, data: &[u8]) -> u32 {
        let whole = data.chunks_exact(1 << self.frame_log2);
        if !at.is_multiple_of(1 << self.frame_log2) || whole.len() == 0 {
            return crc32c::crc32c(data);
        }
        let rest = whole.remainder();
        let first = (at >> self.frame_log2) as usize;
        let sums: SmallVec<[Option<u32>; 16]> = whole.map(|frame| Some(crc32c::crc32c(frame))).collect();
        let past = PAST_A_FRAME.get(usize::from(self.frame_log2 - LEAST_FRAME_LOG2));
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

    /// The checksums, frame by frame; there may be more frames than these. None where the store is read by other frames.
    pub fn all(&self, grain: u64) -> Vec<Option<u32>> {
        if frame_log2(grain) == self.frame_log2 { self.frames.lock().clone() } else { Vec::new() }
    }
}

/// What a checksum becomes when a frame of zeros follows, by each of its bytes: it is linear, so the checksum of two
/// parts is that of the first, so moved on, XOR that of the second.
struct Passing([[u32; 256]; 4]);

/// For frames of each size, the least first.
static PAST_A_FRAME: LazyLock<Vec<Passing>> =
    LazyLock::new(|| (LEAST_FRAME_LOG2..=MOST_FRAME_LOG2).map(|log2| Passing::past(1 << log2)).collect());

impl Passing {
    fn past(zeros: u64) -> Passing {
        let moved: Vec<u32> = (0..32).map(|bit| combine(1 << bit, 0, zeros)).collect();
        let is_set = |value: u32, bit: usize| value >> bit & 1 == 1;
        let of = |value| moved.iter().enumerate().filter(|(bit, _)| is_set(value, *bit)).fold(0, |a, (_, b)| a ^ b);
        Passing(std::array::from_fn(|byte| std::array::from_fn(|value| of((value as u32) << (8 * byte)))))
    }

    fn of(&self, sum: u32) -> u32 {
        let parts = self.0.iter().zip(sum.to_le_bytes());
        parts.fold(0, |all, (table, byte)| all ^ table.get(usize::from(byte)).copied().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Random;

    #[test]
    fn sums_are_those_of_the_bytes_wherever_a_write_begins_and_ends() {
        const MOST: usize = 64 << 10;
        let mut random = Random::new(5);
        let data: Vec<u8> = (0..5 * MOST).map(|_| random.below(256) as u8).collect();
        for frame in [MOST, 4096] {
            for (at, len) in [(0, 5 * MOST), (MOST, 2 * MOST + 77), (MOST, 100), (4096, 3 * MOST), (100, MOST), (0, 0)]
            {
                let frames = PassedFrames::of(frame as u64);
                let part = &data[..len];
                assert_eq!(frames.note(at as u64, part), crc32c::crc32c(part), "{len} bytes at {at}");
                let mut expected = Vec::new();
                if at % frame == 0 && len >= frame {
                    expected.resize(at / frame, None);
                    expected.extend(part.chunks_exact(frame).map(|frame| Some(crc32c::crc32c(frame))));
                }
                assert_eq!(frames.all(frame as u64), expected, "{len} bytes at {at}");
                assert_eq!(frames.all(16 << 10), Vec::new(), "of other frames");
            }
        }
    }
}
