//! Decides whether this member certainly still has its delegation. Either of two proofs is enough.
//!
//! - It has a read lease, and no unapplied entry may revoke the delegation.
//! - It has applied a recent read index, and the state shows no recall. Any recall therefore commits after that index was
//!   requested, and no member revokes a delegation within `RECALL_TIMEOUT` of its recall.
//!
//! A distant member needs the second: its read lease has expired by the time it arrives, or is denied.

use std::time::Instant;

use bytes::Bytes;
use nexus_kernel::model::keys;
use nexus_kernel::{Result, Table};

use super::state::{Shared, State};
use super::table::recall_key;
use crate::cluster::raft::read::lease_grantor::LEASE_DURATION;

impl Shared {
    /// Whether this member certainly still has its delegation. The worker may not have noticed a revocation yet.
    pub(super) fn is_confirmed(&self, state: &State) -> bool {
        let lease = self.proposals.proposer().lease();
        // The state is read last, since both proofs vouch only for entries that are not applied yet.
        let is_proven = lease.is_delegation_valid()
            || lease.has_applied_recent_index() && self.recall_mark().is_ok_and(|mark| mark == state.times.recall);
        is_proven && self.replica.held.is_held_by(self.replica.me())
    }

    /// Asks the leader for a new proof. If the delegation cannot then be confirmed, schedules its release.
    pub(super) fn renew(&self, until: Instant) -> Result<()> {
        let proposer = self.proposals.proposer();
        let index = proposer.read_index(until)?;
        if !proposer.lease().await_delegation_valid() && index > 0 {
            self.replica.wait_applied(index - 1, LEASE_DURATION);
        }
        let mut state = self.state.lock();
        if !self.is_confirmed(&state) {
            state.must_release = true;
            self.signal.notify();
        }
        Ok(())
    }

    /// The marker that changes with each recall of this member's delegation.
    pub(super) fn recall_mark(&self) -> Result<Option<Bytes>> {
        self.replica.state().fetch(Table::Sys, &keys::sys(&recall_key(self.replica.me())))
    }

    /// Whether the speculative state has changes whose delegation is gone.
    pub(super) fn has_revoked_changes(&self) -> bool {
        if self.speculative.is_clean() {
            return false;
        }
        // Their replay takes a new delegation.
        let is_replaying = self.replica.revocation.record().is_some_and(|it| it.session == self.replica.session());
        is_replaying || !self.replica.held.is_held_by(self.replica.me())
    }
}
