//! Converts between protobuf messages and validated types.
//!
//! All fields received from the network are validated here or in `convert_watch`. Each function rejects missing,
//! out-of-range or inconsistent fields, and none panics.

use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::{BlobId, Ino, Name};
use nexus_proto as proto;

use super::peer::{
    Alive, Append, AppendReply, BlobRange, JoinRequest, Joined, Padded, PeerHealth, Proposal, RpcError, SnapshotHead,
    TransferLeader, VoteReply, VoteRequest, ZoneAddress,
};
use crate::cluster::pki::certificates::MAX_DER;
use crate::cluster::pki::identity::ZoneId;
use crate::cluster::pki::invite::{Invite, MAX_ADDRESSES, Token, check_address, check_name};
use crate::cluster::raft::{Entry, Member, MemberId, Position, ProcessId, QuiesceOffer, Vote};
use crate::cluster::replication::{Part, Ranges};

/// The only protocol version that this build supports.
pub(super) const PROTOCOL_VERSION: u32 = 1;
/// Maximum size of a stream chunk, in bytes.
pub(crate) const MAX_CHUNK: usize = 1 << 20;
/// Maximum total size of the proposals in a batch or the entries in an append, in bytes.
pub(crate) const MAX_BATCH: usize = 15 << 20;
/// Maximum size of an encoded membership, in bytes.
const MAX_MEMBERSHIP: usize = 1 << 20;
/// Maximum number of entries in an append, or of proposals in a batch.
const MAX_ITEMS: usize = 65_536;
/// Maximum length of an incarnation history.
pub(crate) const MAX_INCARNATIONS: usize = 512;
/// Maximum number of inodes in a message.
const MAX_INODES: usize = 65_536;
/// Maximum number of directory entries or extents in a reply.
pub(crate) const MAX_ENTRIES: usize = 1024;
/// Maximum number of blobs in a message.
const MAX_BLOBS: usize = 4096;
/// Maximum number of zones in a coalesced heartbeat.
pub(crate) const MAX_QUIESCENT_ZONES: usize = 4096;
/// Maximum number of path components.
const MAX_COMPONENTS: usize = 4096;
/// Maximum length of an error message, in bytes.
const MAX_TEXT: usize = 4096;

/// Describes an invalid message.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Malformed(pub(super) String);

type Result<T> = std::result::Result<T, Malformed>;

/// A validated `StepRequest`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// A vote or pre-vote request.
    Vote(VoteRequest),
    /// A leadership transfer.
    Transfer(TransferLeader),
}

fn invalid<T>(what: impl Into<String>) -> Result<T> {
    Err(Malformed(what.into()))
}

fn required<T>(field: Option<T>, what: &str) -> Result<T> {
    field.ok_or_else(|| Malformed(format!("{what} is missing")))
}

fn limit(len: usize, max: usize, what: &str) -> Result<()> {
    if len > max { invalid(format!("too many {what}: {len} (the limit is {max})")) } else { Ok(()) }
}

fn fixed<const N: usize>(bytes: &[u8], what: &str) -> Result<[u8; N]> {
    bytes.try_into().map_err(|_| Malformed(format!("{what} has {} bytes instead of {N}", bytes.len())))
}

/// Builds the header of a request for `zone`.
pub(super) fn to_header(zone: ZoneId) -> Option<proto::Header> {
    Some(proto::Header { version: PROTOCOL_VERSION, zone: Bytes::copy_from_slice(&zone.0) })
}

/// Parses a zone id.
pub(super) fn zone(bytes: &[u8]) -> Result<ZoneId> {
    fixed(bytes, "the zone's id").map(ZoneId)
}

pub(super) fn to_vote(vote: Vote) -> Option<proto::Vote> {
    Some(proto::Vote { term: vote.term, candidate: vote.candidate.0, committed: vote.committed })
}

pub(super) fn vote(vote: Option<proto::Vote>) -> Result<Vote> {
    let vote = required(vote, "the vote")?;
    Ok(Vote { term: vote.term, candidate: MemberId(vote.candidate), committed: vote.committed })
}

pub(super) fn to_position(position: Option<Position>) -> Option<proto::Position> {
    position.map(|position| proto::Position { term: position.term, index: position.index })
}

