//! The interface between the RPC layer and the node, in plain Rust types.
//!
//! Every request has been authenticated and validated by the time a [`Peer`] sees it.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use nexus_kernel::{BlobId, Ino};

use crate::cluster::pki::identity::{Fingerprint, MembershipProofs, ZoneId};
use crate::cluster::pki::invite::{Invite, Token};
pub(crate) use crate::cluster::raft::{Append, TransferLeader, VoteReply, VoteRequest};
use crate::cluster::raft::{Member, MemberId, Position, ProcessId, QuiesceOffer, Vote};
use crate::cluster::replication::serving::Gaps;
use crate::cluster::replication::{Part, Ranges};

/// A boxed, sendable stream.
pub(crate) type BoxStream<T> = Pin<Box<dyn Stream<Item = T> + Send>>;

/// The future returned by an RPC handler. It is dropped at any await point if the caller cancels.
pub(crate) type RpcFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, RpcError>> + Send + 'a>>;

/// An error returned by an RPC handler.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum RpcError {
    /// The request must go to the leader. Only the leader-only calls (propose, read index, renew locks, join, invite)
    /// transmit this variant; the others turn it into `Unavailable`.
    #[error("this member is not the zone's leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<MemberId>,
        /// The leader's addresses, in order of preference.
        addresses: Vec<String>,
    },
    /// A temporary failure. A retry may succeed.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The caller is not permitted to do this. A retry does not help.
    #[error("denied: {0}")]
    Denied(String),
    /// The requested item does not exist.
    #[error("not found: {0}")]
    NotFound(String),
    /// The request is malformed or has an unsupported version.
    #[error("invalid: {0}")]
    Invalid(String),
}

/// The authenticated sender of a request, as identified by its certificate.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Caller {
    /// The zone of the connection and the request.
    pub zone: ZoneId,
    /// The caller's member id.
    pub member: MemberId,
    /// SHA-256 of its certificate.
    pub certificate: Fingerprint,
    /// SHA-256 of the public key in it.
    pub key: Fingerprint,
    /// The membership proofs in its certificate.
    pub proofs: MembershipProofs,
}

/// The reply to one [`Append`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AppendReply {
    /// All entries are in the log.
    Success,
    /// The log matches only up to this position, or not at all if `None`.
    Partial(Option<Position>),
    /// `previous` is not in the log.
    Conflict,
    /// The member has a higher vote than the sender.
    HigherVote(Vote),
}

/// The metadata sent ahead of a Raft snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotHead {
    /// The leader's vote.
    pub vote: Vote,
    /// An id that is unique in the zone: 1 to 255 bytes without control characters.
    pub id: String,
    /// The last log entry that the Raft snapshot includes, if any.
    pub last: Option<Position>,
    /// The encoded membership at that entry, at most 1 MiB.
    pub membership: Bytes,
    /// The size of the data that follows.
    pub total_bytes: u64,
}

/// An encoded proposal. A whole batch is limited to 15 MiB.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Proposal {
    /// The encoded commands.
    pub bytes: Bytes,
    /// How long the proposer will wait. Sent in whole milliseconds, up to `u32::MAX`.
    pub deadline: Duration,
}

/// A byte range of a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlobRange {
    /// The blob.
    pub blob: BlobId,
    /// The offset of the first byte.
    pub offset: u64,
    /// The length. `offset + len` does not overflow.
    pub len: u64,
    /// Serve the range only from local disk, without reading the object store.
    pub at_hand: bool,
}

/// Consecutive bytes of a blob, some of which may only be padding.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Padded {
    /// The bytes.
    pub bytes: Bytes,
    /// The ranges of the blob for which the sender has put zeros. They must never be taken for content.
    pub gaps: Ranges,
}

impl From<Bytes> for Padded {
    fn from(bytes: Bytes) -> Padded {
        Padded { bytes, gaps: Ranges::default() }
    }
}

/// A node's request to become a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct JoinRequest {
    /// The token from its invitation.
    pub token: Token,
    /// A PKCS#10 request, DER. This is the only field that is still unvalidated;
    /// [`ZoneCa::sign`](crate::cluster::pki::ZoneCa::sign) checks it.
    pub csr: Bytes,
    /// The node's entry for the membership.
    pub member: Member,
    /// The newest command version that the node supports.
    pub commands: u8,
}

/// The reply to a successful join.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Joined {
    /// The new member's certificate, DER.
    pub certificate: Bytes,
    /// The CA's certificate, DER.
    pub ca: Bytes,
    /// The zone's id.
    pub zone: ZoneId,
    /// The zone's name.
    pub zone_name: String,
    /// The encoded membership, at most 1 MiB.
    pub membership: Bytes,
    /// The new member's id.
    pub member: MemberId,
}

/// A metadata query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Query {
    /// An inode's attributes.
    Inode(Ino),
    /// The inode and attributes for a name in a directory.
    Lookup(Ino, Vec<u8>),
    /// The entries of a directory after a position, up to a limit.
    ReadDir(Ino, u64, usize),
    /// The extents of a file that end after an offset, up to a limit.
    Extents(Ino, u64, usize),
}

