//! Implements the gRPC services on top of a [`Peer`](super::peer::Peer). It authorises callers and converts messages,
//! and has no other logic.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{Request as HttpRequest, Response as HttpResponse};
use hyper::body::Incoming;
use nexus_kernel::Clock;
use nexus_proto as proto;
use nexus_proto::zone_api_service_server::{ZoneApiService, ZoneApiServiceServer};
use nexus_proto::zone_repair_service_server::{ZoneRepairService, ZoneRepairServiceServer};
use nexus_proto::zone_transport_service_server::{ZoneTransportService, ZoneTransportServiceServer};
use nexus_proto::zone_tunnel_service_server::{ZoneTunnelService, ZoneTunnelServiceServer};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};

use super::convert::{MAX_CHUNK, Malformed, PROTOCOL_VERSION, Step};
use super::peer::{Admission, Append, BoxStream, Caller, ContentCheck, Padded, RpcError, RpcFuture, SnapshotHead};
use super::refusals::Reason;
use super::server::Connection;
use super::tunnel::{Evidence, Tunnels, host};
use super::{convert, convert_watch};
use crate::cluster::pki::identity::ZoneId;
use crate::cluster::pki::invite::Token;
use crate::cluster::raft::{MemberId, too_old};
use crate::cluster::replication::serving::Gaps;

const TRANSPORT: &str = "/nexus.zone.v1.ZoneTransportService/";
const API: &str = "/nexus.zone.v1.ZoneApiService/";
const REPAIR: &str = "/nexus.zone.v1.ZoneRepairService/";
const TUNNEL: &str = "/nexus.zone.v1.ZoneTunnelService/";
/// The metadata key of the sender's time in a health report, in milliseconds since the Unix epoch.
pub(super) const CLOCK: &str = "nexus-clock-ms";
/// The metadata keys of further facts in a health report.
pub(super) const REFUSES_COPIES: &str = "nexus-refuses-copies";
pub(super) const MERGING: &str = "nexus-merging";
pub(super) const STALLED: &str = "nexus-stalled";
/// The metadata key of an invitation's token in `Resolve`, and that of the reply: the size of a new member's replicas.
pub(super) const INVITE_TOKEN: &str = "nexus-invite-token-bin";
pub(super) const REPLICA_BYTES: &str = "nexus-replica-bytes";
/// The metadata key with which a revoked caller asks for a [`ContentCheck`], and its values in the refusal.
pub(super) const CONTENT_CHECK: &str = "nexus-content-check";
pub(super) const CHECK_RUNNING: &str = "running";
pub(super) const CHECK_COMPLETE: &str = "complete";
/// The methods that anonymous clients may call.
const ANONYMOUS_METHODS: [&str; 2] = ["JoinZone", "Resolve"];
/// The methods whose requests may carry a 15 MiB batch.
const LARGE_METHODS: [&str; 3] = ["ReplicateEntries", "Propose", "KeepContent"];
/// Maximum message size of the [`LARGE_METHODS`] methods, in bytes.
pub(super) const MAX_LARGE: usize = 16 << 20;
/// Maximum message size of the other methods, in bytes. It fits a chunk or a membership.
pub(super) const MAX_SMALL: usize = 2 * MAX_CHUNK;
/// Maximum message size for anonymous clients, in bytes. It fits a 4,096-byte path or a signing request.
const MAX_ANONYMOUS: usize = 64 << 10;
/// Maximum length of an error message, in bytes.
const MAX_TEXT: usize = 1024;

type Reply<T> = Result<Response<T>, Status>;
type Outgoing<T> = BoxStream<Result<T, Status>>;

/// The services for one connection.
#[derive(Clone)]
pub(super) struct Service(Arc<Connection>);

