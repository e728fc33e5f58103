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
pub(crate) mod tunnel;

pub(crate) use client::Lane;
pub use client::{CallError, PeerClient};
pub use connect::Timing;
pub use convert::{
    MAX_BATCH, MAX_CHUNK, MAX_ENTRIES, MAX_INCARNATIONS, MAX_INODES, MAX_QUIESCENT_ZONES, PROTOCOL_VERSION,
};
pub use join::JoinClient;
pub use peer::{
    Admission, Alive, Append, AppendReply, BlobRange, BoxStream, Caller, JoinRequest, Joined, NamedChange, Peer,
    PeerAuthorizer, PeerHealth, Proposal, Query, QueryAnswer, Resolved, RpcError, RpcFuture, SnapshotHead,
    TransferLeader, VoteReply, VoteRequest, WatchEvent, ZoneAddress,
};
pub use peer::{ContentCheck, Padded};
pub use refusals::{Reason, Refusals};
pub use server::{Limits, ServedZones, Server, ServerParts};
