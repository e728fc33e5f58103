//! Implements Raft's transport ([`Links`]) with RPC clients, one for each member of a zone.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use nexus_kernel::ports::metastore::MetaSnapshot;
use nexus_kernel::{Clock, Error, Result};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::tunnel::Tunnels;
use super::{CallError, PeerClient, Proposal, SnapshotHead, Timing};
use crate::cluster::pki::{NodeIdentity, PkiError};
use crate::cluster::raft::{
    Append, AppendReply, AppliedState, Link, Links, Member, MemberId, Outgoing, Position, Refusal, Replica,
    TransferLeader, Vote, VoteReply, VoteRequest,
};
use crate::cluster::rpc;

/// Timeout of a small request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a proposal, which waits for a quorum. The proposal is retried afterwards.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry interval of a liveness check.
const LIVENESS_RETRY: Duration = Duration::from_millis(100);
/// Timeout of a Raft snapshot transfer.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(6 * 60 * 60);

/// The RPC clients for a zone's members, created on first use.
pub(crate) struct ClientLinks {
    identity: Mutex<NodeIdentity>,
    clock: Arc<dyn Clock>,
    runtime: Handle,
    /// Each client with the addresses that it currently uses.
    clients: Mutex<HashMap<MemberId, (Vec<String>, PeerClient)>>,
    overrides: Mutex<HashMap<MemberId, AddressOverride>>,
    tunnels: Arc<Tunnels>,
    replica: Weak<Replica>,
}

/// A member's new addresses, which are not in the membership yet.
struct AddressOverride {
    /// The addresses in the membership at the time. The override ends when they change.
    known: Vec<String>,
    now: Vec<String>,
}

impl ClientLinks {
    /// Creates links that authenticate as `identity`.
    pub(crate) fn new(
        identity: NodeIdentity,
        clock: Arc<dyn Clock>,
        runtime: Handle,
        tunnels: Arc<Tunnels>,
        replica: Weak<Replica>,
    ) -> ClientLinks {
        ClientLinks {
            identity: Mutex::new(identity),
            clock,
            runtime,
            clients: Mutex::default(),
            overrides: Mutex::default(),
            tunnels,
            replica,
        }
    }

    /// Returns the tunnels to and from members behind NAT.
    pub(crate) fn tunnels(&self) -> &Arc<Tunnels> {
        &self.tunnels
    }

    /// Sets the members between which tunnels may lead. Returns the clients for all but this one.
    pub(crate) fn set_members(&self, members: &BTreeMap<MemberId, Member>) -> BTreeMap<MemberId, PeerClient> {
        let me = self.identity.lock().certificate().member;
        let mut peers = BTreeMap::new();
        for (id, member) in members {
            if *id != me
                && let Ok(client) = self.client(*id, member)
            {
                peers.insert(*id, client);
            }
        }
        self.tunnels.set_peers(peers.clone());
        peers
    }

    /// Returns the addresses to try for a member, in order.
    fn addresses<'a>(&self, id: MemberId, member: &'a Member) -> Cow<'a, [String]> {
        match self.overrides.lock().get(&id) {
            Some(overrides) if overrides.known == member.addresses => {
                let known = overrides.known.iter().filter(|address| !overrides.now.contains(address));
                Cow::Owned(overrides.now.iter().chain(known).cloned().collect())
            }
            _ => Cow::Borrowed(&member.addresses),
        }
    }

    /// Tries the addresses `now` first for a member, until its addresses in the membership change.
    pub(crate) fn override_addresses(&self, id: MemberId, member: &Member, now: Vec<String>) {
        match now == member.addresses {
            true => drop(self.overrides.lock().remove(&id)),
            false => drop(self.overrides.lock().insert(id, AddressOverride { known: member.addresses.clone(), now })),
        }
        self.follow(&BTreeMap::from([(id, member.clone())]));
    }

    /// Returns the client for a member.
    pub(crate) fn client(&self, id: MemberId, member: &Member) -> Result<PeerClient> {
        let mut clients = self.clients.lock();
        let now = self.addresses(id, member);
        if let Some((addresses, client)) = clients.get_mut(&id) {
            if **addresses != *now {
                client.set_addresses(now.to_vec());
                *addresses = now.into_owned();
            }
            return Ok(client.clone());
        }
        let target = (id, now.to_vec());
        let identity = self.identity.lock().clone();
        let client = PeerClient::new(&identity, target, self.clock.clone(), &self.runtime, Timing::default())
            .map_err(|error| Error::Io(format!("cannot use this node's certificate: {error}")))?;
        client.target().set_zone(&self.tunnels, self.replica.clone(), id);
        clients.insert(id, (now.into_owned(), client.clone()));
        Ok(client)
    }
}