impl Connection {
    /// Counts and logs a refusal, and returns the status to reply with.
    pub(super) fn refuse(&self, reason: Reason, text: &str) -> Status {
        match &self.caller {
            Some((caller, _)) => {
                let client = format_args!("member {} of zone {} at {}", caller.member, self.zone, self.remote);
                self.shared.refusals.note(reason, client, text);
            }
            None => self.shared.refusals.note(reason, self.remote, text),
        }
        let code = match reason {
            Reason::NoCertificate | Reason::Expired => Code::Unauthenticated,
            Reason::OtherZone | Reason::Revoked => Code::PermissionDenied,
            Reason::ZoneGone | Reason::Unknown => Code::NotFound,
            Reason::Version | Reason::OldRelease => Code::FailedPrecondition,
            Reason::TooLarge => Code::OutOfRange,
            Reason::Busy => Code::ResourceExhausted,
            Reason::Timeout => Code::DeadlineExceeded,
            Reason::Malformed
            | Reason::TooManyConnections
            | Reason::Handshake
            | Reason::WrongName
            | Reason::BadCertificate => Code::InvalidArgument,
        };
        Status::new(code, format!("{}: {text}", reason.as_str()))
    }

    fn malformed(&self, error: Malformed) -> Status {
        self.refuse(Reason::Malformed, &error.0)
    }

    /// Counts an error from tonic's decoder, and returns the status to reply with.
    fn decode_error(&self, status: &Status) -> Status {
        match status.code() {
            Code::OutOfRange => self.refuse(Reason::TooLarge, status.message()),
            Code::Internal => self.refuse(Reason::Malformed, status.message()),
            _ => status.clone(),
        }
    }

    /// Verifies that a request has a supported version and is for this connection's zone.
    fn check(&self, header: Option<&proto::Header>) -> Result<ZoneId, Status> {
        let header = header.ok_or_else(|| self.refuse(Reason::Malformed, "the header is missing"))?;
        if header.version != PROTOCOL_VERSION {
            let text = format!("the request has version {}, but this node supports {PROTOCOL_VERSION}", header.version);
            return Err(self.refuse(Reason::Version, &text));
        }
        let zone = convert::zone(&header.zone).map_err(|error| self.malformed(error))?;
        if zone != self.zone {
            return Err(self.refuse(Reason::OtherZone, &format!("it names {zone}")));
        }
        if !self.shared.parts.zones.contains(zone) {
            return Err(self.refuse(Reason::ZoneGone, "this node no longer serves it"));
        }
        Ok(zone)
    }

    /// Verifies the request's header, and that the caller is still a member.
    fn member(&self, header: Option<&proto::Header>) -> Result<Caller, Status> {
        self.check(header)?;
        self.authorize()
    }

    /// Returns the caller, if it is still a member.
    fn authorize(&self) -> Result<Caller, Status> {
        let Some((caller, not_after_s)) = &self.caller else {
            return Err(self.refuse(Reason::NoCertificate, "this call is for members only"));
        };
        if self.shared.parts.clock.now().sec > *not_after_s {
            return Err(self.refuse(Reason::Expired, "renew it, and connect again"));
        }
        match self.shared.parts.guard.admission(caller) {
            Admission::Member => Ok(*caller),
            Admission::IfUpgraded if self.is_marked => Ok(*caller),
            Admission::IfUpgraded => Err(self.refuse(Reason::OldRelease, &too_old("the calling node"))),
            Admission::Revoked => Err(self.refuse(Reason::Revoked, "it does not belong to a member")),
            Admission::Unknown => Err(self.refuse(Reason::Unknown, "this node has no record of it yet")),
        }
    }

    fn tunnels(&self) -> Result<Arc<Tunnels>, Status> {
        let tunnels = self.shared.parts.zones.tunnels(self.zone);
        tunnels.ok_or_else(|| Status::not_found("this node has no tunnels in the zone"))
    }

    /// Tells a revoked caller, in its refusal, whether the remaining members have all content.
    fn add_content_check(&self, mut refusal: Status) -> Status {
        let answer = match self.shared.parts.guard.check_content(self.zone) {
            ContentCheck::Unconfirmed => return refusal,
            ContentCheck::Running => CHECK_RUNNING,
            ContentCheck::Complete => CHECK_COMPLETE,
        };
        refusal.metadata_mut().insert(CONTENT_CHECK, MetadataValue::from_static(answer));
        refusal
    }

    /// Runs a handler with the server's timeout.
    async fn with_timeout<T>(&self, answer: RpcFuture<'_, T>) -> Result<Result<T, RpcError>, Status> {
        let limit = self.shared.parts.limits.answer;
        tokio::time::timeout(limit, answer).await.map_err(|_| self.timed_out(limit))
    }

