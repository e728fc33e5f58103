//! The RPC client for one member of a zone. It connects on first use and reconnects after a failure.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use nexus_kernel::{BlobId, Clock, Ino};
use nexus_proto as proto;
use nexus_proto::zone_api_service_client::ZoneApiServiceClient;
use nexus_proto::zone_repair_service_client::ZoneRepairServiceClient;
use nexus_proto::zone_transport_service_client::ZoneTransportServiceClient;
use nexus_proto::zone_tunnel_service_client::ZoneTunnelServiceClient;
use tokio::runtime::Handle;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use super::connect::{Connector, Target, Timing, explain};
use super::convert::{Malformed, Step};
use super::peer::{
    Alive, Append, AppendReply, BlobRange, BoxStream, ContentCheck, Padded, PeerHealth, Proposal, RpcError,
    SnapshotHead, TransferLeader, VoteReply, VoteRequest, WatchEvent,
};
#[cfg(test)]
use super::peer::{Query, QueryAnswer};
use super::service::{
    CHECK_COMPLETE, CHECK_RUNNING, CLOCK, CONTENT_CHECK, MAX_LARGE, MAX_SMALL, MERGING, REFUSES_COPIES, STALLED, split,
    unix_ms,
};
use super::{convert, convert_watch};
use crate::cluster::pki::identity::ZoneId;
use crate::cluster::pki::invite::Invite;
use crate::cluster::pki::{NodeIdentity, PkiError, tls};
use crate::cluster::raft::{MemberId, Position, ProcessId, QuiesceOffer, Vote};
use crate::cluster::replication::{Part, Ranges};

/// Why an RPC failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The peer returned an error.
    #[error(transparent)]
    Refused(#[from] RpcError),
    /// The connection failed or broke, so the outcome of the call is unknown. During its reconnect backoff a client
    /// returns this error immediately.
    #[error("cannot reach the peer: {0}")]
    Unreachable(String),
    /// The call timed out, so its outcome is unknown.
    #[error("timed out waiting for the peer")]
    TimedOut,
    /// The reply is malformed, or the request cannot be encoded.
    #[error("{0}")]
    Protocol(String),
}

impl From<Malformed> for CallError {
    fn from(error: Malformed) -> Self {
        CallError::Protocol(error.0)
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        use std::error::Error;
        let text = status.message().to_owned();
        // Only errors raised on this side have a source.
        if let Some(mut error) = status.source() {
            // The outer errors only name the layers of the HTTP stack.
            while let Some(source) = error.source() {
                error = source;
            }
            return CallError::Unreachable(explain(error));
        }
        match status.code() {
            Code::Unavailable | Code::ResourceExhausted => RpcError::Unavailable(text).into(),
            Code::PermissionDenied | Code::Unauthenticated => RpcError::Denied(text).into(),
            Code::NotFound => RpcError::NotFound(text).into(),
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange | Code::Unimplemented => {
                RpcError::Invalid(text).into()
            }
            Code::DeadlineExceeded => CallError::TimedOut,
            Code::Cancelled | Code::Aborted => CallError::Unreachable(text),
            Code::Ok | Code::Unknown | Code::AlreadyExists | Code::Internal | Code::DataLoss => {
                CallError::Protocol(text)
            }
        }
    }
}

/// Which of a client's two connections a call takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lane {
    /// Votes, log entries, heartbeats, leases and locks.
    Control,
    /// File content and whole states. On one connection, all else would wait behind what of these is buffered.
    Content,
}

/// A connection that is made on first use.
#[derive(Clone)]
struct Connection {
    target: Arc<Target>,
    channel: Channel,
}

impl Connection {
    fn transport(&self) -> ZoneTransportServiceClient<Channel> {
        let service = ZoneTransportServiceClient::new(self.channel.clone());
        service.max_decoding_message_size(MAX_SMALL).max_encoding_message_size(MAX_LARGE)
    }

    fn api(&self) -> ZoneApiServiceClient<Channel> {
        let service = ZoneApiServiceClient::new(self.channel.clone());
        service.max_decoding_message_size(MAX_SMALL).max_encoding_message_size(MAX_LARGE)
    }
}

