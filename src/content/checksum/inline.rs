//! [`InlineChecksums`]: the checksums of a segment, made from each write before it leaves memory.
//!
//! A write is checksummed separately for each frame that it touches. Reads of the segment are verified against these,
//! and sealing combines them into the blob's frame checksums. So data that is damaged on disk never gets a checksum that
//! fits, and sealing need not read the segment back.
//!
//! Small writes keep checksums of their own while there are few, so that damage to one does not fail its neighbours.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;

use nexus_kernel::ports::disk::{Disk, DiskFile};
use nexus_kernel::util::checksum::combine;
use nexus_kernel::util::verified_read::{RangeChecksum, checksum_frames, crc32c, indexes, overlap, split_at_frames};
use nexus_kernel::{BlobId, Error, Result};
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::checksum::format::{FrameChecksums, MAX_FRAME_LOG2, MIN_FRAME_LOG2, frame_log2};
use crate::checksum::log::ChecksumLog;

/// All but the latest checksums of partial frames are merged each time that this many have been added.
const MERGE_INTERVAL: usize = 2048;
/// With more checksums than this waiting for the log, it is rewritten instead.
const MAX_UNLOGGED: usize = 1 << 17;

/// The checksums of one segment.
pub(crate) struct InlineChecksums {
    state: Mutex<State>,
    /// `None` if the volume is only inspected, and once the segment is gone. Locked before `state`.
    log: Mutex<Option<ChecksumLog>>,
}

struct State {
    frame_log2: u8,
    /// The checksum of each frame that a single checksum covers.
    frames: Vec<Option<u32>>,
    /// The checksums of parts of the other frames, by offset.
    parts: BTreeMap<u64, RangeChecksum>,
    parts_since_merge: usize,
    unlogged: Vec<RangeChecksum>,
    /// Whether the log must be rewritten from the checksums above.
    is_log_stale: bool,
    is_loaded: bool,
}

/// What is to be written to the log once the data that it describes is durable.
pub(crate) struct LogUpdate {
    checksums: Vec<RangeChecksum>,
    replaces: bool,
}

impl InlineChecksums {
    /// For a new segment of a store that is read in blocks of `grain` bytes.
    pub(crate) fn new(grain: u64, log: ChecksumLog) -> InlineChecksums {
        let state = State { is_loaded: true, ..State::new(frame_log2(grain)) };
        InlineChecksums { state: Mutex::new(state), log: Mutex::new(Some(log)) }
    }

    /// For a segment that a previous process left. It has no checksums before [`InlineChecksums::load`].
    pub(crate) fn inherited() -> InlineChecksums {
        InlineChecksums { state: Mutex::new(State::new(MAX_FRAME_LOG2)), log: Mutex::new(None) }
    }

    /// Loads the log of an inherited segment whose file has `file_len` bytes, unless that has been done.
    pub(crate) fn load(&self, disk: &dyn Disk, log: &ChecksumLog, grain: u64, file_len: u64) -> Result<()> {
        let mut state = self.state.lock();
        if state.is_loaded {
            return Ok(());
        }
        *state = State { is_loaded: true, ..State::new(frame_log2(grain)) };
        log.read(disk, |mut checksum| {
            if checksum.offset < file_len && file_len < checksum.end() {
                // The file was truncated. What is left of the range cannot be verified, but the lost part must go on
                // failing even if the file grows again.
                checksum = RangeChecksum { offset: file_len, len: (checksum.end() - file_len) as u32, ..checksum };
            }
            state.insert(checksum);
        })
    }

    /// Writes to `log` from now on.
    pub(crate) fn attach_log(&self, log: ChecksumLog) {
        *self.log.lock() = Some(log);
    }

    /// Stops writing to the log, so that it can be deleted.
    pub(crate) fn detach_log(&self) {
        *self.log.lock() = None;
    }

    /// Records the checksums of `data`, which has been written at `at`, and returns the checksum of all of it.
    pub(crate) fn note(&self, at: u64, data: &[u8]) -> u32 {
        let frame_log2 = self.state.lock().frame_log2;
        let checksums: SmallVec<RangeChecksum, 16> = checksum_frames(at, data, 1 << frame_log2).collect();
        self.add(&checksums);
        checksums.iter().fold(0, |before, checksum| append(before, checksum.crc, checksum.len, frame_log2))
    }

    /// Checksums those parts of `data`, which belongs at `at`, that have no checksum yet.
    pub(crate) fn missing_for(&self, at: u64, data: &[u8]) -> Vec<RangeChecksum> {
        let frame_bytes = self.state.lock().frame_bytes();
        let mut checksums = Vec::new();
        for gap in self.uncovered(at..at.saturating_add(data.len() as u64)) {
            checksums.extend(checksum_frames(gap.start, data.get(indexes(&gap, at)).unwrap_or_default(), frame_bytes));
        }
        checksums
    }

