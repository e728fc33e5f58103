//! [`RateLimiter`]: a fair bandwidth limiter. It never sleeps or reads the clock: callers pass the time and learn how long
//! to wait.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::Urgency;

/// One turn grants the rate divided by this, within [`TURN_BYTES`].
const TURNS_A_SECOND: u64 = 50;
/// The smallest and the largest turn.
const TURN_BYTES: (u64, u64) = (512, 256 << 10);
/// The largest burst is one second's bytes divided by this.
const BURST_DIVISOR: u64 = 4;
/// Prefetches get one in this many turns, however much demand there is.
const PREFETCH_SHARE: u32 = 8;
/// The longest wait before polling again, so that a new rate takes effect soon.
const MAX_WAIT: Duration = Duration::from_millis(250);
/// The shortest wait.
const MIN_WAIT: Duration = Duration::from_millis(1);

/// A request that is waiting for bandwidth.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Waiter(u64);

/// A token bucket with one token per byte. Requests are charged before they start, round-robin, so a small request
/// waits for only one turn of each earlier request, however large that is.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    /// Bytes per second. `None` means unlimited.
    rate: Option<u64>,
    tokens: f64,
    filled: Duration,
    demand: VecDeque<(Waiter, u64)>,
    ahead: VecDeque<(Waiter, u64)>,
    granted: BTreeSet<Waiter>,
    turns: u32,
    last: u64,
}

impl RateLimiter {
    /// Changes the rate.
    pub(super) fn set(&mut self, now: Duration, rate: Option<u64>) {
        self.fill(now);
        self.rate = rate.map(|rate| rate.max(1));
    }

    /// Queues a request for `bytes`. The caller must poll until it is granted, or leave.
    pub(super) fn join(&mut self, now: Duration, bytes: u64, urgency: Urgency) -> Waiter {
        self.fill(now);
        self.last += 1;
        let waiter = Waiter(self.last);
        match (bytes, urgency) {
            (0, _) => drop(self.granted.insert(waiter)),
            (_, Urgency::Demand) => self.demand.push_back((waiter, bytes)),
            (_, Urgency::Prefetch) => self.ahead.push_back((waiter, bytes)),
        }
        waiter
    }

    /// Returns `Ok` if the request is granted, or else how long to wait before polling again.
    pub(super) fn poll(&mut self, now: Duration, waiter: Waiter) -> Result<(), Duration> {
        self.fill(now);
        self.take_turns();
        if self.granted.remove(&waiter) {
            return Ok(());
        }
        let missing = (self.turn_bytes() as f64 - self.tokens).max(0.0);
        let wait = missing / self.rate.unwrap_or(u64::MAX) as f64;
        Err(Duration::try_from_secs_f64(wait).unwrap_or(MAX_WAIT).clamp(MIN_WAIT, MAX_WAIT))
    }

    /// Cancels a request. Its tokens are not refunded.
    pub(super) fn leave(&mut self, waiter: Waiter) {
        self.demand.retain(|(other, _)| *other != waiter);
        self.ahead.retain(|(other, _)| *other != waiter);
        self.granted.remove(&waiter);
    }

