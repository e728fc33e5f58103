//! [`RateLimit`]: bounds how fast a command adds steps, and how many.

use std::time::{Duration, Instant};

use nexus_errors::{CodedResult, error};

const BURST: u32 = 20;
const INTERVAL: Duration = Duration::from_secs(1);

/// A token bucket.
pub(crate) struct RateLimit {
    /// When the bucket will be full again.
    full_at: Instant,
    taken: u32,
    max_total: u32,
}

impl RateLimit {
    pub(super) fn new(max_total: u32, now: Instant) -> RateLimit {
        RateLimit { full_at: now, taken: 0, max_total }
    }

    pub(super) fn take(&mut self, now: Instant) -> CodedResult<()> {
        if self.taken >= self.max_total {
            return Err(error!(LimitExceeded, "a command can add at most {} such steps to its run", self.max_total)
                .hint("start a new run"));
        }
        let full_at = self.full_at.max(now) + INTERVAL;
        if full_at > now + INTERVAL * BURST {
            return Err(error!(LimitExceeded, "a command can add {BURST} steps at once, and then one a second"));
        }
        self.full_at = full_at;
        self.taken += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_followed_by_one_a_second_up_to_the_total() {
        let start = Instant::now();
        let mut limit = RateLimit::new(50, start);
        for (sec, expected) in [(0, 20), (0, 0), (3, 3), (1000, 20), (2000, 7), (3000, 0)] {
            let now = start + Duration::from_secs(sec);
            assert_eq!((0..100).flat_map(|_| limit.take(now)).count(), expected, "after {sec} s");
        }
    }
}