pub(super) fn position(position: Option<proto::Position>) -> Option<Position> {
    position.map(|position| Position { term: position.term, index: position.index })
}

pub(super) fn to_step(zone: ZoneId, step: Step) -> proto::StepRequest {
    use proto::step_request::Step as Wire;
    let step = match step {
        Step::Vote(request) => Wire::Vote(proto::VoteStep {
            vote: to_vote(request.vote),
            last: to_position(request.last),
            is_pre_vote: request.pre,
            is_transfer: request.transfer,
        }),
        Step::Transfer(request) => Wire::TransferLeader(proto::TransferLeaderStep {
            from: to_vote(request.from),
            to: request.to.0,
            last: to_position(request.last),
        }),
    };
    proto::StepRequest { header: to_header(zone), step: Some(step) }
}

pub(super) fn step(request: proto::StepRequest) -> Result<Step> {
    use proto::step_request::Step as Wire;
    Ok(match required(request.step, "the step")? {
        Wire::Vote(step) => {
            let (pre, transfer) = (step.is_pre_vote, step.is_transfer);
            Step::Vote(VoteRequest { vote: vote(step.vote)?, last: position(step.last), pre, transfer })
        }
        Wire::TransferLeader(step) => {
            Step::Transfer(TransferLeader { from: vote(step.from)?, to: MemberId(step.to), last: position(step.last) })
        }
    })
}

pub(super) fn to_rest(zone: ZoneId, offer: &QuiesceOffer) -> proto::RestRequest {
    let process = Bytes::copy_from_slice(&offer.process.0);
    proto::RestRequest {
        header: to_header(zone),
        vote: to_vote(offer.vote),
        last: to_position(Some(offer.last)),
        process,
    }
}

pub(super) fn rest(request: proto::RestRequest) -> Result<QuiesceOffer> {
    let process = ProcessId(fixed(&request.process, "the process")?);
    let last = required(position(request.last), "the last entry")?;
    Ok(QuiesceOffer { vote: vote(request.vote)?, last, process })
}

pub(super) fn rest_reply(reply: &proto::RestReply) -> Result<Option<ProcessId>> {
    if reply.process.is_empty() {
        return Ok(None);
    }
    fixed(&reply.process, "the process").map(|process| Some(ProcessId(process)))
}

pub(super) fn to_alive(zone: ZoneId, alive: &Alive) -> proto::AliveRequest {
    let resting = |(zone, term): &(ZoneId, u64)| proto::RestingZone { zone: to_zone(*zone), term: *term };
    let process = Bytes::copy_from_slice(&alive.process.0);
    proto::AliveRequest { header: to_header(zone), process, zones: alive.zones.iter().map(resting).collect() }
}

pub(super) fn alive(request: proto::AliveRequest) -> Result<Alive> {
    limit(request.zones.len(), MAX_QUIESCENT_ZONES, "zones")?;
    let process = ProcessId(fixed(&request.process, "the process")?);
    let zones = request.zones.into_iter().map(|resting| Ok((zone(&resting.zone)?, resting.term)));
    Ok(Alive { process, zones: zones.collect::<Result<_>>()? })
}

pub(super) fn to_zone(zone: ZoneId) -> Bytes {
    Bytes::copy_from_slice(&zone.0)
}

pub(super) fn zones(zones: &[Bytes]) -> Result<Vec<ZoneId>> {
    limit(zones.len(), MAX_QUIESCENT_ZONES, "zones")?;
    zones.iter().map(|bytes| zone(bytes)).collect()
}

pub(super) fn to_vote_reply(reply: VoteReply) -> proto::StepReply {
    proto::StepReply { vote: to_vote(reply.vote), granted: reply.granted, last: to_position(reply.last) }
}

pub(super) fn vote_reply(reply: proto::StepReply) -> Result<VoteReply> {
    Ok(VoteReply { vote: vote(reply.vote)?, granted: reply.granted, last: position(reply.last) })
}

