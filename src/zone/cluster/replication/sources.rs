//! Fetches ranges of another member's blob from its writer, from members with a copy, or from its bucket.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use nexus_kernel::model::BlobLocator;
use nexus_kernel::query::scan::find_blob;
use nexus_kernel::{BlobId, Error, ObjectStore, Result, Zone, ZoneIndex};
use parking_lot::Mutex;

use super::replica_store::{Ranges, ReplicaStore};
use crate::cluster::membership::records::read;
use crate::cluster::node::{JoinedZone, ZoneNode};
use crate::cluster::rpc::{BlobRange, CallError, Padded, PeerClient, RpcError};

/// Timeout for a chunk from a store, or for one message from a member, before the next source is tried. The connection
/// to a dead member fails much sooner.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the writer as the last resort. Longer than the writer's timeout for its own store.
const LAST_RESORT_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a member is skipped after a failure.
const MEMBER_PENALTY: Duration = Duration::from_secs(5);
/// How long a store is skipped after a failure.
const STORE_PENALTY: Duration = Duration::from_secs(60);

/// A member or its object store, identified by the member's writer id.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Holder {
    Member(u32),
    Store(u32),
}

/// Sources that failed recently, with the time until which each is skipped.
#[derive(Default)]
pub(crate) struct RecentFailures(Mutex<HashMap<Holder, Instant>>);

/// All places that may hold a blob.
pub(crate) struct Sources {
    blob: BlobId,
    /// The blob's length according to the zones' metadata.
    len: u64,
    /// The blob's writer, once for each zone that refers to the blob. After a directory becomes a child zone, both
    /// zones refer to its content for a while, and the writer may already have dropped it from one of them.
    writers: Vec<Peer>,
    others: Vec<Peer>,
    /// The local replica store, once for each zone for which it may hold part of the blob.
    replicas: Vec<(Arc<ReplicaStore>, ZoneIndex)>,
    /// The blob's bucket and locator, if this node has access to the same bucket.
    store: Option<(Arc<dyn ObjectStore>, BlobLocator)>,
    failures: Arc<RecentFailures>,
}

struct Peer {
    client: PeerClient,
    name: String,
    holder: Holder,
}

impl Sources {
    /// Finds the sources of `blob` in the zones of `node`. Fails with [`Error::Remote`] if those are offline.
    pub(super) fn of(node: &ZoneNode, blob: BlobId, failures: Arc<RecentFailures>) -> Result<Sources> {
        Sources::in_zones(&node.zones(), blob, failures)
    }

    /// Finds the sources of `blob` in `zones`. Fails with [`Error::Remote`] if those are offline.
    pub(crate) fn in_zones(zones: &[Arc<JoinedZone>], blob: BlobId, failures: Arc<RecentFailures>) -> Result<Sources> {
        let mut all = Sources {
            blob,
            len: 0,
            writers: Vec::new(),
            others: Vec::new(),
            replicas: Vec::new(),
            store: None,
            failures,
        };
        let mut offline = false;
        for joined in zones {
            match find_blob(&**joined.zone(), blob)? {
                Some(known) => all.len = all.len.max(known.len),
                // An offline branch may still need a retired object.
                None if joined.has_object(blob) => {}
                None => continue,
            }
            all.replicas.push((joined.replica_store().clone(), joined.index()));
            let switch = joined.zone().switch();
            if switch.is_disconnected() && !(blob.is_zone_object() && switch.follows_log_offline()) {
                offline = true;
                continue;
            }
            let members = joined.zone().group().status().membership.members;
            for (id, member) in members.into_iter().filter(|(id, about)| *id != joined.member() && !about.witness) {
                let peers = if member.writer == blob.origin().0 { &mut all.writers } else { &mut all.others };
                let client = joined.links().client(id, &member)?;
                peers.push(Peer { client, name: member.name, holder: Holder::Member(member.writer) });
            }
            if all.store.is_none() {
                all.store = bucket_of(joined, blob)?;
            }
        }
        if offline && all.writers.is_empty() && all.others.is_empty() {
            tracing::debug!("blob {:016x} is not on this machine, and its zone is offline", blob.0);
            return Err(Error::Remote);
        }
        Ok(all)
    }

    /// Returns whether the blob's known length is at most `offset`.
    pub(super) fn ends_before(&self, offset: u64) -> bool {
        self.len <= offset
    }

