//! [`QuorumTimeout`]: how long a change waits for a quorum.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// How long a change waits for a quorum. All zones of a node may share one. It can be changed at any time, which does
/// not affect changes that are already waiting.
#[derive(Debug)]
pub struct QuorumTimeout {
    wait_ms: AtomicU64,
    fails_in_outage: AtomicBool,
}

impl QuorumTimeout {
    /// Creates a timeout of `wait`, rounded down to milliseconds.
    pub fn new(wait: Duration) -> QuorumTimeout {
        let timeout = QuorumTimeout { wait_ms: AtomicU64::new(0), fails_in_outage: AtomicBool::new(false) };
        timeout.set(wait);
        timeout
    }

    /// Returns the timeout.
    pub(crate) fn get(&self) -> Duration {
        Duration::from_millis(self.wait_ms.load(Ordering::Relaxed))
    }

    /// Whether a change fails without waiting if the quorum is known to be out of reach.
    pub(super) fn fails_in_outage(&self) -> bool {
        self.fails_in_outage.load(Ordering::Relaxed)
    }

    /// Sets `QuorumTimeout::fails_in_outage` for future changes.
    pub fn set_fails_in_outage(&self, fails: bool) {
        self.fails_in_outage.store(fails, Ordering::Relaxed);
    }

    /// Sets the timeout for future changes.
    pub fn set(&self, wait: Duration) {
        self.wait_ms.store(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

impl Default for QuorumTimeout {
    fn default() -> QuorumTimeout {
        QuorumTimeout::new(Duration::from_secs(30))
    }
}
