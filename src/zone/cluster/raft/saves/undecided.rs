//! [`UndecidedContent`]: pins the content of commands that have timed out, for as long as they may still commit.
//!
//! A pinned segment is never sealed, so it is not uploaded, and a flush waits for it.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The pins of one zone on this node.
#[derive(Default)]
pub(crate) struct UndecidedContent {
    pins: Mutex<Vec<Undecided>>,
    /// Wakes [`Recovery`](super::Recovery).
    pub(crate) wake: Arc<Notify>,
}

struct Undecided {
    _pin: Box<dyn Send>,
    /// Its command has a lower sequence number. It is set when the pin is first examined.
    next_seq: Option<u64>,
}

impl UndecidedContent {
    pub(crate) fn keep(&self, pin: Box<dyn Send>) {
        self.pins.lock().push(Undecided { _pin: pin, next_seq: None });
        self.wake.notify_one();
    }

    /// A number that is higher than that of the oldest pin's command, if there is a pin. `next_seq` is the lowest
    /// number that is not yet allocated.
    pub(super) fn oldest(&self, next_seq: impl FnOnce() -> u64) -> Option<u64> {
        let mut pins = self.pins.lock();
        // Read under the lock, so that no pin of a later command can be added and get this number.
        let next_seq = next_seq();
        pins.iter_mut().map(|pin| *pin.next_seq.get_or_insert(next_seq)).min()
    }

    /// Releases the pins of the commands below `floor`, which can no longer be applied.
    pub(super) fn release_below(&self, floor: u64) {
        self.pins.lock().retain(|pin| pin.next_seq.is_none_or(|next_seq| next_seq > floor));
    }
}

/// Leaks the pins on purpose: the content store can outlive the zone, and the commands may still commit.
impl Drop for UndecidedContent {
    fn drop(&mut self) {
        std::mem::forget(std::mem::take(self.pins.get_mut()));
    }
}
