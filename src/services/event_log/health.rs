//! The health of the audit log and of the record store. Every other service needs the log, so its thread watches both.

use nexus_kernel::query::history::read;
use nexus_kernel::query::journal::journal_state;

use super::AuditLog;
use crate::error::{Error, Result};
use crate::registry::{Trouble, TroubleKind};

/// After this many failed rounds, the log counts as stuck. Single conflicts with other nodes are normal.
const STUCK_ROUNDS: u32 = 3;

/// What the background thread has last seen.
#[derive(Default)]
pub(super) struct Health {
    store_error: Option<Error>,
    copy_error: Option<Error>,
    failed_rounds: u32,
}

impl AuditLog {
    /// Records the outcome of a round of copying, and asks the record store whether it is there.
    pub(super) fn note_round(&self, copied: Result<()>) {
        // A read-only volume must not get a database just for this.
        let may_ask = self.db.is_used() || !self.host.fs().is_read_only();
        let asked = may_ask.then(|| self.db.read().and_then(|mut sql| sql.counter("schema")));
        let mut health = self.health.lock();
        if let (Err(error), 0) = (&copied, health.failed_rounds) {
            tracing::warn!("audit events wait in the spool: {error}");
        }
        *health = Health {
            store_error: asked.and_then(Result::err),
            failed_rounds: if copied.is_ok() { 0 } else { health.failed_rounds.saturating_add(1) },
            copy_error: copied.err(),
        };
    }

    pub(super) fn find_troubles(&self) -> Vec<Trouble> {
        let warnings = self.db.warnings().into_iter();
        let mut found: Vec<_> =
            warnings.map(|warning| Trouble::new(TroubleKind::RecordStoreSetting, warning)).collect();
        let health = self.health.lock();
        if let Some(error) = &health.store_error {
            let message = format!("{error}; views and clients are refused until the record store is back");
            found.push(Trouble { kind: TroubleKind::RecordStoreUnreachable, stops_files: true, message });
        } else if let Some(error) = health.copy_error.as_ref().filter(|_| health.failed_rounds >= STUCK_ROUNDS) {
            let is_full = self.has_full_spool();
            let effect = if is_full { "the spool is full, so views refuse changes" } else { "they wait in the spool" };
            let message = format!("the audit log takes no events ({error}): {effect}");
            found.push(Trouble { kind: TroubleKind::AuditLogStuck, stops_files: is_full, message });
        }
        found
    }

    fn has_full_spool(&self) -> bool {
        let zones = self.host.fs().router().zones();
        zones.iter().any(|(index, zone)| {
            read(&**zone, journal_state)
                .is_ok_and(|state| state.capacity > 0 && self.spooled(*index, &state) >= state.capacity)
        })
    }
}
