//! Tracks which parts of a blob are cached and which are in flight, in units of the store's block size. Does no I/O.

use std::ops::Range;

use nexus_kernel::util::stream_detector::StreamDetector;

/// The size of a frame: the smallest fetch, except for isolated small reads.
pub(super) const FRAME: u64 = 64 << 10;
/// Two gaps are fetched with separate requests if at least this many cached frames separate them.
const MERGE_DISTANCE: u64 = 4;

/// The cached ranges of one blob. A frame consists of one or more units.
#[derive(Debug)]
pub(crate) struct Frames {
    /// Bytes of a unit.
    unit: u64,
    bits: Vec<u64>,
    total: u64,
    present: u64,
    /// Ranges in flight.
    loading: Vec<Range<u64>>,
    streams: StreamDetector,
}

impl Frames {
    /// An empty map for a blob of `len` bytes. `unit` is capped at the frame size.
    pub(super) fn new(len: u64, unit: u64) -> Frames {
        let unit = unit.clamp(1, FRAME);
        let total = len.div_ceil(unit);
        let bits = vec![0; total.div_ceil(64) as usize];
        Frames { unit, bits, total, present: 0, loading: Vec::new(), streams: StreamDetector::new(len.div_ceil(FRAME)) }
    }

    /// The units that hold a range of bytes.
    pub(super) fn of_bytes(&self, range: &Range<u64>) -> Range<u64> {
        range.start / self.unit..range.end.div_ceil(self.unit)
    }

    /// Units of a frame.
    fn per_frame(&self) -> u64 {
        FRAME / self.unit
    }

    /// The frames that hold `units`.
    fn frames(&self, units: &Range<u64>) -> Range<u64> {
        units.start / self.per_frame()..units.end.div_ceil(self.per_frame())
    }

    fn units(&self, frames: &Range<u64>) -> Range<u64> {
        frames.start * self.per_frame()..(frames.end * self.per_frame()).min(self.total)
    }

    /// The range to fetch for a read of `units` that misses: whole frames, unless the read is small and nothing near it
    /// has been fetched.
    pub(super) fn widened(&self, units: &Range<u64>) -> Range<u64> {
        let frames = self.frames(units);
        let whole = self.units(&frames);
        let near = self.units(&(frames.start.saturating_sub(1)..frames.end));
        let known = |near: Range<u64>| near.clone().any(|unit| self.has(unit)) || self.is_loading(&near);
        if units.end - units.start >= self.per_frame() || known(near) { whole } else { units.clone() }
    }

    /// The number of cached units.
    pub(super) fn present(&self) -> u64 {
        self.present
    }

    /// The number of cached bytes in a range.
    pub(super) fn present_in(&self, range: &Range<u64>) -> u64 {
        let is_present = self.of_bytes(range).filter(|unit| self.has(*unit));
        let bytes = |unit: u64| unit * self.unit..(unit + 1) * self.unit;
        is_present.map(bytes).map(|unit| unit.end.min(range.end).saturating_sub(unit.start.max(range.start))).sum()
    }

    /// Whether a unit is cached.
    pub(super) fn has(&self, frame: u64) -> bool {
        self.bits.get((frame / 64) as usize).is_some_and(|word| word >> (frame % 64) & 1 == 1)
    }

    /// Marks units as cached or not, and returns how many changed.
    pub(super) fn set(&mut self, frames: Range<u64>, is_present: bool) -> u64 {
        let mut changed = 0;
        for frame in frames.start..frames.end.min(self.total) {
            if let Some(word) = self.bits.get_mut((frame / 64) as usize)
                && (*word >> (frame % 64) & 1 == 1) != is_present
            {
                *word ^= 1 << (frame % 64);
                changed += 1;
            }
        }
        if is_present {
            self.present += changed
        } else {
            self.present -= changed
        }
        changed
    }

    /// Whether all of these units are cached.
    pub(super) fn has_all(&self, frames: Range<u64>) -> bool {
        frames.into_iter().all(|frame| self.has(frame))
    }

    /// The ranges to fetch so that all of these units are cached or in flight. A short cached run between two gaps is
    /// fetched again, to save a request.
    pub(super) fn gaps(&self, frames: Range<u64>) -> Vec<Range<u64>> {
        let mut gaps: Vec<Range<u64>> = Vec::new();
        for frame in frames {
            if self.has(frame) || self.is_loading(&(frame..frame + 1)) {
                continue;
            }
            match gaps.last_mut() {
                Some(gap)
                    if frame - gap.end < MERGE_DISTANCE * self.per_frame() && !self.is_loading(&(gap.end..frame)) =>
                {
                    gap.end = frame + 1
                }
                _ => gaps.push(frame..frame + 1),
            }
        }
        gaps
    }

    /// The ranges to fetch for the whole blob. Short runs are fetched again even if they are in flight, to save requests.
    pub(super) fn rest(&self) -> Vec<Range<u64>> {
        let mut gaps = self.gaps(0..self.total);
        gaps.dedup_by(|next, last| {
            let is_near = next.start - last.end < MERGE_DISTANCE * self.per_frame();
            if is_near {
                last.end = next.end;
            }
            is_near
        });
        gaps
    }

    /// Whether any of these units is in flight.
    pub(super) fn is_loading(&self, frames: &Range<u64>) -> bool {
        self.loading.iter().any(|loading| loading.start < frames.end && frames.start < loading.end)
    }

