//! The [`Consensus`] trait: everything that a zone needs from a Raft implementation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use nexus_kernel::{Metastore, Result};

use super::log::entry::{Member, MemberId, Membership, Position, Vote};
use super::log::unapplied::UnappliedEntries;
use super::messages::{Append, AppendReply, Refusal, TransferLeader, VoteReply, VoteRequest};
use super::quiescence::{ProcessId, QuiesceOffer, Quiescence};
use super::state::replica::AppliedState;

/// A member's Raft role.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Role {
    /// The leader.
    Leader,
    /// A voter that follows a leader.
    Follower,
    /// A voter that is running an election.
    Candidate,
    /// Replicates the log but does not vote.
    #[default]
    Learner,
    /// The group has failed or was shut down on this member.
    Stopped,
}

/// The state of a group, as seen by one member.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupStatus {
    /// This member's role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader, if this member knows one.
    pub leader: Option<MemberId>,
    /// Index of the last entry in this member's log.
    pub last: Option<u64>,
    /// The last entry that this member knows to be committed.
    pub committed: Option<Position>,
    /// The last entry applied on this member.
    pub applied: Option<Position>,
    /// The last entry purged from this member's log by log compaction.
    pub purged: Option<Position>,
    /// The current membership.
    pub membership: Membership,
    /// Each member's match index. Only the leader knows these.
    pub matched: Vec<(MemberId, Option<Position>)>,
    /// On the leader, the time since a quorum last responded. On other members, the time since the leader was last
    /// heard.
    pub quorum_silent: Option<Duration>,
    /// Whether the group is quiescent on this member: it is idle, and its timers are stopped.
    pub resting: bool,
}

/// One member's handle on a zone's Raft group.
pub trait Consensus: Send + Sync {
    /// Bootstraps a new group whose only member is this one.
    fn found(&self, member: Member) -> BoxFuture<'static, Result<()>>;

    /// Appends an encoded batch to the log. Resolves once the entry is committed and applied on this member. Leader
    /// only.
    fn propose(&self, batch: Bytes) -> BoxFuture<'static, std::result::Result<Position, Refusal>>;

    /// Reports that the leader has committed the entry at `at`, so that this member can apply its log up to there
    /// without waiting for the next AppendEntries.
    fn committed(&self, at: Position) -> BoxFuture<'static, ()>;

    /// Raft's ReadIndex. Returns one past the last index that a reader must have applied to see everything acknowledged
    /// before this call. Leader only.
    fn read_index(&self) -> BoxFuture<'static, std::result::Result<u64, Refusal>>;

    /// Performs [`Consensus::read_index`] and also grants `member` a read lease. The flag says whether the
    /// lease was granted. While it lasts, the leader commits no entry that `member` lacks.
    fn read_lease(&self, member: MemberId) -> BoxFuture<'static, std::result::Result<(u64, bool), Refusal>>;

    /// Whether a quorum has acknowledged a request that this member sent as its leader at or after `time`.
    fn has_led_since(&self, time: tokio::time::Instant) -> bool {
        let _ = time;
        false
    }

    /// The entries that this member has appended but not yet applied.
    fn tail(&self) -> &Arc<UnappliedEntries>;

    /// The state of the group, as seen by this member.
    fn status(&self) -> GroupStatus;

    /// Waits up to `at_most` for a leader other than `than`, and returns it.
    fn other_leader(&self, than: Option<MemberId>, at_most: Duration) -> BoxFuture<'static, Option<MemberId>>;

    /// Adds a member as a learner and promotes it once it has caught up, or updates an existing member's details.
    /// Leader only.
    ///
    /// Returns whether the member is a voter. If it does not catch up within about a second, it stays a learner and the
    /// caller must call again.
    fn add(&self, id: MemberId, member: Member) -> BoxFuture<'static, Result<bool>>;

    /// Removes a member. Leader only.
    fn remove(&self, id: MemberId) -> BoxFuture<'static, Result<()>>;

    /// Transfers leadership to another member. Leader only.
    fn transfer(&self, to: MemberId) -> BoxFuture<'static, Result<()>>;

    /// Takes a Raft snapshot and purges the log up to the latest one, even if lagging members still need those entries.
    fn compact(&self) -> BoxFuture<'static, ()>;

    /// Takes a Raft snapshot and purges the log up to `index`, but not past the latest snapshot.
    fn compact_to(&self, index: u64) -> BoxFuture<'static, ()>;

    /// Handles a RequestVote or PreVote request.
    fn on_vote(&self, request: VoteRequest) -> BoxFuture<'static, Result<VoteReply>>;

    /// Handles a request to take over leadership. Returns `Ok(false)` if this member cannot.
    fn on_transfer_leader(&self, request: TransferLeader) -> BoxFuture<'static, Result<bool>>;

    /// Handles a stream of AppendEntries requests. Replies are in request order.
    fn on_replicate(&self, appends: BoxStream<'static, Append>) -> BoxStream<'static, Result<AppendReply>>;

    /// Installs a fully received Raft snapshot, unless the log already has its entries. Then returns this member's vote.
    fn on_snapshot(
        &self,
        vote: Vote,
        mark: AppliedState,
        staged: Arc<dyn Metastore>,
    ) -> BoxFuture<'static, Result<Vote>>;

    /// The group's quiescence state.
    fn rest(&self) -> &Arc<Quiescence>;

    /// Returns the leader's vote and last entry if the group may become quiescent: every member has every entry, and
    /// the leader has applied them all.
    fn may_rest(&self) -> Option<(Vote, Position)>;

    /// Handles the leader's offer to become quiescent. Returns whether this member accepts.
    fn on_rest(&self, offer: &QuiesceOffer) -> bool;

    /// Returns [`Quiescence::heartbeat_targets`], provided that this member is still the leader.
    fn vouches(&self) -> Option<(Vote, Vec<(MemberId, ProcessId)>)>;

    /// Stops this member's participation in the group.
    fn shut_down(&self) -> BoxFuture<'static, ()>;
}
