//! Fast failover: leadership transfer when the leader's process has exited or is about to, or cannot be reached.
//!
//! An ordinary election waits for the election timeout, which must allow for a slow network. When the leader is known
//! to be gone, another member can start an election at once.
//!
//! A leader behind a firewall that drops incoming connections still sends heartbeats, so no election timeout ever
//! expires. Its followers cannot send it their changes, and have to replace it themselves.
//!
//! Safety does not depend on this module: the new leader is elected by the usual Raft rules.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Semaphore;

use super::consensus::{Consensus, Role};
use super::log::entry::{MemberId, Membership, Position, Vote};
use super::messages::{Links, TransferLeader, VoteRequest};
use super::reachability::Reachability;
use super::read::outage::is_in_contact;
use crate::cluster::latency::REPLY_TIMEOUT;

/// How long a leader that sends heartbeats may ignore a follower's requests.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Extra time per follower, in order of id, so that they do not start competing elections.
const STAGGER: Duration = Duration::from_millis(300);
/// The pause after an attempt to replace an unreachable leader.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// A member that could become leader. The greatest has the newest log. Ties are broken deterministically, so that all
/// members pick the same one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    last: Option<Position>,
    has_files: bool,
    id: Reverse<MemberId>,
}

/// Picks a group's next leader and asks it to start an election. Each member has one.
pub(crate) struct FastFailover {
    me: MemberId,
    group: Arc<dyn Consensus>,
    links: Arc<dyn Links>,
    /// Allows one failover attempt at a time. Concurrent callers return immediately.
    running: Semaphore,
    /// Allows one check at a time whether the leader is unreachable.
    checking: Semaphore,
    reachability: Reachability,
}

impl FastFailover {
    /// Creates the failover logic for the member `me`.
    pub(super) fn new(me: MemberId, group: Arc<dyn Consensus>, links: Arc<dyn Links>) -> FastFailover {
        let reachability = Reachability::new(me, group.clone(), links.clone());
        FastFailover { me, group, links, running: Semaphore::new(1), checking: Semaphore::new(1), reachability }
    }

    pub(crate) fn reachability(&self) -> &Reachability {
        &self.reachability
    }

    /// Asks the most up-to-date voter to take over, if `leader` is the current leader and its process has exited.
    pub(super) async fn replace(&self, leader: MemberId) {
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
        self.elect(&status.membership, from, successor).await;
    }

    /// Asks a voter that this member can reach to take over, if `leader` keeps sending heartbeats but does not respond.
    pub(crate) async fn replace_unreachable(&self, leader: MemberId) {
        let Ok(_checking) = self.checking.try_acquire() else { return };
        let status = self.group.status();
        let Some(member) = status.membership.members.get(&leader) else { return };
        let is_heard = || {
            let now = self.group.status();
            now.leader == Some(leader) && now.term == status.term && is_in_contact(&now)
        };
        let rank = status.membership.members.keys().filter(|id| **id != leader && **id < self.me).count();
        let timeout = UNREACHABLE_TIMEOUT + STAGGER * rank.min(4) as u32;
        if leader == self.me || !is_heard() || self.reachability.responds(leader, member, timeout).await {
            return;
        }
        let from = Vote { term: status.term, candidate: leader, committed: true };
        let candidates = self.candidates(&status.membership, from).await;
        let responding: BTreeSet<MemberId> = candidates.iter().map(|candidate| candidate.id.0).collect();
        if !is_heard() || !self.reachability.is_majority_with(&responding) {
            return;
        }
        // This member comes last among equals: as the leader, it could not replicate to the old one.
        let best = candidates.into_iter().max_by_key(|other| (other.last, other.has_files, other.id.0 != self.me));
        if let Some(Candidate { id: Reverse(successor), has_files: true, .. }) = best {
            tracing::warn!("leader {leader} sends heartbeats but cannot be reached; member {successor} takes over");
            self.elect(&status.membership, from, successor).await;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Asks `successor` to start an election at once.
    async fn elect(&self, membership: &Membership, from: Vote, successor: MemberId) {
        let request = TransferLeader { from, to: successor, last: None };
        let sent = match membership.members.get(&successor) {
            Some(member) if successor != self.me => self.links.link(successor, member).transfer_leader(request).await,
            _ => self.group.on_transfer_leader(request).await,
        };
        if let Err(error) = sent {
            tracing::debug!("member {successor} cannot take over as leader: {error}");
        }
    }

    /// Transfers leadership before this member exits. Returns `true` if it is not the leader, or if another member
    /// leads within `at_most`.
    pub(crate) async fn hand_over(&self, at_most: Duration) -> bool {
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
            let reply = tokio::time::timeout(REPLY_TIMEOUT, reply).await.ok()?.ok()?;
            Some((reply.vote.term, Candidate { last: reply.last, has_files: !member.witness, id: Reverse(*id) }))
        });
        let replies: Vec<_> = join_all(sent).await.into_iter().flatten().collect();
        match replies.iter().any(|(term, _)| *term > from.term) {
            true => Vec::new(),
            false => replies.into_iter().map(|(_, other)| other).collect(),
        }
    }
}
