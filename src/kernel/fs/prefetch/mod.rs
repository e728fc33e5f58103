//! File-level prefetching for data in remote stores.
//!
//! It is done here and not in the store because a file continues in another blob every few MiB, and only the metadata
//! knows which. A file that has been overwritten at random changes blob every few KiB, so the extents of a range are
//! merged into few requests.

mod siblings;

use std::collections::{HashSet, VecDeque};
use std::ops::Range;

use parking_lot::Mutex;

use super::NexusFs;
use super::extents::{Plan, plan};
use crate::error::Result;
use crate::ids::{BlobId, FileId, Ino};
use crate::ports::zone::Zone;
use crate::query::history;
use crate::util::fetch_plan::{BlobRange, coalesce};
use crate::util::stream_detector::StreamDetector;

use siblings::Siblings;

/// The frame size in bytes: the unit in which [`StreamDetector`] counts.
const FRAME_BYTES: u64 = 64 << 10;
/// The maximum number of files tracked. The least recently read one is evicted.
const MAX_FILES: usize = 64;
/// The maximum number of extents examined for one prefetch range.
const MAX_EXTENTS: usize = 4096;
/// A read of at least this many remote extents requests them all before it waits for the first.
const MIN_PARALLEL_EXTENTS: usize = 3;
/// A prefetch range with at least this many extents is fragmented.
const FRAGMENTED_EXTENTS: usize = 16;
/// A fragmented file is prefetched by a quarter of the store's window, but at least this far. Its requests include
/// gaps, so a whole window of it would not fit into memory.
const MIN_FRAGMENTED_WINDOW_BYTES: u64 = 8 << 20;

/// What is known about the readers of remote files.
#[derive(Default)]
pub(super) struct Prefetcher {
    /// The recently read files, most recent last.
    files: Mutex<VecDeque<TrackedFile>>,
    pub(super) siblings: Siblings,
}

struct TrackedFile {
    file_id: FileId,
    frames: u64,
    detector: StreamDetector,
    /// Whether the range that was last prefetched was fragmented.
    is_fragmented: bool,
}

impl Prefetcher {
    /// Records a read from a file of `size` bytes. Returns the byte ranges to prefetch, at most `depth` bytes ahead.
    fn record_read(&self, file_id: FileId, read: &Range<u64>, size: u64, depth: u64) -> Vec<Range<u64>> {
        let frames = size.div_ceil(FRAME_BYTES);
        let mut files = self.files.lock();
        // A file whose size has changed starts with a new detector.
        let index = files.iter().position(|file| file.file_id == file_id && file.frames == frames);
        let mut file = match index.and_then(|at| files.remove(at)) {
            Some(file) => file,
            None => TrackedFile { file_id, frames, detector: StreamDetector::new(frames), is_fragmented: false },
        };
        file.detector.set_max_window(depth / FRAME_BYTES);
        let wanted = file.detector.read(&(read.start / FRAME_BYTES..read.end.min(size).div_ceil(FRAME_BYTES)));
        files.push_back(file);
        if files.len() > MAX_FILES {
            files.pop_front();
        }
        wanted.into_iter().map(|frames| frames.start * FRAME_BYTES..(frames.end * FRAME_BYTES).min(size)).collect()
    }

    fn is_fragmented(&self, file_id: FileId) -> bool {
        self.files.lock().iter().rfind(|file| file.file_id == file_id).is_some_and(|file| file.is_fragmented)
    }

    fn set_fragmented(&self, file_id: FileId, is_fragmented: bool) {
        if let Some(file) = self.files.lock().iter_mut().rfind(|file| file.file_id == file_id) {
            file.is_fragmented = is_fragmented;
        }
    }

    /// Records that a prefetch was rejected, so that it is requested again.
    fn retry_later(&self, file_id: FileId, range: &Range<u64>) {
        let mut files = self.files.lock();
        if let Some(file) = files.iter_mut().rfind(|file| file.file_id == file_id) {
            file.detector.retry_later(&(range.start / FRAME_BYTES..range.end.div_ceil(FRAME_BYTES)));
        }
    }
}

impl NexusFs {
    /// Records a read from a remote file of `size` bytes and starts prefetching. The store of `blob` sets the window.
    pub(super) fn prefetch(
        &self,
        zone: &dyn Zone,
        file: FileId,
        read: &Range<u64>,
        size: u64,
        blob: BlobId,
    ) -> Result<()> {
        let depth = self.content.prefetch_window(blob);
        let fragmented_end = read.end.saturating_add(MIN_FRAGMENTED_WINDOW_BYTES.max(depth / 4));
        for range in self.prefetcher.record_read(file, read, size, depth) {
            if range.start < fragmented_end || !self.prefetcher.is_fragmented(file) {
                let plan = resolve(zone, file.ino(), &range)?;
                self.prefetcher.set_fragmented(file, plan.runs.len() >= FRAGMENTED_EXTENTS);
                if self.request(self.missing(&plan)) {
                    continue;
                }
            }
            self.prefetcher.retry_later(file, &range);
            break;
        }
        Ok(())
    }

    /// Records the first read of a remote file of `size` bytes. If that is small, it may be fetched with its neighbours.
    pub(super) fn prefetch_siblings(&self, zone: &dyn Zone, file: FileId, size: u64, read: &Plan) -> Result<()> {
        if size > siblings::MAX_FILE_BYTES {
            return Ok(());
        }
        let others = self.prefetcher.siblings.record_read(zone, file, self.missing(read).is_empty())?;
        if others.is_empty() {
            return Ok(());
        }
        let mut ranges = Vec::new();
        for ino in std::iter::once(file.ino()).chain(others) {
            if ranges.len() < MAX_EXTENTS {
                ranges.extend(self.missing(&resolve(zone, ino, &(0..siblings::MAX_FILE_BYTES))?));
            }
        }
        self.request(ranges);
        Ok(())
    }

    /// Starts to fetch the extents of a read, which would otherwise take a round trip each.
    pub(super) fn fetch_in_parallel(&self, read: &Plan) {
        if read.runs.len() >= MIN_PARALLEL_EXTENTS {
            self.request(self.missing(read));
        }
    }

    /// Returns the extents that have to be fetched.
    fn missing(&self, plan: &Plan) -> Vec<BlobRange> {
        let mut ranges = Vec::new();
        for (_, extent) in &plan.runs {
            let range = extent.blob_offset..extent.blob_offset.saturating_add(extent.len);
            if extent.blob.is_some() && !self.content.is_cached(extent.blob, range.clone()) {
                ranges.push((extent.blob, range));
            }
        }
        ranges
    }

    /// Starts to fetch ranges. Returns `false` if any was rejected.
    fn request(&self, ranges: Vec<BlobRange>) -> bool {
        let mut rejected = HashSet::new();
        for (blob, range) in coalesce(ranges) {
            if !rejected.contains(&blob) && !self.content.prefetch(blob, range) {
                rejected.insert(blob);
            }
        }
        rejected.is_empty()
    }
}

fn resolve(zone: &dyn Zone, ino: Ino, range: &Range<u64>) -> Result<Plan> {
    history::read(zone, |state| plan(state, ino, range.start, range.end, MAX_EXTENTS))
}
