//! The table of this node's proposals that await their results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::{Error, Outcome, Result};
use parking_lot::{Condvar, Mutex};

/// A one-shot slot for the result of a proposal.
#[derive(Default)]
pub struct Answer {
    slot: Mutex<Option<Result<Outcome>>>,
    arrived: Condvar,
}

impl Answer {
    fn give(&self, answer: Result<Outcome>) {
        self.slot.lock().get_or_insert(answer);
        self.arrived.notify_all();
    }

    /// Waits up to `at_most` for the result.
    pub fn wait(&self, at_most: Duration) -> Option<Result<Outcome>> {
        let mut slot = self.slot.lock();
        if slot.is_none() {
            self.arrived.wait_for(&mut slot, at_most);
        }
        slot.take()
    }
}

/// The pending proposals, by sequence number.
#[derive(Default)]
pub struct Pending {
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    next: u64,
    /// The most proposals pending at once since the last reset.
    crowd: usize,
    answers: BTreeMap<u64, Arc<Answer>>,
}

impl Pending {
    /// Allocates a sequence number and the slot for its result.
    pub fn add(&self) -> (u64, Arc<Answer>) {
        let mut waiting = self.waiting.lock();
        waiting.next += 1;
        let seq = waiting.next;
        let answer = Arc::new(Answer::default());
        waiting.answers.insert(seq, answer.clone());
        waiting.crowd = waiting.crowd.max(waiting.answers.len());
        (seq, answer)
    }

    /// The most proposals pending at once since [`Pending::reset_peak`].
    pub fn crowd(&self) -> usize {
        self.waiting.lock().crowd
    }

    /// Resets the peak to the number of proposals pending now.
    pub fn count_anew(&self) {
        let mut waiting = self.waiting.lock();
        waiting.crowd = waiting.answers.len();
    }

    /// The lowest sequence number that is pending or not yet allocated.
    pub fn floor(&self) -> u64 {
        let waiting = self.waiting.lock();
        waiting.answers.keys().next().copied().unwrap_or(waiting.next + 1)
    }

    /// Delivers the result of a proposal. Does nothing if it is no longer pending.
    pub fn answer(&self, seq: u64, answer: Result<Outcome>) {
        let waiting = self.waiting.lock().answers.remove(&seq);
        if let Some(waiting) = waiting {
            waiting.give(answer);
        }
    }

    /// Whether any of these proposals is still pending.
    pub fn wants(&self, seqs: impl IntoIterator<Item = u64>) -> bool {
        let waiting = self.waiting.lock();
        seqs.into_iter().any(|seq| waiting.answers.contains_key(&seq))
    }

    /// The sequence numbers of all pending proposals.
    pub fn numbers(&self) -> Vec<u64> {
        self.waiting.lock().answers.keys().copied().collect()
    }

    /// Fails all pending proposals with `error`.
    pub fn fail_all(&self, error: &Error) {
        let all = std::mem::take(&mut self.waiting.lock().answers);
        for answer in all.into_values() {
            answer.give(Err(error.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_answered_and_comes_back_counts_once() {
        let pending = Pending::default();
        let [first, second] = [(); 2].map(|()| pending.add().0);
        pending.count_anew();
        [first, second].into_iter().for_each(|seq| pending.answer(seq, Ok(Outcome::default())));
        pending.add();
        assert_eq!(pending.crowd(), 2);
        pending.count_anew();
        assert_eq!(pending.crowd(), 1, "the second caller has not proposed again");
    }
}