impl ClientLinks {
    /// Returns the identity that new connections present.
    pub(crate) fn identity(&self) -> NodeIdentity {
        self.identity.lock().clone()
    }

    /// Presents a renewed certificate on new connections.
    pub(crate) fn renew(&self, identity: &NodeIdentity) -> std::result::Result<(), PkiError> {
        let clients = self.clients.lock();
        *self.identity.lock() = identity.clone();
        clients.values().try_for_each(|(_, client)| client.set_identity(identity))
    }

    /// Updates the existing clients, and so any new replication streams, to the addresses in `members`.
    pub(crate) fn follow(&self, members: &BTreeMap<MemberId, Member>) {
        for (id, (addresses, client)) in self.clients.lock().iter_mut() {
            let Some(now) = members.get(id).map(|member| self.addresses(*id, member)) else { continue };
            if **addresses != *now {
                client.set_addresses(now.to_vec());
                *addresses = now.into_owned();
            }
        }
    }

    /// Whether neither its announcement nor its last handshake shows that a member runs release 0.5.0 or later.
    pub(crate) fn seems_old(&self, id: MemberId) -> bool {
        let is_marked = self.clients.lock().get(&id).is_some_and(|(_, client)| client.target().is_marked());
        !is_marked
            && self.replica.upgrade().is_some_and(|replica| replica.announcements().old().any(|(old, _)| old == id))
    }

    /// Returns whether a member responds before `until`.
    pub(crate) async fn is_alive(&self, id: MemberId, member: &Member, until: Instant) -> bool {
        let Ok(client) = self.client(id, member) else { return false };
        loop {
            let left = until.saturating_duration_since(Instant::now());
            match client.kept_content(&[], left).await {
                // The connection may only need to be re-established.
                Err(CallError::Unreachable(_)) if Instant::now() + LIVENESS_RETRY < until => {
                    tokio::time::sleep(LIVENESS_RETRY).await
                }
                answer => return !matches!(answer, Err(CallError::Unreachable(_) | CallError::TimedOut)),
            }
        }
    }

    /// Returns whether a member responds before `until`, be it only to the handshake of a new connection.
    ///
    /// Just after this node's own outage, the usual connection is still backing off, or waiting for an attempt that was
    /// lost. Its silence then says nothing about the member.
    pub(crate) async fn is_reachable(&self, id: MemberId, member: &Member, until: Instant) -> bool {
        let Ok(client) = self.client(id, member) else { return false };
        let connects = async {
            // A member that responds at once is spared the handshake.
            tokio::time::sleep(LIVENESS_RETRY).await;
            let handshake = tokio::time::timeout_at(until.into(), client.target().find_address());
            matches!(handshake.await, Ok(Ok(_)))
        };
        let checks = [self.is_alive(id, member, until).boxed(), connects.boxed()];
        FuturesUnordered::from_iter(checks).any(std::future::ready).await
    }

    /// Asks a member whether it has revoked this node. Returns `None` if it does not respond or does not know. Must not
    /// be called from an async task.
    pub(crate) fn has_revoked_us(&self, id: MemberId, member: &Member) -> Option<bool> {
        let client = self.client(id, member).ok()?;
        match self.runtime.block_on(client.read_index(REQUEST_TIMEOUT)) {
            Err(CallError::Refused(rpc::RpcError::Denied(_))) => Some(true),
            Err(CallError::Refused(rpc::RpcError::NotFound(_))) => None,
            Ok(_) | Err(CallError::Refused(_)) => Some(false),
            Err(_) => None,
        }
    }
}

