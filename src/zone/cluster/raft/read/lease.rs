//! The holder's side of a read lease: decides whether a read can be served without contacting the leader.
//!
//! [`super::lease_grantor`] describes the protocol.

use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::command::ReadSet;
use parking_lot::Mutex;

use super::lease_grantor::{LEASE_DURATION, steady_now};
use super::recent_indexes::RecentIndexes;
use crate::cluster::raft::log::unapplied::UnappliedEntries;
use crate::cluster::raft::state::replica::Replica;

/// A read renews a lease that has fewer round trips left than this: one for the renewal, and the rest for the commits between
/// two reads.
const RENEWAL_LEAD_TRIPS: u32 = 4;

/// What must happen before a read is linearizable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadCheck {
    /// Nothing: the local state is current.
    Current,
    /// All entries before this index must be applied.
    WaitFor(u64),
    /// There is no valid lease, so the leader must be asked.
    NeedsReadIndex,
}

#[derive(Clone, Copy, Default)]
struct Lease {
    until: Duration,
    /// Entries before this index may already have been committed when the lease was granted.
    index: u64,
    /// From when a read starts a renewal, unless one has done so.
    renew_from: Option<Duration>,
}

impl Lease {
    fn new(sent: Duration, received: Duration, index: u64) -> Lease {
        let until = sent + LEASE_DURATION;
        let trip = received.saturating_sub(sent);
        // A renewal takes as long as this request did. One that cannot arrive in time would only delay the request of the reader
        // that finds the lease expired.
        let renew_from = (received + trip <= until).then(|| until.saturating_sub(trip * RENEWAL_LEAD_TRIPS));
        Lease { until, index, renew_from }
    }

    fn claim_renewal(&mut self, now: Duration) -> bool {
        now < self.until && self.renew_from.take_if(|from| now >= *from).is_some()
    }
}

/// This member's read lease.
pub(crate) struct ReadLease {
    replica: Arc<Replica>,
    tail: Arc<UnappliedEntries>,
    lease: Mutex<Lease>,
    indexes: Mutex<RecentIndexes>,
    /// Until when the last denial of a lease counts.
    denied_until: Mutex<Duration>,
}

impl ReadLease {
    /// Starts without a lease.
    pub(crate) fn new(replica: Arc<Replica>, tail: Arc<UnappliedEntries>) -> ReadLease {
        ReadLease { replica, tail, lease: Mutex::default(), indexes: Mutex::default(), denied_until: Mutex::default() }
    }

    /// Records a granted lease. `sent` is the [`steady_now`] time at which it was requested.
    pub(crate) fn note_granted(&self, sent: Duration, index: u64) {
        let mut lease = self.lease.lock();
        if sent + LEASE_DURATION > lease.until {
            *lease = Lease::new(sent, steady_now(), index);
        }
    }

    /// Whether the lease is about to expire. Only one caller is told so.
    pub(crate) fn claim_renewal(&self) -> bool {
        self.lease.lock().claim_renewal(steady_now())
    }

    /// Records that a lease was denied. That counts from the reply, or it would reach a distant member expired.
    pub(crate) fn note_denied(&self) {
        *self.denied_until.lock() = steady_now() + LEASE_DURATION;
    }

    /// Whether this member lacks a lease only because it was denied. Others' commits then do not wait for its log.
    pub(crate) fn is_denied(&self) -> bool {
        let now = steady_now();
        let was_denied = now < *self.denied_until.lock();
        was_denied && now >= self.lease.lock().until
    }

    /// Records a read index that was requested at `sent`.
    pub(crate) fn note_read_index(&self, sent: Duration, index: u64) {
        self.indexes.lock().note(index, sent, steady_now());
    }

    /// Whether this member has applied all that was committed at some moment within `MAX_INDEX_AGE`.
    pub(crate) fn has_applied_recent_index(&self) -> bool {
        let applied = self.replica.applied();
        self.indexes.lock().is_reached(applied, steady_now())
    }

    /// Whether the delegation that the local state shows for this member is certainly still valid: the lease holds, and
    /// no unapplied entry may revoke the delegation.
    pub(crate) fn is_delegation_valid(&self) -> bool {
        let lease = *self.lease.lock();
        let (end, recalled) = self.tail.end_and_recalled();
        // Read the clock after the log end, so that the lease covers the moment of that read.
        steady_now() < lease.until && end >= lease.index && self.replica.applied() >= recalled
    }

    /// Waits briefly for entries that may revoke the delegation to be applied, then returns
    /// [`Self::is_delegation_valid`].
    pub(crate) fn await_delegation_valid(&self) -> bool {
        let (_, recalled) = self.tail.end_and_recalled();
        (recalled == 0 || self.replica.wait_applied(recalled - 1, LEASE_DURATION)) && self.is_delegation_valid()
    }

    /// Decides what a read of `interest` must wait for.
    pub(crate) fn check(&self, interest: ReadSet<'_>) -> ReadCheck {
        let lease = *self.lease.lock();
        let end = self.tail.end().max(lease.index);
        // Read the clock after the log end, so that the lease covers the moment of that read.
        if steady_now() >= lease.until {
            return ReadCheck::NeedsReadIndex;
        }
        let applied = self.replica.applied();
        match applied >= end || self.tail.is_disjoint_from(applied, end, interest) {
            true => ReadCheck::Current,
            false => ReadCheck::WaitFor(end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The milliseconds at which a renewal starts, if a lease was requested at 0 and there is a read in each from `first_read` on.
    fn renewals(trip: u64, first_read: u64) -> Vec<u64> {
        let mut lease = Lease::new(Duration::ZERO, Duration::from_millis(trip), 0);
        (first_read..1000).filter(|now| lease.claim_renewal(Duration::from_millis(*now))).collect()
    }

    #[test]
    fn a_lease_in_use_is_renewed_once_and_earlier_over_distance() {
        assert_eq!(renewals(1, 1), [296]);
        assert_eq!(renewals(30, 30), [180]);
        assert_eq!(renewals(90, 90), [90]);
        assert_eq!(renewals(140, 140), [140]);
        assert!(renewals(200, 200).is_empty());
        assert!(renewals(30, 300).is_empty(), "the reader of an expired lease asks by itself");
    }
}
