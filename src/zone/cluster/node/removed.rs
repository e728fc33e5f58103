//! Finds out that this node is no member of a zone any more. The others stop to tell who is out, and refuse it: so it has
//! to ask.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::joined::JoinedZone;
use super::pulse;
use crate::cluster::raft::{MemberId, Role};

/// How often it is looked whether anything is heard of the others.
const LOOK: Duration = Duration::from_secs(2);
/// How long nothing is, before they are asked.
const SILENT: Duration = Duration::from_secs(4);
/// How long a member hears of no leader before it listens to those whom it does not know: longer than it takes to elect one.
const ALONE: Duration = Duration::from_secs(3);

/// Looks until the zone is gone, or this node is out of it.
pub async fn run(zone: Weak<JoinedZone>) {
    loop {
        tokio::time::sleep(LOOK).await;
        pulse::rested(&zone).await;
        let Some(joined) = zone.upgrade() else { return };
        if joined.zone().group().status().quorum_silent.is_none_or(|silent| silent < SILENT) {
            continue;
        }
        let asked = joined.clone();
        if tokio::task::spawn_blocking(move || asked.is_turned_away()).await.unwrap_or(false) {
            tracing::warn!("this node was removed from zone {} by another member", joined.name());
            joined.removed.store(true, Ordering::Release);
            // Nobody will take its changes.
            joined.zone().stop_waiting();
            return;
        }
    }
}

impl JoinedZone {
    /// Whether this node is known to be no member any more.
    pub fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Acquire)
    }

    /// Whether this member takes the word of a certificate and its vouchers for one that its state does not know. It
    /// may have been away while that was taken in, and there may be nobody else left to hear it from; each leader is
    /// elected by who has its log.
    pub(super) fn listens_to_unknown(&self, id: MemberId) -> bool {
        let status = self.zone().group().status();
        let is_alone = status.role != Role::Leader && status.quorum_silent.is_some_and(|silent| silent >= ALONE);
        status.leader == Some(id) || is_alone
    }

    /// Asks the others whether this node is out: one is enough that says so, where none takes it for a member. To be called
    /// by no task.
    pub(super) fn is_turned_away(&self) -> bool {
        let members = self.zone().group().status().membership.members;
        let others = members.iter().filter(|(id, _)| **id != self.member());
        let answers: Vec<bool> = others.filter_map(|(id, about)| self.links().turns_away(*id, about)).collect();
        !answers.is_empty() && answers.iter().all(|away| *away)
    }
}