/// The connections to one member of one zone, shared by all clones.
///
/// Up to 256 calls run concurrently on each. Each call has its own timeout, after which both sides cancel it.
#[derive(Clone)]
pub(crate) struct PeerClient {
    zone: ZoneId,
    member: MemberId,
    clock: Arc<dyn Clock>,
    control: Connection,
    /// Most zones of a node never need it.
    content: Arc<OnceLock<Connection>>,
    runtime: Handle,
    timing: Timing,
    clock_offset_ms: Arc<parking_lot::Mutex<Option<i64>>>,
}

impl PeerClient {
    /// Creates a client for `member`, whose `HOST:PORT` addresses are tried in order. It connects on the first call, on
    /// the runtime of `handle`. Fails if `identity` cannot be used for TLS.
    pub(crate) fn new(
        identity: &NodeIdentity,
        (member, addresses): (MemberId, Vec<String>),
        clock: Arc<dyn Clock>,
        handle: &Handle,
        timing: Timing,
    ) -> Result<PeerClient, PkiError> {
        let zone = identity.certificate().zone;
        let config = tls::client(identity, &clock).map_err(|error| PkiError::Certificate(error.to_string()))?;
        let target = Arc::new(Target::new(zone.member_dns_name(member), addresses, config));
        let channel = Connector::new(Arc::clone(&target), timing).channel(handle);
        Ok(PeerClient {
            zone,
            member,
            clock,
            control: Connection { target, channel },
            content: Arc::default(),
            runtime: handle.clone(),
            timing,
            clock_offset_ms: Arc::default(),
        })
    }

    fn content(&self) -> &Connection {
        self.content.get_or_init(|| {
            let target = Arc::new(self.control.target.twin());
            Connection { channel: Connector::new(target.clone(), self.timing).channel(&self.runtime), target }
        })
    }

    pub(super) fn target(&self) -> &Target {
        &self.control.target
    }

    pub(super) fn tunnel_service(&self) -> ZoneTunnelServiceClient<Channel> {
        ZoneTunnelServiceClient::new(self.control.channel.clone()).max_decoding_message_size(MAX_SMALL)
    }

    /// How far the member's clock was ahead of this node's in its last health report.
    pub(crate) fn clock_offset_ms(&self) -> Option<i64> {
        *self.clock_offset_ms.lock()
    }

    /// Returns the id of the member that this client calls.
    pub(crate) fn member(&self) -> MemberId {
        self.member
    }

    /// Returns whether all the member's addresses refuse connections, which shows that its process is gone.
    pub(super) async fn is_gone(&self) -> bool {
        self.target().is_gone().await
    }

    /// Returns whether the member accepts a new connection at once, at one of its addresses or through a tunnel.
    pub(crate) async fn is_listening(&self) -> bool {
        self.target().is_listening().await
    }

    /// Lets the next call connect immediately, despite recent failures. For callers that have no other peer to try.
    pub(crate) fn reset_backoff(&self) {
        self.target().reset_backoff();
        if let Some(content) = self.content.get() {
            content.target.reset_backoff();
        }
    }

    /// Sets the addresses for future connections.
    pub(super) fn set_addresses(&self, addresses: Vec<String>) {
        self.target().set_addresses(addresses);
    }

    /// Sets the identity for future connections. Fails if it belongs to another zone or cannot be used for TLS.
    pub(super) fn set_identity(&self, identity: &NodeIdentity) -> Result<(), PkiError> {
        if identity.certificate().zone != self.zone {
            return Err(PkiError::Certificate("it belongs to another zone".into()));
        }
        let config = tls::client(identity, &self.clock).map_err(|error| PkiError::Certificate(error.to_string()))?;
        self.target().set_tls(config);
        Ok(())
    }

    /// Sends a Raft vote or pre-vote request.
    pub(super) async fn vote(&self, request: VoteRequest, timeout: Duration) -> Result<VoteReply, CallError> {
        Ok(convert::vote_reply(self.step(Step::Vote(request), timeout).await?)?)
    }

    /// Notifies the member of a leadership transfer.
    pub(super) async fn transfer_leader(&self, request: TransferLeader, timeout: Duration) -> Result<(), CallError> {
        self.step(Step::Transfer(request), timeout).await.map(drop)
    }

