//! [`InlinePolicy`]: decides whether a write's content travels in its log entry, or is copied before it is proposed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::cluster::membership::reconciler::MAX_LOG_BYTES;
use crate::cluster::raft::{GroupLog, GroupStatus, Membership, Replica, Span, ZoneMode, inline, is_in_contact};

/// The most content of one proposal. An entry goes to all members, and a copy only to the holders.
const MAX_BYTES: u64 = 64 << 10;
/// How much content may follow an ordinary copy. Only such a copy finds out that a holder is full or down.
const CREDIT_BYTES: u64 = 1 << 20;

/// The writer's limits on inline content in one zone.
pub(crate) struct InlinePolicy {
    log: Arc<GroupLog>,
    credit_bytes: AtomicU64,
    is_space_short: AtomicBool,
}

impl InlinePolicy {
    pub(crate) fn new(log: Arc<GroupLog>) -> InlinePolicy {
        InlinePolicy { log, credit_bytes: AtomicU64::new(0), is_space_short: AtomicBool::new(false) }
    }

    /// Records that an ordinary copy has succeeded.
    pub(super) fn renew_credit(&self) {
        self.credit_bytes.store(CREDIT_BYTES, Ordering::Release);
    }

    /// Records whether any member is short of disk space, which its log would take whether or not it is a holder.
    pub(crate) fn set_space_short(&self, is_short: bool) {
        self.is_space_short.store(is_short, Ordering::Release);
    }

    /// Whether `spans` may travel in an entry of a zone that requires `replicas` copies. If so, they use up credit.
    pub(super) fn admit(&self, spans: &[Span], replicas: usize, replica: &Replica, status: &GroupStatus) -> bool {
        let bytes: u64 = spans.iter().map(|span| span.len).sum();
        let Some(me) = status.membership.members.get(&replica.me()) else { return false };
        if bytes > crate::or_tiny(MAX_BYTES, 16 << 10) || spans.iter().any(|span| span.blob.origin().0 != me.writer) {
            return false;
        }
        if !inline::is_allowed(&status.membership) || !fits_quorum(&status.membership, replicas) {
            return false;
        }
        // A write that finds no quorum should stay out of the log, where it could commit much later. An eventual zone expects
        // outages, and merges such a write from its branch.
        if !is_in_contact(status) || replica.settings().mode == ZoneMode::Eventual {
            return false;
        }
        // The log is in memory, and content could fill it faster than it is compacted.
        if self.log.bytes() > MAX_LOG_BYTES || self.is_space_short.load(Ordering::Acquire) {
            return false;
        }
        self.credit_bytes.try_update(Ordering::AcqRel, Ordering::Acquire, |credit| credit.checked_sub(bytes)).is_ok()
    }
}

/// Whether other members need copies, and every quorum is large enough for all of them.
fn fits_quorum(membership: &Membership, replicas: usize) -> bool {
    replicas > 1 && membership.voters.iter().all(|voters| replicas <= voters.len() / 2 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::raft::MemberId;

    #[test]
    fn a_quorum_must_cover_the_replica_count() {
        let counts = |sizes: &[u64]| {
            let voters = sizes.iter().map(|size| (0..*size).map(MemberId).collect()).collect();
            let membership = Membership { voters, ..Membership::default() };
            (1..6).filter(|replicas| fits_quorum(&membership, *replicas)).collect::<Vec<_>>()
        };
        assert!(counts(&[1]).is_empty());
        assert_eq!(counts(&[2]), [2]);
        assert_eq!(counts(&[3]), [2]);
        assert_eq!(counts(&[5]), [2, 3]);
        assert_eq!(counts(&[4, 3]), [2], "during a change, both sets of voters count");
    }
}
