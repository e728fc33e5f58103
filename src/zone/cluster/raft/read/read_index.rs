//! ReadIndex batching: concurrent readers share one request to the leader.
//!
//! A reader may use the result of any request that started after the reader arrived.

use nexus_kernel::Result;
use parking_lot::{Condvar, Mutex};

/// Runs one ReadIndex request at a time and shares its result.
#[derive(Default)]
pub struct ReadIndexBatcher {
    state: Mutex<State>,
    finished: Condvar,
}

#[derive(Default)]
struct State {
    /// How many requests have started, and whether the last one is in flight.
    started: u64,
    in_flight: bool,
    result: Option<Result<u64>>,
}

impl ReadIndexBatcher {
    /// Returns the result of a request that started after this call did: either this caller's `request` or another's.
    pub fn request(&self, request: impl FnOnce() -> Result<u64>) -> Result<u64> {
        let mut state = self.state.lock();
        let mine = state.started + 1;
        loop {
            if !state.in_flight {
                match &state.result {
                    Some(result) if state.started >= mine => return result.clone(),
                    _ => break,
                }
            }
            self.finished.wait(&mut state);
        }
        (state.started, state.in_flight) = (state.started + 1, true);
        drop(state);
        let result = request();
        let mut state = self.state.lock();
        (state.result, state.in_flight) = (Some(result.clone()), false);
        drop(state);
        self.finished.notify_all();
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use nexus_kernel::Error;

    use super::*;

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
                        let result = batcher.request(|| {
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
        assert_eq!(batcher.request(|| Err(Error::Stale)), Err(Error::Stale));
        assert_eq!(batcher.request(|| Ok(7)), Ok(7), "an error is not returned to later callers");
    }
}