    /// Fetches at least `needed` bytes of the chunk at `start` from the first source that has them and responds in
    /// time. Members are tried before the store, because reading their disks costs no store request. The chunk
    /// has gaps where that source has nothing for the zone.
    pub(crate) async fn chunk(&self, start: u64, needed: u64) -> Option<Padded> {
        let range = start..start + self.len.saturating_sub(start).min(BlobLocator::CHUNK).max(needed);
        let has_store = self.store.is_some() && self.is_usable(self.store_holder());
        if let Some(chunk) = self.ask_members(&range, has_store).await {
            return Some(chunk);
        }
        if !has_store {
            return None;
        }
        let late = |_| Err(Error::Unavailable("timed out".into()));
        let stored = tokio::time::timeout(FETCH_TIMEOUT, self.stored(&range)).await.unwrap_or_else(late);
        if let Err(error) = &stored
            && *error != Error::NotFound
            && self.is_usable(self.store_holder())
        {
            tracing::warn!("cannot read blob {:016x} from its store; falling back to its writer: {error}", self.blob.0);
            self.failures.0.lock().insert(self.store_holder(), Instant::now() + STORE_PENALTY);
        }
        stored.ok().map(Padded::from)
    }

    /// Whether this node can read the blob from a bucket. Only whole chunks of it can be verified there.
    pub(super) fn has_bucket(&self) -> bool {
        self.store.is_some()
    }

    /// Fetches a range from the first member that responds in time. It has gaps where that member has nothing for the zone.
    pub(super) async fn range(self, range: Range<u64>) -> Option<Padded> {
        self.ask_members(&range, self.has_bucket()).await
    }

    async fn ask_members(&self, range: &Range<u64>, at_hand: bool) -> Option<Padded> {
        for peer in self.writers.iter().chain(&self.others) {
            if !self.is_usable(peer.holder) {
                continue;
            }
            let reply = peer.client.fetch_range(self.blob_range(range, at_hand), true, FETCH_TIMEOUT).await;
            if let Ok(padded) = self.result_from(peer, reply) {
                return Some(padded);
            }
        }
        None
    }

    /// Takes `range` out of the result of [`Sources::chunk`], or else fetches it from any source.
    pub(crate) async fn part_of(&self, chunk: Option<&Padded>, range: Range<u64>) -> Result<Bytes> {
        let start = range.start - range.start % BlobLocator::CHUNK;
        let within = (range.start - start) as usize..(range.end - start) as usize;
        match chunk {
            Some(chunk) if within.end <= chunk.bytes.len() && chunk.gaps.overlap(range.clone()) == 0 => {
                Ok(chunk.bytes.slice(within))
            }
            _ => self.any(range).await,
        }
    }

    /// Fetches a range of an object in the zone's store from the first member that serves it.
    pub(crate) async fn object(&self, range: BlobRange) -> Result<Bytes> {
        let mut others: Vec<&Peer> = self.others.iter().collect();
        others.sort_by_key(|peer| !self.is_usable(peer.holder));
        let timeout = if range.at_hand { FETCH_TIMEOUT } else { LAST_RESORT_TIMEOUT };
        for peer in others {
            if !range.at_hand {
                peer.client.reset_backoff();
            }
            if let Ok(reply) = self.result_from(peer, peer.client.fetch_range(range, false, timeout).await) {
                return Ok(reply.bytes);
            }
        }
        Err(Error::Unavailable(format!("no other member can supply object {:016x} of the zone's store", self.blob.0)))
    }

    /// Fetches exactly `range` from other members' copies, which may not cover the whole chunk.
    pub(super) async fn copy(&self, range: &Range<u64>) -> Option<Bytes> {
        let mut others: Vec<&Peer> = self.others.iter().collect();
        others.sort_by_key(|peer| !self.is_usable(peer.holder));
        let mut answering = Vec::new();
        for peer in others {
            match self.fetch_from(peer, range, true, FETCH_TIMEOUT).await {
                Ok(bytes) => return Some(bytes),
                Err(Error::NotFound) => answering.push(peer),
                Err(_) => {}
            }
        }
        self.assemble(range, &answering).await
    }

    /// Assembles `range` from partial copies. They arise when the writer switches to another member while its usual
    /// target is down.
    async fn assemble(&self, range: &Range<u64>, peers: &[&Peer]) -> Option<Bytes> {
        let (mut bytes, mut had) = (vec![0; (range.end - range.start) as usize], Ranges::default());
        let place = |(start, end): (u64, u64)| (start - range.start) as usize..(end - range.start) as usize;
        for (replica_store, zone) in &self.replicas {
            for part in common(&replica_store.ranges(*zone, self.blob).unwrap_or_default(), &had, range) {
                if replica_store.read_for(*zone, self.blob, part.0, bytes.get_mut(place(part))?).unwrap_or(false) {
                    had.add(part.0, part.1);
                }
            }
        }
        for peer in peers {
            let kept = peer.client.kept_content(&[self.blob], FETCH_TIMEOUT).await.unwrap_or_default();
            for part in kept.first().map(|kept| common(kept, &had, range)).unwrap_or_default() {
                let Ok(received) = self.fetch_from(peer, &(part.0..part.1), true, FETCH_TIMEOUT).await else { break };
                bytes.get_mut(place(part))?.copy_from_slice(&received);
                had.add(part.0, part.1);
            }
        }
        had.missing(range.start, range.end).is_empty().then(|| bytes.into())
    }

