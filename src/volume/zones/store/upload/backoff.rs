//! [`FullStoreBackoff`]: keeps the uploads that a full store refuses few and small.
//!
//! A store refuses an object only once it has received all of it, and it may still have room for the small probe that checks
//! it. It never says how much room it has. So each refusal halves the next object, and each success doubles it again. The
//! pause after a refusal is as long as the store has been refusing, within bounds.
//!
//! For example, 8 MiB wait and 3 MiB are free. Objects of 8 and 4 MiB are refused, and one of 2 MiB is stored. The size
//! settles at [`MIN_OBJECT_BYTES`] once the rest is used up, and that is all that a later attempt sends in vain.

use std::time::{Duration, Instant};

use nexus_kernel::{Error, Result};
use parking_lot::Mutex;

use super::object_bytes;

const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// This is more than the ballast, whose room another member may be using to free the store.
const MIN_OBJECT_BYTES: u64 = 256 << 10;

#[derive(Default)]
pub(crate) struct FullStoreBackoff(Mutex<State>);

#[derive(Default)]
struct State {
    /// The size of objects while the store may still be short of room.
    reduced_bytes: Option<u64>,
    /// When the first upload was refused, of those since the last that succeeded.
    first_refusal: Option<Instant>,
    pause: Option<Pause>,
}

struct Pause {
    end: Instant,
    refusal: Error,
}

impl FullStoreBackoff {
    /// Repeats the last refusal during a pause.
    pub(crate) fn check(&self) -> Result<()> {
        match &self.0.lock().pause {
            Some(pause) if Instant::now() < pause.end => Err(pause.refusal.clone()),
            _ => Ok(()),
        }
    }

    /// The largest object to try next.
    pub(super) fn next_object_bytes(&self) -> u64 {
        self.0.lock().reduced_bytes.unwrap_or_else(object_bytes)
    }

    pub(super) fn note_refusal(&self, refused_bytes: u64, refusal: &Error) {
        let mut state = self.0.lock();
        let now = Instant::now();
        let first = *state.first_refusal.get_or_insert(now);
        state.pause = Some(Pause { end: now + (now - first).clamp(MIN_PAUSE, MAX_PAUSE), refusal: refusal.clone() });
        let half = (refused_bytes / 2).max(MIN_OBJECT_BYTES);
        state.reduced_bytes = Some(state.reduced_bytes.map_or(half, |earlier| earlier.min(half)));
    }

    pub(super) fn note_success(&self) {
        let mut state = self.0.lock();
        let doubled = state.reduced_bytes.map(|bytes| bytes * 2).filter(|bytes| *bytes < object_bytes());
        *state = State { reduced_bytes: doubled, first_refusal: None, pause: None };
    }

    /// Ends the pause, because there may be room now, or a user waits.
    pub(crate) fn end_pause(&self) {
        let mut state = self.0.lock();
        state.first_refusal = None;
        state.pause = None;
    }
}
