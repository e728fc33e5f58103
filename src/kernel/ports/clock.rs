//! The one door for time: commands carry timestamps taken here, tests hold the clock.

use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A point in time, nanosecond resolution, valid for years far beyond 64-bit `time_t` users.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Timestamp {
    /// Seconds since 1970-01-01T00:00:00Z; negative before it.
    pub sec: i64,
    /// Nanoseconds within the second, 0 to 999,999,999, counting forward.
    pub nsec: u32,
}

/// Where time comes from.
pub trait Clock: Send + Sync {
    /// The current wall time.
    fn now(&self) -> Timestamp;
}

/// The machine's real-time clock.
#[derive(Debug, Default, Clone, Copy)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        Timestamp::from(SystemTime::now())
    }
}

/// Seconds by which a clock is corrected now and then, rather than set.
const CORRECTION_SEC: i64 = 1;

/// A clock's time for the changes of a zone. It stands still where the clock falls back a little, so that what comes
/// later has no earlier time; where the clock was set back, it follows: times that stood still until the old one comes
/// again would have programs that compare them miss every change.
#[derive(Debug, Default)]
pub struct SteadyTime(Mutex<Option<Timestamp>>);

impl SteadyTime {
    /// The time of a change, of what the clock says.
    pub fn next(&self, now: Timestamp) -> Timestamp {
        let mut last = self.0.lock();
        let corrected = last.filter(|last| now < *last && last.sec.saturating_sub(now.sec) <= CORRECTION_SEC);
        *last.insert(corrected.unwrap_or(now))
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        match time.duration_since(UNIX_EPOCH) {
            Ok(after) => Timestamp { sec: after.as_secs() as i64, nsec: after.subsec_nanos() },
            Err(before) => {
                let before = before.duration();
                let sec = -(before.as_secs() as i64);
                match before.subsec_nanos() {
                    0 => Timestamp { sec, nsec: 0 },
                    nanos => Timestamp { sec: sec - 1, nsec: 1_000_000_000 - nanos },
                }
            }
        }
    }
}