    /// Runs a handler whose reply has no field for errors, so that they become a gRPC status.
    async fn run_handler<T>(&self, answer: RpcFuture<'_, T>) -> Result<T, Status> {
        self.with_timeout(answer).await?.map_err(status)
    }

    fn timed_out(&self, limit: Duration) -> Status {
        self.refuse(Reason::Timeout, &format!("after {} s", limit.as_secs_f32()))
    }
}

/// Converts a handler's error to a gRPC status.
fn status(refusal: RpcError) -> Status {
    let mut text = match &refusal {
        RpcError::NotLeader { .. } => refusal.to_string(),
        RpcError::Unavailable(text) | RpcError::Denied(text) | RpcError::NotFound(text) | RpcError::Invalid(text) => {
            text.clone()
        }
    };
    let end = (0..=MAX_TEXT.min(text.len())).rev().find(|end| text.is_char_boundary(*end));
    text.truncate(end.unwrap_or(0));
    match refusal {
        RpcError::NotLeader { .. } | RpcError::Unavailable(_) => Status::unavailable(text),
        RpcError::Denied(_) => Status::permission_denied(text),
        RpcError::NotFound(_) => Status::not_found(text),
        RpcError::Invalid(_) => Status::invalid_argument(text),
    }
}

impl Service {
    pub(super) fn new(connection: Arc<Connection>) -> Service {
        Service(connection)
    }

    /// Dispatches a request, or refuses it before its body is read.
    pub(super) async fn call(self, request: HttpRequest<Incoming>) -> HttpResponse<Body> {
        let connection = Arc::clone(&self.0);
        let path = request.uri().path();
        let method = path.rsplit('/').next().unwrap_or_default();
        let (transport, api) = (path.starts_with(TRANSPORT), path.starts_with(API));
        let anonymous = connection.caller.is_none();
        if !(api && ANONYMOUS_METHODS.contains(&method))
            && let Err(refused) = connection.authorize()
        {
            if refused.code() == Code::PermissionDenied && request.headers().contains_key(CONTENT_CHECK) {
                return connection.add_content_check(refused).into_http();
            }
            return refused.into_http();
        }
        let max_size = match (anonymous, LARGE_METHODS.contains(&method)) {
            (true, _) => MAX_ANONYMOUS,
            (false, true) => MAX_LARGE,
            (false, false) => MAX_SMALL,
        };
        let result = if transport {
            ZoneTransportServiceServer::new(self).max_decoding_message_size(max_size).call(request).await
        } else if api {
            ZoneApiServiceServer::new(self).max_decoding_message_size(max_size).call(request).await
        } else if path.starts_with(REPAIR) {
            ZoneRepairServiceServer::new(self).max_decoding_message_size(max_size).call(request).await
        } else if path.starts_with(TUNNEL) {
            ZoneTunnelServiceServer::new(self).max_decoding_message_size(max_size).call(request).await
        } else {
            return Status::unimplemented("no such service").into_http();
        };
        let Ok(response) = result;
        // Decoding errors never reach a method, so count them here.
        if let Some(refused) = response.extensions().get::<Status>() {
            match refused.code() {
                Code::OutOfRange if !refused.message().starts_with(Reason::TooLarge.as_str()) => {
                    connection.decode_error(refused);
                }
                Code::Internal => {
                    connection.decode_error(refused);
                }
                _ => {}
            }
        }
        response
    }
}

#[tonic::async_trait]
impl ZoneTransportService for Service {
    type ReplicateEntriesStream = Outgoing<proto::AppendReply>;