    async fn step(&self, step: Step, timeout: Duration) -> Result<proto::StepReply, CallError> {
        with_timeout(timeout, self.control.transport().step_message(convert::to_step(self.zone, step))).await
    }

    /// Opens a pipelined AppendEntries stream, with one reply per append, in order. `timeout` applies only to opening
    /// it.
    ///
    /// When `appends` ends, the replies end after the last outstanding one. Dropping the replies drops `appends`. An
    /// append that cannot be encoded ends the stream with [`CallError::Protocol`].
    pub(super) async fn replicate(
        &self,
        appends: impl Stream<Item = Append> + Send + 'static,
        timeout: Duration,
    ) -> Result<BoxStream<Result<AppendReply, CallError>>, CallError> {
        let zone = self.zone;
        let failure = Arc::new(parking_lot::Mutex::new(None));
        let requests = EncodedAppends { zone, appends: Box::pin(appends), failure: Arc::clone(&failure) };
        let replies = with_timeout(timeout, self.control.transport().replicate_entries(requests)).await?;
        let replies = replies_of(replies, |reply| Ok(convert::append_reply(reply)?));
        let end = stream::once(async move { failure.lock().take() });
        let end = end.filter_map(|failure| std::future::ready(failure.map(|error| Err(error.into()))));
        Ok(Box::pin(replies.chain(end)))
    }

    /// Sends a Raft snapshot of `head.total_bytes` bytes, in pieces of any size. `timeout` covers the whole transfer.
    /// The peer rejects the snapshot if `bytes` ends early.
    pub(super) async fn install_snapshot(
        &self,
        head: SnapshotHead,
        bytes: impl Stream<Item = Bytes> + Send + 'static,
        timeout: Duration,
    ) -> Result<Vote, CallError> {
        use proto::snapshot_part::Part;
        let part = |part| proto::SnapshotPart { part: Some(part) };
        let head = part(Part::Head(convert::to_snapshot_head(self.zone, head)));
        let chunks = bytes.flat_map(|piece| stream::iter(split(piece)));
        let chunks = chunks.map(move |bytes| part(Part::Chunk(convert::to_chunk(bytes))));
        let parts = stream::once(std::future::ready(head)).chain(chunks);
        let reply = with_timeout(timeout, self.content().transport().install_snapshot(parts)).await?;
        Ok(convert::vote(reply.vote)?)
    }

    /// Returns those of `inodes` (at most 65,536) that the member has open. With `as_of`, returns those that its
    /// programs use in any way once it has applied all entries before that index.
    pub(crate) async fn held(
        &self,
        inodes: &[Ino],
        as_of: Option<u64>,
        timeout: Duration,
    ) -> Result<Vec<Ino>, CallError> {
        let (header, inodes) = (convert::to_header(self.zone), convert::to_inodes(inodes));
        let request = proto::HeldRequest { header, inodes, as_of };
        Ok(convert::inodes(with_timeout(timeout, self.control.transport().held(request)).await?.inodes)?)
    }

    /// Stores up to 15 MiB of this node's blobs on the member, and makes everything sent so far for the blobs in
    /// `durable` durable.
    pub(crate) async fn keep_content(
        &self,
        lane: Lane,
        parts: Vec<Part>,
        durable: &[BlobId],
        timeout: Duration,
    ) -> Result<(), CallError> {
        let request = convert::to_content(self.zone, parts, durable)?;
        let connection = if lane == Lane::Content { self.content() } else { &self.control };
        with_timeout(timeout, connection.transport().keep_content(request)).await.map(drop)
    }

    /// Returns the ranges that the member durably holds of each of `blobs` (at most 4,096).
    pub(crate) async fn kept_content(&self, blobs: &[BlobId], timeout: Duration) -> Result<Vec<Ranges>, CallError> {
        let request = proto::KeptContentRequest {
            header: convert::to_header(self.zone),
            blobs: blobs.iter().map(|blob| blob.0).collect(),
            want_health: false,
        };
        let reply = with_timeout(timeout, self.control.transport().kept_content(request)).await?;
        let kept = convert::kept(reply.blobs)?;
        match kept.len() == blobs.len() {
            true => Ok(kept),
            false => Err(CallError::Protocol("the reply lists the wrong number of blobs".into())),
        }
    }

