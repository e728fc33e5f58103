//! [`StreamDetector`]: recognises forward, backward and strided read patterns and decides what to prefetch.
//!
//! It does no I/O and does not know what is cached. All positions are in frames, whose size the caller chooses. Its
//! memory is bounded by `MAX_STREAMS` streams and `MAX_RECENT_READS` reads.

use std::collections::VecDeque;
use std::ops::Range;

/// The maximum size of one prefetch request in frames.
pub const MAX_REQUEST_FRAMES: u64 = 64;
/// The initial prefetch window and its default maximum, in frames.
const WINDOW: Range<u64> = 4..512;
/// The maximum number of streams tracked. The least recently used one is evicted.
const MAX_STREAMS: usize = 8;
/// The number of recent reads that are searched for a new stream.
const MAX_RECENT_READS: usize = 32;
/// The maximum distance, counted in reads, between two reads of one stream when other readers interleave.
const MAX_INTERLEAVE: u64 = 12;
/// A stream expires after this many reads that do not advance it.
const EXPIRE_AFTER_READS: u64 = 128;
/// The maximum distance in frames between reads that still count as sequential. Linux splits its read-ahead into
/// several requests, which can arrive out of order.
const MAX_REORDER_FRAMES: u64 = 32;
/// The maximum number of strides by which a strided read may arrive out of order.
const MAX_REORDER_STRIDES: u64 = 4;
/// The maximum number of reads prefetched for a strided stream.
const MAX_PREFETCH_STRIDES: u64 = 32;

/// Tracks the read streams of one blob or file.
#[derive(Debug)]
pub struct StreamDetector {
    total: u64,
    /// The maximum prefetch window in frames.
    max_window: u64,
    streams: Vec<Stream>,
    recent: VecDeque<RecentRead>,
    /// The number of reads so far, used as a logical clock.
    clock: u64,
}

#[derive(Debug)]
struct RecentRead {
    frames: Range<u64>,
    at: u64,
}

/// How a read relates to the known streams.
enum StreamMatch {
    /// It advances the stream at this index.
    Advanced(usize),
    /// It belongs to a stream that is already past it.
    Behind,
    Unmatched,
}

/// One read stream. A backward stream is stored in mirrored coordinates, in which it moves forward.
#[derive(Debug)]
struct Stream {
    backward: bool,
    /// The distance in frames between the starts of consecutive reads, or 0 for a sequential stream.
    stride: u64,
    /// The length of one strided read in frames.
    len: u64,
    /// The end of the data read so far, or the start of the last read for a strided stream.
    at: u64,
    /// Everything before this position has been prefetched.
    prefetched: u64,
    window: u64,
    /// The position at which the window last grew.
    grown_at: u64,
    /// Frames that the stream has skipped and may still read out of order.
    skipped: u64,
    used: u64,
}

impl StreamDetector {
    /// Creates a detector for a blob of `total` frames.
    pub fn new(total: u64) -> StreamDetector {
        StreamDetector { total, max_window: WINDOW.end, streams: Vec::new(), recent: VecDeque::new(), clock: 0 }
    }

    /// Sets the maximum prefetch window in frames. It is never lower than the default.
    pub fn set_max_window(&mut self, max_window: u64) {
        self.max_window = max_window.max(WINDOW.end);
    }

    /// Records a read of `frames`. Returns the ranges to prefetch, most urgent first.
    pub fn read(&mut self, frames: &Range<u64>) -> Vec<Range<u64>> {
        let again = |seen: &RecentRead| seen.frames.start <= frames.start && frames.end <= seen.frames.end;
        if frames.is_empty() || frames.end > self.total || self.recent.iter().any(again) {
            return Vec::new();
        }
        self.clock += 1;
        let now = self.clock;
        if self.recent.len() >= MAX_RECENT_READS {
            self.recent.pop_front();
        }
        self.recent.push_back(RecentRead { frames: frames.clone(), at: now });
        self.streams.retain(|stream| now - stream.used <= EXPIRE_AFTER_READS);
        let at = match self.follow(frames) {
            StreamMatch::Advanced(at) => Some(at),
            // Either a late read, or the stream has reversed direction.
            StreamMatch::Behind => self.run(frames).and_then(|found| self.add_if_new(found)),
            StreamMatch::Unmatched => {
                self.run(frames).or_else(|| self.steps(frames)).and_then(|found| self.add_if_new(found))
            }
        };
        let total = self.total;
        let Some(stream) = at.and_then(|at| self.streams.get_mut(at)) else { return Vec::new() };
        let backward = stream.backward;
        let ranges = stream.plan(total);
        ranges.into_iter().map(|range| mirrored(range, total, backward)).collect()
    }

