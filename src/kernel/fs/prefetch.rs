//! File-level prefetching for data in remote stores.
//!
//! It is done here and not in the store because a file continues in another blob every few MiB, and only the metadata
//! knows which.

use std::collections::VecDeque;
use std::ops::Range;

use parking_lot::Mutex;

use super::NexusFs;
use super::extents::plan;
use crate::ids::{BlobId, FileId, Ino};
use crate::ports::zone::Zone;
use crate::util::stream_detector::StreamDetector;

/// The frame size in bytes: the unit in which [`StreamDetector`] counts.
const FRAME_BYTES: u64 = 64 << 10;
/// The maximum number of files tracked. The least recently read one is evicted.
const MAX_FILES: usize = 64;
/// The maximum number of extents examined for one prefetch range.
const MAX_EXTENTS: usize = 1024;

/// The stream detectors of recently read files, most recent last.
#[derive(Default)]
pub(super) struct Prefetcher(Mutex<VecDeque<TrackedFile>>);

struct TrackedFile {
    file_id: FileId,
    frames: u64,
    detector: StreamDetector,
}

impl Prefetcher {
    /// Records a read from a file of `size` bytes. Returns the byte ranges to prefetch, at most `depth` bytes ahead.
    fn record_read(&self, file_id: FileId, read: &Range<u64>, size: u64, depth: u64) -> Vec<Range<u64>> {
        let frames = size.div_ceil(FRAME_BYTES);
        let mut files = self.0.lock();
        // A file whose size has changed starts with a new detector.
        let index = files.iter().position(|file| file.file_id == file_id && file.frames == frames);
        let mut file = match index.and_then(|at| files.remove(at)) {
            Some(file) => file,
            None => TrackedFile { file_id, frames, detector: StreamDetector::new(frames) },
        };
        file.detector.set_max_window(depth / FRAME_BYTES);
        let wanted = file.detector.read(&(read.start / FRAME_BYTES..read.end.min(size).div_ceil(FRAME_BYTES)));
        files.push_back(file);
        if files.len() > MAX_FILES {
            files.pop_front();
        }
        wanted.into_iter().map(|frames| frames.start * FRAME_BYTES..(frames.end * FRAME_BYTES).min(size)).collect()
    }

    /// Records that a prefetch was rejected, so that it is requested again.
    fn retry_later(&self, file_id: FileId, range: &Range<u64>) {
        let mut files = self.0.lock();
        if let Some(file) = files.iter_mut().find(|file| file.file_id == file_id) {
            file.detector.retry_later(&(range.start / FRAME_BYTES..range.end.div_ceil(FRAME_BYTES)));
        }
    }
}

impl NexusFs {
    /// Records a read from a remote file of `size` bytes and starts prefetching. The store of `blob` sets the window.
    pub(super) fn prefetch(
        &self,
        zone: &dyn Zone,
        (file_id, ino): (FileId, Ino),
        read: &Range<u64>,
        size: u64,
        blob: BlobId,
    ) {
        for range in self.prefetcher.record_read(file_id, read, size, self.content.depth(blob)) {
            let mut runs = None;
            let resolved = zone.read(&mut |state| {
                runs = Some(plan(state, ino, range.start, range.end, MAX_EXTENTS)?.runs);
                Ok(())
            });
            // Ignore errors: the actual read will report them.
            let (Ok(()), Some(runs)) = (resolved, runs) else { return };
            let is_remote = |blob| blob != BlobId::NONE && blob != BlobId::LOST && self.content.is_fetched(blob);
            let wanted = runs.iter().filter(|(_, extent)| is_remote(extent.blob)).all(|(_, extent)| {
                self.content.want(extent.blob, extent.blob_offset..extent.blob_offset.saturating_add(extent.len))
            });
            if !wanted {
                self.prefetcher.retry_later(file_id, &range);
                return;
            }
        }
    }
}
