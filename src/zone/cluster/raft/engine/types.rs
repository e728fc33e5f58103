//! openraft's type configuration, and conversions between its types and ours.

use std::fmt;
use std::io;

use bytes::Bytes;
use nexus_kernel::{Error, Result};
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};
use openraft::{EntryPayload, StoredMembership};

use crate::cluster::raft::log::entry::{Entry, Member, MemberId, Membership, Payload, Position, Vote};

/// An encoded batch, as the payload of an openraft entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Proposals(pub Bytes);

impl fmt::Display for Proposals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes of proposals", self.0.len())
    }
}

#[cfg(test)]
type GroupRuntime = super::tests::seeded::SeededRuntime;
#[cfg(not(test))]
type GroupRuntime = openraft_rt_tokio::TokioRuntime;

openraft::declare_raft_types!(
    /// The openraft type configuration of a zone's group.
    pub(crate) TypeConfig:
        D = Proposals,
        R = (),
        NodeId = u64,
        Node = Member,
        LeaderId = LeaderId<u64, u64>,
        AsyncRuntime = GroupRuntime,
);

/// openraft's log position.
pub(crate) type RaftLogId = openraft::LogId<CommittedLeaderId<u64>>;
/// openraft's vote.
pub(crate) type RaftVote = openraft::Vote<LeaderId<u64, u64>>;
/// openraft's entry.
pub(crate) type RaftEntry = openraft::type_config::alias::EntryOf<TypeConfig>;
/// openraft's membership.
pub(crate) type RaftMembership = openraft::Membership<u64, Member>;

/// Converts a log position from openraft.
pub(super) fn position(id: &RaftLogId) -> Position {
    Position { term: id.leader_id.term, index: id.index }
}

/// Converts a log position to openraft.
pub(super) fn log_id(position: Position) -> RaftLogId {
    RaftLogId { leader_id: CommittedLeaderId::new(position.term), index: position.index }
}

/// Converts a vote from openraft.
pub(super) fn vote(vote: &RaftVote) -> Vote {
    let leader = vote.leader_id();
    Vote { term: leader.term, candidate: MemberId(leader.voted_for), committed: vote.is_committed() }
}

/// Converts a vote to openraft.
pub(super) fn raft_vote(vote: Vote) -> RaftVote {
    if vote.committed {
        RaftVote::new_committed(vote.term, vote.candidate.0)
    } else {
        RaftVote::new(vote.term, vote.candidate.0)
    }
}

/// Converts a membership from openraft.
pub(super) fn membership(theirs: &RaftMembership) -> Membership {
    Membership {
        voters: theirs.get_joint_config().iter().map(|set| set.iter().copied().map(MemberId).collect()).collect(),
        members: theirs.nodes().map(|(id, member)| (MemberId(*id), member.clone())).collect(),
    }
}

/// Converts a membership to openraft.
pub(super) fn raft_membership(ours: &Membership) -> Result<RaftMembership> {
    // openraft accepts an empty set, which can never form a quorum.
    if ours.voters.iter().any(|set| set.is_empty()) {
        return Err(Error::Corrupt("invalid membership of a zone: a set of voters is empty".into()));
    }
    let voters = ours.voters.iter().map(|set| set.iter().map(|id| id.0).collect()).collect();
    let members: std::collections::BTreeMap<u64, Member> =
        ours.members.iter().map(|(id, member)| (id.0, member.clone())).collect();
    RaftMembership::new(voters, members)
        .map_err(|error| Error::Corrupt(format!("invalid membership of a zone: {error}")))
}

/// Converts a membership, and the position of the entry that set it, to openraft.
pub(super) fn stored_membership(at: Option<Position>, ours: &Membership) -> Result<StoredMembershipOf> {
    if at.is_none() {
        return Ok(StoredMembershipOf::default());
    }
    Ok(StoredMembership::new(at.map(log_id), raft_membership(ours)?))
}

/// openraft's membership with its log position.
pub(crate) type StoredMembershipOf = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;

/// Converts an entry from openraft.
pub(super) fn entry(theirs: &RaftEntry) -> Entry {
    let payload = match &theirs.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(proposals) => Payload::Proposals(proposals.0.clone()),
        EntryPayload::Membership(members) => Payload::Membership(membership(members)),
    };
    Entry { position: position(&theirs.log_id), payload }
}

/// Converts an entry to openraft.
pub(super) fn raft_entry(ours: Entry) -> Result<RaftEntry> {
    let payload = match ours.payload {
        Payload::Blank => EntryPayload::Blank,
        Payload::Proposals(bytes) => EntryPayload::Normal(Proposals(bytes)),
        Payload::Membership(members) => EntryPayload::Membership(raft_membership(&members)?),
    };
    Ok(openraft::Entry { log_id: log_id(ours.position), payload })
}

/// Converts an error to the type that openraft expects from storage.
pub(super) fn io_error(error: &Error) -> io::Error {
    io::Error::other(error.to_string())
}
