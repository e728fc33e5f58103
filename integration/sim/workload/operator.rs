//! The commands of a member's operator.

use nexus::state::ConditionKind;
use nexus_control::calls;
use nexus_sim_os as os;

use super::Program;
use crate::checks::backups;
use crate::oracle::timeline::Need;
use crate::run::require;

impl Program<'_> {
    /// Rejected changes stay until the end, where they are examined.
    pub(super) fn status(&self) {
        let began = os::now();
        for error in self.daemon.errors() {
            tracing::info!("status: {}", error.message);
            let has_reason = error.kind == ConditionKind::ZoneChangesRejected
                || self.world.oracle.lock().timeline.has_any_fault_since(began);
            require!(Unhealthy, has_reason, "{} is unhealthy without a fault: {}", self.name(), error.message);
        }
    }

    pub(super) fn gc(&self) {
        let began = os::now();
        self.attempt("run gc", Need::NoSpace, || {
            let Err(error) = self.daemon.call(calls::gc()) else { return Ok(()) };
            // It rightly says so if the store still has no room for content that waits.
            let status = self.daemon.status();
            let is_waiting = status.store.is_some_and(|store| store.waiting_bytes > 0)
                || self
                    .daemon
                    .call(calls::zone_stores())
                    .is_ok_and(|all| all.values().any(|store| store.pending_bytes > 0));
            let has_fault = self.world.oracle.lock().timeline.explains_failure(self.member, Need::Everything, began);
            if is_waiting && has_fault { Ok(()) } else { Err(error) }
        });
    }

    pub(super) fn flush(&self) {
        let began = os::now();
        if self.attempt("flush", Need::Everything, || self.daemon.flush()).is_some() && self.daemon.errors().is_empty()
        {
            backups::restore_newest(self.world, Some(began));
        }
    }

    pub(super) fn scrub(&self) {
        let began = os::now();
        if self.world.plan.setup.topology.has_store() {
            self.world.oracle.lock().scrubbed_objects += self.world.cluster.store().keys().len() as u64;
        }
        let Some(damage) = self.attempt("scrub", Need::Everything, || self.daemon.scrub()) else { return };
        let is_calm = self.world.oracle.lock().timeline.is_calm_since(began);
        require!(Unhealthy, damage.is_empty() || !is_calm, "scrub finds damage without a fault: {damage:?}");
        if damage.is_empty() && self.daemon.errors().is_empty() {
            self.world.oracle.lock().last_clean_scrub = Some(began);
        }
    }
}
