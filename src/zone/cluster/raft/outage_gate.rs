//! [`OutageGate`]: with `zone_outage=fail`, refuses a program's change while the quorum is out of reach.
//!
//! The change is refused before it is buffered or proposed, so it never takes effect later. What has been acknowledged
//! already still waits for the whole quorum timeout.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::{Error, Result};

use super::consensus::Consensus;
use super::proposal::queue::ProposalQueue;
use super::read::outage::{Outage, is_in_contact};
use super::state::replica::Replica;
use super::state::settings::ZoneMode;
use super::timeout::QuorumTimeout;

/// How long the voters have to respond. It covers a new connection at the longest supported latency.
const POLL_TIMEOUT: Duration = Duration::from_millis(1500);

pub(crate) struct OutageGate {
    pub timeout: Arc<QuorumTimeout>,
    pub replica: Arc<Replica>,
    pub group: Arc<dyn Consensus>,
    pub proposals: Arc<ProposalQueue>,
    pub outage: Outage,
}

impl OutageGate {
    /// Fails if the change is refused. Must not be called from an async task.
    pub(crate) fn check(&self) -> Result<()> {
        if !self.timeout.fails_in_outage() {
            return Ok(());
        }
        let works_offline = self.replica.settings().mode == ZoneMode::Eventual || self.replica.disconnection.is_set();
        if works_offline || !self.is_out_of_reach() {
            return Ok(());
        }
        Err(Error::NoQuorum("the zone has no quorum, and zone_outage=fail is set: nothing was changed".into()))
    }

    /// Only a probe that began during this call counts, since a member may have returned a moment ago.
    fn is_out_of_reach(&self) -> bool {
        let proposer = self.proposals.proposer();
        let voters = proposer.reachability();
        let listening = |known: &BTreeSet<_>| proposer.runtime().block_on(voters.listening(known));
        if self.outage.is_active(|| self.group.status()) {
            self.outage.expire_search();
            return self.outage.confirm(listening);
        }
        // No read has found an outage. Voters that accept connections may be starting, or holding an election.
        !is_in_contact(&self.group.status())
            && !proposer.runtime().block_on(voters.may_have_quorum(POLL_TIMEOUT))
            && !voters.is_majority_with(&listening(&BTreeSet::new()))
    }
}
