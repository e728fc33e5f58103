//! [`ReadBarrier`]: waits until local reads see every change that any member has acknowledged.
//!
//! The strict barrier fails after a short timeout. The close-to-open barrier has one exception, which keeps files
//! readable in an outage: if no quorum can be reached, reads use the local replica. A timeout alone never triggers that
//! exception. A member that is merely behind would serve an old version of a file, and the user's next save would
//! destroy the new one. Such a member waits, and fails the call in the end.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nexus_kernel::{Error, ReadSet, Result};

use super::lease::ReadCheck;
use super::lease_grantor::steady_now;
use super::outage::Outage;
use crate::cluster::raft::consensus::{Consensus, Role};
use crate::cluster::raft::delegation::{AccessSet, Delegate};
use crate::cluster::raft::proposal::queue::ProposalQueue;
use crate::cluster::raft::state::replica::Replica;

/// How long a reader with a lease waits for an appended entry to be applied before it falls back to ReadIndex.
const APPLY_WAIT: Duration = Duration::from_micros(500);
/// The pause between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// What earlier barriers have found out about this member's progress.
#[derive(Default)]
pub(crate) struct Lag {
    /// The highest read index that a barrier has waited for in vain.
    missed_index: AtomicU64,
    /// The number of applied entries when the last close-to-open barrier failed; 0 if it passed.
    stuck_at: AtomicU64,
}

/// How a read has got past the close-to-open barrier.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Passage {
    /// This member has a write delegation for what is read.
    NotNeeded,
    Passed,
    /// No quorum can be reached, so the read may be out of date.
    Skipped,
}

/// The read barriers of one zone.
pub(crate) struct ReadBarrier<'a> {
    pub replica: &'a Replica,
    pub group: &'a dyn Consensus,
    pub proposals: &'a ProposalQueue,
    pub delegate: &'a Delegate,
    pub outage: &'a Outage,
    pub lag: &'a Lag,
    /// The timeout of one attempt.
    pub timeout: Duration,
}

