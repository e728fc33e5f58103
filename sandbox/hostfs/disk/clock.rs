//! [`ChangeClock`]: says when the ctime of a host's file can be relied on to show its next change.

use nexus_kernel::Timestamp;
use rustix::time::{ClockId, clock_gettime};

/// The resolution of FAT's times, which is the lowest.
const MAX_RESOLUTION_SEC: i64 = 2;

/// A reading of the clock that Linux stamps files with. It ticks every few milliseconds.
#[derive(Clone, Copy)]
pub struct ChangeClock(Timestamp);

impl ChangeClock {
    /// Reads the clock.
    pub fn now() -> ChangeClock {
        let now = clock_gettime(ClockId::RealtimeCoarse);
        ChangeClock(Timestamp { sec: now.tv_sec, nsec: now.tv_nsec as u32 })
    }

    /// Whether any change after this reading gives a file another ctime.
    pub fn has_passed(self, ctime: Timestamp) -> bool {
        self.stamps_after(ctime, ChangeClock::may_be_rounded(ctime))
    }

    /// Whether a file system may have rounded a time.
    pub(crate) fn may_be_rounded(time: Timestamp) -> bool {
        time.nsec.is_multiple_of(1_000_000)
    }

    /// Whether any change after this reading gets a later time, on a file system that rounds times or on one that does not.
    pub(crate) fn stamps_after(self, time: Timestamp, is_rounded: bool) -> bool {
        if is_rounded { time.sec <= self.0.sec - MAX_RESOLUTION_SEC } else { time < self.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ctime_counts_after_one_tick_unless_it_is_rounded() {
        let clock = ChangeClock(Timestamp { sec: 100, nsec: 501 });
        let has_passed = |sec, nsec| clock.has_passed(Timestamp { sec, nsec });
        assert!(has_passed(100, 500) && has_passed(98, 0));
        assert!(!has_passed(100, 501) && !has_passed(100, 0) && !has_passed(99, 0));
    }
}
