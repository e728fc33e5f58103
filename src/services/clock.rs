//! [`WallClock`]: the time of the host's clock, in the units that the services store.
//!
//! Timeouts, and the lifetimes of cached rights, use `Instant` instead: setting the clock must not extend them.

use std::time::Duration;

pub use nexus_kernel::util::date::rfc3339 as time_text;
use nexus_kernel::{Clock, Timestamp};

use crate::util::nanoseconds;

/// Reads the clock that the `Host` provides.
#[derive(Clone, Copy)]
pub(crate) struct WallClock<'a>(pub &'a dyn Clock);

impl WallClock<'_> {
    pub(crate) fn now(self) -> Timestamp {
        self.0.now()
    }

    /// Seconds since 1970.
    pub(crate) fn now_sec(self) -> i64 {
        self.now().sec
    }

    /// Milliseconds since 1970.
    pub(crate) fn now_ms(self) -> i64 {
        self.now_ns() / 1_000_000
    }

    /// Nanoseconds since 1970.
    pub(crate) fn now_ns(self) -> i64 {
        nanoseconds(self.now())
    }

    /// Whether periodic work that last ran at `last_ms` is due again. It also is if the clock has been set back to
    /// before that time, because the work would otherwise stop until the clock has caught up.
    pub(crate) fn is_due(self, last_ms: i64, interval: Duration) -> bool {
        match u64::try_from(self.now_ms().saturating_sub(last_ms)) {
            Ok(elapsed_ms) => Duration::from_millis(elapsed_ms) >= interval,
            Err(_) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct StoppedAt(i64);

    impl Clock for StoppedAt {
        fn now(&self) -> Timestamp {
            Timestamp { sec: self.0, nsec: 0 }
        }
    }

    #[test]
    fn work_is_due_after_its_interval_and_after_the_clock_is_set_back() {
        for (sec, expected) in [(99, true), (100, false), (104, false), (105, true)] {
            assert_eq!(WallClock(&StoppedAt(sec)).is_due(100_000, Duration::from_secs(5)), expected, "at {sec} s");
        }
    }
}