    async fn step_message(&self, request: Request<proto::StepRequest>) -> Reply<proto::StepReply> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let peer = &self.0.shared.parts.peer;
        match convert::step(request).map_err(|error| self.0.malformed(error))? {
            Step::Vote(vote) => {
                let reply = self.0.run_handler(peer.vote(caller, vote)).await?;
                Ok(Response::new(convert::to_vote_reply(reply)))
            }
            Step::Transfer(transfer) => {
                self.0.run_handler(peer.transfer_leader(caller, transfer)).await?;
                Ok(Response::new(proto::StepReply::default()))
            }
        }
    }

    async fn replicate_entries(
        &self,
        request: Request<Streaming<proto::AppendRequest>>,
    ) -> Reply<Self::ReplicateEntriesStream> {
        let caller = self.0.authorize()?;
        let failure = Arc::new(Mutex::new(None));
        let appends = appends(Arc::clone(&self.0), request.into_inner(), Arc::clone(&failure));
        let replies = self.0.run_handler(self.0.shared.parts.peer.replicate(caller, appends)).await?;
        let replies = replies.map(|reply| reply.map(convert::to_append_reply).map_err(status));
        // Report an invalid append after the replies to the valid ones before it.
        let end = stream::once(async move { failure.lock().take() });
        let replies = replies.chain(end.filter_map(|failure| std::future::ready(failure.map(Err))));
        Ok(Response::new(Box::pin(replies)))
    }

    async fn install_snapshot(&self, request: Request<Streaming<proto::SnapshotPart>>) -> Reply<proto::SnapshotReply> {
        use proto::snapshot_part::Part;
        let mut parts = request.into_inner();
        let limit = self.0.shared.parts.limits.answer;
        let first = tokio::time::timeout(limit, parts.message()).await.map_err(|_| self.0.timed_out(limit))?;
        let first = first.map_err(|error| self.0.decode_error(&error))?;
        let head = match first.and_then(|first| first.part) {
            Some(Part::Head(head)) => head,
            _ => return Err(self.0.refuse(Reason::Malformed, "a snapshot must begin with its head")),
        };
        let caller = self.0.member(head.header.as_ref())?;
        let head = convert::snapshot_head(head).map_err(|error| self.0.malformed(error))?;
        let chunks = chunks(Arc::clone(&self.0), parts, &head);
        // Each chunk has its own timeout. The installation that follows has none.
        let vote = self.0.shared.parts.peer.install_snapshot(caller, head, chunks).await.map_err(status)?;
        Ok(Response::new(proto::SnapshotReply { vote: convert::to_vote(vote) }))
    }

    async fn held(&self, request: Request<proto::HeldRequest>) -> Reply<proto::HeldReply> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let inodes = convert::inodes(request.inodes).map_err(|error| self.0.malformed(error))?;
        let held = self.0.run_handler(self.0.shared.parts.peer.held(caller, inodes, request.as_of)).await?;
        Ok(Response::new(proto::HeldReply { inodes: convert::to_inodes(&held) }))
    }

    async fn keep_content(&self, request: Request<proto::KeepContentRequest>) -> Reply<proto::Done> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let (parts, durable) = convert::content(request).map_err(|error| self.0.malformed(error))?;
        self.0.run_handler(self.0.shared.parts.peer.keep_content(caller, parts, durable)).await?;
        Ok(Response::new(proto::Done {}))
    }

    async fn kept_content(&self, request: Request<proto::KeptContentRequest>) -> Reply<proto::KeptContentReply> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let blobs = convert::blobs(&request.blobs).map_err(|error| self.0.malformed(error))?;
        let kept = self.0.run_handler(self.0.shared.parts.peer.kept_content(caller, blobs)).await?;
        let health = if request.want_health {
            Some(self.0.run_handler(self.0.shared.parts.peer.health(caller)).await?)
        } else {
            None
        };
        let mut reply = Response::new(proto::KeptContentReply {
            blobs: convert::to_kept(&kept),
            health: health.map(convert::to_health),
        });
        let health = health.unwrap_or_default();
        for (key, is_set) in
            [(REFUSES_COPIES, health.refuses_copies), (MERGING, health.is_merging), (STALLED, health.is_stalled)]
        {
            if is_set {
                reply.metadata_mut().insert(key, MetadataValue::from_static("1"));
            }
        }
        if request.want_health {
            reply.metadata_mut().insert(CLOCK, unix_ms(&*self.0.shared.parts.clock).into());
        }
        Ok(reply)
    }

    async fn rest(&self, request: Request<proto::RestRequest>) -> Reply<proto::RestReply> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let offer = convert::rest(request).map_err(|error| self.0.malformed(error))?;
        let quiesced = self.0.run_handler(self.0.shared.parts.peer.rest(caller, offer)).await?;
        let process = quiesced.map_or_else(Bytes::new, |process| Bytes::copy_from_slice(&process.0));
        Ok(Response::new(proto::RestReply { process }))
    }

    async fn greet(&self, request: Request<proto::GreetRequest>) -> Reply<proto::GreetReply> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let openings = convert::openings(request.openings).map_err(|error| self.0.malformed(error))?;
        let addresses = convert::addresses(request.addresses).map_err(|error| self.0.malformed(error))?;
        let goes_on = self.0.run_handler(self.0.shared.parts.peer.greet(caller, openings, addresses)).await?;
        Ok(Response::new(proto::GreetReply { goes_on }))
    }

    async fn alive(&self, request: Request<proto::AliveRequest>) -> Reply<proto::AliveReply> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let alive = convert::alive(request).map_err(|error| self.0.malformed(error))?;
        let awake = self.0.run_handler(self.0.shared.parts.peer.alive(caller, alive)).await?;
        Ok(Response::new(proto::AliveReply { awake: awake.into_iter().map(convert::to_zone).collect() }))
    }
}

