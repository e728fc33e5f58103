//! [`Reachability`]: finds out which voters this member can reach.
//!
//! A request to the leader that times out does not show that the quorum is lost. The link may be slow or work in one
//! direction only, or an election may be under way.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::consensus::{Consensus, Role};
use super::log::entry::{Member, MemberId, Membership, Vote};
use super::messages::{Links, VoteRequest};

/// The pause before a member is asked again. Its connection may only need to be re-established.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A leader whose last message is younger than this is still sending.
const STILL_SENDING: Duration = Duration::from_millis(2500);

/// Polls the other voters of one member's group.
pub(crate) struct Reachability {
    me: MemberId,
    group: Arc<dyn Consensus>,
    links: Arc<dyn Links>,
}

impl Reachability {
    pub(super) fn new(me: MemberId, group: Arc<dyn Consensus>, links: Arc<dyn Links>) -> Reachability {
        Reachability { me, group, links }
    }

    /// Whether a member responds within `timeout`. The request is a PreVote for an empty log, which changes nothing.
    pub(crate) async fn responds(&self, id: MemberId, member: &Member, timeout: Duration) -> bool {
        let vote = Vote { term: self.group.status().term, candidate: self.me, committed: false };
        let request = VoteRequest { vote, last: None, pre: true, transfer: false };
        let ask = async {
            while self.links.link(id, member).vote(request).await.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        tokio::time::timeout(timeout, ask).await.is_ok()
    }

    /// Whether the zone may be committing changes: a majority of the voters responds within `timeout`, or a leader that
    /// does not respond keeps sending.
    pub(super) async fn may_have_quorum(&self, timeout: Duration) -> bool {
        let membership = self.group.status().membership;
        let mut responding = BTreeSet::new();
        let mut replies: FuturesUnordered<_> = self
            .other_voters(&membership)
            .into_iter()
            .map(|(id, member)| async move { (id, self.responds(id, &member, timeout).await) })
            .collect();
        while !self.is_majority_with(&responding) {
            match replies.next().await {
                Some((id, true)) => drop(responding.insert(id)),
                Some((_, false)) => {}
                None => {
                    let status = self.group.status();
                    let is_unreachable = status.leader.is_some_and(|id| id != self.me && !responding.contains(&id));
                    return is_unreachable && status.quorum_silent.is_some_and(|silent| silent < STILL_SENDING);
                }
            }
        }
        true
    }

    /// The other voters that accept a new connection, except for those in `known`, which are not tried. Unlike a
    /// request, this is not held up by a reconnect backoff.
    pub(super) async fn listening(&self, known: &BTreeSet<MemberId>) -> BTreeSet<MemberId> {
        let mut voters = self.other_voters(&self.group.status().membership);
        voters.retain(|(id, _)| !known.contains(id));
        let replies = join_all(voters.iter().map(|(id, member)| self.links.link(*id, member).is_listening())).await;
        voters.iter().zip(replies).filter(|(_, is_listening)| *is_listening).map(|((id, _), _)| *id).collect()
    }

    /// Whether this member and `others` are a majority of the voters.
    pub(super) fn is_majority_with(&self, others: &BTreeSet<MemberId>) -> bool {
        let status = self.group.status();
        let counts = |id: &&MemberId| others.contains(*id) || **id == self.me && status.role != Role::Stopped;
        status.membership.voters.iter().all(|voters| 2 * voters.iter().filter(counts).count() > voters.len())
    }

    fn other_voters(&self, membership: &Membership) -> Vec<(MemberId, Member)> {
        let mut found = Vec::new();
        for (id, member) in &membership.members {
            if *id != self.me && membership.voters.iter().any(|voters| voters.contains(id)) {
                found.push((*id, member.clone()));
            }
        }
        found
    }
}