    /// Records checksums of data that is known to be what was written.
    pub(crate) fn add(&self, checksums: &[RangeChecksum]) {
        let mut state = self.state.lock();
        for checksum in checksums {
            if state.insert(*checksum) && !state.is_log_stale {
                state.unlogged.push(*checksum);
            }
        }
        if state.unlogged.len() > MAX_UNLOGGED {
            state.mark_log_stale();
        }
    }

    /// Drops the checksums that overlap a range which nothing refers to. Returns whether there were any.
    pub(crate) fn forget(&self, range: Range<u64>) -> bool {
        let mut state = self.state.lock();
        let found = state.overlapping(&range);
        for checksum in &found {
            state.parts.remove(&checksum.offset);
            let index = state.frame_index(checksum.offset);
            if let Some(frame) = state.frames.get_mut(index) {
                *frame = None;
            }
        }
        if !found.is_empty() {
            state.mark_log_stale();
        }
        !found.is_empty()
    }

    /// The checksums that overlap a range, in order.
    pub(crate) fn overlapping(&self, range: &Range<u64>) -> Vec<RangeChecksum> {
        self.state.lock().overlapping(range)
    }

    /// The parts of a range that have no checksum, in order.
    pub(crate) fn uncovered(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let mut gaps = Vec::new();
        let mut at = range.start;
        for checksum in self.overlapping(&range) {
            if checksum.offset > at {
                gaps.push(at..checksum.offset);
            }
            at = checksum.end();
        }
        if at < range.end {
            gaps.push(at..range.end);
        }
        gaps
    }

    /// The checksums of the blob that the first `len` bytes of `file` become. Only bytes without a checksum are read.
    pub(crate) fn to_frames(&self, blob: BlobId, file: &dyn DiskFile, len: u64) -> Result<FrameChecksums> {
        let frame_log2 = self.state.lock().frame_log2;
        let mut frames = Vec::new();
        let mut gap = Vec::new();
        let mut append_gap = |before: u32, range: Range<u64>| -> Result<u32> {
            if range.is_empty() {
                return Ok(before);
            }
            gap.resize((range.end - range.start) as usize, 0);
            file.read_at(&mut gap, range.start)?;
            Ok(append(before, crc32c(&gap), u32::try_from(gap.len()).map_err(|_| Error::Invalid)?, frame_log2))
        };
        for frame in split_at_frames(0..len, 1 << frame_log2) {
            let mut crc = 0;
            let mut at = frame.start;
            for checksum in self.overlapping(&frame).into_iter().filter(|checksum| checksum.end() <= len) {
                crc = append(append_gap(crc, at..checksum.offset)?, checksum.crc, checksum.len, frame_log2);
                at = checksum.end();
            }
            frames.push(append_gap(crc, at..frame.end)?);
        }
        Ok(FrameChecksums::from_frames(blob, len, 1 << frame_log2, frames))
    }

    /// Merges what can be merged, to save memory while the segment waits to be sealed.
    pub(crate) fn shrink(&self) {
        self.state.lock().merge_parts(usize::MAX);
    }

    /// Returns what the log lacks. Call this before the segment is synced, and [`InlineChecksums::write_log`] after.
    pub(crate) fn take_unlogged(&self) -> LogUpdate {
        let mut state = self.state.lock();
        let replaces = std::mem::take(&mut state.is_log_stale);
        let checksums = if replaces { state.overlapping(&(0..u64::MAX)) } else { std::mem::take(&mut state.unlogged) };
        LogUpdate { checksums, replaces }
    }

    /// Updates the log. A failure does not affect the data, so the next sync just tries again.
    pub(crate) fn write_log(&self, disk: &dyn Disk, update: &LogUpdate) {
        if update.checksums.is_empty() && !update.replaces {
            return;
        }
        let log = self.log.lock();
        let Some(log) = &*log else { return };
        let checksums = &update.checksums;
        let written = if update.replaces { log.replace(disk, checksums) } else { log.append(disk, checksums) };
        if let Err(error) = written {
            if !update.replaces {
                tracing::warn!("cannot save the checksums of blob {:016x} yet: {error}", log.blob.0);
            }
            self.state.lock().mark_log_stale();
        }
    }

    /// Whether the log may have entries that were dropped, or lack some.
    pub(crate) fn is_log_stale(&self) -> bool {
        self.state.lock().is_log_stale
    }
}

impl State {
    fn new(frame_log2: u8) -> State {
        State {
            frame_log2,
            frames: Vec::new(),
            parts: BTreeMap::new(),
            parts_since_merge: 0,
            unlogged: Vec::new(),
            is_log_stale: false,
            is_loaded: false,
        }
    }

    fn frame_bytes(&self) -> u64 {
        1 << self.frame_log2
    }

    fn frame_index(&self, offset: u64) -> usize {
        usize::try_from(offset >> self.frame_log2).unwrap_or(usize::MAX)
    }

    fn mark_log_stale(&mut self) {
        self.is_log_stale = true;
        self.unlogged = Vec::new();
    }

