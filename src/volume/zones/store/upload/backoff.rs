//! [`FullStoreBackoff`]: spaces out the uploads that a full store refuses.
//!
//! A store refuses an object only once it has received all of it, and it may still have room for the small probe that checks
//! it. So the pause after each refusal is as long as the store has been refusing, within bounds.

use std::time::{Duration, Instant};

use nexus_kernel::{Error, Result};
use parking_lot::Mutex;

const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct FullStoreBackoff(Mutex<Option<Refusals>>);

/// The refusals since the last upload that succeeded.
struct Refusals {
    first: Instant,
    pause_end: Instant,
    error: Error,
}

impl FullStoreBackoff {
    /// Repeats the last refusal during a pause.
    pub fn check(&self) -> Result<()> {
        match &*self.0.lock() {
            Some(refusals) if Instant::now() < refusals.pause_end => Err(refusals.error.clone()),
            _ => Ok(()),
        }
    }

    pub fn note_refusal(&self, error: &Error) {
        let mut refusals = self.0.lock();
        let now = Instant::now();
        let first = refusals.as_ref().map_or(now, |earlier| earlier.first);
        let pause_end = now + (now - first).clamp(MIN_PAUSE, MAX_PAUSE);
        *refusals = Some(Refusals { first, pause_end, error: error.clone() });
    }

    /// Ends the pause, because there may be room now, or a user waits.
    pub fn reset(&self) {
        *self.0.lock() = None;
    }
}