/// Encodes an append. Fails if an entry cannot be encoded or the entries exceed the limits.
pub(super) fn to_append(zone: ZoneId, append: &Append) -> Result<proto::AppendRequest> {
    let encode = |entry: &Entry| entry.encode().map(Bytes::from).map_err(|error| Malformed(error.to_string()));
    let entries = append.entries.iter().map(encode).collect::<Result<Vec<_>>>()?;
    limit(entries.len(), MAX_ITEMS, "entries")?;
    limit(entries.iter().map(Bytes::len).sum(), MAX_BATCH, "bytes of entries")?;
    Ok(proto::AppendRequest {
        header: to_header(zone),
        vote: to_vote(append.vote),
        previous: to_position(append.previous),
        committed: to_position(append.committed),
        entries,
    })
}

pub(super) fn append(request: proto::AppendRequest) -> Result<Append> {
    limit(request.entries.len(), MAX_ITEMS, "entries")?;
    let (vote, previous) = (vote(request.vote)?, position(request.previous));
    let mut entries = Vec::with_capacity(request.entries.len());
    let mut before = previous;
    for bytes in &request.entries {
        let entry = Entry::decode(bytes).map_err(|error| Malformed(error.to_string()))?;
        let expected = match before {
            None => Some(0),
            Some(before) => before.index.checked_add(1),
        };
        if Some(entry.position.index) != expected || before.is_some_and(|before| entry.position.term < before.term) {
            return invalid(format!("the entry at {} does not follow the one before it", entry.position));
        }
        if entry.position.term > vote.term {
            return invalid(format!("the entry at {} has a later term than the leader", entry.position));
        }
        before = Some(entry.position);
        entries.push(entry);
    }
    Ok(Append { vote, previous, committed: position(request.committed), entries })
}

pub(super) fn to_append_reply(reply: AppendReply) -> proto::AppendReply {
    use proto::append_reply::Outcome;
    let outcome = match reply {
        AppendReply::Success => Outcome::Success(proto::Done {}),
        AppendReply::Partial(last) => Outcome::Partial(proto::Partial { position: to_position(last) }),
        AppendReply::Conflict => Outcome::Conflict(proto::Done {}),
        AppendReply::HigherVote(vote) => {
            Outcome::HigherVote(proto::Vote { term: vote.term, candidate: vote.candidate.0, committed: vote.committed })
        }
    };
    proto::AppendReply { outcome: Some(outcome) }
}

pub(super) fn append_reply(reply: proto::AppendReply) -> Result<AppendReply> {
    use proto::append_reply::Outcome;
    Ok(match required(reply.outcome, "the outcome")? {
        Outcome::Success(_) => AppendReply::Success,
        Outcome::Partial(partial) => AppendReply::Partial(position(partial.position)),
        Outcome::Conflict(_) => AppendReply::Conflict,
        Outcome::HigherVote(higher) => AppendReply::HigherVote(vote(Some(higher))?),
    })
}

pub(super) fn to_snapshot_head(zone: ZoneId, head: SnapshotHead) -> proto::SnapshotHead {
    proto::SnapshotHead {
        header: to_header(zone),
        vote: to_vote(head.vote),
        id: head.id,
        last: to_position(head.last),
        membership: head.membership,
        total_bytes: head.total_bytes,
    }
}

pub(super) fn snapshot_head(head: proto::SnapshotHead) -> Result<SnapshotHead> {
    limit(head.membership.len(), MAX_MEMBERSHIP, "bytes of membership")?;
    Ok(SnapshotHead {
        vote: vote(head.vote)?,
        id: name(head.id, "the snapshot's id")?,
        last: position(head.last),
        membership: head.membership,
        total_bytes: head.total_bytes,
    })
}

pub(super) fn to_chunk(bytes: Bytes) -> proto::Chunk {
    proto::Chunk { crc32c: crc32c::crc32c(&bytes), bytes, gaps: Vec::new() }
}

pub(super) fn padded(mut message: proto::Chunk) -> Result<Padded> {
    let gaps = ranges(&std::mem::take(&mut message.gaps))?;
    Ok(Padded { bytes: chunk(message)?, gaps })
}

pub(super) fn chunk(chunk: proto::Chunk) -> Result<Bytes> {
    limit(chunk.bytes.len(), MAX_CHUNK, "bytes of a chunk")?;
    match crc32c::crc32c(&chunk.bytes) == chunk.crc32c {
        true => Ok(chunk.bytes),
        false => invalid("checksum mismatch in a chunk"),
    }
}