    /// The member's own report of its health.
    pub(crate) async fn health(&self, timeout: Duration) -> Result<PeerHealth, CallError> {
        let header = convert::to_header(self.zone);
        let request = proto::KeptContentRequest { header, blobs: Vec::new(), want_health: true };
        let sent_ms = unix_ms(&*self.clock);
        let reply = tokio::time::timeout(timeout, self.control.transport().kept_content(request)).await;
        let reply = reply.map_err(|_| CallError::TimedOut)??;
        let received_ms = unix_ms(&*self.clock);
        let read_ms = reply.metadata().get(CLOCK).and_then(|text| text.to_str().ok()?.parse::<i64>().ok());
        // The member has read its clock during the call. Only what lies outside it counts, so a delay is no offset.
        *self.clock_offset_ms.lock() = read_ms.map(|ms| ms.saturating_sub(ms.max(sent_ms).min(received_ms)));
        let refuses_copies = reply.metadata().contains_key(REFUSES_COPIES);
        let is_merging = reply.metadata().contains_key(MERGING);
        let is_stalled = reply.metadata().contains_key(STALLED);
        let health = reply.into_inner().health.ok_or_else(empty_reply)?;
        Ok(PeerHealth { refuses_copies, is_merging, is_stalled, ..convert::health(health) })
    }

    /// Asks a member that has revoked this node whether the zone has all its content without it.
    pub(crate) async fn check_content(&self, timeout: Duration) -> ContentCheck {
        let header = convert::to_header(self.zone);
        let mut request = tonic::Request::new(proto::KeptContentRequest { header, ..Default::default() });
        request.metadata_mut().insert(CONTENT_CHECK, MetadataValue::from_static("1"));
        let reply = tokio::time::timeout(timeout, self.control.transport().kept_content(request)).await;
        let Ok(Err(refusal)) = reply else { return ContentCheck::Unconfirmed };
        match refusal.metadata().get(CONTENT_CHECK).and_then(|answer| answer.to_str().ok()) {
            Some(CHECK_RUNNING) => ContentCheck::Running,
            Some(CHECK_COMPLETE) => ContentCheck::Complete,
            _ => ContentCheck::Unconfirmed,
        }
    }

    /// Asks the member to quiesce the zone. Returns its process id if it agrees.
    pub(crate) async fn rest(&self, offer: &QuiesceOffer, timeout: Duration) -> Result<Option<ProcessId>, CallError> {
        let request = convert::to_rest(self.zone, offer);
        Ok(convert::rest_reply(&with_timeout(timeout, self.control.transport().rest(request)).await?)?)
    }

    /// Sends this node's incarnation history and current addresses. Returns `false` if the member recognises the data
    /// directory as a clone or an older state.
    pub(crate) async fn greet(
        &self,
        openings: &[u64],
        addresses: &[String],
        timeout: Duration,
    ) -> Result<bool, CallError> {
        let header = convert::to_header(self.zone);
        let request = proto::GreetRequest { header, openings: openings.to_vec(), addresses: addresses.to_vec() };
        Ok(with_timeout(timeout, self.control.transport().greet(request)).await?.goes_on)
    }

    /// Sends a coalesced heartbeat. Returns the zones in it that are not quiescent on the member.
    pub(crate) async fn alive(&self, alive: &Alive, timeout: Duration) -> Result<Vec<ZoneId>, CallError> {
        let request = convert::to_alive(self.zone, alive);
        Ok(convert::zones(&with_timeout(timeout, self.control.transport().alive(request)).await?.awake)?)
    }

    /// Appends a batch of up to 15 MiB to the Raft log atomically, and returns the position of its entry.
    pub(super) async fn propose(&self, proposals: Vec<Proposal>, timeout: Duration) -> Result<Position, CallError> {
        use proto::propose_reply::Outcome;
        let request = convert::to_proposals(self.zone, proposals)?;
        match with_timeout(timeout, self.control.api().propose(request)).await?.outcome {
            Some(Outcome::Position(at)) => Ok(Position { term: at.term, index: at.index }),
            Some(Outcome::Refusal(refusal)) => Err(convert::refusal(refusal)?.into()),
            None => Err(empty_reply()),
        }
    }

    /// Requests a Raft read index. A read made after applying it sees every change acknowledged before the call.
    pub(super) async fn read_index(&self, timeout: Duration) -> Result<u64, CallError> {
        Ok(self.index(false, timeout).await?.0)
    }

