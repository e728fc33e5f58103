//! Raft entries, and the other values that members store and exchange. Every decoder gets every input.

use std::sync::Arc;

use nexus_drivers::metastore::MemoryMetastore;
use nexus_kernel::Metastore;
use nexus_zone::cluster::raft::{
    AppliedState, Batch, Entry, Incoming, Member, MemberId, Membership, Outgoing, Payload, Position, Session, Vote,
};

use crate::round_trip;

const MEMBER: MemberId = MemberId(1);
pub(super) const VOTE: Vote = Vote { term: 3, candidate: MEMBER, committed: true };

fn batch() -> Batch {
    let commands = (7..9).zip(super::command::seeds().into_iter().map(Into::into)).collect();
    Batch { member: MEMBER, session: 3, floor: 7, commands }
}

fn membership() -> Membership {
    let member = Member { name: "node".into(), addresses: vec!["node:7420".into()], ..Member::default() };
    Membership { voters: vec![[MEMBER].into()], members: [(MEMBER, member)].into() }
}

/// An entry of each kind, from the index `first` on.
pub(super) fn entries(first: u64) -> Vec<Entry> {
    let payloads = [Payload::Blank, Payload::Membership(membership()), Payload::Proposals(batch().encode().unwrap())];
    let entry = |(payload, index)| Entry { position: Position { term: 3, index }, payload };
    payloads.into_iter().zip(first..).map(entry).collect()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let applied = AppliedState { applied: Some(Position::default()), membership_at: None, membership: membership() };
    let mut session = Session::default();
    session.applied(7, Ok(()));
    let chunk = Outgoing::new(super::backup::metastore().snapshot().unwrap()).piece().unwrap().unwrap();
    let others = [
        VOTE.encode().unwrap(),
        batch().encode().unwrap().to_vec(),
        applied.encode().unwrap().to_vec(),
        session.encode().unwrap().to_vec(),
        chunk.to_vec(),
    ];
    entries(0).iter().map(|entry| entry.encode().unwrap()).chain(others).collect()
}

pub fn run(input: &[u8]) -> bool {
    let batch = round_trip(input, Batch::decode, Batch::encode);
    let accepted = [
        batch.inspect(|batch| assert_eq!(Batch::proposer(input), Some(batch.member))).is_some(),
        round_trip(input, Entry::decode, Entry::encode).is_some(),
        round_trip(input, Vote::decode, Vote::encode).is_some(),
        round_trip(input, AppliedState::decode, AppliedState::encode).is_some(),
        round_trip(input, Session::decode, Session::encode).is_some(),
        Incoming::new(Arc::new(MemoryMetastore::new())).take(input).is_ok(),
    ];
    accepted.contains(&true)
}