    /// Whether anything is being fetched.
    pub(super) fn is_busy(&self) -> bool {
        !self.loading.is_empty()
    }

    /// Marks a range of units as in flight.
    pub(super) fn begin(&mut self, frames: Range<u64>) {
        self.loading.push(frames);
    }

    /// Marks a range of units as no longer in flight.
    pub(super) fn end(&mut self, frames: &Range<u64>) {
        if let Some(at) = self.loading.iter().position(|loading| loading == frames) {
            self.loading.swap_remove(at);
        }
    }

    /// Records a read of these units. Returns the ranges to prefetch, one per request, and marks them as in flight.
    pub(super) fn read(&mut self, frames: &Range<u64>) -> Vec<Range<u64>> {
        let mut requests = Vec::new();
        for range in self.streams.read(&self.frames(frames)) {
            for gap in self.gaps(self.units(&range)) {
                self.begin(gap.clone());
                requests.push(gap);
            }
        }
        requests
    }

    /// Cancels a prefetch request that was not sent.
    pub(super) fn refuse(&mut self, request: &Range<u64>) {
        self.end(request);
        self.streams.retry_later(&self.frames(request));
    }

    /// The detector of this blob's access patterns.
    pub(super) fn streams(&mut self) -> &mut StreamDetector {
        &mut self.streams
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_set_and_cleared() {
        let mut frames = Frames::new(10 * FRAME + 1, FRAME);
        assert_eq!(frames.gaps(0..11).first(), Some(&(0..11)));
        assert_eq!(frames.set(2..5, true), 3);
        assert_eq!(frames.set(4..100, true), 6);
        assert_eq!((frames.present(), frames.gaps(0..11).first(), frames.has_all(3..9)), (9, Some(&(0..2)), true));
        assert_eq!(frames.set(3..4, false), 1);
        assert_eq!(frames.gaps(1..9).first(), Some(&(1..4)));
    }

    #[test]
    fn gaps_exclude_cached_and_in_flight_ranges() {
        let mut frames = Frames::new(20 * FRAME, FRAME);
        frames.set(2..6, true);
        frames.set(8..11, true);
        assert_eq!(frames.gaps(0..20), [0..2, 6..20]);
        frames.begin(12..13);
        assert_eq!(frames.gaps(0..20), [0..2, 6..12, 13..20]);
    }

    #[test]
    fn a_sequential_reader_is_prefetched_in_few_requests() {
        let total = 640;
        let mut frames = Frames::new(total * FRAME, FRAME);
        let mut requests = 0;
        for frame in 0..total {
            for _ in 0..3 {
                if !frames.has(frame) && !frames.is_loading(&(frame..frame + 1)) {
                    requests += 1;
                    frames.set(frame..frame + 1, true);
                }
                for chunk in frames.read(&(frame..frame + 1)) {
                    requests += 1;
                    frames.end(&chunk);
                    assert_eq!(frames.set(chunk.clone(), true), chunk.end - chunk.start, "{chunk:?} twice");
                }
            }
        }
        assert!(requests <= 30, "{requests} requests for {total} frames");
        assert!(!frames.is_busy());
    }

    #[test]
    fn random_reads_trigger_no_prefetch() {
        let mut frames = Frames::new(1000 * FRAME, FRAME);
        for frame in [5, 900, 17, 300, 301 * 2, 4, 77] {
            assert_eq!(frames.read(&(frame..frame + 1)), []);
        }
    }

    #[test]
    fn a_small_read_is_fetched_alone_until_another_comes_near() {
        let per = FRAME / 4096;
        let mut frames = Frames::new(100 * FRAME + 1, 4096);
        assert_eq!(frames.of_bytes(&(FRAME + 5..FRAME + 4097)), per..per + 2);
        assert_eq!(frames.widened(&(per + 3..per + 4)), per + 3..per + 4);
        frames.set(per + 3..per + 4, true);
        // Reads in the same or the next frame are widened, but not those further away or before.
        assert_eq!(frames.widened(&(per + 7..per + 8)), per..2 * per);
        assert_eq!(frames.widened(&(2 * per + 7..2 * per + 8)), 2 * per..3 * per);
        assert_eq!(frames.widened(&(3 * per..3 * per + 1)), 3 * per..3 * per + 1);
        assert_eq!(frames.widened(&(0..1)), 0..1);
        // A large read, and the end of the blob.
        assert_eq!(frames.widened(&(9 * per + 1..10 * per + 1)), 9 * per..11 * per);
        frames.begin(99 * per..99 * per + 1);
        assert_eq!(frames.widened(&(100 * per..100 * per + 1)), 100 * per..100 * per + 1);
        assert_eq!(frames.widened(&(99 * per + 2..99 * per + 3)), 99 * per..100 * per);
        assert_eq!(frames.present_in(&(FRAME..2 * FRAME)), 4096);
    }

    #[test]
    fn stream_detection_is_independent_of_the_unit() {
        let (mut coarse, mut fine) = (Frames::new(640 * FRAME, FRAME), Frames::new(640 * FRAME, 4096));
        let per = FRAME / 4096;
        for frame in 0..640 {
            let scaled: Vec<_> =
                coarse.read(&(frame..frame + 1)).iter().map(|chunk| chunk.start * per..chunk.end * per).collect();
            assert_eq!(fine.read(&(frame * per..frame * per + 1)), scaled);
        }
    }
}