    /// Fetches a range within one chunk from any source, including slow ones and those that failed recently.
    pub(super) async fn any(&self, range: Range<u64>) -> Result<Bytes> {
        if let Some(bytes) = self.copy(&range).await {
            return Ok(bytes);
        }
        let writers = self.writers.iter().map(|peer| self.fetch_from_writer(peer, &range).boxed());
        let mut fetches: futures_util::stream::FuturesUnordered<_> = writers.collect();
        fetches.push(self.stored(&range).boxed());
        let mut failed = Error::NotFound;
        while let Some(result) = fetches.next().await {
            match result {
                Ok(bytes) => return Ok(bytes),
                Err(Error::NotFound) => {}
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// Reads a range within one chunk from the store. Fetches the whole chunk to verify its checksum.
    async fn stored(&self, range: &Range<u64>) -> Result<Bytes> {
        let (store, locator) = self.store.as_ref().ok_or(Error::NotFound)?;
        let number = range.start / BlobLocator::CHUNK;
        let start = number * BlobLocator::CHUNK;
        let bytes = store.get(self.blob, start..locator.len.min(start + BlobLocator::CHUNK)).await?;
        let wanted = (range.start - start) as usize..(range.end - start) as usize;
        if locator.sums.get(number as usize) != Some(&crc32c::crc32c(&bytes)) || bytes.len() < wanted.end {
            let (blob, address) = (self.blob.0, &locator.address);
            return Err(Error::Corrupt(format!("blob {blob:016x} in {address} is damaged after byte {start}")));
        }
        Ok(bytes.slice(wanted))
    }

    /// Fetches from the writer, bypassing the reconnect backoff.
    async fn fetch_from_writer(&self, writer: &Peer, range: &Range<u64>) -> Result<Bytes> {
        writer.client.reset_backoff();
        self.fetch_from(writer, range, false, LAST_RESORT_TIMEOUT).await
    }

    async fn fetch_from(&self, peer: &Peer, range: &Range<u64>, at_hand: bool, timeout: Duration) -> Result<Bytes> {
        let fetched = peer.client.fetch_range(self.blob_range(range, at_hand), false, timeout).await;
        Ok(self.result_from(peer, fetched)?.bytes)
    }

    fn blob_range(&self, range: &Range<u64>, at_hand: bool) -> BlobRange {
        BlobRange { blob: self.blob, offset: range.start, len: range.end - range.start, at_hand }
    }

    /// Converts a member's reply, and remembers a failure.
    fn result_from(&self, peer: &Peer, reply: std::result::Result<Padded, CallError>) -> Result<Padded> {
        match reply {
            Ok(padded) => Ok(padded),
            Err(CallError::Refused(RpcError::NotFound(_))) => Err(Error::NotFound),
            Err(error) => {
                self.failures.0.lock().insert(peer.holder, Instant::now() + MEMBER_PENALTY);
                let (blob, name) = (self.blob.0, &peer.name);
                Err(Error::Io(format!("cannot fetch blob {blob:016x} from {name}, which has the only copy: {error}")))
            }
        }
    }

    fn store_holder(&self) -> Holder {
        Holder::Store(self.blob.origin().0)
    }

    fn is_usable(&self, holder: Holder) -> bool {
        self.failures.0.lock().get(&holder).is_none_or(|until| Instant::now() >= *until)
    }
}

/// Returns the parts of `range` that are in `kept` and not in `had`.
fn common(kept: &Ranges, had: &Ranges, range: &Range<u64>) -> Vec<(u64, u64)> {
    kept.iter().flat_map(|(start, end)| had.missing(start.max(range.start), end.min(range.end))).collect()
}

/// Returns a blob's bucket and locator, if it was uploaded to a bucket that this node has access to.
pub(crate) fn bucket_of(joined: &JoinedZone, blob: BlobId) -> Result<Option<(Arc<dyn ObjectStore>, BlobLocator)>> {
    let mut locator: Option<BlobLocator> = None;
    joined.zone().read(&mut |state| read(state, &BlobLocator::key(blob)).map(|found| locator = found))?;
    let Some(locator) = locator else { return Ok(None) };
    Ok(joined.content().peer_store(&locator.address).map(|store| (store, locator)))
}
