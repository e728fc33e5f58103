//! Tracks lock releases in flight, so that a try-lock right after close(2) does not fail spuriously.
//!
//! FUSE sends RELEASE after close(2) has returned, so the closed file's locks may still be held briefly.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::ids::FileId;

/// How long to wait for a RELEASE request that may be in flight.
const RELEASE_ARRIVAL_TIMEOUT: Duration = Duration::from_millis(20);
/// How long to wait for a release that has started.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The released handles whose locks are being unlocked.
#[derive(Default)]
pub(super) struct Releases {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    in_flight: HashMap<FileId, usize>,
    ended: u64,
}

/// A guard that marks a release as in flight until it is dropped.
pub(super) struct Release<'a> {
    releases: &'a Releases,
    file: FileId,
}

impl Releases {
    /// Marks the start of unlocking a handle's locks.
    pub(super) fn begin(&self, file: FileId) -> Release<'_> {
        *self.state.lock().in_flight.entry(file).or_default() += 1;
        Release { releases: self, file }
    }

    /// Returns the number of completed releases.
    pub(super) fn ended(&self) -> u64 {
        self.state.lock().ended
    }

    /// Waits for releases in flight on `file`, after a conflict with a lock held on this node. Returns whether any
    /// release has completed since the count was `seen`, which makes a retry worthwhile.
    pub(super) fn wait_for_release(&self, file: FileId, seen: u64) -> bool {
        let began = Instant::now();
        let mut state = self.state.lock();
        loop {
            let until = match (state.in_flight.contains_key(&file), state.ended != seen) {
                (true, _) => began + UNLOCK_TIMEOUT,
                (false, true) => return true,
                (false, false) => began + RELEASE_ARRIVAL_TIMEOUT,
            };
            if self.changed.wait_until(&mut state, until).timed_out() {
                return state.ended != seen;
            }
        }
    }
}

impl Drop for Release<'_> {
    fn drop(&mut self) {
        let mut state = self.releases.state.lock();
        if let Some(count) = state.in_flight.get_mut(&self.file) {
            *count -= 1;
            if *count == 0 {
                state.in_flight.remove(&self.file);
            }
        }
        state.ended += 1;
        self.releases.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileId = FileId(7);

    #[test]
    fn waits_for_releases_in_flight() {
        let releases = Releases::default();
        let seen = releases.ended();
        assert!(!releases.wait_for_release(FILE, seen), "no release arrives");
        drop(releases.begin(FILE));
        assert!(releases.wait_for_release(FILE, seen), "a release has completed");
        let seen = releases.ended();
        let release = releases.begin(FILE);
        std::thread::scope(|scope| {
            let waits = scope.spawn(|| releases.wait_for_release(FILE, seen));
            while releases.state.try_lock().is_none() {}
            drop(release);
            assert!(waits.join().unwrap());
        });
        assert_eq!(releases.ended(), seen + 1);
    }
}
