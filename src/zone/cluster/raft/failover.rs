//! Fast failover: leadership transfer when the leader's process has exited or is about to.
//!
//! An ordinary election waits for the election timeout, which must allow for a slow network. When the leader is known
//! to be gone, another member can start an election at once.
//!
//! Safety does not depend on this module: the new leader is elected by the usual Raft rules.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Semaphore;

use super::consensus::{Consensus, Role};
use super::log::entry::{MemberId, Membership, Position, Vote};
use super::messages::{Links, TransferLeader, VoteRequest};

/// How long to wait for members to report their last log positions.
const POLL_TIMEOUT: Duration = Duration::from_millis(400);

/// A member that could become leader. The greatest has the newest log. Ties are broken deterministically, so that all
/// members pick the same one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    last: Option<Position>,
    has_files: bool,
    id: Reverse<MemberId>,
}

/// Picks a group's next leader and asks it to start an election. Each member has one.
pub struct FastFailover {
    me: MemberId,
    group: Arc<dyn Consensus>,
    links: Arc<dyn Links>,
    /// Allows one failover attempt at a time. Concurrent callers return immediately.
    running: Semaphore,
}

impl FastFailover {
    /// Creates the failover logic for the member `me`.
    pub fn new(me: MemberId, group: Arc<dyn Consensus>, links: Arc<dyn Links>) -> FastFailover {
        FastFailover { me, group, links, running: Semaphore::new(1) }
    }

    /// Asks the most up-to-date voter to take over, if `leader` is the current leader and its process has exited.
    pub async fn replace(&self, leader: MemberId) {
        let Ok(_running) = self.running.try_acquire() else { return };
        let status = self.group.status();
        let Some(member) = status.membership.members.get(&leader) else { return };
        if status.leader != Some(leader) || leader == self.me || !self.links.link(leader, member).is_gone().await {
            return;
        }
        let from = Vote { term: status.term, candidate: leader, committed: true };
        let newest = self.candidates(&status.membership, from).await.into_iter().max();
        // A witness has no files and should not lead. If it has the newest log, leave the choice to the election
        // timeout.
        let Some(Candidate { id: Reverse(successor), has_files: true, .. }) = newest else { return };
        tracing::info!("leader {leader} has exited; member {successor} takes over");
        let request = TransferLeader { from, to: successor, last: None };
        let sent = match status.membership.members.get(&successor) {
            Some(member) if successor != self.me => self.links.link(successor, member).transfer_leader(request).await,
            _ => self.group.on_transfer_leader(request).await,
        };
        if let Err(error) = sent {
            tracing::debug!("member {successor} cannot take over as leader: {error}");
        }
    }

    /// Transfers leadership before this member exits. Returns `true` if it is not the leader, or if another member
    /// leads within `at_most`.
    pub async fn hand_over(&self, at_most: Duration) -> bool {
        let status = self.group.status();
        if status.role != Role::Leader {
            return true;
        }
        let from = Vote { term: status.term, candidate: self.me, committed: true };
        let candidates = self.candidates(&status.membership, from).await.into_iter();
        // The transfer first sends the successor any entries that it lacks.
        let Some(Candidate { id: Reverse(successor), .. }) = candidates.filter(|other| other.has_files).max() else {
            return false;
        };
        self.group.transfer(successor).await.is_ok() && self.group.other_leader(Some(self.me), at_most).await.is_some()
    }

    /// Polls the voters other than the leader in `from` with a PreVote. Returns none if an election is already under
    /// way.
    async fn candidates(&self, membership: &Membership, from: Vote) -> Vec<Candidate> {
        let vote = Vote { term: from.term + 1, candidate: self.me, committed: false };
        let pre_vote = VoteRequest { vote, last: None, pre: true, transfer: false };
        let voters = membership
            .members
            .iter()
            .filter(|(id, _)| **id != from.candidate && membership.voters.iter().any(|voters| voters.contains(id)));
        let sent = voters.map(|(id, member)| async move {
            let reply = match *id == self.me {
                true => self.group.on_vote(pre_vote),
                false => self.links.link(*id, member).vote(pre_vote),
            };
            let reply = tokio::time::timeout(POLL_TIMEOUT, reply).await.ok()?.ok()?;
            Some((reply.vote.term, Candidate { last: reply.last, has_files: !member.witness, id: Reverse(*id) }))
        });
        let replies: Vec<_> = join_all(sent).await.into_iter().flatten().collect();
        match replies.iter().any(|(term, _)| *term > from.term) {
            true => Vec::new(),
            false => replies.into_iter().map(|(_, other)| other).collect(),
        }
    }
}
