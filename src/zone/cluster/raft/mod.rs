//! Replicated zones: what a group of members agrees on, and in which order. Nothing outside
//! the folder `engine` names the consensus library.

mod behind;
mod consensus;
mod copies;
mod delegation;
mod desk;
mod engine;
mod entry;
mod flusher;
mod group_log;
mod intake;
mod listener;
mod messages;
mod outage;
mod patience;
mod pause;
mod pending;
mod pledges;
mod proposal;
mod proposer;
mod questions;
mod replica;
mod rest;
mod room;
mod snapshot;
mod succession;
mod tail;
mod vantage;
mod versions;
mod witness;
mod zone;

pub use consensus::{Consensus, GroupStatus, Role};
pub use copies::{Copies, Copying, NoCopies, Span};
pub use delegation::{holder_key, recall_key};
pub use engine::{Group, GroupConfig, LogStore};
pub use entry::{Entry, Member, MemberId, Membership, Payload, Position, Vote};
pub use flusher::{Flushed, Flusher};
pub use group_log::{GroupLog, GroupState};
pub use listener::{Change, Deaf, Listener};
pub use messages::{Append, AppendReply, Link, Links, Refusal, TransferLeader, VoteReply, VoteRequest};
pub use patience::Patience;
pub use pause::{LEASE as PAUSE_LEASE, Pause};
pub use proposal::{Batch, Session};
pub use replica::{Mark, Metastores, Replica, ReplicaConfig};
pub use rest::{ProcessId, Rest, RestConfig, RestOffer, Timers};
pub use room::Room;
pub use snapshot::{Incoming, Outgoing};
pub use succession::Succession;
pub use tail::Tail;
pub use versions::{BEFORE_ANNOUNCEMENTS, announced, version_key};
pub use witness::{EVERYWHERE_KEY, WITNESS_VERSION};
pub use zone::{RaftParts, RaftZone, RaftZoneConfig};

#[cfg(test)]
mod fuzz_tests;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
