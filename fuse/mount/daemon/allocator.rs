//! Configures glibc's allocator so that a daemon returns the memory that it has freed.
//!
//! Whenever a large block is freed, glibc raises its thresholds, until each arena keeps up to 64 MiB of free memory at its
//! end. There are up to eight arenas for each core, and malloc_trim(3) shortens only the main one. Fixed thresholds turn
//! that adjustment off.

/// Fixes the thresholds for the whole process.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "mallopt(3) has no safe wrapper")]
pub fn configure() {
    use nix::libc::{M_MMAP_THRESHOLD, M_TRIM_THRESHOLD, c_int, mallopt};

    /// A block of this size gets a mapping of its own. The buffers of reads and writes are smaller, and so are reused.
    const MMAP_THRESHOLD_BYTES: c_int = 2 << 20;
    /// The most free memory that an arena keeps at its end.
    const TRIM_THRESHOLD_BYTES: c_int = 4 << 20;

    // SAFETY: the function takes no pointers, and free(3) itself changes these two settings while other threads run.
    unsafe {
        mallopt(M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
        mallopt(M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES);
    }
}

/// Does nothing, because only glibc has these thresholds.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub fn configure() {}
