//! The round trips between members: the longest that timeouts must allow for, and when one member counts as distant.

use std::time::Duration;

/// The longest supported round trip.
pub(super) const MAX_ROUND_TRIP: Duration = Duration::from_millis(400);
/// The shortest timeout for a small request on an open connection.
pub(super) const REPLY_TIMEOUT: Duration = MAX_ROUND_TRIP.saturating_add(Duration::from_millis(100));
/// A member's round trip is the shortest of this many, since load only ever adds to it.
pub(super) const SAMPLES: usize = 16;
/// Smaller differences may come from scheduling alone.
const NOISE: Duration = Duration::from_millis(8);

/// Whether `round_trip` is so much longer than `other` that waiting for it should be avoided.
pub(super) fn is_much_slower(round_trip: Duration, other: Duration) -> bool {
    round_trip > other + other / 2 + NOISE
}
