//! An adaptive limit on the content in flight between members.
//!
//! The limit grows to saturate a fast link. On a slow link it shrinks, so that calls do not time out and heartbeats get
//! through.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Target duration of a call: longer than an intercontinental round trip, shorter than the election timeout.
const TARGET: Duration = Duration::from_millis(500);

/// A byte limit that adapts to the duration of calls.
pub struct TransferWindow {
    bounds: RangeInclusive<u64>,
    amount: AtomicU64,
}

impl TransferWindow {
    /// Starts at the lower bound.
    pub fn within(bounds: RangeInclusive<u64>) -> TransferWindow {
        TransferWindow { amount: AtomicU64::new(*bounds.start()), bounds }
    }

    /// Returns the current limit.
    pub fn get(&self) -> u64 {
        self.amount.load(Ordering::Relaxed)
    }

    /// Records the duration of a call made with `amount` bytes in flight.
    pub fn record(&self, amount: u64, time: Duration) {
        let fitting = (amount as f64 * TARGET.div_duration_f64(time).min(2.0)) as u64;
        let fitting = fitting.clamp(*self.bounds.start(), *self.bounds.end());
        // A fast call never lowers the limit, even if it was small.
        match time <= TARGET {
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
        assert!((199..=200).contains(&settled(400.0)));
        assert_eq!(settled(1.0), 10);
        assert!((199..=200).contains(&settled(400.0)));
    }
}
