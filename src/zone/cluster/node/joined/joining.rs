//! [`Joining`]: what a new member has received before its log has caught up.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::cluster::raft::{Member, MemberId};

/// The state of this node's join.
#[derive(Default)]
pub(crate) struct Joining {
    snapshot_bytes: AtomicU64,
    /// The members according to the reply to this node's join, until its log has caught up.
    members: Mutex<Option<BTreeMap<MemberId, Member>>>,
}

impl Joining {
    /// The bytes of Raft snapshots that this node has received.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add_snapshot_bytes(&self, bytes: u64) {
        self.snapshot_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Keeps the members that the reply to this node's join has listed.
    pub(crate) fn set_members(&self, members: BTreeMap<MemberId, Member>) {
        *self.members.lock() = Some(members);
    }

    /// Returns the members in the reply to the join, until those in the log include `me`, and then those.
    pub(crate) fn known_members(&self, me: MemberId, logged: BTreeMap<MemberId, Member>) -> BTreeMap<MemberId, Member> {
        let mut at_join = self.members.lock();
        if logged.contains_key(&me) {
            *at_join = None;
        }
        at_join.clone().unwrap_or(logged)
    }
}
