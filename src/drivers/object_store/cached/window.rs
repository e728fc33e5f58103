//! [`PrefetchWindow`]: the adaptive prefetch window.
//!
//! A high-latency link needs many bytes in flight to be saturated. On a saturated link, more would only delay the
//! reader's next chunk.

use std::time::Duration;

use nexus_kernel::util::stream_detector::MAX_REQUEST_FRAMES;

use super::frames::FRAME;

/// The initial and smallest window, memory permitting.
pub(super) const MIN_WINDOW_BYTES: u64 = 32 << 20;
/// The largest window: 64 requests, which leaves the store some for other callers.
const MAX_WINDOW_BYTES: u64 = 256 << 20;
/// The window grows while requests finish within this time, and shrinks while they take twice as long.
const FAST_REQUEST: Duration = Duration::from_secs(1);

/// The limit on prefetched bytes that are queued, in flight or buffered in memory.
pub(crate) struct PrefetchWindow(u64);

impl Default for PrefetchWindow {
    fn default() -> PrefetchWindow {
        PrefetchWindow(MIN_WINDOW_BYTES)
    }
}

impl PrefetchWindow {
    /// The number of concurrent requests needed to use `limit_bytes` bytes.
    pub(super) fn requests(limit_bytes: u64) -> usize {
        (limit_bytes.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES) / (MAX_REQUEST_FRAMES * FRAME)) as usize
    }

    /// The current window.
    pub(super) fn bytes(&self) -> u64 {
        self.0
    }

    /// Adapts the window after a request for `bytes` that lasted `took`. `limit_bytes` is the memory limit.
    pub(super) fn record(&mut self, bytes: u64, took: Duration, limit_bytes: u64) {
        if took >= 2 * FAST_REQUEST {
            self.0 = self.0.saturating_sub(bytes);
        } else if took < FAST_REQUEST && bytes >= MAX_REQUEST_FRAMES * FRAME / 2 {
            self.0 += bytes;
        }
        self.0 = self.0.min(limit_bytes).clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_adapts_to_the_link_within_the_memory_limit() {
        let mut depth = PrefetchWindow::default();
        let mut after = |bytes, took, limit_bytes| {
            (0..1000).for_each(|_| depth.record(bytes, took, limit_bytes));
            depth.bytes()
        };
        assert_eq!(
            after(FRAME, FAST_REQUEST / 5, MAX_WINDOW_BYTES),
            MIN_WINDOW_BYTES,
            "small requests are fast on any link"
        );
        assert_eq!(after(MAX_REQUEST_FRAMES * FRAME, FAST_REQUEST / 5, u64::MAX), MAX_WINDOW_BYTES);
        assert_eq!(after(MAX_REQUEST_FRAMES * FRAME, FAST_REQUEST / 5, 2 * MIN_WINDOW_BYTES), 2 * MIN_WINDOW_BYTES);
        assert_eq!(after(MAX_REQUEST_FRAMES * FRAME, FAST_REQUEST, MAX_WINDOW_BYTES), 2 * MIN_WINDOW_BYTES);
        assert_eq!(after(MAX_REQUEST_FRAMES * FRAME, 3 * FAST_REQUEST, MAX_WINDOW_BYTES), MIN_WINDOW_BYTES);
    }
}
