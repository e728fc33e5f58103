//! [`WritebackCache`]: what a connection needs when Linux caches writes (`-o writeback`).
//!
//! Linux then owns the sizes and times of regular files, and write(2) returns before the daemon can refuse it. The
//! connection therefore sees every open: that is where protected files are refused, and it tells which files can have
//! dirty pages.

use std::collections::HashMap;
use std::time::Duration;

use nexus_fuse_transport::{SetAttr, SetTime};
use nexus_kernel::vfs::Handle;
use parking_lot::{Condvar, Mutex};

/// How long RELEASE may trail the close(2) that causes it.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The largest difference between the current time in a request and the daemon's clock, in seconds.
const MAX_REQUEST_AGE_SEC: u64 = 5;

/// The files that can have dirty pages. Linux writes a file back before it releases a handle.
#[derive(Default)]
pub(super) struct WritebackCache {
    /// The node of each handle that writes through the page cache.
    writers: Mutex<HashMap<Handle, u64>>,
    released: Condvar,
}

impl WritebackCache {
    pub(super) fn add_writer(&self, handle: Handle, node: u64) {
        self.writers.lock().insert(handle, node);
    }

    pub(super) fn release(&self, handle: Handle) {
        if self.writers.lock().remove(&handle).is_some() {
            self.released.notify_all();
        }
    }

    /// Waits briefly until a file has no writer. Returns whether it has none.
    pub(super) fn await_no_writers(&self, node: u64) -> bool {
        let has_writer = |writers: &mut HashMap<Handle, u64>| writers.values().any(|written| *written == node);
        !self.released.wait_while_for(&mut self.writers.lock(), has_writer, RELEASE_TIMEOUT).timed_out()
    }
}

/// Whether a request only sets times to the current time, which an append-only file allows. Linux sends its own clock
/// as the mtime, both for touch(1) and, with a handle, when it writes an inode back.
pub(super) fn is_touch(set: &SetAttr, now_sec: i64) -> bool {
    let is_now = matches!(set.mtime, Some(SetTime::At(time)) if time.sec.abs_diff(now_sec) <= MAX_REQUEST_AGE_SEC);
    (set.mode, set.uid, set.gid, set.size) == (None, None, None, None)
        && match set.atime {
            Some(atime) => atime == SetTime::Now && is_now,
            None => set.handle.is_some(),
        }
}
