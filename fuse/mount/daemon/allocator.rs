//! Keeps glibc's allocator within the daemon's memory limit, without making it slow.
//!
//! The caches stay within their shares of the limit, but glibc keeps what they free, separately in each *arena*. A cache
//! that is filled by one thread and then by another thus takes its size twice. With glibc's eight arenas for each core, a
//! daemon reaches one and a half times its limit. So there is one arena for every two cores, and a thread returns the free
//! pages of all of them when the daemon comes near its limit.
//!
//! Below the limit, keeping free memory is what makes large writes fast. Their buffers would otherwise be unmapped and
//! faulted in again for each request.

use std::time::Duration;

use nexus_kernel::util::worker::Worker;

/// How often the daemon's memory is compared with its limit.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// An arena has partly used pages that cannot be returned, so the limit must have this much for each.
const BYTES_PER_ARENA: u64 = 16 << 20;

/// The settings of the allocator.
#[derive(PartialEq, Eq, Debug)]
struct Tuning {
    arenas: u64,
    /// The most free memory that an arena keeps at its end.
    trim_threshold_bytes: u64,
    /// A block of this size gets a mapping of its own, which is not reused.
    mmap_threshold_bytes: u64,
    /// How much more than it needs an arena takes when it grows.
    top_pad_bytes: u64,
}

impl Tuning {
    fn new(limit_bytes: u64, cores: u64, chosen_arenas: Option<u64>) -> Tuning {
        let arenas = chosen_arenas.unwrap_or((cores / 2).min(limit_bytes / BYTES_PER_ARENA)).max(1);
        // The ends of all arenas together keep an eighth of the limit, but each has room for a few requests' buffers.
        let trim_threshold_bytes = (limit_bytes / 8 / arenas).clamp(4 << 20, 64 << 20);
        Tuning {
            arenas,
            trim_threshold_bytes,
            mmap_threshold_bytes: trim_threshold_bytes / 2,
            top_pad_bytes: trim_threshold_bytes / 8,
        }
    }

    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "mallopt(3) has no safe wrapper")]
    fn apply(&self) {
        use nix::libc::{M_ARENA_MAX, M_MMAP_THRESHOLD, M_TOP_PAD, M_TRIM_THRESHOLD, c_int, mallopt};

        for (setting, value) in [
            (M_ARENA_MAX, self.arenas),
            (M_TRIM_THRESHOLD, self.trim_threshold_bytes),
            (M_MMAP_THRESHOLD, self.mmap_threshold_bytes),
            (M_TOP_PAD, self.top_pad_bytes),
        ] {
            // SAFETY: the function takes no pointers. Other threads may see the old or the new value of each setting.
            unsafe { mallopt(setting, c_int::try_from(value).unwrap_or(c_int::MAX)) };
        }
    }

    /// Does nothing, because only glibc has these settings.
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    fn apply(&self) {
        tracing::debug!("this allocator does not take {self:?}");
    }
}

/// Configures the allocator of the whole process, and returns free memory to Linux until the result is dropped.
pub(super) fn keep_within(limit_bytes: u64) -> Option<Worker> {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let chosen_arenas = std::env::var("MALLOC_ARENA_MAX").ok().and_then(|arenas| arenas.parse().ok());
    Tuning::new(limit_bytes, cores, chosen_arenas).apply();
    let trimmer = Worker::spawn("nexus-memory", move |stop| {
        let mut least_bytes = 0;
        while stop.sleep(CHECK_INTERVAL)
            && let Some(bytes) = anonymous_bytes()
        {
            least_bytes = bytes.min(least_bytes);
            // Memory that is in use stays, so another attempt is only worthwhile once the daemon has grown.
            if bytes > limit_bytes / 8 * 7 && bytes > least_bytes + limit_bytes / 32 {
                nexus::snapshots::release_free_memory();
                least_bytes = anonymous_bytes().unwrap_or(bytes);
            }
        }
    });
    trimmer.inspect_err(|error| tracing::warn!("the daemon may exceed its memory limit: {error}")).ok()
}

/// The resident memory that is not backed by a file.
fn anonymous_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let mut pages = text.split(' ').skip(1).map(str::parse::<u64>);
    let (resident, shared) = (pages.next()?.ok()?, pages.next()?.ok()?);
    Some(resident.saturating_sub(shared) * rustix::param::page_size() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arenas_follow_the_cores_as_far_as_the_limit_allows() {
        let arenas = |limit_mib: u64, cores| Tuning::new(limit_mib << 20, cores, None).arenas;
        assert_eq!([arenas(256, 1), arenas(256, 2), arenas(256, 16), arenas(256, 128)], [1, 1, 8, 16]);
        assert_eq!([arenas(64, 128), arenas(4096, 128)], [4, 64]);
    }
}
