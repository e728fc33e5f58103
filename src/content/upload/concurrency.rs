//! [`UploadConcurrency`]: how many segments are uploaded to a store at once.
//!
//! A high-latency link needs many uploads in flight to fill it. On a saturated link, more uploads only delay each other
//! and all other traffic.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Concurrency while uploads finish within [`FAST_UPLOAD`].
pub(crate) const MAX_CONCURRENCY: usize = 12;
/// Concurrency while they take longer.
const SLOW_CONCURRENCY: usize = 3;
/// Concurrency until the first measurement. With twelve uploads sharing 1 Mbit/s, some stall long enough to time out.
const INITIAL_CONCURRENCY: usize = 6;
const FAST_UPLOAD: Duration = Duration::from_secs(4);
/// A fast upload smaller than this says nothing about the link.
const MIN_SAMPLE_BYTES: u64 = 4 << 20;

/// The adaptive upload concurrency of one store.
pub(crate) struct UploadConcurrency(AtomicUsize);

impl Default for UploadConcurrency {
    fn default() -> UploadConcurrency {
        UploadConcurrency(AtomicUsize::new(INITIAL_CONCURRENCY))
    }
}

impl UploadConcurrency {
    /// The current limit.
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Records an upload's size and duration. `bytes` is 0 if it failed.
    pub(super) fn record(&self, bytes: u64, took: Duration) {
        if took >= FAST_UPLOAD || bytes >= MIN_SAMPLE_BYTES {
            self.0.store(if took < FAST_UPLOAD { MAX_CONCURRENCY } else { SLOW_CONCURRENCY }, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrency_stays_low_until_a_large_upload_is_fast() {
        let concurrency = UploadConcurrency::default();
        let after = [(1, FAST_UPLOAD / 9), (0, FAST_UPLOAD), (1, FAST_UPLOAD / 9), (MIN_SAMPLE_BYTES, FAST_UPLOAD / 2)]
            .map(|(bytes, took)| {
                concurrency.record(bytes, took);
                concurrency.get()
            });
        assert_eq!(after, [INITIAL_CONCURRENCY, SLOW_CONCURRENCY, SLOW_CONCURRENCY, MAX_CONCURRENCY]);
    }
}