pub(super) fn to_content(zone: ZoneId, parts: Vec<Part>, durable: &[BlobId]) -> Result<proto::KeepContentRequest> {
    check_content(parts.len(), parts.iter().map(|part| part.bytes.len()).sum(), durable.len())?;
    let part = |part: Part| proto::ContentPart {
        blob: part.blob.0,
        offset: part.offset,
        crc32c: crc32c::crc32c(&part.bytes),
        bytes: part.bytes,
    };
    let durable = durable.iter().map(|blob| blob.0).collect();
    Ok(proto::KeepContentRequest { header: to_header(zone), parts: parts.into_iter().map(part).collect(), durable })
}

pub(super) fn content(request: proto::KeepContentRequest) -> Result<(Vec<Part>, Vec<BlobId>)> {
    let bytes = request.parts.iter().map(|part| part.bytes.len()).sum();
    check_content(request.parts.len(), bytes, request.durable.len())?;
    let part = |part: proto::ContentPart| match part.offset.checked_add(part.bytes.len() as u64) {
        None => invalid("the content's range overflows"),
        Some(_) if part.bytes.is_empty() => invalid("empty content"),
        Some(_) if crc32c::crc32c(&part.bytes) != part.crc32c => invalid("checksum mismatch in content"),
        Some(_) => Ok(Part { blob: BlobId(part.blob), offset: part.offset, bytes: part.bytes }),
    };
    let parts = request.parts.into_iter().map(part).collect::<Result<_>>()?;
    Ok((parts, request.durable.into_iter().map(BlobId).collect()))
}

fn check_content(parts: usize, bytes: usize, durable: usize) -> Result<()> {
    limit(parts, MAX_ITEMS, "parts of content")?;
    limit(bytes, MAX_BATCH, "bytes of content")?;
    limit(durable, MAX_BLOBS, "blobs")
}

pub(super) fn blobs(blobs: &[u64]) -> Result<Vec<BlobId>> {
    limit(blobs.len(), MAX_BLOBS, "blobs")?;
    Ok(blobs.iter().map(|blob| BlobId(*blob)).collect())
}

pub(super) fn to_kept(kept: &[Ranges]) -> Vec<proto::KeptBlob> {
    kept.iter().map(|ranges| proto::KeptBlob { bounds: to_bounds(ranges) }).collect()
}

pub(super) fn kept(blobs: Vec<proto::KeptBlob>) -> Result<Vec<Ranges>> {
    limit(blobs.len(), MAX_BLOBS, "blobs")?;
    blobs.iter().map(|kept| ranges(&kept.bounds)).collect()
}

pub(super) fn to_bounds(ranges: &Ranges) -> Vec<u64> {
    ranges.iter().flat_map(|(start, end)| [start, end]).collect()
}

fn ranges(bounds: &[u64]) -> Result<Ranges> {
    let mut ranges = Ranges::default();
    for bounds in bounds.chunks(2) {
        match bounds {
            [start, end] if start < end => ranges.add(*start, *end),
            _ => return invalid("invalid list of ranges"),
        }
    }
    Ok(ranges)
}

pub(super) fn to_health(health: PeerHealth) -> proto::MemberHealth {
    proto::MemberHealth {
        cannot_reach_caller: health.cannot_reach_caller,
        leader: health.leader.map(|id| id.0),
        applied: health.applied,
        disk_full: health.disk_full,
        stopped: health.stopped,
        under_replicated_bytes: health.under_replicated_bytes,
        inventory_version: health.inventory_version,
        lost_bytes: health.lost_bytes,
        withheld_bytes: health.withheld_bytes,
        digest_index: health.digest_index,
        digest: health.digest,
    }
}

pub(super) fn health(health: proto::MemberHealth) -> PeerHealth {
    PeerHealth {
        cannot_reach_caller: health.cannot_reach_caller,
        leader: health.leader.map(MemberId),
        applied: health.applied,
        disk_full: health.disk_full,
        stopped: health.stopped,
        under_replicated_bytes: health.under_replicated_bytes,
        inventory_version: health.inventory_version,
        lost_bytes: health.lost_bytes,
        withheld_bytes: health.withheld_bytes,
        digest_index: health.digest_index,
        digest: health.digest,
        ..PeerHealth::default()
    }
}

