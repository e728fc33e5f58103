//! Zones that take no changes for now, as too few of their members are there. What they should be told of content waits, and
//! that of all others is looked after meanwhile.

use std::collections::HashMap;

use nexus_kernel::{Command, Error, Outcome, Result, Zone};
use parking_lot::Mutex;

use super::Reclaimer;

/// How long such a zone is told nothing: it takes half a minute to refuse a change.
const REST_MS: u64 = 60_000;

/// Until when which zones are told nothing, by their ids.
#[derive(Default)]
pub(super) struct Absent(Mutex<HashMap<[u8; 16], u64>>);

impl Reclaimer {
    /// Proposes to a zone; `None` where that takes no changes now.
    pub(super) fn tell(&self, zone: &dyn Zone, command: &Command) -> Option<Result<Outcome>> {
        if self.is_absent(zone) {
            return None;
        }
        let told = zone.propose(command);
        let refused = told.as_ref().is_err_and(|error| self.note_absent(zone, error));
        if refused { None } else { Some(told) }
    }

    /// Whether a zone is told nothing now.
    pub(super) fn is_absent(&self, zone: &dyn Zone) -> bool {
        let until = self.absent.0.lock().get(&zone.info().id).copied();
        until.is_some_and(|until| self.now_ms() < until)
    }

    /// Notes a zone that refused a change, if others of its members are why.
    pub(super) fn note_absent(&self, zone: &dyn Zone, error: &Error) -> bool {
        let is_absent = zone.is_replicated() && matches!(error, Error::NoMajority(_) | Error::Unavailable(_));
        if is_absent {
            tracing::debug!("a zone takes no changes now, so its content waits: {error}");
            self.absent.0.lock().insert(zone.info().id, self.now_ms() + REST_MS);
        }
        is_absent
    }
}
