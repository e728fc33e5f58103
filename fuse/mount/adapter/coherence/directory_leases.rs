//! [`DirectoryLeases`]: lets a view cache, for a moment, the directories that it may not cache until they are invalidated.
//!
//! That saves two requests per path component. Whoever renames or removes such a directory, or changes rights, waits
//! until the lease has run out.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::adapter::view::NAME_TTL;

/// What Linux adds to a lifetime, at most, by counting in ticks of 10 ms.
const ROUNDING: Duration = Duration::from_millis(20);
/// The number of slots that record leases. Directories share slots.
const SLOTS: usize = 256;

/// When the leases of one mount end.
pub(crate) struct DirectoryLeases {
    start: Instant,
    /// In microseconds since `start`.
    ends: Vec<AtomicU64>,
}

impl Default for DirectoryLeases {
    fn default() -> DirectoryLeases {
        DirectoryLeases { start: Instant::now(), ends: (0..SLOTS).map(|_| AtomicU64::new(0)).collect() }
    }
}

impl DirectoryLeases {
    /// Records a lease on a directory, and returns its lifetime.
    pub(crate) fn grant(&self, node: u64) -> Duration {
        let end = (self.start.elapsed() + NAME_TTL + ROUNDING).as_micros() as u64;
        self.slot(node).map(|slot| slot.fetch_max(end, Ordering::SeqCst));
        NAME_TTL
    }

    /// Waits until the current lease on a directory has run out, or without one, all current leases.
    pub(crate) fn wait(&self, node: Option<u64>) {
        let end = match node {
            Some(node) => self.slot(node).map(|slot| slot.load(Ordering::SeqCst)),
            None => self.ends.iter().map(|slot| slot.load(Ordering::SeqCst)).max(),
        };
        std::thread::sleep(Duration::from_micros(end.unwrap_or(0)).saturating_sub(self.start.elapsed()));
    }

    fn slot(&self, node: u64) -> Option<&AtomicU64> {
        self.ends.get(node as usize % SLOTS)
    }
}