    /// Continues a sequential stream from the previous blob, keeping its window. Call it before the first read.
    pub fn continue_stream(&mut self, window: u64) {
        let window = window.clamp(WINDOW.start, self.max_window);
        let stream = Stream { window, used: self.clock, ..Stream::new(false, 0, 0..0) };
        self.add(stream);
    }

    /// Removes a stream that has reached the end of the blob, and returns its window.
    pub fn take_finished(&mut self) -> Option<u64> {
        let is_done = |stream: &Stream| !stream.backward && stream.stride == 0 && stream.at >= self.total;
        let at = self.streams.iter().position(is_done)?;
        Some(self.streams.swap_remove(at).window)
    }

    /// Returns whether no read has been recorded yet.
    pub fn is_new(&self) -> bool {
        self.clock == 0
    }

    /// Records that a prefetch was rejected, so that a later read requests the range again.
    pub fn retry_later(&mut self, range: &Range<u64>) {
        for stream in &mut self.streams {
            let start = mirrored(range.clone(), self.total, stream.backward).start;
            if stream.at <= start {
                stream.prefetched = stream.prefetched.min(start);
            }
        }
    }

    /// Finds the stream that `frames` belongs to and advances it.
    fn follow(&mut self, frames: &Range<u64>) -> StreamMatch {
        let (total, now) = (self.total, self.clock);
        let seen = |stream: &Stream| mirrored(frames.clone(), total, stream.backward);
        let near = |(at, stream): (usize, &Stream)| stream.distance(&seen(stream)).map(|distance| (distance, at));
        let nearest = self.streams.iter().enumerate().filter_map(near).min();
        let Some((at, stream)) = nearest.and_then(|(_, at)| Some((at, self.streams.get_mut(at)?))) else {
            return StreamMatch::Unmatched;
        };
        let advanced = stream.advance(&mirrored(frames.clone(), total, stream.backward), self.max_window);
        if advanced {
            stream.used = now;
        }
        if stream.skipped > 2 * MAX_REORDER_FRAMES {
            self.streams.swap_remove(at);
            return StreamMatch::Unmatched;
        }
        if advanced { StreamMatch::Advanced(at) } else { StreamMatch::Behind }
    }

    /// Adds a newly detected stream unless it is already tracked. Returns its index.
    fn add_if_new(&mut self, found: Stream) -> Option<usize> {
        let is_same = |stream: &Stream| {
            (stream.backward, stream.stride) == (found.backward, found.stride)
                && stream.at.abs_diff(found.at) <= MAX_REORDER_FRAMES
        };
        if self.streams.iter().any(is_same) {
            return None;
        }
        self.add(Stream { used: self.clock, ..found });
        Some(self.streams.len() - 1)
    }

    fn add(&mut self, stream: Stream) {
        if self.streams.len() >= MAX_STREAMS {
            let oldest = self.streams.iter().enumerate().min_by_key(|(_, stream)| stream.used);
            if let Some((at, _)) = oldest {
                self.streams.swap_remove(at);
            }
        }
        self.streams.push(stream);
    }

