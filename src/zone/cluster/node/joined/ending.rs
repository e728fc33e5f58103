//! [`Ending`]: whether this node's part in a zone is over, because it was removed or the zone was destroyed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nexus_kernel::model::keys;
use nexus_kernel::{Command, Result, Table, Zone};

use crate::cluster::membership::records::ENDED_KEY;
use crate::cluster::raft::{MemberId, RaftZone, Replica};

/// What this node knows about the end of its membership.
pub(crate) struct Ending {
    is_removed: AtomicBool,
    /// The [`Replica::record_changes`] at which the zone was last found not to be destroyed.
    not_ended_at: AtomicU64,
}

impl Ending {
    pub(super) fn new() -> Ending {
        Ending { is_removed: AtomicBool::new(false), not_ended_at: AtomicU64::new(u64::MAX) }
    }

    /// Records that another member has removed this node.
    pub(crate) fn note_removed(&self) {
        self.is_removed.store(true, Ordering::Release);
    }

    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Acquire)
    }

    /// Returns whether a member has destroyed the zone. This is polled for every zone, so it rarely reads the state.
    pub(super) fn is_ended(&self, replica: &Replica) -> bool {
        let changes = replica.record_changes();
        if self.not_ended_at.load(Ordering::Relaxed) == changes {
            return false;
        }
        let Ok(record) = replica.state().fetch(Table::Sys, &keys::sys(ENDED_KEY)) else { return false };
        if record.is_none() {
            self.not_ended_at.store(changes, Ordering::Relaxed);
        }
        record.is_some()
    }
}

/// Records in the zone that `member` knows of its destruction.
pub(super) fn acknowledge(zone: &RaftZone, member: MemberId) -> Result<()> {
    if has_acknowledged(zone, member) {
        return Ok(());
    }
    zone.propose(&Command::SetSys { key: acknowledgement_key(member), value: Some(vec![1]) }).map(drop)
}

/// Returns the names of the members that have not acknowledged the zone's destruction.
pub(super) fn unaware_members(zone: &RaftZone) -> Vec<String> {
    let members = zone.group().status().membership.members.into_iter();
    let unaware = members.filter(|(id, _)| !has_acknowledged(zone, *id));
    unaware.map(|(_, about)| about.name).collect()
}

fn has_acknowledged(zone: &RaftZone, member: MemberId) -> bool {
    matches!(zone.replica().state().fetch(Table::Sys, &keys::sys(&acknowledgement_key(member))), Ok(Some(_)))
}

fn acknowledgement_key(member: MemberId) -> String {
    format!("{ENDED_KEY}/{member}")
}
