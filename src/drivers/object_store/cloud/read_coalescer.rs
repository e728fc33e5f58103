//! [`Moderation`]: large answers are taken off their connections a millisecond's worth at a time, as network cards
//! moderate their interrupts. A thread that is woken for each packet spends more on waking than on the bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// How long bytes gather in their sockets, whose buffers take a multiple of that.
const NAP: Duration = Duration::from_millis(1);
/// Bytes that a request asks for, or has yet to get, from which on a nap does not count beside its time.
pub const BULK: u64 = 512 << 10;
/// Bytes that are worth being woken for.
const PLENTY: u64 = 1 << 20;

/// Tells the threads of a store when to leave the network alone. They never do while any other request is under way.
#[derive(Default)]
pub struct Moderation {
    /// Bytes of large answers since a thread last ran out of work.
    came: AtomicU64,
    state: Mutex<State>,
    stirred: Condvar,
}

#[derive(Default)]
struct State {
    prompt: usize,
    until: Option<Instant>,
}

/// A request that no nap may delay, until this is dropped.
pub struct Prompt(Arc<Moderation>);

impl Moderation {
    /// Ends a nap, and lets none begin.
    pub fn prompt(self: &Arc<Self>) -> Prompt {
        self.state.lock().prompt += 1;
        self.stirred.notify_all();
        Prompt(self.clone())
    }

    /// So many bytes of an answer have come, which lacks `left` more.
    pub fn came(&self, bytes: u64, left: u64) {
        if left >= BULK {
            self.came.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// For a thread that has run out of work, before it waits for the network.
    pub fn nap(&self) {
        let mut state = self.state.lock();
        if let Some(until) = self.until(&mut state, Instant::now()) {
            self.stirred.wait_while_until(&mut state, |state| state.prompt == 0, until);
        }
    }

    /// The same time for all threads: one that listened meanwhile would be woken for each packet.
    fn until(&self, state: &mut State, now: Instant) -> Option<Instant> {
        let is_trickle = (1..PLENTY).contains(&self.came.swap(0, Ordering::Relaxed));
        state.until = state.until.filter(|until| now < *until).or_else(|| is_trickle.then(|| now + NAP));
        state.until.filter(|_| state.prompt == 0)
    }
}

impl Drop for Prompt {
    fn drop(&mut self) {
        self.0.state.lock().prompt -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_trickle_that_nobody_is_in_a_hurry_beside_is_left_to_gather() {
        let (moderation, mut now) = (Arc::<Moderation>::default(), Instant::now());
        let mut naps_after = |bytes, left| {
            now += NAP;
            moderation.came(bytes, left);
            moderation.until(&mut moderation.state.lock(), now).is_some()
        };
        assert!(naps_after(4096, BULK));
        assert!(!naps_after(0, BULK), "nothing comes: the thread waits until something does");
        assert!(!naps_after(PLENTY, BULK), "the line is as fast as the thread");
        assert!(!naps_after(4096, BULK - 1), "the end is near");
        let prompt = moderation.prompt();
        assert!(!naps_after(4096, BULK));
        drop(prompt);
        assert!(naps_after(4096, BULK));
        let joins = moderation.until(&mut moderation.state.lock(), now + NAP / 2);
        assert_eq!(joins, Some(now + NAP), "another thread");
    }
}
