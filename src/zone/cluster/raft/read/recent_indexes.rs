//! [`RecentIndexes`]: decides for how long a read index proves a write delegation.
//!
//! A holder that is cut off acknowledges changes until its last index expires, so an index lasts only until the next is due.
//! The next request can take twice as long as a quick one, since it may wait for a heartbeat that is already in flight.
//! With requests of 200 ms, an index expires 450 ms after its arrival. Up to 80 ms, it expires with the read lease.

use std::collections::VecDeque;
use std::time::Duration;

use super::lease_grantor::LEASE_DURATION;

/// The longest that a read index counts as recent, from its request.
pub(crate) const MAX_INDEX_AGE: Duration = Duration::from_secs(2);
/// The time for the next index to be applied once it has arrived.
const APPLY_MARGIN: Duration = Duration::from_millis(50);
/// How many indexes are kept. An older one serves until a newer one is applied.
const MAX_INDEXES: usize = 4;

struct Reply {
    index: u64,
    took: Duration,
    until: Duration,
}

/// The last read indexes that this member has received. Times are those of `steady_now`.
#[derive(Default)]
pub(crate) struct RecentIndexes(VecDeque<Reply>);

impl RecentIndexes {
    /// Records an index that was requested at `sent`.
    pub(super) fn note(&mut self, index: u64, sent: Duration, now: Duration) {
        if self.0.len() == MAX_INDEXES {
            self.0.pop_front();
        }
        let took = now.saturating_sub(sent);
        // One late reply must not give a near member the time that a distant one needs.
        let shortest = self.0.iter().map(|reply| reply.took).fold(took, Duration::min);
        let age = (took + 2 * shortest + APPLY_MARGIN).clamp(LEASE_DURATION, MAX_INDEX_AGE);
        self.0.push_back(Reply { index, took, until: sent + age });
    }

    /// Whether `applied` has reached an index that has not expired.
    pub(super) fn is_reached(&self, applied: u64, now: Duration) -> bool {
        self.0.iter().any(|reply| applied >= reply.index && now < reply.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For how many milliseconds a holder goes on after consecutive requests with these durations.
    fn window_ms(requests_ms: &[u64]) -> u64 {
        let mut indexes = RecentIndexes::default();
        let mut now = Duration::ZERO;
        for ms in requests_ms {
            let sent = now;
            now += Duration::from_millis(*ms);
            indexes.note(7, sent, now);
        }
        assert!(!indexes.is_reached(6, now), "an unapplied index proves nothing");
        (0..10_000).find(|ms| !indexes.is_reached(7, now + Duration::from_millis(*ms))).unwrap()
    }

    #[test]
    fn a_near_holder_stops_within_a_lease_even_after_a_late_reply() {
        assert_eq!(window_ms(&[1]), 299);
        assert_eq!(window_ms(&[80]), 220);
        assert_eq!(window_ms(&[1, 500]), 52);
    }

    #[test]
    fn a_distant_holder_stops_when_the_next_index_is_overdue() {
        assert_eq!(window_ms(&[200, 400]), 450);
        assert_eq!(window_ms(&[1, 200, 200, 200, 200]), 450);
        assert_eq!(window_ms(&[800]), 1200);
        assert_eq!(window_ms(&[2500]), 0);
    }
}
