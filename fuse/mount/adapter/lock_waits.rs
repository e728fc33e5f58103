//! Tracks requests that block on a file lock, so that signals can interrupt them.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use nexus_kernel::fs::LockTicket;
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;

/// Maximum number of blocked lock requests per mount. Each occupies a thread.
pub(crate) const MAX_LOCK_WAITS: usize = 192;
/// Maximum number of interrupts remembered for requests that have not arrived yet.
const MAX_EARLY_INTERRUPTS: usize = 256;

/// The blocked lock requests of one mount, by request id.
#[derive(Default)]
pub(crate) struct LockWaits {
    state: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    tickets: HashMap<u64, Arc<LockTicket>>,
    /// Interrupts that were read from the device before their request got here. Request ids are never reused.
    early: VecDeque<u64>,
    is_closed: bool,
    is_paused: bool,
    /// Requests whose wait was cancelled only for a pause.
    postponed: HashSet<u64>,
}

impl LockWaits {
    /// Runs `work`, which blocks on a lock on behalf of request `unique`.
    pub(super) fn wait(&self, unique: u64, work: impl FnOnce(&LockTicket) -> Result<()>) -> Result<()> {
        let ticket = Arc::new(LockTicket::default());
        {
            let mut state = self.state.lock();
            if state.tickets.len() >= MAX_LOCK_WAITS {
                return Err(Error::NoLocks);
            }
            if state.is_closed || state.early.contains(&unique) {
                ticket.cancel();
            } else if state.is_paused {
                state.postponed.insert(unique);
                ticket.cancel();
            }
            state.tickets.insert(unique, ticket.clone());
        }
        let done = work(&ticket);
        let mut state = self.state.lock();
        state.tickets.remove(&unique);
        if done != Err(Error::Interrupted) {
            state.postponed.remove(&unique);
        }
        done
    }

    /// While the connection is paused, cancels all waits so that they can be repeated later.
    pub(super) fn set_paused(&self, is_paused: bool) {
        let state = &mut *self.state.lock();
        state.is_paused = is_paused;
        for (unique, ticket) in state.tickets.iter().filter(|(_, ticket)| is_paused && !ticket.is_cancelled()) {
            state.postponed.insert(*unique);
            ticket.cancel();
        }
    }

    /// Whether a request's wait has ended for a pause, and not for a signal.
    pub(super) fn take_postponed(&self, unique: u64) -> bool {
        self.state.lock().postponed.remove(&unique)
    }

    /// The interrupts that have found no waiting request.
    pub(super) fn interrupts(&self) -> Vec<u64> {
        self.state.lock().early.iter().copied().collect()
    }

    /// Cancels the wait of request `unique`, whose caller received a signal.
    pub(super) fn interrupt(&self, unique: u64) {
        let mut state = self.state.lock();
        state.postponed.remove(&unique);
        if let Some(ticket) = state.tickets.get(&unique) {
            ticket.cancel();
            return;
        }
        if state.early.len() >= MAX_EARLY_INTERRUPTS {
            state.early.pop_front();
        }
        state.early.push_back(unique);
    }

    /// Cancels all current and future waits, because the connection has ended.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.tickets.values().for_each(|ticket| ticket.cancel());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_cancels_a_wait_in_either_order() {
        let waits = LockWaits::default();
        waits.interrupt(7);
        let cancelled = |ticket: &LockTicket| if ticket.is_cancelled() { Err(Error::Interrupted) } else { Ok(()) };
        assert_eq!(waits.wait(7, cancelled), Err(Error::Interrupted));
        assert_eq!(waits.wait(8, cancelled), Ok(()));
        let during = |ticket: &LockTicket| {
            waits.interrupt(9);
            cancelled(ticket)
        };
        assert_eq!(waits.wait(9, during), Err(Error::Interrupted));
        for unique in 100..1000 {
            waits.interrupt(unique);
        }
        assert!(waits.state.lock().early.len() <= MAX_EARLY_INTERRUPTS && waits.state.lock().tickets.is_empty());
        let ended = |ticket: &LockTicket| {
            waits.end();
            cancelled(ticket)
        };
        assert_eq!(waits.wait(2000, ended), Err(Error::Interrupted));
        assert_eq!(
            waits.wait(2001, cancelled),
            Err(Error::Interrupted),
            "a request that was in flight is cancelled too"
        );
    }
}