/// Validates a stream of appends. It ends at the first invalid one, whose status is left in `failure`.
fn appends(
    connection: Arc<Connection>,
    requests: Streaming<proto::AppendRequest>,
    failure: Arc<Mutex<Option<Status>>>,
) -> BoxStream<Append> {
    Box::pin(stream::unfold((connection, requests, failure), |(connection, mut requests, failure)| async move {
        let next = match requests.message().await {
            Ok(None) => return None,
            Ok(Some(request)) => connection
                .member(request.header.as_ref())
                .and_then(|_| convert::append(request).map_err(|error| connection.malformed(error))),
            Err(error) => Err(connection.decode_error(&error)),
        };
        match next {
            Ok(append) => Some((append, (connection, requests, failure))),
            Err(refused) => {
                *failure.lock() = Some(refused);
                None
            }
        }
    }))
}

/// Validates a Raft snapshot's chunks, which must add up to the size in its head.
fn chunks(
    connection: Arc<Connection>,
    parts: Streaming<proto::SnapshotPart>,
    head: &SnapshotHead,
) -> BoxStream<Result<Bytes, String>> {
    let state = Some((connection, parts, head.total_bytes));
    Box::pin(stream::unfold(state, |state| async move {
        let (connection, mut parts, left) = state?;
        match next_chunk(&connection, &mut parts, left).await {
            Ok(None) => None,
            Ok(Some(bytes)) => {
                let left = left - bytes.len() as u64;
                Some((Ok(bytes), Some((connection, parts, left))))
            }
            Err(status) => Some((Err(status.message().to_owned()), None)),
        }
    }))
}

async fn next_chunk(
    connection: &Connection,
    parts: &mut Streaming<proto::SnapshotPart>,
    left: u64,
) -> Result<Option<Bytes>, Status> {
    use proto::snapshot_part::Part;
    let limit = connection.shared.parts.limits.answer;
    let next = tokio::time::timeout(limit, parts.message()).await.map_err(|_| connection.timed_out(limit))?;
    let malformed = |text: &str| Err(connection.refuse(Reason::Malformed, text));
    let bytes = match next.map_err(|error| connection.decode_error(&error))?.map(|part| part.part) {
        None if left == 0 => return Ok(None),
        None => return malformed(&format!("the snapshot is truncated: {left} bytes are missing")),
        Some(Some(Part::Chunk(chunk))) => convert::chunk(chunk).map_err(|error| connection.malformed(error))?,
        Some(_) => return malformed("expected a snapshot chunk"),
    };
    connection.authorize()?;
    match u64::try_from(bytes.len()) {
        Ok(len) if (1..=left).contains(&len) => Ok(Some(bytes)),
        _ => malformed("a chunk is empty or exceeds the snapshot's size"),
    }
}

#[tonic::async_trait]
impl ZoneApiService for Service {
    type FetchBlobStream = Outgoing<proto::Chunk>;
    type WatchStream = Outgoing<proto::WatchEvent>;

