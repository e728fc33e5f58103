//! The source of time. Commands carry timestamps taken from a [`Clock`], which tests can replace.

use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A point in time with nanosecond resolution and the range of a 64-bit `time_t`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Timestamp {
    /// Seconds since 1970-01-01T00:00:00Z; negative before it.
    pub sec: i64,
    /// Nanoseconds within the second, 0 to 999,999,999, counting forward.
    pub nsec: u32,
}

/// A source of wall-clock time. Implementors need not be monotonic; see [`SteadyTime`].
pub trait Clock: Send + Sync {
    /// Returns the current time.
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

/// The largest backward step, in seconds, that counts as drift correction and not as setting the clock.
const CORRECTION_SEC: i64 = 1;

/// Keeps a zone's timestamps monotonic across small clock corrections.
///
/// After a small backward step, time stands still until the clock catches up. After a large one it follows the clock:
/// otherwise timestamps would freeze for a long time, and programs that compare them would miss every change.
#[derive(Debug, Default)]
pub struct SteadyTime(Mutex<Option<Timestamp>>);

impl SteadyTime {
    /// Returns the timestamp for a change, given the clock's current reading.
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
