//! The RPC layer: gRPC over TLS, mutually authenticated with each zone's own CA.
//!
//! It transports, authenticates and validates messages. An implementation of [`Peer`] gives them their meaning.

mod client;
mod connect;
mod convert;
mod convert_watch;
mod cork;
mod idle_timeout;
mod join;
pub(crate) mod links;
mod peer;
mod refusals;
mod server;
mod service;
#[cfg(test)]
mod tests;

pub use client::{CallError, PeerClient};
pub use connect::Timing;
pub use convert::{MAX_BATCH, MAX_CHUNK, MAX_ENTRIES, MAX_INODES, MAX_OPENINGS, MAX_RESTING, PROTOCOL_VERSION};
pub use join::JoinClient;
pub use peer::{
    Admission, Alive, Answer, Append, AppendReply, BlobRange, BoxStream, Caller, Guard, JoinRequest, Joined,
    NamedChange, Peer, PeerHealth, Proposal, Query, QueryAnswer, Refusal, Resolved, SnapshotHead, TransferLeader,
    VoteReply, VoteRequest, WatchEvent, ZoneAddress,
};
pub use refusals::{Reason, Refusals};
pub use server::{Limits, Server, ServerParts, Zones};