    async fn propose(&self, request: Request<proto::ProposeRequest>) -> Reply<proto::ProposeReply> {
        use proto::propose_reply::Outcome;
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let proposals = convert::proposals(request).map_err(|error| self.0.malformed(error))?;
        let outcome = match self.0.with_timeout(self.0.shared.parts.peer.propose(caller, proposals)).await? {
            Ok(at) => Outcome::Position(proto::Position { term: at.term, index: at.index }),
            Err(refused) => Outcome::Refusal(convert::to_refusal(refused).map_err(status)?),
        };
        Ok(Response::new(proto::ProposeReply { outcome: Some(outcome) }))
    }

    async fn read_index(&self, request: Request<proto::ReadIndexRequest>) -> Reply<proto::ReadIndexReply> {
        use proto::read_index_reply::Outcome;
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let peer = &self.0.shared.parts.peer;
        let answer = match request.pledge {
            true => self.0.with_timeout(peer.read_lease(caller)).await?,
            false => self.0.with_timeout(peer.read_index(caller)).await?.map(|index| (index, false)),
        };
        let (outcome, pledged) = match answer {
            Ok((index, pledged)) => (Outcome::Index(index), pledged),
            Err(refused) => (Outcome::Refusal(convert::to_refusal(refused).map_err(status)?), false),
        };
        Ok(Response::new(proto::ReadIndexReply { outcome: Some(outcome), pledged }))
    }

    async fn renew_locks(&self, request: Request<proto::RenewLocksRequest>) -> Reply<proto::RenewLocksReply> {
        use proto::renew_locks_reply::Outcome;
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let outcome = match self.0.with_timeout(self.0.shared.parts.peer.renew_locks(caller, request.session)).await? {
            Ok(()) => Outcome::Done(proto::Done {}),
            Err(refused) => Outcome::Refusal(convert::to_refusal(refused).map_err(status)?),
        };
        Ok(Response::new(proto::RenewLocksReply { outcome: Some(outcome) }))
    }

    async fn fetch_blob(&self, request: Request<proto::FetchBlobRequest>) -> Reply<Self::FetchBlobStream> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let range = convert::blob_range(&request).map_err(|error| self.0.malformed(error))?;
        let gaps = if request.accepts_gaps { Gaps::Pad } else { Gaps::Refuse };
        let pieces = self.0.run_handler(self.0.shared.parts.peer.fetch_blob(caller, range, gaps)).await?;
        Ok(Response::new(outgoing_chunks(Arc::clone(&self.0), pieces)))
    }

    async fn join_zone(&self, request: Request<proto::JoinRequest>) -> Reply<proto::JoinReply> {
        use proto::join_reply::Outcome;
        let request = request.into_inner();
        let zone = self.0.check(request.header.as_ref())?;
        let join = convert::join(request).map_err(|error| self.0.malformed(error))?;
        let outcome = match self.0.with_timeout(self.0.shared.parts.peer.join(zone, join)).await? {
            Ok(joined) => Outcome::Joined(convert::to_joined(joined)),
            Err(refused) => Outcome::Refusal(convert::to_refusal(refused).map_err(status)?),
        };
        Ok(Response::new(proto::JoinReply { outcome: Some(outcome) }))
    }

    async fn invite_zone(&self, request: Request<proto::InviteRequest>) -> Reply<proto::InviteReply> {
        use proto::invite_reply::Outcome;
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let ttl = convert::ttl(&request).map_err(|error| self.0.malformed(error))?;
        let child = convert::child(&request).map_err(|error| self.0.malformed(error))?;
        let outcome = match self.0.with_timeout(self.0.shared.parts.peer.invite(caller, child, ttl)).await? {
            Ok(invite) => {
                Outcome::Invite(invite.to_text().map_err(|error| status(RpcError::Invalid(error.to_string())))?)
            }
            Err(refused) => Outcome::Refusal(convert::to_refusal(refused).map_err(status)?),
        };
        Ok(Response::new(proto::InviteReply { outcome: Some(outcome) }))
    }

    async fn resolve(&self, request: Request<proto::ResolveRequest>) -> Reply<proto::ResolveReply> {
        let token = request.metadata().get_bin(INVITE_TOKEN).and_then(|value| value.to_bytes().ok());
        let request = request.into_inner();
        let zone = self.0.check(request.header.as_ref())?;
        let components = convert::components(request.components).map_err(|error| self.0.malformed(error))?;
        let resolved = self.0.run_handler(self.0.shared.parts.peer.resolve(zone, components)).await?;
        let mut reply = Response::new(convert::to_resolved(resolved));
        if let Ok(token) = <[u8; 32]>::try_from(&*token.unwrap_or_default()) {
            let bytes = self.0.run_handler(self.0.shared.parts.peer.replica_bytes(zone, Token(token))).await?;
            reply.metadata_mut().insert(REPLICA_BYTES, bytes.into());
        }
        Ok(reply)
    }

    async fn query(&self, request: Request<proto::QueryRequest>) -> Reply<proto::QueryReply> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let (at_least, query) = convert_watch::query(request).map_err(|error| self.0.malformed(error))?;
        let answer = self.0.run_handler(self.0.shared.parts.peer.query(caller, at_least, query)).await?;
        Ok(Response::new(convert_watch::to_answer(answer)))
    }

    async fn watch(&self, request: Request<proto::WatchRequest>) -> Reply<Self::WatchStream> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let events = self.0.run_handler(self.0.shared.parts.peer.watch(caller, request.from)).await?;
        let connection = Arc::clone(&self.0);
        let events = events.map(move |event| {
            connection.authorize()?;
            event.map(convert_watch::to_event).map_err(status)
        });
        Ok(Response::new(Box::pin(events)))
    }
}

