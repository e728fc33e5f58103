//! [`Budget`]: limits the memory of a diff or plan, and returns it to the operating system afterwards.
//!
//! glibc keeps freed memory in the arena of the thread that allocated it. Operations run on different threads, so
//! without a trim, their peaks add up.

use std::cell::Cell;
use std::time::{Duration, Instant};

use nexus_errors::{CodedError, error};
use nexus_kernel::util::progress::{self, Progress};
use nexus_kernel::{Error, Result};

/// One operation may have one change for this many bytes of the volume's memory limit.
const BYTES_PER_CHANGE: u64 = 1024;
/// A shorter operation has allocated little, and would be slowed noticeably by a trim.
const MIN_DURATION: Duration = Duration::from_millis(500);

thread_local! {
    /// The limit of this thread's operation, and whether it has been exceeded.
    static LIMIT: Cell<Limit> = const { Cell::new(Limit { max_changes: u64::MAX, is_exceeded: false }) };
}

#[derive(Clone, Copy)]
struct Limit {
    max_changes: u64,
    is_exceeded: bool,
}

/// Reports how many changes a comparison has found. Fails if that is more than this thread's [`Budget`] allows.
pub fn count_changes(found: usize) -> Result<()> {
    progress::report(Progress::Comparing(found));
    let limit = LIMIT.get();
    if found as u64 <= limit.max_changes {
        return Ok(());
    }
    LIMIT.set(Limit { is_exceeded: true, ..limit });
    Err(Error::TooLong)
}

/// Limits the comparisons of this thread. When it is dropped, it releases the allocator's free memory if it has lived long.
pub struct Budget {
    began: Instant,
    outer: Limit,
}

impl Budget {
    /// Starts an operation on a volume with this memory limit.
    pub fn of(memory_bytes: u64) -> Budget {
        let outer = LIMIT.replace(Limit { max_changes: memory_bytes / BYTES_PER_CHANGE, is_exceeded: false });
        Budget { began: Instant::now(), outer }
    }

    /// Explains the failure of an operation that has exceeded its limit.
    pub fn refusal(&self) -> Option<CodedError> {
        let Limit { max_changes, is_exceeded } = LIMIT.get();
        is_exceeded.then(|| {
            error!(
                LimitExceeded,
                "there are more than {max_changes} changes, and the volume's memory limit allows one for each KiB"
            )
            .hint("name some of the paths at a time, or mount the volume with a larger --memory")
        })
    }
}

impl Drop for Budget {
    fn drop(&mut self) {
        LIMIT.set(self.outer);
        if self.began.elapsed() >= MIN_DURATION {
            release_free_memory();
        }
    }
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "malloc_trim(3) has no safe wrapper")]
fn release_free_memory() {
    // SAFETY: this is glibc's signature. The function takes no pointers, and is thread-safe.
    unsafe extern "C" {
        safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
    }
    malloc_trim(0);
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
fn release_free_memory() {}