/// The result of a [`Query`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct QueryAnswer {
    /// The result reflects all log entries before this index.
    pub index: u64,
    /// The encoded records. `zone_api.proto` describes them for each query.
    pub records: Vec<Bytes>,
}

/// A directory entry that was added or removed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedChange {
    /// The directory.
    pub parent: Ino,
    /// The entry's name.
    pub name: Bytes,
    /// The entry's inode, if known.
    pub inode: Option<Ino>,
    /// Whether the entry was removed.
    pub removed: bool,
}

/// The changes made by one log entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WatchEvent {
    /// The index at which to resume watching.
    pub next: u64,
    /// Inodes that changed.
    pub inodes: Vec<Ino>,
    /// Directory entries that were added or removed.
    pub names: Vec<NamedChange>,
    /// Whether changes before `next` were missed.
    pub fell_behind: bool,
}

/// How to reach and authenticate a zone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ZoneAddress {
    /// The zone's id.
    pub zone: ZoneId,
    /// At most [`MAX_ADDRESSES`](crate::cluster::pki::MAX_ADDRESSES) member addresses, in order of preference.
    pub addresses: Vec<String>,
    /// The fingerprint of the zone's CA.
    pub ca: Fingerprint,
}

/// A coalesced heartbeat, which covers all the quiescent zones that one process leads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Alive {
    /// The sending process.
    pub process: ProcessId,
    /// At most [`MAX_QUIESCENT_ZONES`](super::MAX_QUIESCENT_ZONES) zones, each with the sender's term as leader.
    pub zones: Vec<(ZoneId, u64)>,
}

/// A member's own report of its health.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PeerHealth {
    /// Number of log entries that it has applied.
    pub applied: u64,
    /// Whether its disk has no space for log entries or copies.
    pub disk_full: bool,
    /// Whether its replication has stopped after an error.
    pub stopped: bool,
    /// Bytes that it wrote and that have fewer copies than the zone requires.
    pub under_replicated_bytes: u64,
    /// Changes when it restarts, and when it finds or repairs damage in its content.
    pub inventory_version: u64,
    /// Bytes of the zone of which its last census found no copy on any member.
    pub lost_bytes: u64,
    /// Bytes that it has, but does not serve until its operator allows it.
    pub withheld_bytes: u64,
    /// Whether it takes no more copies of existing content, to leave room for new writes.
    pub refuses_copies: bool,
    /// Whether it is back from offline work, but has not merged that yet.
    pub is_merging: bool,
    /// Whether it has no room for a log entry that it has received.
    pub is_stalled: bool,
    /// The number of log entries in the last state that it has hashed for a comparison, or 0.
    pub digest_index: u64,
    /// That state's digest.
    pub digest: u64,
    /// Whether its own requests to the node that asked get no response.
    pub cannot_reach_caller: bool,
    /// The leader that it hears from. A leader names itself only while it hears from a quorum.
    pub leader: Option<MemberId>,
}

/// The authorisation status of a certificate signed by a zone's CA.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Admission {
    /// The holder is a member, or is accepted as one.
    Member,
    /// The holder is a member, but ran a release older than 0.5.0 when the zone last heard from it.
    IfUpgraded,
    /// The holder was removed, or is not a member with this certificate.
    Revoked,
    /// This node does not know the holder. It may have been down when the holder joined, or may not have the zone open.
    Unknown,
}

/// Decides whether a certificate belongs to a current member.
///
/// It is called for every request and every stream message, so it must be fast: a table lookup, without disk or network
/// I/O.
pub(crate) trait PeerAuthorizer: Send + Sync + 'static {
    /// Returns the caller's current status in its zone.
    fn admission(&self, caller: &Caller) -> Admission;

    /// Returns whether the zone's present members are known to have all of its content. A revoked caller is told, so
    /// that it can delete its copy.
    fn check_content(&self, zone: ZoneId) -> ContentCheck;
}

/// Whether a zone's members have all of its content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ContentCheck {
    /// They do not, or nobody knows.
    Unconfirmed,
    /// They are reading their copies.
    Running,
    /// They do.
    Complete,
}

