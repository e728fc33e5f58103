//! The table of this node's proposals that await their results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::{Error, Outcome, Result};
use parking_lot::{Condvar, Mutex};
use smallvec::SmallVec;

/// A one-shot slot for the result of a proposal.
#[derive(Default)]
pub(crate) struct ResultSlot {
    slot: Mutex<Option<Result<Outcome>>>,
    arrived: Condvar,
    /// The encoded command, and the first sequence number of those that were submitted with it.
    command: Option<(u64, Bytes)>,
    is_withdrawn: AtomicBool,
}

impl ResultSlot {
    /// Keeps the command from being sent again. It still takes effect if a log has it already.
    pub(super) fn withdraw(&self) {
        self.is_withdrawn.store(true, Ordering::Release);
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Ordering::Acquire)
    }

    pub(super) fn fill(&self, answer: Result<Outcome>) {
        self.slot.lock().get_or_insert(answer);
        self.arrived.notify_all();
    }

    /// Waits up to `at_most` for the result.
    pub(crate) fn wait(&self, at_most: Duration) -> Option<Result<Outcome>> {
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
    peak: usize,
    slots: BTreeMap<u64, Arc<ResultSlot>>,
}

impl Waiting {
    fn add(&mut self, command: Option<(u64, Bytes)>) -> (u64, Arc<ResultSlot>) {
        self.next += 1;
        let answer = Arc::new(ResultSlot { command, ..ResultSlot::default() });
        self.slots.insert(self.next, answer.clone());
        self.peak = self.peak.max(self.slots.len());
        (self.next, answer)
    }
}

impl Pending {
    /// Allocates a sequence number and the slot for its result.
    #[cfg(test)]
    pub(crate) fn add(&self) -> (u64, Arc<ResultSlot>) {
        self.waiting.lock().add(None)
    }

    /// Allocates a sequence number and a slot for each command of a group, which is applied together.
    pub(crate) fn add_group(&self, commands: &[Bytes]) -> SmallVec<(u64, Arc<ResultSlot>), 2> {
        let mut waiting = self.waiting.lock();
        let first = waiting.next + 1;
        commands.iter().map(|command| waiting.add(Some((first, command.clone())))).collect()
    }

    /// The pending groups, oldest first: their sequence numbers and encoded commands.
    pub(crate) fn groups(&self) -> Vec<Vec<(u64, Bytes)>> {
        let mut groups = BTreeMap::<u64, Vec<_>>::new();
        for (seq, slot) in &self.waiting.lock().slots {
            if let Some((first, command)) = &slot.command {
                groups.entry(*first).or_default().push((*seq, command.clone()));
            }
        }
        groups.into_values().collect()
    }

    /// The most proposals pending at once since [`Pending::reset_peak`].
    pub(super) fn peak(&self) -> usize {
        self.waiting.lock().peak
    }

    /// Resets the peak to the number of proposals pending now.
    pub(super) fn reset_peak(&self) {
        let mut waiting = self.waiting.lock();
        waiting.peak = waiting.slots.len();
    }

    /// The lowest sequence number that is pending or not yet allocated.
    pub(crate) fn floor(&self) -> u64 {
        let waiting = self.waiting.lock();
        waiting.slots.keys().next().copied().unwrap_or(waiting.next + 1)
    }

    /// The lowest sequence number that is not yet allocated.
    pub(crate) fn next_seq(&self) -> u64 {
        self.waiting.lock().next + 1
    }

    /// Those of these proposals that are withdrawn.
    pub(super) fn withdrawn(&self, seqs: &[u64]) -> Vec<u64> {
        let waiting = self.waiting.lock();
        seqs.iter().copied().filter(|seq| waiting.slots.get(seq).is_some_and(|slot| slot.is_withdrawn())).collect()
    }

    /// Delivers the result of a proposal. Does nothing if it is no longer pending.
    pub(crate) fn answer(&self, seq: u64, answer: Result<Outcome>) {
        let waiting = self.waiting.lock().slots.remove(&seq);
        if let Some(waiting) = waiting {
            waiting.fill(answer);
        }
    }

    /// Whether any of these proposals is still pending.
    pub(crate) fn contains_any(&self, seqs: impl IntoIterator<Item = u64>) -> bool {
        let waiting = self.waiting.lock();
        seqs.into_iter().any(|seq| waiting.slots.contains_key(&seq))
    }

    /// The sequence numbers of all pending proposals.
    pub(crate) fn numbers(&self) -> Vec<u64> {
        self.waiting.lock().slots.keys().copied().collect()
    }

    /// Fails all pending proposals with `error`.
    pub(crate) fn fail_all(&self, error: &Error) {
        let all = std::mem::take(&mut self.waiting.lock().slots);
        for answer in all.into_values() {
            answer.fill(Err(error.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_counts_a_returning_caller_once() {
        let pending = Pending::default();
        let [first, second] = [(); 2].map(|()| pending.add().0);
        pending.reset_peak();
        [first, second].into_iter().for_each(|seq| pending.answer(seq, Ok(Outcome::default())));
        pending.add();
        assert_eq!(pending.peak(), 2);
        pending.reset_peak();
        assert_eq!(pending.peak(), 1, "the second caller has not proposed again");
    }
}
