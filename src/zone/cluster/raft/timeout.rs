//! [`QuorumTimeout`]: how long a change waits for a quorum.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long a change waits for a quorum. All zones of a node may share one. It can be changed at any time, which does
/// not affect changes that are already waiting.
#[derive(Debug)]
pub struct QuorumTimeout(AtomicU64);

impl QuorumTimeout {
    /// Creates a timeout of `wait`, rounded down to milliseconds.
    pub fn new(wait: Duration) -> QuorumTimeout {
        let timeout = QuorumTimeout(AtomicU64::new(0));
        timeout.set(wait);
        timeout
    }

    /// Returns the timeout.
    pub fn get(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }

    /// Sets the timeout for future changes.
    pub fn set(&self, wait: Duration) {
        self.0.store(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

impl Default for QuorumTimeout {
    fn default() -> QuorumTimeout {
        QuorumTimeout::new(Duration::from_secs(30))
    }
}