    /// Adds a checksum, unless it crosses a frame boundary or some of its bytes have one. Returns whether it did.
    fn insert(&mut self, checksum: RangeChecksum) -> bool {
        let index = self.frame_index(checksum.offset);
        let previous = self.parts.range(..checksum.end()).next_back();
        let is_taken = self.frames.get(index).is_some_and(Option::is_some)
            || previous.is_some_and(|(_, part)| part.end() > checksum.offset);
        if checksum.len == 0 || is_taken || index != self.frame_index(checksum.end() - 1) {
            return false;
        }
        self.store(checksum);
        if self.parts_since_merge >= MERGE_INTERVAL {
            self.merge_parts(self.parts.len().saturating_sub(MERGE_INTERVAL / 2));
        }
        true
    }

    fn store(&mut self, checksum: RangeChecksum) {
        if u64::from(checksum.len) < self.frame_bytes() {
            self.parts.insert(checksum.offset, checksum);
            self.parts_since_merge += 1;
            return;
        }
        let index = self.frame_index(checksum.offset);
        if self.frames.len() <= index {
            self.frames.resize(index + 1, None);
        }
        if let Some(frame) = self.frames.get_mut(index) {
            *frame = Some(checksum.crc);
        }
    }

    /// Merges those of the first `count` parts that are adjacent in one frame.
    fn merge_parts(&mut self, count: usize) {
        let mut merged: Vec<RangeChecksum> = Vec::new();
        for _ in 0..count {
            let Some((_, part)) = self.parts.pop_first() else { break };
            match merged.last_mut() {
                Some(last) if last.end() == part.offset && !part.offset.is_multiple_of(self.frame_bytes()) => {
                    last.crc = combine(last.crc, part.crc, u64::from(part.len));
                    last.len += part.len;
                }
                _ => merged.push(part),
            }
        }
        for checksum in merged {
            self.store(checksum);
        }
        self.parts_since_merge = 0;
    }

    fn overlapping(&self, range: &Range<u64>) -> Vec<RangeChecksum> {
        if range.is_empty() {
            return Vec::new();
        }
        let mut found = Vec::new();
        let first = self.frame_index(range.start);
        let last = self.frame_index(range.end - 1);
        for index in first..last.saturating_add(1).min(self.frames.len()) {
            if let Some(Some(crc)) = self.frames.get(index) {
                let offset = (index as u64) << self.frame_log2;
                found.push(RangeChecksum { offset, len: 1 << self.frame_log2, crc: *crc });
            }
        }
        let before = self.parts.range(..range.start).next_back();
        let parts = before.into_iter().chain(self.parts.range(range.clone())).map(|(_, part)| *part);
        found.extend(parts.filter(|part| overlap(&part.range(), range).is_some()));
        found.sort_unstable_by_key(|checksum| checksum.offset);
        found
    }
}

/// The checksum of two consecutive ranges, of which the second has `len` bytes.
fn append(first: u32, second: u32, len: u32, frame_log2: u8) -> u32 {
    if first == 0 {
        return second;
    }
    match FRAME_SHIFTS.get(usize::from(frame_log2 - MIN_FRAME_LOG2)) {
        Some(shift) if len == 1 << frame_log2 => shift.of(first) ^ second,
        _ => combine(first, second, u64::from(len)),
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
    use std::path::Path;

    use nexus_drivers::disk::SimDisk;

    use super::*;
    use crate::tests::random::{RandomBytes, Rng};

    #[test]
    fn any_writes_combine_into_the_checksums_of_what_was_written() {
        let mut random = Rng::with_seed(5);
        for (grain, max_write) in [(64 << 10, 200_000), (4096, 20_000), (64 << 10, 100), (4096, 100)] {
            let disk = SimDisk::new();
            let log = || ChecksumLog { blob: BlobId(1), path: "/log".into() };
            let checksums = InlineChecksums::new(grain, log());
            let mut written = Vec::new();
            while written.len() < 600_000 {
                if random.u64(..500) == 0 {
                    written.resize(written.len().next_multiple_of(4096), 0);
                }
                let data = random.some_bytes(max_write);
                assert_eq!(checksums.note(written.len() as u64, &data), crc32c::crc32c(&data));
                written.extend(data);
            }
            assert!(checksums.state.lock().parts.len() < 2 * MERGE_INTERVAL, "memory is bounded");
            checksums.write_log(&disk, &checksums.take_unlogged());
            let len = written.len() as u64;
            let loaded = InlineChecksums::inherited();
            loaded.load(&disk, &log(), grain, len).unwrap();

            // The file holds only zeros, so its data cannot be the source of the checksums.
            let file = disk.create(Path::new("/segment")).unwrap();
            file.set_len(len).unwrap();
            for checksums in [checksums, loaded] {
                let expected = FrameChecksums::from_bytes(BlobId(1), &written, grain);
                assert_eq!(checksums.to_frames(BlobId(1), &*file, len), Ok(expected), "{grain}, {max_write}");
            }
        }
    }
}
