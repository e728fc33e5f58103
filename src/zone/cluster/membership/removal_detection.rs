//! Detects that this node has been removed from a zone.
//!
//! The other members stop replicating to a removed node and reject its requests, so it can only find out by asking.

use std::sync::Weak;
use std::time::Duration;

use crate::cluster::node::JoinedZone;
use crate::cluster::node::heartbeat;
use crate::cluster::raft::{MemberId, Role};

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long this node must be without contact to a quorum before it asks.
const NO_QUORUM_THRESHOLD: Duration = Duration::from_secs(4);
/// How long a member must be without a leader before it accepts unknown peers. Longer than an election takes.
const LEADERLESS_THRESHOLD: Duration = Duration::from_secs(3);

/// Runs until the zone is closed or this node is found to be removed.
pub(crate) async fn run(zone: Weak<JoinedZone>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        heartbeat::wait_while_quiescent(&zone).await;
        let Some(joined) = zone.upgrade() else { return };
        let group = joined.zone().group();
        if group.rest().is_parked() || group.status().quorum_silent.is_none_or(|silent| silent < NO_QUORUM_THRESHOLD) {
            continue;
        }
        let checked = joined.clone();
        if tokio::task::spawn_blocking(move || confirm_removed(&checked)).await.unwrap_or(false) {
            tracing::warn!("this node was removed from zone {} by another member", joined.name());
            joined.ending().note_removed();
            // Its proposals can never commit.
            tokio::task::spawn_blocking(move || {
                joined.zone().stop_waiting();
                if let Err(error) = joined.zone().reject_uncommitted() {
                    tracing::warn!("zone {}: {error}", joined.name());
                }
            });
            return;
        }
    }
}

/// Returns whether to accept a peer that is missing from the local state, on the strength of its certificate and
/// membership proof.
///
/// The peer may have joined while this node was down, and no member that this node knows may be left to say so.
/// Raft still elects only a leader with an up-to-date log.
pub(crate) fn accepts_unknown_peer(joined: &JoinedZone, id: MemberId) -> bool {
    let status = joined.zone().group().status();
    let is_leaderless =
        status.role != Role::Leader && status.quorum_silent.is_some_and(|silent| silent >= LEADERLESS_THRESHOLD);
    status.leader == Some(id) || is_leaderless
}

/// Asks the other members whether this node was removed. Returns `true` if at least one says so and none disagrees.
/// Must not be called from an async task.
pub(crate) fn confirm_removed(joined: &JoinedZone) -> bool {
    let members = joined.zone().group().status().membership.members;
    let others = members.iter().filter(|(id, _)| **id != joined.member());
    let replies: Vec<bool> = others.filter_map(|(id, about)| joined.links().has_revoked_us(*id, about)).collect();
    !replies.is_empty() && replies.iter().all(|revoked| *revoked)
}
