//! ReadIndex batching: concurrent readers share one request to the leader.
//!
//! A reader may use the index from any request that started after the reader arrived. Failures are not shared, because
//! each reader has its own deadline: a write that may wait for a minute must not fail with a read that has a second.

use std::time::Instant;

use nexus_kernel::{Error, Result};
use parking_lot::{Condvar, Mutex};

/// Runs one ReadIndex request at a time and shares its result.
#[derive(Default)]
pub(crate) struct ReadIndexBatcher {
    state: Mutex<State>,
    finished: Condvar,
}

#[derive(Default)]
struct State {
    /// How many requests have started, and whether the last one is in flight.
    started: u64,
    in_flight: bool,
    /// The number of the last request that has succeeded, and its index.
    succeeded: u64,
    index: u64,
}

impl ReadIndexBatcher {
    /// Returns the index from a request that started after this call did: either this caller's `request` or another's.
    /// Waits for other callers' requests no longer than `until`.
    pub(crate) fn request(&self, until: Instant, request: impl FnOnce() -> Result<u64>) -> Result<u64> {
        let mut state = self.state.lock();
        let mine = state.started + 1;
        self.finished.wait_while_until(&mut state, |state| state.in_flight && state.succeeded < mine, until);
        if state.succeeded >= mine {
            return Ok(state.index);
        }
        if state.in_flight {
            return Err(leader_timed_out());
        }
        (state.started, state.in_flight) = (state.started + 1, true);
        drop(state);
        let result = request();
        let mut state = self.state.lock();
        state.in_flight = false;
        if let Ok(index) = result {
            (state.succeeded, state.index) = (state.started, index);
        }
        drop(state);
        self.finished.notify_all();
        result
    }
}

/// The error of a ReadIndex request whose deadline has passed.
pub(crate) fn leader_timed_out() -> Error {
    Error::Unavailable("the zone's leader did not respond in time".into())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use super::*;

    fn far() -> Instant {
        Instant::now() + Duration::from_secs(600)
    }

    /// No caller gets a result from before its call, and there are no more requests than callers.
    #[test]
    fn results_are_never_older_than_the_call() {
        const EACH: u64 = 500;
        let (batcher, now, started) = (ReadIndexBatcher::default(), AtomicU64::new(0), AtomicU64::new(0));
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for _ in 0..EACH {
                        let before = now.fetch_add(1, Ordering::SeqCst) + 1;
                        let result = batcher.request(far(), || {
                            started.fetch_add(1, Ordering::SeqCst);
                            let result = now.load(Ordering::SeqCst);
                            std::thread::yield_now();
                            Ok(result)
                        });
                        assert!(result.unwrap() >= before);
                    }
                });
            }
        });
        assert!(started.load(Ordering::SeqCst) <= 8 * EACH);
        assert_eq!(batcher.request(far(), || Err(Error::Stale)), Err(Error::Stale));
        assert_eq!(batcher.request(far(), || Ok(7)), Ok(7), "an error is not returned to later callers");
    }

    #[test]
    fn a_caller_does_not_get_the_failure_of_another() {
        let batcher = ReadIndexBatcher::default();
        let slowly = |result: Result<u64>| {
            std::thread::sleep(Duration::from_micros(100));
            result
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..200).for_each(|_| drop(batcher.request(far(), || slowly(Err(leader_timed_out()))))));
                scope.spawn(|| (0..200).for_each(|_| assert_eq!(batcher.request(far(), || slowly(Ok(7))), Ok(7))));
            }
        });
    }

    #[test]
    fn a_caller_does_not_wait_for_another_past_its_own_deadline() {
        let batcher = ReadIndexBatcher::default();
        let patient = batcher.request(far(), || {
            let soon = Instant::now() + Duration::from_millis(10);
            assert_eq!(batcher.request(soon, || Ok(1)), Err(leader_timed_out()));
            Ok(2)
        });
        assert_eq!(patient, Ok(2));
    }
}
