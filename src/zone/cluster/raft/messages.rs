//! The Raft messages that members exchange, and the [`Link`] trait that carries them.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use nexus_kernel::Result;
use nexus_kernel::ports::metastore::MetaSnapshot;

use super::log::entry::{Entry, Member, MemberId, Position, Vote};
use super::state::replica::AppliedState;

/// A RequestVote or PreVote request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VoteRequest {
    /// The vote requested.
    pub vote: Vote,
    /// The candidate's last entry.
    pub last: Option<Position>,
    /// Whether this is a PreVote, which only asks whether the vote would be granted and changes no state.
    pub pre: bool,
    /// Whether the election is part of a leadership transfer.
    pub transfer: bool,
}

/// The reply to a [`VoteRequest`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VoteReply {
    /// The member's current vote.
    pub vote: Vote,
    /// Whether the vote was granted.
    pub granted: bool,
    /// The member's last entry.
    pub last: Option<Position>,
}

/// A request that a member take over leadership (Raft's TimeoutNow).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TransferLeader {
    /// The leader's vote.
    pub from: Vote,
    /// The intended new leader.
    pub to: MemberId,
    /// The last entry that the new leader must have before it starts the election.
    pub last: Option<Position>,
}

/// An AppendEntries request. Without entries it is a heartbeat.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Append {
    /// The leader's vote.
    pub vote: Vote,
    /// The entry that precedes `entries`; `None` at the start of the log.
    pub previous: Option<Position>,
    /// The leader's commit position.
    pub committed: Option<Position>,
    /// Entries with consecutive indexes after `previous` and non-decreasing terms.
    pub entries: Vec<Entry>,
}

/// The reply to an [`Append`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendReply {
    /// The member's log matches the leader's up to this position, durably.
    Matched(Option<Position>),
    /// The member lacks this entry, the request's `previous`.
    Conflict(Position),
    /// The member has a higher vote, so the sender is no longer the leader.
    HigherVote(Vote),
}

/// Why a leader-only request failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The recipient is not the leader. Holds the leader, if one is known.
    NotLeader(Option<MemberId>),
    /// The outcome is unknown. Retry with the same sequence numbers.
    Unclear(String),
}

/// The transport to one member of a zone.
pub trait Link: Send + Sync {
    /// Whether the member's process has exited, which means that its machine refuses the connection. Returns `false` if
    /// the machine does not respond at all.
    fn is_gone(&self) -> BoxFuture<'static, bool>;

    /// Whether the member's machine accepts a new connection at once. Returns `false` if the transport cannot tell.
    fn is_listening(&self) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Sends a RequestVote or PreVote request.
    fn vote(&self, request: VoteRequest) -> BoxFuture<'static, Result<VoteReply>>;

    /// Asks the member to take over leadership. Returns `Ok(false)` if it cannot.
    fn transfer_leader(&self, request: TransferLeader) -> BoxFuture<'static, Result<bool>>;

    /// Opens a stream of AppendEntries requests. Replies are in request order.
    fn replicate(
        &self,
        appends: BoxStream<'static, Append>,
    ) -> BoxFuture<'static, Result<BoxStream<'static, Result<AppendReply>>>>;

    /// Sends a Raft snapshot, and returns the member's vote once it is installed.
    fn snapshot(
        &self,
        vote: Vote,
        mark: AppliedState,
        state: Arc<dyn MetaSnapshot>,
    ) -> BoxFuture<'static, Result<Vote>>;

    /// Forwards an encoded batch to the leader. Returns the entry's position once it is committed.
    fn propose(&self, batch: Bytes) -> BoxFuture<'static, std::result::Result<Position, Refusal>>;

    /// Sends a ReadIndex request to the leader. Returns one past the last index that a reader must have applied.
    fn read_index(&self) -> BoxFuture<'static, std::result::Result<u64, Refusal>>;

    /// Sends a ReadIndex request that also asks for a read lease. The flag says whether the lease was
    /// granted. While it lasts, the leader commits no entry that the caller lacks.
    fn read_lease(&self) -> BoxFuture<'static, std::result::Result<(u64, bool), Refusal>>;
}

/// Creates a [`Link`] to any member of a zone.
pub trait Links: Send + Sync {
    /// Returns the link to a member. Does not connect.
    fn link(&self, id: MemberId, member: &Member) -> Arc<dyn Link>;
}
