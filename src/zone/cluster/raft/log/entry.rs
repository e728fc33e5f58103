//! Raft log entries, votes and memberships, and their encoding.
//!
//! These types are independent of openraft's, so that the disk and wire formats survive any upgrade of that library.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use nexus_kernel::{Error, Result};
use serde::{Deserialize, Serialize};

/// Version of the encoding that this build writes, and the newest that it reads.
const ENTRY_VERSION: u8 = 1;

/// Identifies a node within one zone. It is chosen at random when the node joins and is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A member's details, as stored in the membership.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    /// A human-readable name, unique in the zone.
    pub name: String,
    /// Its `host:port` addresses, one per network, best first.
    pub addresses: Vec<String>,
    /// The writer id in the ids of the blobs that this member creates. It tells whose content a blob is.
    pub writer: u32,
    /// Whether it is a witness, which votes and stores the log but keeps no files.
    pub witness: bool,
}

/// The position of an entry in a zone's log (Raft's log id).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Position {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The log index, starting at 0.
    pub index: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.index)
    }
}

/// A member's vote in a term.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Vote {
    /// The term.
    pub term: u64,
    /// The member voted for.
    pub candidate: MemberId,
    /// Whether a quorum has granted the vote.
    pub committed: bool,
}

/// The members of a group, and which of them vote.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Membership {
    /// One set of voters, or two during a membership change (joint consensus), when each must reach a quorum.
    pub voters: Vec<BTreeSet<MemberId>>,
    /// All members, including learners.
    pub members: BTreeMap<MemberId, Member>,
}

impl Membership {
    /// A member's name, with its id if another has the same name, as two daemons on one host do.
    pub fn distinct_name(&self, id: MemberId) -> String {
        let Some(Member { name, .. }) = self.members.get(&id) else { return id.to_string() };
        let is_ambiguous = self.members.iter().any(|(other, member)| *other != id && member.name == *name);
        if is_ambiguous { format!("{name} ({id})") } else { name.clone() }
    }

    /// The voters that are not witnesses.
    pub(crate) fn data_voters(&self) -> impl Iterator<Item = MemberId> {
        let has_data = |id: &&MemberId| self.members.get(id).is_some_and(|member| !member.witness);
        let all: BTreeSet<MemberId> = self.voters.iter().flatten().filter(has_data).copied().collect();
        all.into_iter()
    }

    /// Any voter other than `me` that is not a witness.
    pub fn other_data_voter(&self, me: MemberId) -> Option<MemberId> {
        self.data_voters().find(|id| *id != me)
    }

    /// Whether any member is a witness.
    pub(crate) fn has_witness(&self) -> bool {
        self.members.values().any(|member| member.witness)
    }
}

/// The content of an entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Payload {
    /// The no-op entry with which a leader starts its term.
    Blank,
    /// An encoded [`Batch`](crate::cluster::raft::Batch).
    Proposals(Bytes),
    /// A new membership, in effect from this entry on.
    Membership(Membership),
}

/// An entry of a zone's log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The entry's term and index.
    pub position: Position,
    /// The entry's content.
    pub payload: Payload,
}

impl Entry {
    /// Encodes the entry for the disk or the network.
    pub fn encode(&self) -> Result<Vec<u8>> {
        encode("entry", self)
    }

    /// Decodes an entry from the disk or the network.
    pub fn decode(bytes: &[u8]) -> Result<Entry> {
        decode("entry", bytes)
    }
}

impl Vote {
    /// Encodes the vote.
    pub fn encode(&self) -> Result<Vec<u8>> {
        encode("vote", self)
    }

    /// Decodes a vote.
    pub fn decode(bytes: &[u8]) -> Result<Vote> {
        decode("vote", bytes)
    }
}

/// Encodes `value` as a version byte followed by postcard.
pub(crate) fn encode<T: Serialize>(what: &str, value: &T) -> Result<Vec<u8>> {
    let mut out = Vec::with_capacity(128);
    out.push(ENTRY_VERSION);
    postcard::to_extend(value, &mut out).map_err(|error| Error::Io(format!("cannot encode a {what}: {error}")))?;
    Ok(out)
}

/// Decodes the output of [`encode`]. Rejects other versions and trailing bytes.
pub(crate) fn decode<'a, T: Deserialize<'a>>(what: &str, bytes: &'a [u8]) -> Result<T> {
    match bytes.split_first() {
        Some((&ENTRY_VERSION, rest)) => match postcard::take_from_bytes(rest) {
            Ok((value, [])) => Ok(value),
            Ok((_, more)) => Err(Error::Corrupt(format!("{what}: {} trailing bytes", more.len()))),
            Err(error) => Err(Error::Corrupt(format!("{what}: {error}"))),
        },
        Some((version, _)) => Err(Error::UnknownVersion(format!(
            "{what} has unknown version {version}; this build supports version {ENTRY_VERSION}"
        ))),
        None => Err(Error::Corrupt(format!("{what}: empty"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_and_invalid_bytes_are_rejected() {
        let member =
            Member { name: "alice".into(), addresses: vec!["10.0.0.1:7420".into()], writer: 7, witness: false };
        let membership = Membership {
            voters: vec![BTreeSet::from([MemberId(7)])],
            members: BTreeMap::from([(MemberId(7), member)]),
        };
        let payloads =
            [Payload::Blank, Payload::Proposals(Bytes::from_static(b"abc")), Payload::Membership(membership)];
        for (index, payload) in (3u64..).zip(payloads) {
            let entry = Entry { position: Position { term: 2, index }, payload };
            let bytes = entry.encode().unwrap();
            assert_eq!(Entry::decode(&bytes), Ok(entry));
            for cut in 0..bytes.len() {
                assert!(Entry::decode(&bytes[..cut]).is_err(), "cut to {cut} bytes");
            }
            assert!(Entry::decode(&[bytes.as_slice(), &[0]].concat()).is_err());
            assert!(matches!(
                Entry::decode(&[&[ENTRY_VERSION + 1], &bytes[1..]].concat()),
                Err(Error::UnknownVersion(_))
            ));
        }
    }
}
