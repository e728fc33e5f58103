//! ReadIndex batching: concurrent readers share one request to the leader.
//!
//! A reader may use the result of any request that started after the reader arrived.

use nexus_kernel::Result;
use parking_lot::{Condvar, Mutex};

/// Runs one ReadIndex request at a time and shares its result.
#[derive(Default)]
pub struct ReadIndexBatcher {
    state: Mutex<State>,
    answered: Condvar,
}

#[derive(Default)]
struct State {
    /// How many requests have started, and whether the last one is in flight.
    asked: u64,
    waits: bool,
    answer: Option<Result<u64>>,
}

impl ReadIndexBatcher {
    /// Returns the result of a request that started after this call did: either this caller's `request` or another's.
    pub fn ask(&self, ask: impl FnOnce() -> Result<u64>) -> Result<u64> {
        let mut state = self.state.lock();
        let mine = state.asked + 1;
        loop {
            if !state.waits {
                match &state.answer {
                    Some(answer) if state.asked >= mine => return answer.clone(),
                    _ => break,
                }
            }
            self.answered.wait(&mut state);
        }
        (state.asked, state.waits) = (state.asked + 1, true);
        drop(state);
        let answer = ask();
        let mut state = self.state.lock();
        (state.answer, state.waits) = (Some(answer.clone()), false);
        drop(state);
        self.answered.notify_all();
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use nexus_kernel::Error;

    use super::*;

    /// No caller gets a result from before its call, and there are no more requests than callers.
    #[test]
    fn answers_are_never_older_than_the_question() {
        const EACH: u64 = 500;
        let (questions, now, asked) = (ReadIndexBatcher::default(), AtomicU64::new(0), AtomicU64::new(0));
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for _ in 0..EACH {
                        let before = now.fetch_add(1, Ordering::SeqCst) + 1;
                        let answer = questions.ask(|| {
                            asked.fetch_add(1, Ordering::SeqCst);
                            let answer = now.load(Ordering::SeqCst);
                            std::thread::yield_now();
                            Ok(answer)
                        });
                        assert!(answer.unwrap() >= before);
                    }
                });
            }
        });
        assert!(asked.load(Ordering::SeqCst) <= 8 * EACH);
        assert_eq!(questions.ask(|| Err(Error::Stale)), Err(Error::Stale));
        assert_eq!(questions.ask(|| Ok(7)), Ok(7), "an error is not returned to later callers");
    }
}
