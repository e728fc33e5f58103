//! Who has bytes of another member's blob, and asking them: its writer, members with copies, and its bucket.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt};
use nexus_kernel::model::Receipt;
use nexus_kernel::scan::find_blob;
use nexus_kernel::{BlobId, Error, ObjectStore, Result, Zone, ZoneIndex};
use parking_lot::Mutex;

use super::ZoneNode;
use super::records::read;
use crate::cluster::replica_store::{MirrorStore, Ranges};
use crate::cluster::rpc::{BlobRange, CallError, PeerClient, Refusal};

/// How long a store may take for a chunk, or a member for a piece of one, before the next is asked. A member that gives
/// no sign of life at all loses its connection long before.
const LIMIT: Duration = Duration::from_secs(10);
/// How long the writer may be silent where nobody else has it: longer than it waits for its own store.
const LAST: Duration = Duration::from_secs(45);
/// How long a member that failed is passed over, and a store.
const AWAY: Duration = Duration::from_secs(5);
const STORE_AWAY: Duration = Duration::from_secs(60);

/// A member or its store, by the member's number as a writer.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Holder {
    Member(u32),
    Store(u32),
}

/// Who has failed lately, and until when that counts.
#[derive(Default)]
pub struct Absences(Mutex<HashMap<Holder, Instant>>);

/// All that may have a blob.
pub struct Sources {
    blob: BlobId,
    /// Bytes that zones know it to have.
    len: u64,
    /// Its writer, once for each zone with the blob. It may know by now that one has done with it, and another one has
    /// not: what was a directory of a zone and is one within it has its content in both for a while.
    writers: Vec<Peer>,
    others: Vec<Peer>,
    /// This node's copies, and the zones that it may have a part of the blob for.
    mirror: (Arc<MirrorStore>, Vec<ZoneIndex>),
    /// Its bucket, if this node uses the same.
    store: Option<(Arc<dyn ObjectStore>, Receipt)>,
    absences: Arc<Absences>,
}

struct Peer {
    client: PeerClient,
    name: String,
    holder: Holder,
}

impl Sources {
    /// As the zones of `node` tell.
    pub fn of(node: &ZoneNode, blob: BlobId, absences: Arc<Absences>) -> Result<Sources> {
        let (writers, others, mirror) = (Vec::new(), Vec::new(), (node.mirror.clone(), Vec::new()));
        let mut all = Sources { blob, len: 0, writers, others, mirror, store: None, absences };
        for joined in node.zones() {
            let Some(known) = find_blob(&**joined.zone(), blob)? else { continue };
            all.len = all.len.max(known.len);
            all.mirror.1.push(joined.index());
            let members = joined.zone().group().status().membership.members;
            for (id, member) in members.into_iter().filter(|(id, about)| *id != joined.member() && !about.witness) {
                let peers = if member.writer == blob.origin().0 { &mut all.writers } else { &mut all.others };
                let client = joined.links().client(id, &member)?;
                peers.push(Peer { client, name: member.name, holder: Holder::Member(member.writer) });
            }
            let mut receipt: Option<Receipt> = None;
            joined.zone().read(&mut |state| read(state, &Receipt::key(blob)).map(|found| receipt = found))?;
            let store = |receipt: Receipt| Some((node.parts.content.store_at(&receipt.address)?, receipt));
            all.store = all.store.or_else(|| receipt.and_then(store));
        }
        Ok(all)
    }

    /// Whether zones know of nothing from there on.
    pub fn ends_before(&self, offset: u64) -> bool {
        self.len <= offset
    }

    /// The chunk that begins at `start`, at least `needed` bytes of it, from the first that has it whole and answers
    /// promptly. What a member has on its disk costs no request, so members come before the store.
    pub async fn chunk(self, start: u64, needed: u64) -> Option<Bytes> {
        let range = start..start + self.len.saturating_sub(start).min(Receipt::CHUNK).max(needed);
        let has_store = self.store.is_some() && self.is_there(self.store_holder());
        for peer in self.writers.iter().chain(&self.others).filter(|peer| self.is_there(peer.holder)) {
            if let Ok(bytes) = self.ask(peer, &range, has_store, LIMIT).await {
                return Some(bytes);
            }
        }
        if !has_store {
            return None;
        }
        let late = |_| Err(Error::Unavailable("it does not answer in time".into()));
        let stored = tokio::time::timeout(LIMIT, self.stored(&range)).await.unwrap_or_else(late);
        if let Err(error) = &stored
            && *error != Error::NotFound
            && self.is_there(self.store_holder())
        {
            tracing::warn!("blob {:016x} is not read from its store, but from its writer: {error}", self.blob.0);
            self.absences.0.lock().insert(self.store_holder(), Instant::now() + STORE_AWAY);
        }
        stored.ok()
    }

    /// Bytes from members' copies, which may have nothing around them.
    pub async fn copy(&self, range: &Range<u64>) -> Option<Bytes> {
        let mut others: Vec<&Peer> = self.others.iter().collect();
        others.sort_by_key(|peer| !self.is_there(peer.holder));
        let mut answering = Vec::new();
        for peer in others {
            match self.ask(peer, range, true, LIMIT).await {
                Ok(bytes) => return Some(bytes),
                Err(Error::NotFound) => answering.push(peer),
                Err(_) => {}
            }
        }
        self.pieced(range, &answering).await
    }