#[tonic::async_trait]
impl ZoneRepairService for Service {
    type FetchStateStream = Outgoing<proto::Chunk>;

    async fn fetch_state(&self, request: Request<proto::FetchStateRequest>) -> Reply<Self::FetchStateStream> {
        let caller = self.0.member(request.into_inner().header.as_ref())?;
        let pieces = self.0.run_handler(self.0.shared.parts.peer.fetch_state(caller)).await?;
        Ok(Response::new(outgoing_chunks(Arc::clone(&self.0), Box::pin(pieces.map_ok(Padded::from)))))
    }
}

#[tonic::async_trait]
impl ZoneTunnelService for Service {
    type StandByStream = Outgoing<proto::StandByEvent>;

    async fn stand_by(&self, request: Request<proto::StandByRequest>) -> Reply<Self::StandByStream> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let evidence = if request.verify { Evidence::NewConnection } else { Evidence::LastConnection };
        let events = host::accept_standby(&self.0.tunnels()?, caller.member, evidence);
        let connection = Arc::clone(&self.0);
        Ok(Response::new(Box::pin(events.map(move |event| connection.authorize().map(|_| event)))))
    }

    async fn forward(&self, request: Request<proto::ForwardRequest>) -> Reply<proto::ForwardReply> {
        let request = request.into_inner();
        let caller = self.0.member(request.header.as_ref())?;
        let forwarding = host::forward(self.0.tunnels()?, caller.member, MemberId(request.member));
        Ok(Response::new(proto::ForwardReply { ticket: self.0.run_handler(Box::pin(forwarding)).await? }))
    }
}

/// The time in milliseconds since the Unix epoch.
pub(super) fn unix_ms(clock: &dyn Clock) -> i64 {
    let now = clock.now();
    now.sec.saturating_mul(1000).saturating_add(i64::from(now.nsec / 1_000_000))
}

/// Sends pieces as chunks, for as long as the caller is a member.
fn outgoing_chunks(connection: Arc<Connection>, pieces: BoxStream<Result<Padded, RpcError>>) -> Outgoing<proto::Chunk> {
    Box::pin(pieces.flat_map(move |piece| {
        let chunks = match connection.authorize().and_then(|_| piece.map_err(status)) {
            Ok(Padded { bytes, gaps }) => {
                let mut chunks: Vec<proto::Chunk> = split(bytes).map(convert::to_chunk).collect();
                if let Some(first) = chunks.first_mut() {
                    first.gaps = convert::to_bounds(&gaps);
                }
                chunks.into_iter().map(Ok).collect()
            }
            Err(refused) => vec![Err(refused)],
        };
        stream::iter(chunks)
    }))
}

/// Splits `bytes` into chunks of at most [`MAX_CHUNK`].
pub(super) fn split(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let len = bytes.len().min(MAX_CHUNK);
        (len > 0).then(|| bytes.split_to(len))
    })
}