    /// Requests a read index and a read lease. Returns the index, and whether the leader granted the lease.
    pub(super) async fn read_lease(&self, timeout: Duration) -> Result<(u64, bool), CallError> {
        self.index(true, timeout).await
    }

    async fn index(&self, pledge: bool, timeout: Duration) -> Result<(u64, bool), CallError> {
        use proto::read_index_reply::Outcome;
        let request = proto::ReadIndexRequest { header: convert::to_header(self.zone), pledge };
        let reply = with_timeout(timeout, self.control.api().read_index(request)).await?;
        match reply.outcome {
            Some(Outcome::Index(index)) => Ok((index, reply.pledged)),
            Some(Outcome::Refusal(refusal)) => Err(convert::refusal(refusal)?.into()),
            None => Err(empty_reply()),
        }
    }

    /// Renews this node's lock session with the leader.
    pub(crate) async fn renew_locks(&self, session: u64, timeout: Duration) -> Result<(), CallError> {
        use proto::renew_locks_reply::Outcome;
        let request = proto::RenewLocksRequest { header: convert::to_header(self.zone), session };
        match with_timeout(timeout, self.control.api().renew_locks(request)).await?.outcome {
            Some(Outcome::Done(proto::Done {})) => Ok(()),
            Some(Outcome::Refusal(refusal)) => Err(convert::refusal(refusal)?.into()),
            None => Err(empty_reply()),
        }
    }

    /// Streams a range of a blob in checksummed pieces of at most 1 MiB. The stream is shorter if the blob ends early,
    /// and never longer. `timeout` applies to each piece.
    #[cfg(test)]
    pub(super) async fn fetch_blob(
        &self,
        range: BlobRange,
        timeout: Duration,
    ) -> Result<BoxStream<Result<Bytes, CallError>>, CallError> {
        let request = convert::to_blob_range(self.zone, range);
        let chunks = with_timeout(timeout, self.content().api().fetch_blob(request)).await?;
        Ok(Box::pin(pieces_of(chunks, range.len, timeout).map(|piece| match piece? {
            Padded { bytes, gaps } if gaps.is_empty() => Ok(bytes),
            _ => Err(CallError::Protocol("received padding that was not asked for".into())),
        })))
    }

    /// Fetches all of a range of a blob. With `accepts_gaps`, the member pads the parts that it cannot serve.
    pub(crate) async fn fetch_range(
        &self,
        range: BlobRange,
        accepts_gaps: bool,
        timeout: Duration,
    ) -> Result<Padded, CallError> {
        let request = proto::FetchBlobRequest { accepts_gaps, ..convert::to_blob_range(self.zone, range) };
        let chunks = with_timeout(timeout, self.content().api().fetch_blob(request)).await?;
        let mut pieces = pieces_of(chunks, range.len, timeout);
        let mut bytes = BytesMut::with_capacity(range.len as usize);
        let mut gaps = Ranges::default();
        while let Some(piece) = pieces.try_next().await? {
            bytes.extend_from_slice(&piece.bytes);
            gaps.add_all(&piece.gaps);
        }
        if bytes.len() as u64 != range.len || !accepts_gaps && !gaps.is_empty() {
            return Err(CallError::Protocol("received fewer bytes than requested".into()));
        }
        Ok(Padded { bytes: bytes.freeze(), gaps })
    }

    /// Streams the member's state, as the chunks of a Raft snapshot. `timeout` applies to each.
    pub(crate) async fn fetch_state(
        &self,
        timeout: Duration,
    ) -> Result<BoxStream<Result<Bytes, CallError>>, CallError> {
        let request = proto::FetchStateRequest { header: convert::to_header(self.zone) };
        let mut service =
            ZoneRepairServiceClient::new(self.content().channel.clone()).max_decoding_message_size(MAX_SMALL);
        let chunks = with_timeout(timeout, service.fetch_state(request)).await?;
        Ok(Box::pin(pieces_of(chunks, u64::MAX, timeout).map_ok(|piece| piece.bytes)))
    }

