//! Writes fetched data to the cache files in the background.
//!
//! Large chunks use direct I/O. Readers already have the data in memory, and copying it into the page cache would cost
//! more than everything else that is done here.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::ids::BlobId;
use rustix::fs::OFlags;

use super::Shared;
use super::frames::FRAME;
use super::state::ChunkId;

/// The alignment of addresses, offsets and lengths for direct I/O: the device's block size, regardless of the page
/// size. A device with larger blocks rejects the write, which is then buffered.
pub(super) const ALIGN: usize = 4096;
/// The minimum time that unread chunks stay in memory.
const LINGER: Duration = Duration::from_secs(2);

impl Shared {
    /// The loop of a writeback thread.
    pub(super) fn writeback_loop(&self) {
        let mut state = self.state.lock();
        let mut idle = false;
        while !state.stopping {
            if let Some(chunk) = state.next_dirty() {
                drop(state);
                self.write_chunk(chunk);
                state = self.state.lock();
                idle = false;
            } else if !state.is_holding() {
                self.chunk_ready.wait(&mut state);
            } else if self.chunk_ready.wait_for(&mut state, LINGER).timed_out() {
                // Their reader has gone, or can read them from the file.
                if std::mem::replace(&mut idle, true) {
                    state.drop_clean_chunks();
                }
            }
        }
    }

    /// Writes all pending chunks and waits for the writes in progress.
    pub(super) fn flush(&self) {
        self.chunk_ready.notify_all();
        loop {
            let mut state = self.state.lock();
            let Some(chunk) = state.next_dirty() else {
                self.chunk_written.wait_while(&mut state, |state| state.writing > 0);
                return;
            };
            drop(state);
            self.write_chunk(chunk);
        }
    }

    fn write_chunk(&self, (place, offset, bytes): (ChunkId, u64, Bytes)) {
        let (id, ..) = place;
        let is_cached = self.write_direct(id, offset, &bytes) || {
            let file = self.file(&mut self.state.lock(), id);
            file.is_ok_and(|file| file.write_all_at(&bytes, offset).is_ok())
        };
        let mut state = self.state.lock();
        state.written(place, is_cached);
        self.retry_deferred(&mut state);
        self.chunk_written.notify_all();
    }

    /// Writes with O_DIRECT. Returns `false` if that is not possible.
    fn write_direct(&self, id: BlobId, offset: u64, bytes: &Bytes) -> bool {
        let is_aligned = bytes.as_ptr().align_offset(ALIGN) == 0
            && offset.is_multiple_of(ALIGN as u64)
            && bytes.len().is_multiple_of(ALIGN);
        if !is_aligned || (bytes.len() as u64) < FRAME {
            return false;
        }
        let flags = OFlags::DIRECT.bits().cast_signed();
        let Some(path) = self.path(id) else { return false };
        let opened: std::io::Result<File> = OpenOptions::new().write(true).custom_flags(flags).open(path);
        opened.is_ok_and(|file| file.write_all_at(bytes, offset).is_ok())
    }
}