    /// Detects a sequential stream that includes the latest read. That takes two reads at the start of the blob, three
    /// if no other read came between them, and four otherwise.
    fn run(&self, frames: &Range<u64>) -> Option<Stream> {
        let mut run = frames.clone();
        let (mut lowest, mut highest, mut oldest) = (self.clock, self.clock, self.clock);
        let mut count = 1;
        // Extend the run with each older read that is adjacent to it and recent enough.
        for seen in self.recent.iter().rev().skip(1) {
            if oldest - seen.at > MAX_INTERLEAVE {
                break;
            }
            if seen.frames.end < run.start || run.end < seen.frames.start {
                continue;
            }
            if seen.frames.start < run.start {
                (run.start, lowest) = (seen.frames.start, seen.at);
            }
            if seen.frames.end > run.end {
                (run.end, highest) = (seen.frames.end, seen.at);
            }
            (oldest, count) = (seen.at, count + 1);
        }
        let alone = self.clock - oldest == count - 1;
        let enough = count >= 4 || count == 3 && alone || count == 2 && run.start == 0 && lowest < highest;
        let backward = lowest > highest;
        enough.then(|| Stream::new(backward, 0, mirrored(run, self.total, backward)))
    }

    /// Detects a strided stream that ends in the latest read. That takes four reads if no other read came between them,
    /// and five otherwise.
    fn steps(&self, frames: &Range<u64>) -> Option<Stream> {
        let before = self.recent.iter().rev().skip(1).take_while(|seen| self.clock - seen.at <= MAX_INTERLEAVE);
        before.filter(|seen| seen.frames.start != frames.start).find_map(|seen| {
            let (stride, backward) = (frames.start.abs_diff(seen.frames.start), frames.start < seen.frames.start);
            let back = |start: u64| if backward { start.checked_add(stride) } else { start.checked_sub(stride) };
            let (mut start, mut at, mut count) = (seen.frames.start, seen.at, 2);
            while let Some(found) = back(start).and_then(|start| self.seen_before(start, at)) {
                (start, at, count) = (found.frames.start, found.at, count + 1);
                if count >= 5 || count == 4 && self.clock - at == 3 {
                    return Some(Stream::new(backward, stride, mirrored(frames.clone(), self.total, backward)));
                }
            }
            None
        })
    }

    fn seen_before(&self, start: u64, at: u64) -> Option<&RecentRead> {
        self.recent.iter().find(|seen| seen.frames.start == start && seen.at < at && at - seen.at <= MAX_INTERLEAVE)
    }
}

impl Stream {
    fn new(backward: bool, stride: u64, read: Range<u64>) -> Stream {
        let at = if stride == 0 { read.end } else { read.start };
        Stream {
            backward,
            stride,
            len: read.end - read.start,
            at,
            prefetched: read.end,
            window: WINDOW.start,
            grown_at: at,
            skipped: 0,
            used: 0,
        }
    }

    /// Returns how far a read is from this stream's expected position, or `None` if it does not belong to the stream.
    fn distance(&self, read: &Range<u64>) -> Option<u64> {
        let distance = read.start.abs_diff(self.at);
        if self.stride == 0 {
            return (read.start <= self.at + MAX_REORDER_FRAMES && read.end + MAX_REORDER_FRAMES >= self.at)
                .then_some(distance);
        }
        let steps = distance / self.stride;
        (distance.is_multiple_of(self.stride) && (1..=MAX_REORDER_STRIDES).contains(&steps))
            .then(|| distance - self.stride)
    }

    /// Records a read of this stream. Returns whether it moved the stream forward.
    fn advance(&mut self, read: &Range<u64>, max_window: u64) -> bool {
        let (expected, reached) =
            if self.stride == 0 { (self.at, read.end) } else { (self.at + self.stride, read.start) };
        if reached <= self.at {
            self.skipped = self.skipped.saturating_sub(read.end - read.start);
            return false;
        }
        let unit = if self.stride == 0 { 1 } else { self.stride };
        self.skipped += read.start.saturating_sub(expected) / unit;
        (self.at, self.len) = (reached, read.end - read.start);
        // Double the window each time the stream has consumed a quarter of it.
        let used = (self.at - self.grown_at) / unit * if self.stride == 0 { 1 } else { self.len };
        if used >= self.window / 4 {
            self.window = (self.window * 2).min(max_window);
            self.grown_at = self.at;
        }
        true
    }

