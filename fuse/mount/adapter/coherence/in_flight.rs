//! Tracks requests whose replies may give Linux more inodes. A check of what Linux holds must wait for them.

use std::collections::BTreeSet;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

/// The in-flight requests of one mount.
#[derive(Default)]
pub(crate) struct InFlight {
    active: Mutex<Active>,
    ended: Condvar,
}

/// Sequence numbers of the requests, in starting order.
#[derive(Default)]
struct Active {
    next: u64,
    numbers: BTreeSet<u64>,
}

/// Keeps a request registered until dropped.
pub(crate) struct Call<'a> {
    calls: &'a InFlight,
    number: u64,
}

impl InFlight {
    /// Registers a request.
    pub(crate) fn begin(&self) -> Call<'_> {
        let mut active = self.active.lock();
        let number = active.next;
        active.next += 1;
        active.numbers.insert(number);
        Call { calls: self, number }
    }

    /// Waits for the requests that are in flight now. Returns `false` if some are still running at `until`.
    pub(crate) fn await_earlier(&self, until: Instant) -> bool {
        let after = self.active.lock().next;
        self.ended_before(after, until)
    }

    fn ended_before(&self, after: u64, until: Instant) -> bool {
        let mut active = self.active.lock();
        while active.numbers.first().is_some_and(|first| *first < after) {
            if self.ended.wait_until(&mut active, until).timed_out() {
                return active.numbers.first().is_none_or(|first| *first >= after);
            }
        }
        true
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.calls.active.lock().numbers.remove(&self.number);
        self.calls.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn soon() -> Instant {
        Instant::now() + Duration::from_millis(20)
    }

    #[test]
    fn only_earlier_calls_are_waited_for() {
        let calls = InFlight::default();
        assert!(calls.await_earlier(soon()));
        let first = calls.begin();
        assert!(!calls.await_earlier(soon()), "the first request is still in flight");
        let barrier = calls.active.lock().next;
        let later = calls.begin();
        std::thread::scope(|scope| {
            let waits = scope.spawn(|| calls.ended_before(barrier, Instant::now() + Duration::from_secs(60)));
            drop(first);
            assert!(waits.join().unwrap());
        });
        assert!(!calls.await_earlier(soon()));
        drop(later);
        assert!(calls.await_earlier(soon()) && calls.active.lock().numbers.is_empty());
    }
}