impl ReadBarrier<'_> {
    /// Fails unless reads of `interest` become current within the timeout.
    pub(crate) fn strict(&self, interest: ReadSet<'_>) -> Result<()> {
        self.attempt(interest, &mut None, self.timeout)
    }

    /// Whether this member has not yet applied entries that a barrier has waited for in vain.
    pub(crate) fn is_behind(&self) -> bool {
        self.replica.applied() < self.lag.missed_index.load(Ordering::Relaxed)
    }

    /// Whether reads skip the barrier, because no quorum could be reached and nothing has changed since.
    pub(crate) fn is_in_outage(&self) -> bool {
        let proposer = self.proposals.proposer();
        self.outage.is_active(|| self.group.status())
            && self.outage.confirm(|known| proposer.runtime().block_on(proposer.reachability().listening(known)))
    }

    /// Waits until reads of `interest` are current, or no quorum can be reached. Fails if neither happens within the
    /// quorum timeout.
    pub(crate) fn close_to_open(&self, interest: ReadSet<'_>) -> Result<Passage> {
        let began = Instant::now();
        let mut index = None;
        // The first attempt and the poll after it share the timeout.
        let mut timeout = self.timeout / 2;
        loop {
            let error = match self.attempt(interest, &mut index, timeout) {
                Ok(()) => {
                    if self.lag.stuck_at.load(Ordering::Relaxed) != 0 {
                        self.lag.stuck_at.store(0, Ordering::Relaxed);
                    }
                    return Ok(Passage::Passed);
                }
                Err(error) => error,
            };
            if self.replica.disconnection.is_set() {
                return Ok(Passage::Skipped);
            }
            let has_missed_entries = index.is_some_and(|index| self.replica.applied() < index);
            if !has_missed_entries && self.detect_outage(&error) {
                return Ok(Passage::Skipped);
            }
            let is_hopeless = self.proposals.is_closed()
                || self.replica.room.is_stalled()
                || self.group.status().role == Role::Stopped;
            // Only the first call waits for the whole quorum timeout, unless entries have arrived since.
            let applied = self.replica.applied();
            let is_stuck = applied != 0 && self.lag.stuck_at.load(Ordering::Relaxed) == applied;
            let elapsed = began.elapsed();
            if is_hopeless || elapsed >= self.timeout && (is_stuck || elapsed >= self.proposals.timeout()) {
                self.lag.stuck_at.store(applied, Ordering::Relaxed);
                return Err(error);
            }
            std::thread::sleep(RETRY_DELAY);
            timeout = self.timeout;
        }
    }

    /// `index` keeps the read index from one attempt to the next, or a member that lags behind a busy zone would never
    /// reach it.
    fn attempt(&self, interest: ReadSet<'_>, index: &mut Option<u64>, timeout: Duration) -> Result<()> {
        // The entries come first: they tell whether this member is behind, and may revoke its delegation.
        match self.await_entries(interest, index, timeout) {
            // Name the cause: the entries cannot be stored. A create fails here, in its lookup.
            Err(_) if self.replica.room.is_stalled() => return Err(Error::NoSpace),
            other => other?,
        }
        let until = Instant::now() + timeout;
        self.delegate.await_restored(until)?;
        self.delegate.await_revoked_changes(until)?;
        // Another member may hold acknowledged but uncommitted changes under a delegation.
        self.proposals.recall(&AccessSet::read(interest))
    }

    /// Waits until this node has applied every entry that was committed before the call and may affect `interest`.
    fn await_entries(&self, interest: ReadSet<'_>, known_index: &mut Option<u64>, timeout: Duration) -> Result<()> {
        self.proposals.proposer().renew_expiring_lease();
        match self.proposals.proposer().lease().check(interest) {
            ReadCheck::Current => return Ok(()),
            ReadCheck::WaitFor(index) if self.replica.wait_applied(index - 1, APPLY_WAIT) => return Ok(()),
            // The ReadIndex round also delivers the commit index, which would otherwise wait for the next entry.
            ReadCheck::WaitFor(_) | ReadCheck::NeedsReadIndex => {}
        }
        let until = Instant::now() + timeout;
        let index = match *known_index {
            Some(index) => index,
            None => *known_index.insert(self.proposals.proposer().read_index(until)?),
        };
        if index == 0 || self.replica.wait_applied(index - 1, until.saturating_duration_since(Instant::now())) {
            return Ok(());
        }
        self.lag.missed_index.fetch_max(index, Ordering::Relaxed);
        Err(Error::Unavailable("this member of the zone cannot catch up with the leader in time".into()))
    }

    /// Polls the voters, and begins an outage if no quorum can be reached. Returns whether it has.
    fn detect_outage(&self, error: &Error) -> bool {
        let proposer = self.proposals.proposer();
        let voters = proposer.reachability();
        let began = steady_now();
        let polled = proposer.block_while_open(async {
            let nobody = Default::default();
            tokio::join!(voters.may_have_quorum(self.timeout / 2), voters.listening(&nobody))
        });
        let Ok((may_have_quorum, listening)) = polled else { return false };
        // The poll of a process that was suspended meanwhile proves nothing.
        let was_suspended = steady_now().saturating_sub(began) > self.timeout;
        // The entries that this member is fetching can fill a slow link, so that no reply gets through.
        let is_catching_up = self.is_behind() && voters.is_majority_with(&listening);
        if may_have_quorum || was_suspended || is_catching_up {
            return false;
        }
        if self.outage.begin(&self.group.status(), listening) {
            let id = u128::from_be_bytes(self.replica.state().info().id);
            tracing::warn!("zone {id:032x}: {error}; reads use the local replica until a quorum can be reached");
            let outage = self.outage.clone();
            proposer.when_reachable(move || outage.end());
        }
        true
    }
}
