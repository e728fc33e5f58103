//! [`Pace`]: how much content is on its way between members at a time. On a fast line as much as keeps it busy; on a
//! slow one so little that no call runs out of time, and heartbeats get through.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long a call should take: longer than a way around the world, shorter than the time of an election.
const TARGET: Duration = Duration::from_millis(500);

/// An amount that follows how long calls take.
pub struct Pace {
    bounds: RangeInclusive<u64>,
    amount: AtomicU64,
}

impl Pace {
    /// Begins with the least.
    pub fn within(bounds: RangeInclusive<u64>) -> Pace {
        Pace { amount: AtomicU64::new(*bounds.start()), bounds }
    }

    /// What is right now.
    pub fn get(&self) -> u64 {
        self.amount.load(Ordering::Relaxed)
    }

    /// A call that was made at `amount` has taken this long.
    pub fn took(&self, amount: u64, time: Duration) {
        let fitting = (amount as f64 * TARGET.div_duration_f64(time).min(2.0)) as u64;
        let fitting = fitting.clamp(*self.bounds.start(), *self.bounds.end());
        // A small one that was fast says nothing against more.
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
    fn it_follows_the_line_within_its_bounds() {
        let pace = Pace::within(10..=1000);
        let settled = |each_second: f64| {
            (0..10).for_each(|_| pace.took(pace.get(), Duration::from_secs_f64(pace.get() as f64 / each_second)));
            pace.get()
        };
        assert_eq!(settled(1e12), 1000);
        pace.took(1, Duration::from_millis(1));
        assert_eq!(pace.get(), 1000);
        assert!((199..=200).contains(&settled(400.0)));
        assert_eq!(settled(1.0), 10);
        assert!((199..=200).contains(&settled(400.0)));
    }
}