    fn plan(&mut self, total: u64) -> Vec<Range<u64>> {
        if self.stride > 0 {
            return self.plan_strided(total);
        }
        let start = self.prefetched.max(self.at);
        let mut end = (self.at + self.window).min(total);
        // Avoid many small requests.
        if start >= end || end - start < MAX_REQUEST_FRAMES.min(self.window / 2) && end < total {
            return Vec::new();
        }
        // Align requests to their size, as the blobs of a large file are. Otherwise every other request would span two
        // blobs.
        if end < total && end - start >= MAX_REQUEST_FRAMES {
            end -= end % MAX_REQUEST_FRAMES;
        }
        self.prefetched = end;
        (start / MAX_REQUEST_FRAMES..end.div_ceil(MAX_REQUEST_FRAMES))
            .map(|n| (n * MAX_REQUEST_FRAMES).max(start)..((n + 1) * MAX_REQUEST_FRAMES).min(end))
            .collect()
    }

    fn plan_strided(&mut self, total: u64) -> Vec<Range<u64>> {
        let steps = (self.window / self.len.max(1)).clamp(1, MAX_PREFETCH_STRIDES);
        let last = self.at + steps * self.stride;
        let mut next = self.at + self.stride;
        let mut ranges = Vec::new();
        while next <= last && next < total {
            if next >= self.prefetched {
                ranges.push(next..(next + self.len.min(MAX_REQUEST_FRAMES)).min(total));
            }
            next += self.stride;
        }
        self.prefetched = self.prefetched.max(next);
        ranges
    }
}