    /// How many requests are waiting.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.demand.len() + self.ahead.len()
    }

    fn turn_bytes(&self) -> u64 {
        (self.rate.unwrap_or(u64::MAX) / TURNS_A_SECOND).clamp(TURN_BYTES.0, TURN_BYTES.1)
    }

    fn fill(&mut self, now: Duration) {
        let passed = now.saturating_sub(self.filled);
        self.filled = self.filled.max(now);
        if let Some(rate) = self.rate {
            let limit = (rate / BURST_DIVISOR).max(self.turn_bytes()) as f64;
            self.tokens = (self.tokens + passed.as_secs_f64() * rate as f64).min(limit);
        }
    }

    fn take_turns(&mut self) {
        let turn_bytes = self.turn_bytes();
        loop {
            let is_share = self.turns % PREFETCH_SHARE == PREFETCH_SHARE - 1;
            let queue = match (self.demand.is_empty(), self.ahead.is_empty()) {
                (true, true) => return,
                (true, false) => &mut self.ahead,
                (false, true) => &mut self.demand,
                (false, false) if is_share => &mut self.ahead,
                (false, false) => &mut self.demand,
            };
            let Some((waiter, left)) = queue.pop_front() else { return };
            let turn = if self.rate.is_some() { left.min(turn_bytes) } else { left };
            if self.rate.is_some() {
                if self.tokens < turn as f64 {
                    queue.push_front((waiter, left));
                    return;
                }
                self.tokens -= turn as f64;
            }
            self.turns = self.turns.wrapping_add(1);
            if left > turn {
                queue.push_back((waiter, left - turn));
            } else {
                self.granted.insert(waiter);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 1_000_000;

    /// Polls all waiters until they are granted. Returns them in that order, with the times.
    fn run(rate_limiter: &mut RateLimiter, mut waiters: Vec<Waiter>, mut now: Duration) -> Vec<(Waiter, Duration)> {
        let mut granted = Vec::new();
        while !waiters.is_empty() {
            let mut next = MAX_WAIT;
            waiters.retain(|waiter| match rate_limiter.poll(now, *waiter) {
                Ok(()) => {
                    granted.push((*waiter, now));
                    false
                }
                Err(wait) => {
                    assert!(wait >= MIN_WAIT && wait <= MAX_WAIT);
                    next = next.min(wait);
                    true
                }
            });
            now += next;
        }
        granted
    }

    fn limited() -> RateLimiter {
        let mut rate_limiter = RateLimiter::default();
        rate_limiter.set(Duration::ZERO, Some(RATE));
        rate_limiter
    }

    #[test]
    fn the_rate_is_kept_with_a_short_burst_at_most() {
        let mut rate_limiter = limited();
        let waiters = (0..20).map(|_| rate_limiter.join(Duration::ZERO, RATE, Urgency::Demand)).collect();
        let end = run(&mut rate_limiter, waiters, Duration::ZERO).last().unwrap().1.as_secs_f64();
        assert!((19.7..20.3).contains(&end), "{end}");
        // After a long idle time, the burst is at most a quarter of a second's bytes.
        let later = Duration::from_secs(1000);
        let waiter = rate_limiter.join(later, RATE, Urgency::Demand);
        let end = (run(&mut rate_limiter, vec![waiter], later)[0].1 - later).as_secs_f64();
        assert!((0.7..0.8).contains(&end), "{end}");
    }

    #[test]
    fn small_requests_do_not_wait_for_large_ones() {
        let mut rate_limiter = limited();
        let large = rate_limiter.join(Duration::ZERO, 100 * RATE, Urgency::Demand);
        let small = rate_limiter.join(Duration::ZERO, 4096, Urgency::Demand);
        let (first, at) = run(&mut rate_limiter, vec![large, small], Duration::ZERO)[0];
        assert!(first == small && at < Duration::from_millis(100), "{at:?}");
    }

    #[test]
    fn demand_has_priority_without_starving_prefetch() {
        let mut rate_limiter = limited();
        let ahead: Vec<_> = (0..8).map(|_| rate_limiter.join(Duration::ZERO, RATE, Urgency::Prefetch)).collect();
        let demand = rate_limiter.join(Duration::ZERO, RATE, Urgency::Demand);
        let granted = run(&mut rate_limiter, [ahead.clone(), vec![demand]].concat(), Duration::ZERO);
        assert_eq!(granted[0].0, demand);
        // It got seven of every eight turns.
        assert!(granted[0].1 < Duration::from_millis(1250), "{:?}", granted[0].1);
        // Endless demand still leaves one turn in eight for prefetches.
        let mut rate_limiter = limited();
        let ahead = rate_limiter.join(Duration::ZERO, RATE, Urgency::Prefetch);
        let demand = rate_limiter.join(Duration::ZERO, 100 * RATE, Urgency::Demand);
        let (first, at) = run(&mut rate_limiter, vec![ahead, demand], Duration::ZERO)[0];
        assert!(first == ahead && at < Duration::from_secs(9), "{at:?}");
    }

    #[test]
    fn a_new_rate_applies_to_waiting_requests() {
        let mut rate_limiter = RateLimiter::default();
        let free = rate_limiter.join(Duration::ZERO, u64::MAX, Urgency::Prefetch);
        assert_eq!(rate_limiter.poll(Duration::ZERO, free), Ok(()));
        rate_limiter.set(Duration::ZERO, Some(1));
        let slow = rate_limiter.join(Duration::ZERO, RATE, Urgency::Demand);
        assert!(rate_limiter.poll(Duration::from_secs(60), slow).is_err());
        rate_limiter.set(Duration::from_secs(61), None);
        assert_eq!(rate_limiter.poll(Duration::from_secs(61), slow), Ok(()));
    }

    #[test]
    fn a_cancelled_request_leaves_no_state() {
        let mut rate_limiter = limited();
        for urgency in [Urgency::Demand, Urgency::Prefetch] {
            let gone = rate_limiter.join(Duration::ZERO, u64::MAX, urgency);
            rate_limiter.leave(gone);
        }
        let gone = rate_limiter.join(Duration::ZERO, 0, Urgency::Demand);
        rate_limiter.leave(gone);
        assert!(rate_limiter.demand.is_empty() && rate_limiter.ahead.is_empty() && rate_limiter.granted.is_empty());
    }
}
