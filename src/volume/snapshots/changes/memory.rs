//! [`Trim`]: returns the memory of a large operation to the operating system.
//!
//! glibc keeps freed memory in the arena of the thread that allocated it. Operations run on different threads, so
//! without this, their peaks add up.

use std::time::{Duration, Instant};

/// A shorter operation has allocated little, and would be slowed noticeably by a trim.
const MIN_DURATION: Duration = Duration::from_millis(500);

/// Releases the allocator's free memory when it is dropped, if it has lived long.
pub struct Trim {
    began: Instant,
}

impl Trim {
    pub fn on_drop() -> Trim {
        Trim { began: Instant::now() }
    }
}

impl Drop for Trim {
    fn drop(&mut self) {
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