pub(super) fn to_inodes(inodes: &[Ino]) -> Vec<u64> {
    inodes.iter().map(|ino| ino.0).collect()
}

pub(super) fn openings(openings: Vec<u64>) -> Result<Vec<u64>> {
    limit(openings.len(), MAX_INCARNATIONS, "incarnation ids")?;
    if openings.is_empty() { invalid("the incarnation history is empty") } else { Ok(openings) }
}

pub(super) fn inodes(inodes: Vec<u64>) -> Result<Vec<Ino>> {
    limit(inodes.len(), MAX_INODES, "inodes")?;
    match inodes.iter().find(|ino| **ino == 0 || **ino > Ino::MAX.0) {
        Some(ino) => invalid(format!("invalid inode number {ino}")),
        None => Ok(inodes.into_iter().map(Ino).collect()),
    }
}

pub(super) fn to_proposals(zone: ZoneId, proposals: Vec<Proposal>) -> Result<proto::ProposeRequest> {
    check_batch(proposals.len(), proposals.iter().map(|proposal| proposal.bytes.len()).sum())?;
    let proposal = |proposal: Proposal| proto::Proposal {
        bytes: proposal.bytes,
        deadline_ms: u32::try_from(proposal.deadline.as_millis()).unwrap_or(u32::MAX),
    };
    let proposals = proposals.into_iter().map(proposal).collect();
    Ok(proto::ProposeRequest { header: to_header(zone), proposals })
}

pub(super) fn proposals(request: proto::ProposeRequest) -> Result<Vec<Proposal>> {
    check_batch(request.proposals.len(), request.proposals.iter().map(|proposal| proposal.bytes.len()).sum())?;
    let proposal = |proposal: proto::Proposal| match proposal.bytes.is_empty() {
        true => invalid("a proposal is empty"),
        false => {
            Ok(Proposal { bytes: proposal.bytes, deadline: Duration::from_millis(u64::from(proposal.deadline_ms)) })
        }
    };
    request.proposals.into_iter().map(proposal).collect()
}

fn check_batch(items: usize, bytes: usize) -> Result<()> {
    if items == 0 {
        return invalid("the batch is empty");
    }
    limit(items, MAX_ITEMS, "proposals")?;
    limit(bytes, MAX_BATCH, "bytes of proposals")
}

pub(super) fn to_refusal(refusal: RpcError) -> std::result::Result<proto::Refusal, RpcError> {
    use proto::refusal::Reason;
    let reason = match refusal {
        RpcError::NotLeader { leader, addresses } => {
            Reason::NotLeader(proto::NotLeader { leader: leader.map(|leader| leader.0), addresses })
        }
        RpcError::Unavailable(text) => Reason::Unavailable(text),
        other => return Err(other),
    };
    Ok(proto::Refusal { reason: Some(reason) })
}

pub(super) fn refusal(refusal: proto::Refusal) -> Result<RpcError> {
    use proto::refusal::Reason;
    Ok(match required(refusal.reason, "the reason")? {
        Reason::NotLeader(not) => {
            RpcError::NotLeader { leader: not.leader.map(MemberId), addresses: addresses(not.addresses)? }
        }
        Reason::Unavailable(text) => {
            limit(text.len(), MAX_TEXT, "bytes of a reason")?;
            RpcError::Unavailable(text)
        }
    })
}

pub(super) fn to_blob_range(zone: ZoneId, range: BlobRange) -> proto::FetchBlobRequest {
    let BlobRange { blob, offset, len, at_hand } = range;
    proto::FetchBlobRequest { header: to_header(zone), blob: blob.0, offset, len, at_hand, accepts_gaps: false }
}

pub(super) fn blob_range(request: &proto::FetchBlobRequest) -> Result<BlobRange> {
    let range =
        BlobRange { blob: BlobId(request.blob), offset: request.offset, len: request.len, at_hand: request.at_hand };
    if !range.blob.is_some() {
        return invalid("the blob is missing");
    }
    match range.offset.checked_add(range.len) {
        Some(_) => Ok(range),
        None => invalid("the range overflows"),
    }
}