    /// The same where nobody has all of them: while the member that keeps a writer's copies is away, another one does.
    async fn pieced(&self, range: &Range<u64>, peers: &[&Peer]) -> Option<Bytes> {
        let (mut bytes, mut had) = (vec![0; (range.end - range.start) as usize], Ranges::default());
        let place = |(start, end): (u64, u64)| (start - range.start) as usize..(end - range.start) as usize;
        let (mirror, zones) = &self.mirror;
        for zone in zones {
            for part in common(&mirror.ranges(*zone, self.blob).unwrap_or_default(), &had, range) {
                if mirror.read_for(*zone, self.blob, part.0, bytes.get_mut(place(part))?).unwrap_or(false) {
                    had.add(part.0, part.1);
                }
            }
        }
        for peer in peers {
            let kept = peer.client.kept_content(&[self.blob], LIMIT).await.unwrap_or_default();
            for part in kept.first().map(|kept| common(kept, &had, range)).unwrap_or_default() {
                let Ok(came) = self.ask(peer, &(part.0..part.1), true, LIMIT).await else { break };
                bytes.get_mut(place(part))?.copy_from_slice(&came);
                had.add(part.0, part.1);
            }
        }
        had.missing(range.start, range.end).is_empty().then(|| bytes.into())
    }

    /// Bytes within one chunk from anybody, however slow, and whoever has failed before.
    pub async fn any(self, range: Range<u64>) -> Result<Bytes> {
        if let Some(bytes) = self.copy(&range).await {
            return Ok(bytes);
        }
        let writers = self.writers.iter().map(|peer| self.insist(peer, &range).boxed());
        let mut asked: futures_util::stream::FuturesUnordered<_> = writers.collect();
        asked.push(self.stored(&range).boxed());
        let mut failed = Error::NotFound;
        while let Some(answer) = asked.next().await {
            match answer {
                Ok(bytes) => return Ok(bytes),
                Err(Error::NotFound) => {}
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// Bytes within one chunk from the store, which gives all of the chunk for its checksum.
    async fn stored(&self, range: &Range<u64>) -> Result<Bytes> {
        let (store, receipt) = self.store.as_ref().ok_or(Error::NotFound)?;
        let number = range.start / Receipt::CHUNK;
        let start = number * Receipt::CHUNK;
        let bytes = store.get(self.blob, start..receipt.len.min(start + Receipt::CHUNK)).await?;
        let wanted = (range.start - start) as usize..(range.end - start) as usize;
        if receipt.sums.get(number as usize) != Some(&crc32c::crc32c(&bytes)) || bytes.len() < wanted.end {
            let (blob, address) = (self.blob.0, &receipt.address);
            return Err(Error::Corrupt(format!("blob {blob:016x} in {address} is damaged behind byte {start}")));
        }
        Ok(bytes.slice(wanted))
    }

    /// Asks the writer, also if it was away a moment ago.
    async fn insist(&self, writer: &Peer, range: &Range<u64>) -> Result<Bytes> {
        writer.client.end_pause();
        self.ask(writer, range, false, LAST).await
    }

    async fn ask(&self, peer: &Peer, range: &Range<u64>, at_hand: bool, limit: Duration) -> Result<Bytes> {
        let range = BlobRange { blob: self.blob, offset: range.start, len: range.end - range.start, at_hand };
        match receive(&peer.client, range, limit).await {
            Ok(bytes) => Ok(bytes),
            Err(CallError::Refused(Refusal::NotFound(_))) => Err(Error::NotFound),
            Err(error) => {
                self.absences.0.lock().insert(peer.holder, Instant::now() + AWAY);
                let (blob, name) = (self.blob.0, &peer.name);
                Err(Error::Io(format!("blob {blob:016x} is on {name} alone, which does not send it now: {error}")))
            }
        }
    }

    fn store_holder(&self) -> Holder {
        Holder::Store(self.blob.origin().0)
    }

    fn is_there(&self, holder: Holder) -> bool {
        self.absences.0.lock().get(&holder).is_none_or(|until| Instant::now() >= *until)
    }
}

/// The parts of a range that are `kept`, and not `had` yet.
fn common(kept: &Ranges, had: &Ranges, range: &Range<u64>) -> Vec<(u64, u64)> {
    kept.iter().flat_map(|(start, end)| had.missing(start.max(range.start), end.min(range.end))).collect()
}

/// All bytes of a range.
async fn receive(client: &PeerClient, range: BlobRange, limit: Duration) -> std::result::Result<Bytes, CallError> {
    let mut pieces = client.fetch_blob(range, limit).await?;
    let mut bytes = BytesMut::with_capacity(range.len as usize);
    while let Some(piece) = pieces.next().await {
        bytes.extend_from_slice(&piece?);
    }
    match bytes.len() as u64 == range.len {
        true => Ok(bytes.freeze()),
        false => Err(CallError::Protocol("less came than was asked for".into())),
    }
}
