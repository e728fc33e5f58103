//! The RPC layer: gRPC over TLS, mutually authenticated with each zone's own CA.
//!
//! It transports, authenticates and validates messages. An implementation of `Peer` gives them their meaning.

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

pub(crate) use client::{CallError, Lane, PeerClient};
pub(crate) use connect::Timing;
#[cfg(test)]
use convert::{MAX_BATCH, MAX_CHUNK, MAX_ENTRIES};
pub(crate) use convert::{MAX_INCARNATIONS, MAX_QUIESCENT_ZONES};
pub(crate) use join::JoinClient;
pub(crate) use peer::{
    Admission, Alive, Append, AppendReply, BoxStream, Caller, ContentCheck, JoinRequest, Joined, NamedChange, Padded,
    Peer, PeerAuthorizer, Proposal, Query, QueryAnswer, RpcError, RpcFuture, SnapshotHead, TransferLeader, VoteReply,
    VoteRequest, WatchEvent, ZoneAddress,
};
pub use peer::{BlobRange, PeerHealth};
#[cfg(test)]
pub(crate) use refusals::Reason;
pub(crate) use server::{Limits, ServedZones, Server, ServerParts};