pub(super) fn to_join(zone: ZoneId, request: JoinRequest) -> proto::JoinRequest {
    proto::JoinRequest {
        header: to_header(zone),
        token: Bytes::copy_from_slice(&request.token.0),
        csr: request.csr,
        member: Some(proto::Member {
            name: request.member.name,
            addresses: request.member.addresses,
            witness: request.member.witness,
            writer: request.member.writer,
        }),
        commands: u32::from(request.commands),
    }
}

pub(super) fn join(request: proto::JoinRequest) -> Result<JoinRequest> {
    limit(request.csr.len(), MAX_DER, "bytes of a signing request")?;
    let member = required(request.member, "the member")?;
    let member_addresses = addresses(member.addresses)?;
    if member_addresses.is_empty() {
        return invalid("the member has no address");
    }
    Ok(JoinRequest {
        token: Token(fixed(&request.token, "the token")?),
        csr: request.csr,
        member: Member {
            name: name(member.name, "the member's name")?,
            addresses: member_addresses,
            writer: member.writer,
            witness: member.witness,
        },
        commands: u8::try_from(request.commands).map_err(|_| Malformed("the command version exceeds 255".into()))?,
    })
}

pub(super) fn to_joined(joined: Joined) -> proto::Joined {
    proto::Joined {
        certificate: joined.certificate,
        ca: joined.ca,
        zone: Bytes::copy_from_slice(&joined.zone.0),
        zone_name: joined.zone_name,
        membership: joined.membership,
        member_id: joined.member.0,
    }
}

pub(super) fn joined(joined: proto::Joined) -> Result<Joined> {
    limit(joined.certificate.len(), MAX_DER, "bytes of a certificate")?;
    limit(joined.ca.len(), MAX_DER, "bytes of the CA's certificate")?;
    limit(joined.membership.len(), MAX_MEMBERSHIP, "bytes of membership")?;
    Ok(Joined {
        certificate: joined.certificate,
        ca: joined.ca,
        zone: zone(&joined.zone)?,
        zone_name: name(joined.zone_name, "the zone's name")?,
        membership: joined.membership,
        member: MemberId(joined.member_id),
    })
}

pub(super) fn ttl(request: &proto::InviteRequest) -> Result<Duration> {
    match request.ttl_s {
        0 => invalid("the invitation's lifetime is zero"),
        seconds => Ok(Duration::from_secs(u64::from(seconds))),
    }
}

pub(super) fn child(request: &proto::InviteRequest) -> Result<Option<ZoneId>> {
    (!request.child.is_empty()).then(|| zone(&request.child)).transpose()
}

pub(super) fn to_child(child: Option<ZoneId>) -> Bytes {
    child.map_or_else(Bytes::new, |child| Bytes::copy_from_slice(&child.0))
}

pub(super) fn invite(text: &str) -> Result<Invite> {
    Invite::parse_any_age(text).map_err(|error| Malformed(error.to_string()))
}

pub(super) fn components(components: Vec<Bytes>) -> Result<Vec<Vec<u8>>> {
    limit(components.len(), MAX_COMPONENTS, "path components")?;
    let component = |bytes: Bytes| match Name::new(&bytes) {
        Ok(name) => Ok(name.as_bytes().to_vec()),
        Err(error) => invalid(format!("invalid path component: {error}")),
    };
    components.into_iter().map(component).collect()
}

pub(super) fn to_resolved(zone: ZoneAddress) -> proto::ResolveReply {
    let address = proto::ZoneAddress {
        zone: Bytes::copy_from_slice(&zone.zone.0),
        addresses: zone.addresses,
        ca_fingerprint: Bytes::copy_from_slice(&zone.ca.0),
    };
    proto::ResolveReply { outcome: Some(proto::resolve_reply::Outcome::Here(address)) }
}

pub(super) fn addresses(addresses: Vec<String>) -> Result<Vec<String>> {
    limit(addresses.len(), MAX_ADDRESSES, "addresses")?;
    match addresses.iter().find(|address| !check_address(address)) {
        Some(_) => invalid("an address is not HOST:PORT"),
        None => Ok(addresses),
    }
}

fn name(name: String, what: &str) -> Result<String> {
    match check_name(&name) {
        true => Ok(name),
        false => invalid(format!("{what} is empty, too long, or has control characters")),
    }
}
