//! Adding a member to a group, and updating its details.

use std::collections::BTreeSet;
use std::time::Duration;

use nexus_kernel::{Error, Result};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, ServerState};

use super::errors::{changed, unconfirmed};
use super::group::{Inner, confirm};
use super::types::TypeConfig;
use super::writes::Writes;
use crate::cluster::raft::log::entry::{Member, MemberId};

/// How long one call waits for a new member to catch up.
const CATCH_UP: Duration = Duration::from_secs(1);

/// Adds a member as a learner, and promotes it to voter once it has caught up. Returns `false` while it has not.
///
/// This checks the match index itself, because with a short log openraft considers a learner up to date even if it has
/// never responded. Promoting an unreachable member could cost the group its quorum.
pub(super) async fn add_member(raft: &Inner, writes: &Writes, id: MemberId, member: Member) -> Result<bool> {
    confirm(raft).await.map_err(unconfirmed)?;
    let (known, votes, is_joint, last) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let votes = membership.voter_ids().any(|voter| voter == id.0);
        let is_joint = membership.get_joint_config().len() > 1;
        (membership.get_node(&id.0).cloned(), votes, is_joint, metrics.last_log_index)
    };
    match known {
        None => drop(raft.add_learner(id.0, member, false).await.map_err(changed)?),
        Some(known) if known == member => {}
        // It is harmless if another node answers at the new addresses, because certificates identify peers.
        Some(_) => {
            let update = ChangeMembers::SetNodes([(id.0, member)].into());
            raft.change_membership(update, true).await.map_err(changed)?;
        }
    }
    if votes {
        // A leader of a release before 0.5.0 promotes through joint consensus, and may have died during it. openraft
        // does not finish the change, and the group would need quorums of both the old and the new voters forever.
        if is_joint {
            let end = ChangeMembers::AddVoterIds(BTreeSet::new());
            raft.change_membership(end, true).await.map_err(changed)?;
        }
        return Ok(true);
    }
    let has_it = |matched: Option<u64>| matched.is_some() && matched >= last;
    let is_over = |metrics: &openraft::RaftMetrics<TypeConfig>| {
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&id.0)?.as_ref()).map(|at| at.index);
        metrics.state != ServerState::Leader || has_it(matched)
    };
    match raft.wait(Some(CATCH_UP)).metrics(is_over, "a new member has caught up").await {
        Ok(metrics) if metrics.state == ServerState::Leader => {}
        Ok(_) => return Err(Error::Unavailable("this member of the zone is no longer the leader".into())),
        Err(_) => return Ok(false),
    }
    writes.await_admitted().await;
    let voter = ChangeMembers::AddVoterIds(BTreeSet::from([id.0]));
    raft.change_membership(voter, true).await.map_err(changed)?;
    Ok(true)
}