/// Converts a range to or from a stream's coordinates. The function is its own inverse.
fn mirrored(range: Range<u64>, total: u64, backward: bool) -> Range<u64> {
    if backward { total.saturating_sub(range.end)..total.saturating_sub(range.start) } else { range }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOTAL: u64 = 1024;

    /// Replays reads and returns all prefetch requests.
    fn feed(detector: &mut StreamDetector, reads: impl IntoIterator<Item = Range<u64>>) -> Vec<Range<u64>> {
        reads.into_iter().flat_map(|read| detector.read(&read)).collect()
    }

    fn frames(ranges: &[Range<u64>]) -> Vec<u64> {
        let mut frames: Vec<u64> = ranges.iter().flat_map(Clone::clone).collect();
        frames.sort_unstable();
        frames
    }

    fn one(frame: u64) -> Range<u64> {
        frame..frame + 1
    }

    #[test]
    fn sequential_reads_are_prefetched_once_in_few_requests() {
        for start in [0, 100] {
            let mut detector = StreamDetector::new(TOTAL);
            let prefetched = feed(&mut detector, (start..TOTAL).flat_map(|frame| [one(frame), one(frame)]));
            let first = if start == 0 { 2 } else { start + 3 };
            assert_eq!(frames(&prefetched), (first..TOTAL).collect::<Vec<_>>());
            assert!(prefetched.len() as u64 <= (TOTAL - start) / MAX_REQUEST_FRAMES + 8, "{prefetched:?}");
        }
    }

    #[test]
    fn requests_are_aligned_and_reach_the_maximum_window() {
        let (mut detector, max_window) = (StreamDetector::new(100 * WINDOW.end), 4 * WINDOW.end);
        detector.set_max_window(max_window);
        let prefetched = feed(&mut detector, (3..max_window).map(one));
        assert!(
            prefetched.iter().all(|piece| piece.start / MAX_REQUEST_FRAMES == (piece.end - 1) / MAX_REQUEST_FRAMES),
            "{prefetched:?}"
        );
        assert_eq!(prefetched.last().map(|piece| piece.end), Some(2 * max_window));
    }

    #[test]
    fn the_window_is_never_far_larger_than_what_was_read() {
        let mut detector = StreamDetector::new(TOTAL);
        for frame in 0..TOTAL {
            let end = detector.read(&one(frame)).iter().map(|range| range.end).max().unwrap_or_default();
            assert!(end <= frame + 1 + (8 * (frame + 1)).min(WINDOW.end), "{end} at {frame}");
        }
    }

    #[test]
    fn backward_reads_are_prefetched() {
        let mut detector = StreamDetector::new(TOTAL);
        let prefetched = feed(&mut detector, (0..TOTAL).rev().map(one));
        assert_eq!(frames(&prefetched), (0..TOTAL - 3).collect::<Vec<_>>());
        assert!(prefetched.len() as u64 <= TOTAL / MAX_REQUEST_FRAMES + 8, "{prefetched:?}");
        assert!(prefetched.first().unwrap().start > prefetched.last().unwrap().start);
    }

    #[test]
    fn strided_reads_prefetch_only_their_strides() {
        for backward in [false, true] {
            let steps: Vec<u64> = (0..TOTAL).step_by(4).collect();
            let mut order = steps.clone();
            if backward {
                order.reverse();
            }
            let mut detector = StreamDetector::new(TOTAL);
            let prefetched = feed(&mut detector, order.iter().copied().map(one));
            let got = frames(&prefetched);
            assert!(got.iter().all(|frame| steps.contains(frame)), "{got:?}");
            assert_eq!(got.len(), steps.len() - 4);
        }
    }

    #[test]
    fn interleaved_streams_are_tracked_independently() {
        let mut detector = StreamDetector::new(TOTAL);
        let reads = (0..100).flat_map(|frame| (0..MAX_STREAMS as u64).map(move |reader| one(reader * 128 + frame)));
        let prefetched = frames(&feed(&mut detector, reads));
        for reader in 0..MAX_STREAMS as u64 {
            for frame in 4..100 {
                assert!(prefetched.contains(&(reader * 128 + frame)), "frame {frame} of reader {reader}");
            }
        }
        assert!(detector.streams.len() <= MAX_STREAMS && detector.recent.len() <= MAX_RECENT_READS);
    }

    #[test]
    fn reordered_read_ahead_requests_count_as_sequential() {
        let mut detector = StreamDetector::new(TOTAL);
        let order = [1, 0, 3, 2, 6, 7, 4, 5];
        let reads = (0..TOTAL / 16).flat_map(|group| order.map(|at| group * 16 + at * 2..group * 16 + at * 2 + 2));
        let prefetched = feed(&mut detector, reads);
        assert!(prefetched.len() as u64 <= TOTAL / MAX_REQUEST_FRAMES + 8, "{prefetched:?}");
        let prefetched = frames(&prefetched);
        assert!((32..TOTAL).all(|frame| prefetched.contains(&frame)));
        assert!(prefetched.windows(2).all(|pair| pair[0] != pair[1]), "some frames were requested twice");
    }

    #[test]
    fn random_reads_prefetch_nothing() {
        let mut detector = StreamDetector::new(TOTAL);
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..500 {
            assert_eq!(detector.read(&one(rng.u64(..TOTAL))), []);
        }
    }

    #[test]
    fn rejected_prefetches_are_retried_and_idle_streams_expire() {
        let mut detector = StreamDetector::new(TOTAL);
        let prefetched = feed(&mut detector, (100..120).map(one));
        let last = prefetched.last().unwrap();
        detector.retry_later(last);
        let again = feed(&mut detector, (120..125).map(one));
        assert!(again.iter().any(|range| range.start == last.start), "{again:?} after {last:?} was rejected");
        for hop in 0..EXPIRE_AFTER_READS + 1 {
            detector.read(&one(200 + hop * hop % 701));
        }
        assert!(detector.streams.iter().all(|stream| stream.at > 130), "{:?}", detector.streams);
    }

    #[test]
    fn the_window_carries_over_to_the_next_blob() {
        let mut detector = StreamDetector::new(TOTAL);
        assert!(detector.is_new());
        feed(&mut detector, (0..TOTAL).map(one));
        let window = detector.take_finished().unwrap();
        assert_eq!((window, detector.take_finished()), (WINDOW.end, None));
        let mut next = StreamDetector::new(TOTAL);
        next.continue_stream(window);
        let prefetched = next.read(&(0..2));
        assert_eq!(frames(&prefetched), (2..window).collect::<Vec<_>>());
    }
}