    /// Runs a linearizable metadata query that also sees all entries before the index `at_least`.
    #[cfg(test)]
    pub(crate) async fn query(&self, at_least: u64, query: Query, timeout: Duration) -> Result<QueryAnswer, CallError> {
        let request = convert_watch::to_query(self.zone, at_least, query);
        Ok(convert_watch::answer(with_timeout(timeout, self.control.api().query(request)).await?)?)
    }

    /// Streams the changes from the index `from`, or from now. `timeout` applies only to opening the stream.
    ///
    /// The first event carries only the starting index. A slow reader misses changes and gets an event that says so.
    pub(crate) async fn watch(
        &self,
        from: Option<u64>,
        timeout: Duration,
    ) -> Result<BoxStream<Result<WatchEvent, CallError>>, CallError> {
        let request = proto::WatchRequest { header: convert::to_header(self.zone), from };
        let events = with_timeout(timeout, self.control.api().watch(request)).await?;
        Ok(Box::pin(replies_of(events, |event| Ok(convert_watch::event(event)?))))
    }

    /// Requests an invitation to this zone or to its child zone `child`. `ttl` is sent in whole seconds, up to
    /// `u32::MAX`.
    pub(crate) async fn invite(
        &self,
        child: Option<ZoneId>,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Invite, CallError> {
        use proto::invite_reply::Outcome;
        let ttl_s = u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX);
        let request =
            proto::InviteRequest { header: convert::to_header(self.zone), ttl_s, child: convert::to_child(child) };
        match with_timeout(timeout, self.control.api().invite_zone(request)).await?.outcome {
            Some(Outcome::Invite(text)) => Ok(convert::invite(&text)?),
            Some(Outcome::Refusal(refusal)) => Err(convert::refusal(refusal)?.into()),
            None => Err(empty_reply()),
        }
    }
}

/// Encodes a stream of appends, and ends at the first that cannot be encoded. This is a named type because the compiler
/// cannot prove the equivalent closure `Send`.
struct EncodedAppends {
    zone: ZoneId,
    appends: BoxStream<Append>,
    failure: Arc<parking_lot::Mutex<Option<convert::Malformed>>>,
}

impl Stream for EncodedAppends {
    type Item = proto::AppendRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<proto::AppendRequest>> {
        let next = std::task::ready!(self.appends.as_mut().poll_next(context));
        let encoded = next.map(|append| convert::to_append(self.zone, &append)).transpose();
        Poll::Ready(encoded.unwrap_or_else(|error| {
            *self.failure.lock() = Some(error);
            None
        }))
    }
}

/// Returns the error for a reply without an outcome.
pub(super) fn empty_reply() -> CallError {
    CallError::Protocol("the reply is empty".into())
}

/// Runs a call with a timeout.
pub(super) async fn with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, CallError> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(status.into()),
        Err(_) => Err(CallError::TimedOut),
    }
}

/// Validates a stream of chunks with at most `max_bytes` in all. `timeout` applies to each.
fn pieces_of(
    chunks: Streaming<proto::Chunk>,
    max_bytes: u64,
    timeout: Duration,
) -> BoxStream<Result<Padded, CallError>> {
    Box::pin(stream::try_unfold((chunks, max_bytes), move |(mut chunks, left)| async move {
        let next = tokio::time::timeout(timeout, chunks.message()).await.map_err(|_| CallError::TimedOut)?;
        let Some(chunk) = next? else { return Ok(None) };
        let piece = convert::padded(chunk)?;
        match left.checked_sub(piece.bytes.len() as u64) {
            Some(left) => Ok(Some((piece, (chunks, left)))),
            None => Err(CallError::Protocol("received more bytes than requested".into())),
        }
    }))
}

/// Converts a stream of replies, ending it after the first error.
fn replies_of<W: 'static + Send, T: Send + 'static>(
    replies: Streaming<W>,
    convert: fn(W) -> Result<T, CallError>,
) -> impl Stream<Item = Result<T, CallError>> + Send {
    stream::unfold(Some(replies), move |state| async move {
        let mut replies = state?;
        match replies.message().await {
            Ok(None) => None,
            Ok(Some(reply)) => match convert(reply) {
                Ok(reply) => Some((Ok(reply), Some(replies))),
                Err(error) => Some((Err(error), None)),
            },
            Err(status) => Some((Err(status.into()), None)),
        }
    })
}
