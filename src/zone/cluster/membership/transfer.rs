//! Leadership transfers whose outcome somebody waits for.
//!
//! Raft only starts a transfer. The leader then refuses changes, and if its successor does not take over, an ordinary
//! election follows, which any member can win. So the successor is checked first, and the winner afterwards.

use std::time::Duration;

use nexus_kernel::{Error, Result};

use super::witness::witness_error;
use crate::cluster::node::JoinedZone;
use crate::cluster::raft::{Links, Member, MemberId};

/// How long the chosen member may take to respond, and then to catch up.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks whether it has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long another member may take to become the leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Transfers leadership from this node to any member that responds and is not a witness. Does nothing on a follower.
pub(super) async fn hand_over(joined: &JoinedZone) -> Result<()> {
    if joined.zone().failover().hand_over(ELECTION_TIMEOUT).await {
        return Ok(());
    }
    Err(Error::Unavailable("no other member has taken over as leader; try again".into()))
}

/// Transfers leadership from this node to `to`, and succeeds only if that member leads.
pub(super) async fn make_leader(joined: &JoinedZone, to: MemberId) -> Result<()> {
    let group = joined.zone().group();
    let status = group.status();
    let Some(member) = status.membership.members.get(&to) else {
        return Err(Error::Unavailable(format!("the zone has no member {to}: see `nexus-fuse zone status`")));
    };
    if member.witness {
        return Err(witness_error("choose another member as leader"));
    }
    if status.leader == Some(to) {
        return confirm_leader(joined, to, member).await;
    }
    if status.leader != Some(joined.member()) {
        return Err(not_leader());
    }
    if !status.membership.data_voters().any(|voter| voter == to) {
        return Err(unchanged(member, "has not finished joining: try again when it has"));
    }
    if !joined.zone().failover().reachability().responds(to, member, READY_TIMEOUT).await {
        return Err(unchanged(member, "does not respond: check that it is up and can be reached"));
    }
    await_caught_up(joined, to, member).await?;
    group.transfer(to).await?;
    let outcome = match group.other_leader(status.leader, ELECTION_TIMEOUT).await {
        Some(leader) if leader == to => return Ok(()),
        Some(_) => "another member was elected",
        None => "check that it can reach the other members",
    };
    Err(Error::Unavailable(format!(
        "{} did not take over as leader: {outcome}. `nexus-fuse zone status` shows who leads now",
        member.name
    )))
}

/// Has the last known leader confirm with a quorum that it still leads. It may have died or been cut off.
async fn confirm_leader(joined: &JoinedZone, id: MemberId, member: &Member) -> Result<()> {
    let confirmation = if id == joined.member() {
        joined.zone().group().read_index()
    } else {
        joined.links().link(id, member).read_index()
    };
    if confirmation.await.is_ok() {
        return Ok(());
    }
    Err(Error::Unavailable(format!(
        "{} was the leader, but cannot confirm that it still is: check that it and a majority of the members are up",
        member.name
    )))
}

/// Waits until a member has the entries that this leader has now. The transfer waits only briefly for later ones.
async fn await_caught_up(joined: &JoinedZone, id: MemberId, member: &Member) -> Result<()> {
    let group = joined.zone().group();
    let last = group.status().last;
    let deadline = tokio::time::Instant::now() + READY_TIMEOUT;
    while tokio::time::Instant::now() < deadline {
        let status = group.status();
        if status.leader != Some(joined.member()) {
            return Err(not_leader());
        }
        let matched = status.matched.iter().find(|(other, _)| *other == id).and_then(|(_, at)| *at);
        if matched.zip(last).is_some_and(|(matched, last)| matched.index >= last) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(unchanged(member, "lacks some of the zone's changes: try again when it has caught up"))
}

fn not_leader() -> Error {
    Error::Unavailable(
        "this node is not the leader: run the command on the leader shown by `nexus-fuse zone status`".into(),
    )
}

/// The error for a member that is refused before the transfer starts.
fn unchanged(member: &Member, why: &str) -> Error {
    Error::Unavailable(format!("leadership was not transferred, because {} {why}", member.name))
}
