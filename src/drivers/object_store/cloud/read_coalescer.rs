//! [`ReadCoalescer`]: reads large responses from their sockets once per millisecond, like interrupt coalescing in a
//! network card. A thread that wakes for every packet spends more time waking than processing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// How long bytes accumulate in the sockets, whose buffers hold several times as much.
const PAUSE: Duration = Duration::from_millis(1);
/// A request with at least this many bytes left is long enough for a pause not to matter.
pub(super) const BULK_BYTES: u64 = 512 << 10;
/// A thread that receives this much between two waits does not need to pause.
const FAST_LINK_BYTES: u64 = 1 << 20;

/// Decides when a store's threads pause before polling the network. They never pause while a latency-sensitive request
/// is in flight.
#[derive(Default)]
pub(crate) struct ReadCoalescer {
    /// Bytes of large responses received since a thread last went idle.
    received: AtomicU64,
    state: Mutex<State>,
    interrupted: Condvar,
}

#[derive(Default)]
struct State {
    low_latency: usize,
    until: Option<Instant>,
}

/// Prevents pauses until it is dropped.
pub(crate) struct LatencyGuard(Arc<ReadCoalescer>);

impl ReadCoalescer {
    /// Ends the current pause, and prevents new ones while the guard lives.
    pub(super) fn low_latency(self: &Arc<Self>) -> LatencyGuard {
        self.state.lock().low_latency += 1;
        self.interrupted.notify_all();
        LatencyGuard(self.clone())
    }

    /// Records that `bytes` of a response have arrived and `left` remain.
    pub(super) fn received(&self, bytes: u64, left: u64) {
        if left >= BULK_BYTES {
            self.received.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Pauses if that is worthwhile. Called by an idle thread before it polls the network.
    pub(super) fn pause(&self) {
        let mut state = self.state.lock();
        if let Some(until) = self.until(&mut state, Instant::now()) {
            self.interrupted.wait_while_until(&mut state, |state| state.low_latency == 0, until);
        }
    }

    /// The end of the pause. All threads share it, because one that kept polling would wake for every packet.
    fn until(&self, state: &mut State, now: Instant) -> Option<Instant> {
        let is_trickle = (1..FAST_LINK_BYTES).contains(&self.received.swap(0, Ordering::Relaxed));
        state.until = state.until.filter(|until| now < *until).or_else(|| is_trickle.then(|| now + PAUSE));
        state.until.filter(|_| state.low_latency == 0)
    }
}

impl Drop for LatencyGuard {
    fn drop(&mut self) {
        self.0.state.lock().low_latency -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slow_bulk_reads_are_coalesced() {
        let (coalescer, mut now) = (Arc::<ReadCoalescer>::default(), Instant::now());
        let mut pauses_after = |bytes, left| {
            now += PAUSE;
            coalescer.received(bytes, left);
            coalescer.until(&mut coalescer.state.lock(), now).is_some()
        };
        assert!(pauses_after(4096, BULK_BYTES));
        assert!(!pauses_after(0, BULK_BYTES), "nothing arrives, so the thread can block");
        assert!(!pauses_after(FAST_LINK_BYTES, BULK_BYTES), "the link is as fast as the thread");
        assert!(!pauses_after(4096, BULK_BYTES - 1), "the end is near");
        let low_latency = coalescer.low_latency();
        assert!(!pauses_after(4096, BULK_BYTES));
        drop(low_latency);
        assert!(pauses_after(4096, BULK_BYTES));
        let joins = coalescer.until(&mut coalescer.state.lock(), now + PAUSE / 2);
        assert_eq!(joins, Some(now + PAUSE), "another thread");
    }
}
