//! Pausing a replicated zone, so that one member can split a directory off into a zone of its own.
//!
//! While a zone is paused, file changes block on all members. The pause is a lease: a marker in the zone's state that
//! its owner keeps renewing. The leader removes a marker that is no longer renewed, because its owner is gone.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::query::scan::detached;
use nexus_kernel::query::tree::{Next, WalkEntry, walk};
use nexus_kernel::util::worker::{Stop, Worker};
use nexus_kernel::{Command, Error, Ino, ReadSet, Result, Zone};
use parking_lot::Mutex;

use super::zone::RaftZone;
use crate::replica::State;

/// How often the pause marker is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// How long a pause marker may stay unchanged before it counts as abandoned.
pub(crate) const LEASE: Duration = Duration::from_secs(15);
/// The longest time that a zone may stay paused.
const MAX_DURATION: Duration = Duration::from_secs(240);

/// A pause owned by this node. Dropping it resumes the zone.
pub struct Pause {
    shared: Arc<Shared>,
    renewing: Option<Worker>,
}

struct Shared {
    zone: Arc<RaftZone>,
    token: [u8; 16],
    state: Mutex<Renewing>,
}

struct Renewing {
    renewals: u64,
    lost: Option<Error>,
}

impl Pause {
    /// Pauses a zone. On return, all earlier changes are applied on this node. `token` must be unique to this pause.
    /// Fails with [`Error::Busy`] if the zone is already paused.
    pub fn begin(zone: &Arc<RaftZone>, token: [u8; 16]) -> Result<Pause> {
        zone.read_barrier(ReadSet::Anything)?;
        // Buffered writes belong to the directory being shared.
        zone.sync()?;
        let shared =
            Arc::new(Shared { zone: zone.clone(), token, state: Mutex::new(Renewing { renewals: 0, lost: None }) });
        let first = Command::Pause { expect: None, mark: Some(shared.mark(0)) };
        zone.propose(&first).map_err(|error| if error == Error::Conflict { Error::Busy } else { error })?;
        let mut pause = Pause { shared: shared.clone(), renewing: None };
        pause.renewing = Some(Worker::spawn("nexus-pause", move |stop| shared.renew(stop))?);
        Ok(pause)
    }

    /// Fails if the pause has been lost, or may have been.
    pub fn check(&self) -> Result<()> {
        self.shared.state.lock().lost.clone().map_or(Ok(()), Err)
    }

    /// Ends the pause by replacing a directory with a zone. `command` builds the [`Command::MountFilled`] from the
    /// current pause marker.
    pub fn end_with(mut self, command: impl FnOnce(Vec<u8>) -> Command) -> Result<()> {
        let renewals = self.stop();
        self.check()?;
        self.shared.zone.propose(&command(self.shared.mark(renewals))).map(drop)
    }

    /// Stops the renewal thread and returns the number of renewals.
    fn stop(&mut self) -> u64 {
        self.renewing = None;
        self.shared.state.lock().renewals
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        let renewals = self.stop();
        let end = Command::Pause { expect: Some(self.shared.mark(renewals)), mark: None };
        match self.shared.zone.propose(&end) {
            // A conflict means that the pause has already ended, usually through `end_with`.
            Ok(_) | Err(Error::Conflict) => {}
            Err(error) => tracing::warn!("cannot resume a zone, which stays paused for another {LEASE:?}: {error}"),
        }
    }
}

impl Shared {
    fn mark(&self, renewals: u64) -> Vec<u8> {
        [self.token.as_slice(), &renewals.to_be_bytes()].concat()
    }

    fn renew(&self, stop: &Stop) {
        let end = Instant::now() + MAX_DURATION;
        while stop.sleep(RENEW_INTERVAL) {
            if Instant::now() >= end {
                let error = Error::Unavailable("sharing takes too long: share smaller directories".into());
                self.state.lock().lost = Some(error);
                return;
            }
            let renewals = self.state.lock().renewals;
            let renewal = Command::Pause { expect: Some(self.mark(renewals)), mark: Some(self.mark(renewals + 1)) };
            if let Err(error) = self.zone.propose(&renewal) {
                self.state.lock().lost = Some(error);
                return;
            }
            self.state.lock().renewals = renewals + 1;
        }
    }
}

/// Whether any inode in `wanted` is inside a directory that has been replaced by a zone.
pub(super) fn is_detached(state: &State, wanted: &[Ino]) -> Result<bool> {
    let mut found = false;
    state.read(&mut |state| {
        let search =
            |entry: WalkEntry| Ok(if wanted.contains(&entry.dentry.ino) { Next::Stop } else { Next::Continue });
        for top in detached(state)? {
            found = found || wanted.contains(&top) || !walk(state, top, search)?;
        }
        Ok(())
    })?;
    Ok(found)
}
