//! An adaptive limit on the content in flight between members.
//!
//! The limit grows to saturate a fast link. On a slow link it shrinks, so that content adds little to the queue of the
//! slowest router. Heartbeats and locks have a connection of their own, but wait in that queue too.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// How much longer than two of the fastest calls a call may take.
const QUEUE_TIME: Duration = Duration::from_millis(200);
/// The longest target: longer than an intercontinental round trip, and shorter than the election timeout.
const MAX_TARGET: Duration = Duration::from_millis(500);
/// For how many calls the fastest one counts. The route may have changed since.
const FASTEST_CALLS: u32 = 256;

/// A byte limit that adapts to the duration of calls.
pub(crate) struct TransferWindow {
    bounds: RangeInclusive<u64>,
    amount: AtomicU64,
    fastest: Mutex<Fastest>,
}

/// The duration of a call that has met no queue.
struct Fastest {
    time: Duration,
    calls_since: u32,
}

impl TransferWindow {
    /// Starts at the lower bound.
    pub(super) fn within(bounds: RangeInclusive<u64>) -> TransferWindow {
        let fastest = Mutex::new(Fastest { time: MAX_TARGET, calls_since: 0 });
        TransferWindow { amount: AtomicU64::new(*bounds.start()), bounds, fastest }
    }

    /// Takes note of a call, and returns the duration to aim at.
    fn target(&self, amount: u64, time: Duration) -> Duration {
        let mut fastest = self.fastest.lock();
        fastest.calls_since = fastest.calls_since.saturating_add(1);
        // With a larger window, the call has waited for other content.
        let is_alone = amount <= *self.bounds.start();
        if time <= fastest.time || is_alone && (fastest.calls_since > FASTEST_CALLS || time > QUEUE_TIME) {
            *fastest = Fastest { time, calls_since: 0 };
        }
        (2 * fastest.time + QUEUE_TIME).min(MAX_TARGET)
    }

    /// Returns the current limit.
    pub(super) fn get(&self) -> u64 {
        self.amount.load(Ordering::Relaxed)
    }

    /// Records the duration of a call made with `amount` bytes in flight.
    pub(super) fn record(&self, amount: u64, time: Duration) {
        let target = self.target(amount, time);
        let fitting = (amount as f64 * target.div_duration_f64(time).min(2.0)) as u64;
        let fitting = fitting.clamp(*self.bounds.start(), *self.bounds.end());
        // A fast call never lowers the limit, even if it was small.
        match time <= target {
            true => self.amount.fetch_max(fitting, Ordering::Relaxed),
            false => self.amount.fetch_min(fitting, Ordering::Relaxed),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_tracks_bandwidth_within_its_bounds() {
        let window = TransferWindow::within(10..=1000);
        let settled = |bytes_per_second: f64| {
            (0..10).for_each(|_| {
                window.record(window.get(), Duration::from_secs_f64(window.get() as f64 / bytes_per_second))
            });
            window.get()
        };
        assert_eq!(settled(1e12), 1000);
        window.record(1, Duration::from_millis(1));
        assert_eq!(window.get(), 1000);
        assert!((79..=80).contains(&settled(400.0)));
        assert_eq!(settled(1.0), 10);
        assert!((99..=100).contains(&settled(400.0)), "the smallest window now takes 25 ms");
    }
}