impl Links for ClientLinks {
    fn link(&self, id: MemberId, member: &Member) -> Arc<dyn Link> {
        match self.client(id, member) {
            Ok(client) => Arc::new(ClientLink(Ok(client), member.witness)),
            Err(error) => Arc::new(ClientLink(Err(error), member.witness)),
        }
    }
}

/// The positions of the entry before an append and of its last entry.
type Sent = (Option<Position>, Option<Position>);

/// The client for one member, and whether that member is a witness.
struct ClientLink(Result<PeerClient>, bool);

/// Maps a failed call to an error that Raft retries.
fn failed(error: CallError) -> Error {
    Error::Unavailable(error.to_string())
}

fn refusal(error: CallError) -> Refusal {
    match error {
        CallError::Refused(rpc::RpcError::NotLeader { leader, .. }) => Refusal::NotLeader(leader),
        other => Refusal::Unclear(other.to_string()),
    }
}

impl Link for ClientLink {
    fn is_gone(&self) -> BoxFuture<'static, bool> {
        let client = self.0.clone();
        async move {
            match client {
                Ok(client) => client.is_gone().await,
                Err(_) => false,
            }
        }
        .boxed()
    }

    fn is_listening(&self) -> BoxFuture<'static, bool> {
        let client = self.0.clone();
        async move {
            match client {
                Ok(client) => client.is_listening().await,
                Err(_) => false,
            }
        }
        .boxed()
    }

    fn vote(&self, request: VoteRequest) -> BoxFuture<'static, Result<VoteReply>> {
        let client = self.0.clone();
        async move { client?.vote(request, REQUEST_TIMEOUT).await.map_err(failed) }.boxed()
    }

    fn transfer_leader(&self, request: TransferLeader) -> BoxFuture<'static, Result<bool>> {
        let client = self.0.clone();
        async move {
            match client?.transfer_leader(request, REQUEST_TIMEOUT).await {
                Ok(()) => Ok(true),
                Err(CallError::Refused(_)) => Ok(false),
                Err(error) => Err(failed(error)),
            }
        }
        .boxed()
    }

    fn replicate(
        &self,
        appends: BoxStream<'static, Append>,
    ) -> BoxFuture<'static, Result<BoxStream<'static, Result<AppendReply>>>> {
        let client = self.0.clone();
        // Replies carry no positions, so remember those of each append.
        let sent: Arc<Mutex<VecDeque<Sent>>> = Arc::default();
        let queue = sent.clone();
        let appends = appends.inspect(move |append| {
            let last = append.entries.last().map(|entry| entry.position).or(append.previous);
            queue.lock().push_back((append.previous, last));
        });
        let appends: BoxStream<'static, Append> = appends.boxed();
        async move {
            let replies = client?.replicate(appends, REQUEST_TIMEOUT).await.map_err(failed)?;
            let replies = replies.map(move |reply| {
                let reply = reply.map_err(failed)?;
                let (previous, last) =
                    sent.lock().pop_front().ok_or_else(|| Error::Io("unexpected append reply".into()))?;
                Ok(match reply {
                    rpc::AppendReply::Success => AppendReply::Matched(last),
                    rpc::AppendReply::Partial(at) => AppendReply::Matched(at),
                    rpc::AppendReply::Conflict => {
                        let previous = previous.ok_or_else(|| Error::Io("unexpected conflict reply".into()))?;
                        AppendReply::Conflict(previous)
                    }
                    rpc::AppendReply::HigherVote(vote) => AppendReply::HigherVote(vote),
                })
            });
            Ok(replies.boxed())
        }
        .boxed()
    }

    fn snapshot(
        &self,
        vote: Vote,
        mark: AppliedState,
        state: Arc<dyn MetaSnapshot>,
    ) -> BoxFuture<'static, Result<Vote>> {
        let (client, to_witness) = (self.0.clone(), self.1);
        let outgoing = move |state| if to_witness { Outgoing::to_witness(state) } else { Outgoing::new(state) };
        async move {
            let client = client?;
            // The size is sent first, so that the receiver detects a truncated snapshot.
            let total_bytes = tokio::task::block_in_place(|| framed_bytes(outgoing(state.clone())))?;
            let id = mark.applied.map_or_else(|| "empty".to_owned(), |at| at.to_string());
            let head = SnapshotHead { vote, id, last: mark.applied, membership: mark.encode()?, total_bytes };
            let pieces = stream::unfold(Some(outgoing(state)), |outgoing| async move {
                let mut outgoing = outgoing?;
                // A read error ends the stream early, which makes the receiver discard the snapshot.
                let piece = tokio::task::block_in_place(|| outgoing.piece());
                let piece =
                    piece.inspect_err(|error| tracing::error!("cannot read the Raft snapshot: {error}")).ok()??;
                Some((frame(&piece), Some(outgoing)))
            });
            client.install_snapshot(head, pieces, SNAPSHOT_TIMEOUT).await.map_err(failed)
        }
        .boxed()
    }

    fn propose(&self, batch: Bytes) -> BoxFuture<'static, std::result::Result<Position, Refusal>> {
        let client = self.0.clone();
        async move {
            let client = client.map_err(|error| Refusal::Unclear(error.to_string()))?;
            let proposal = Proposal { bytes: batch, deadline: PROPOSAL_TIMEOUT };
            client.propose(vec![proposal], PROPOSAL_TIMEOUT).await.map_err(refusal)
        }
        .boxed()
    }

    fn read_lease(&self) -> BoxFuture<'static, std::result::Result<(u64, bool), Refusal>> {
        let client = self.0.clone();
        async move {
            let client = client.map_err(|error| Refusal::Unclear(error.to_string()))?;
            client.read_lease(REQUEST_TIMEOUT).await.map_err(refusal)
        }
        .boxed()
    }

    fn read_index(&self) -> BoxFuture<'static, std::result::Result<u64, Refusal>> {
        let client = self.0.clone();
        async move {
            let client = client.map_err(|error| Refusal::Unclear(error.to_string()))?;
            client.read_index(REQUEST_TIMEOUT).await.map_err(refusal)
        }
        .boxed()
    }
}

