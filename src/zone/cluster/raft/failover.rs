//! [`FastFailover`]: who leads after a leader that ends. Where its process has ended, or is about to, another member takes over
//! at once: an election by the clock waits until the leader has been silent for as long as a slow network can make it.
//!
//! Nothing here is needed for safety: whoever takes over is elected by the same rules.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Semaphore;

use super::consensus::{Consensus, Role};
use super::log::entry::{MemberId, Membership, Position, Vote};
use super::messages::{Links, TransferLeader, VoteRequest};

/// How long members may take to say how far their logs are.
const ASK: Duration = Duration::from_millis(400);

/// A member that could take over; the greatest has the newest log, and of several with the same all who ask find the same one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Other {
    last: Option<Position>,
    has_files: bool,
    id: Reverse<MemberId>,
}

/// Sees to a group's next leader, at one of its members.
pub struct FastFailover {
    me: MemberId,
    group: Arc<dyn Consensus>,
    links: Arc<dyn Links>,
    /// Whoever finds the leader gone while another call sees to it has nothing to do.
    turn: Semaphore,
}

impl FastFailover {
    /// For the member `me` of a group.
    pub fn new(me: MemberId, group: Arc<dyn Consensus>, links: Arc<dyn Links>) -> FastFailover {
        FastFailover { me, group, links, turn: Semaphore::new(1) }
    }

    /// Has another member lead, if `leader` does as far as this one knows, and its process has ended.
    pub async fn replace(&self, leader: MemberId) {
        let Ok(_turn) = self.turn.try_acquire() else { return };
        let status = self.group.status();
        let Some(about) = status.membership.members.get(&leader) else { return };
        if status.leader != Some(leader) || leader == self.me || !self.links.link(leader, about).is_gone().await {
            return;
        }
        let from = Vote { term: status.term, candidate: leader, committed: true };
        let newest = self.others(&status.membership, from).await.into_iter().max();
        // A witness has no files to lead with: the clock decides when it votes for who has less.
        let Some(Other { id: Reverse(heir), has_files: true, .. }) = newest else { return };
        tracing::info!("member {leader}, which led, has ended: member {heir} takes over");
        let request = TransferLeader { from, to: heir, last: None };
        let asked = match status.membership.members.get(&heir) {
            Some(about) if heir != self.me => self.links.link(heir, about).transfer_leader(request).await,
            _ => self.group.on_transfer_leader(request).await,
        };
        if let Err(error) = asked {
            tracing::debug!("member {heir} can't take over: {error}");
        }
    }

    /// Hands on what this member leads, as it is about to end; whether another one leads by then, within `at_most`.
    pub async fn hand_on(&self, at_most: Duration) -> bool {
        let status = self.group.status();
        if status.role != Role::Leader {
            return true;
        }
        let from = Vote { term: status.term, candidate: self.me, committed: true };
        let others = self.others(&status.membership, from).await.into_iter();
        // What it lacks it gets from this member before it takes over.
        let Some(Other { id: Reverse(heir), .. }) = others.filter(|other| other.has_files).max() else { return false };
        self.group.transfer(heir).await.is_ok() && self.group.other_leader(Some(self.me), at_most).await.is_some()
    }

    /// The voters other than the leader by `from`; none if another election goes on already.
    async fn others(&self, membership: &Membership, from: Vote) -> Vec<Other> {
        let vote = Vote { term: from.term + 1, candidate: self.me, committed: false };
        let question = VoteRequest { vote, last: None, pre: true, transfer: false };
        let voters = membership
            .members
            .iter()
            .filter(|(id, _)| **id != from.candidate && membership.voters.iter().any(|voters| voters.contains(id)));
        let asked = voters.map(|(id, about)| async move {
            let answer = match *id == self.me {
                true => self.group.on_vote(question),
                false => self.links.link(*id, about).vote(question),
            };
            let answer = tokio::time::timeout(ASK, answer).await.ok()?.ok()?;
            Some((answer.vote.term, Other { last: answer.last, has_files: !about.witness, id: Reverse(*id) }))
        });
        let answers: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        match answers.iter().any(|(term, _)| *term > from.term) {
            true => Vec::new(),
            false => answers.into_iter().map(|(_, other)| other).collect(),
        }
    }
}
