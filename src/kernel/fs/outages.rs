//! [`Outages`]: whether reads and syncs fail or wait while the place of their content is unavailable.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::util::interrupt::{Killable, is_cancelled};

/// A waiting call checks its caller this often, and tries again after [`POLLS`] checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLLS: u32 = 10;

/// The mount option `hard`, which all mounts of a volume share.
#[derive(Default)]
pub(super) struct Outages {
    is_hard: AtomicBool,
}

impl Outages {
    pub(super) fn set_hard(&self, is_hard: bool) {
        self.is_hard.store(is_hard, Ordering::Relaxed);
    }

    fn is_hard(&self) -> bool {
        self.is_hard.load(Ordering::Relaxed)
    }

    /// Begins a call that may wait. Caught signals must not end it: PostgreSQL cancels queries with SIGINT, and takes
    /// EINTR from fsync for a broken disk.
    pub(super) fn enter(&self) -> Option<Killable> {
        self.is_hard().then(Killable::enter)
    }

    /// Returns when a call that has failed with `error` should be tried again. Otherwise it returns the call's error.
    /// Only the caller's death or a change of the option bounds the attempts.
    pub(super) fn pause(&self, error: Error) -> Result<()> {
        for _ in 0..POLLS {
            if !self.is_hard() || !matches!(error, Error::Unavailable(_)) {
                return Err(error);
            }
            if is_cancelled() {
                return Err(Error::Interrupted);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        tracing::debug!("a call on a hard mount tries again: {error}");
        Ok(())
    }
}