/// Prefixes a piece of a Raft snapshot with its length.
fn frame(piece: &[u8]) -> Bytes {
    let mut framed = BytesMut::with_capacity(4 + piece.len());
    framed.put_u32(piece.len() as u32);
    framed.put_slice(piece);
    framed.freeze()
}

fn framed_bytes(mut outgoing: Outgoing) -> Result<u64> {
    let mut bytes = 0;
    while let Some(piece) = outgoing.piece()? {
        bytes += 4 + piece.len() as u64;
    }
    Ok(bytes)
}

/// Reassembles the length-prefixed pieces of a Raft snapshot from arbitrarily split chunks.
#[derive(Default)]
pub(crate) struct Frames(BytesMut);

impl Frames {
    /// Maximum size of a piece.
    const MAX_PIECE: usize = 64 << 20;

    /// Appends received bytes.
    pub(crate) fn feed(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Returns the next complete piece, if there is one.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>> {
        let Some(head) = self.0.first_chunk::<4>() else { return Ok(None) };
        let len = u32::from_be_bytes(*head) as usize;
        if len > Self::MAX_PIECE {
            return Err(Error::Corrupt(format!("a Raft snapshot frame of {len} bytes is too large")));
        }
        if self.0.len() < 4 + len {
            return Ok(None);
        }
        let mut framed = self.0.split_to(4 + len);
        Ok(Some(framed.split_off(4).freeze()))
    }

    /// Returns whether no partial piece remains.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn frames_are_reassembled_from_chunks_of_any_size(pieces in any::<Vec<Vec<u8>>>(), chunk_size in 1..200usize) {
            let wire: Vec<u8> = pieces.iter().flat_map(|piece| frame(piece)).collect();
            let (mut frames, mut received) = (Frames::default(), Vec::new());
            for chunk in wire.chunks(chunk_size) {
                frames.feed(chunk);
                while let Some(piece) = frames.next().unwrap() {
                    received.push(piece.to_vec());
                }
            }
            prop_assert!(frames.is_empty());
            prop_assert_eq!(received, pieces);
        }
    }
}