/// The RPC handlers of a node.
///
/// One implementation serves all the node's zones; each call names its zone. Calls arrive concurrently and unordered,
/// except for the messages of one stream. The returned futures and streams may be dropped at any point.
pub(crate) trait Peer: Send + Sync + 'static {
    /// Handles a Raft vote or pre-vote request.
    fn vote(&self, caller: Caller, request: VoteRequest) -> RpcFuture<'_, VoteReply>;

    /// Handles a leadership transfer to this or another member.
    fn transfer_leader(&self, caller: Caller, request: TransferLeader) -> RpcFuture<'_, ()>;

    /// Handles an AppendEntries stream, with one reply per append, in order. The input ends when the leader closes it
    /// or the connection breaks. An error ends the stream.
    fn replicate(
        &self,
        caller: Caller,
        appends: BoxStream<Append>,
    ) -> RpcFuture<'_, BoxStream<Result<AppendReply, RpcError>>>;

    /// Installs a Raft snapshot and returns this member's current vote.
    ///
    /// The chunks' checksums have been verified. Either they add up to `head.total_bytes`, or the last item is an error
    /// and the snapshot must be discarded.
    fn install_snapshot(
        &self,
        caller: Caller,
        head: SnapshotHead,
        chunks: BoxStream<Result<Bytes, String>>,
    ) -> RpcFuture<'_, Vote>;

    /// Returns those of `inodes` (at most 65,536) that are open on this node. With `as_of`, returns those that programs
    /// use in any way once all entries before that index are applied.
    fn held(&self, caller: Caller, inodes: Vec<Ino>, as_of: Option<u64>) -> RpcFuture<'_, Vec<Ino>>;

    /// Stores copies of the caller's content, and makes everything stored so far for the blobs in `durable` durable.
    fn keep_content(&self, caller: Caller, parts: Vec<Part>, durable: Vec<BlobId>) -> RpcFuture<'_, ()>;

    /// Returns the ranges that this node durably holds of each of `blobs` (at most 4,096).
    fn kept_content(&self, caller: Caller, blobs: Vec<BlobId>) -> RpcFuture<'_, Vec<Ranges>>;

    /// This member's health in the caller's zone.
    fn health(&self, caller: Caller) -> RpcFuture<'_, PeerHealth>;

    /// Handles the leader's offer to quiesce the zone. Returns this process's id if the member is idle and has stopped
    /// expecting heartbeats.
    fn rest(&self, caller: Caller, offer: QuiesceOffer) -> RpcFuture<'_, Option<ProcessId>>;

    /// Checks the caller's incarnation history, and returns whether it contains the latest id that this node knows for
    /// the caller.
    ///
    /// `openings` has at most [`MAX_INCARNATIONS`](super::MAX_INCARNATIONS) ids, oldest first. `addresses` are the
    /// caller's current addresses, or empty.
    fn greet(&self, caller: Caller, openings: Vec<u64>, addresses: Vec<String>) -> RpcFuture<'_, bool>;

    /// Handles a coalesced heartbeat, and returns the zones in it that are not quiescent here.
    ///
    /// The caller is authenticated for one zone only. For each listed zone, the implementation must check that the
    /// process is that zone's leader.
    fn alive(&self, caller: Caller, alive: Alive) -> RpcFuture<'_, Vec<ZoneId>>;

    /// Appends a batch to the Raft log as one entry, and returns its position.
    fn propose(&self, caller: Caller, proposals: Vec<Proposal>) -> RpcFuture<'_, Position>;

    /// Returns a Raft read index. A read made after applying it sees every change acknowledged before the call.
    fn read_index(&self, caller: Caller) -> RpcFuture<'_, u64>;

    /// Returns a read index, and whether the caller is granted a read lease. During the lease the leader commits
    /// nothing without the caller.
    fn read_lease(&self, caller: Caller) -> RpcFuture<'_, (u64, bool)>;

    /// Renews the caller's lock session. Fails with `Denied` if the session has ended.
    fn renew_locks(&self, caller: Caller, session: u64) -> RpcFuture<'_, ()>;

    /// Streams a range of a blob in pieces of any size. The stream is shorter if the blob ends early. `gaps` says what
    /// happens to the parts that this node cannot serve.
    fn fetch_blob(
        &self,
        caller: Caller,
        range: BlobRange,
        gaps: Gaps,
    ) -> RpcFuture<'_, BoxStream<Result<Padded, RpcError>>>;

    /// Streams this node's state, as the chunks of a Raft snapshot.
    fn fetch_state(&self, caller: Caller) -> RpcFuture<'_, BoxStream<Result<Bytes, RpcError>>>;

    /// Admits the holder of an invitation token as a member. The caller is unauthenticated.
    fn join(&self, zone: ZoneId, request: JoinRequest) -> RpcFuture<'_, Joined>;

    /// Creates an invitation, valid for `ttl` in whole seconds, to the caller's zone or to its open child zone `child`.
    fn invite(&self, caller: Caller, child: Option<ZoneId>, ttl: Duration) -> RpcFuture<'_, Invite>;

    /// Runs a linearizable metadata query that also sees all entries before the index `at_least`.
    fn query(&self, caller: Caller, at_least: u64, query: Query) -> RpcFuture<'_, QueryAnswer>;

    /// Streams the changes from the index `from`, or from now. A slow reader exerts no backpressure: it misses changes
    /// and gets an event that says so.
    fn watch(&self, caller: Caller, from: Option<u64>) -> RpcFuture<'_, BoxStream<Result<WatchEvent, RpcError>>>;

    /// The bytes of replicas that a new member would get. The caller is unauthenticated, so it needs a valid token.
    fn replica_bytes(&self, zone: ZoneId, token: Token) -> RpcFuture<'_, u64>;

    /// Returns how to reach the zone, whatever path is asked for: the caller may be unauthenticated, so the reply must reveal
    /// only what the next step needs.
    fn resolve(&self, zone: ZoneId, components: Vec<Vec<u8>>) -> RpcFuture<'_, ZoneAddress>;
}
