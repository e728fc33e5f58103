//! Backoff for zones that have no quorum. GC skips them for a while and continues with the others.

use std::collections::HashMap;

use nexus_kernel::{BlobId, Command, Error, Outcome, Result, Zone};
use parking_lot::Mutex;

use super::Reclaimer;
use crate::metadata::find_blob;

/// How long such a zone is skipped. Each proposal to it takes half a minute to fail.
const BACKOFF_MS: u64 = 60_000;

/// The end of the backoff for each zone, by zone id.
#[derive(Default)]
pub(super) struct ZoneBackoff(Mutex<HashMap<[u8; 16], u64>>);

impl Reclaimer {
    /// Proposes a command, or returns `None` if the zone is unavailable.
    pub(super) fn propose(&self, zone: &dyn Zone, command: &Command) -> Option<Result<Outcome>> {
        if self.is_unavailable(zone) {
            return None;
        }
        let result = zone.propose(command);
        let refused = result.as_ref().is_err_and(|error| self.note_unavailable(zone, error));
        if refused { None } else { Some(result) }
    }

    /// Whether the zone refers to any of `blobs` and has no quorum, which starts its backoff.
    ///
    /// Compaction checks this before it copies. A `Relocate` that times out leaves its copies pinned until the quorum is
    /// back, so each attempt during an outage would take more disk space.
    pub(super) fn lacks_quorum_to_relocate(&self, zone: &dyn Zone, blobs: &[BlobId]) -> Result<bool> {
        if !zone.is_replicated() {
            return Ok(false);
        }
        // Confirming the quorum wakes the zone, so one that has nothing to relocate is left alone.
        for id in blobs {
            if find_blob(zone, *id)?.is_some() {
                return Ok(zone.confirm_quorum().is_err_and(|error| self.note_unavailable(zone, &error)));
            }
        }
        Ok(false)
    }

    /// Whether the zone is in backoff.
    pub(super) fn is_unavailable(&self, zone: &dyn Zone) -> bool {
        let until = self.zone_backoff.0.lock().get(&zone.info().id).copied();
        until.is_some_and(|until| self.now_ms() < until)
    }

    /// Starts the backoff if `error` shows that the zone has no quorum. Returns whether it did.
    pub(super) fn note_unavailable(&self, zone: &dyn Zone, error: &Error) -> bool {
        let is_unavailable = zone.is_replicated() && matches!(error, Error::NoQuorum(_) | Error::Unavailable(_));
        if is_unavailable {
            tracing::debug!("postponing GC for an unavailable zone: {error}");
            self.zone_backoff.0.lock().insert(zone.info().id, self.now_ms() + BACKOFF_MS);
        }
        is_unavailable
    }
}
