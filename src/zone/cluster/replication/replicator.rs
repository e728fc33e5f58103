//! Replicates newly written content to other members before its metadata is proposed.
//!
//! The zone's replica count says how many nodes must hold each byte. Concurrent writers are batched into shared
//! messages.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt};
use nexus_kernel::model;
use nexus_kernel::{BlobId, ContentStore, Error, Result};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::grants::Disclosed;
use super::replica_store::Part;
use super::shortfall::{Shortfall, Target};
use super::transfer_window::Pace;
use crate::cluster::membership::records::{DEFAULT_REPLICAS, REPLICAS_KEY, read};
use crate::cluster::raft::{Consensus, Copies, Copying, Member, MemberId, QuorumTimeout, Replica, Span};
use crate::cluster::rpc::PeerClient;
use crate::cluster::rpc::links::ClientLinks;

/// Maximum size of a batch of concurrent writes.
const TOGETHER: u64 = 4 << 20;
/// Bounds on the size of one message. Small messages let the sender, the network and the receiver's disk work in
/// parallel.
const MESSAGE: RangeInclusive<u64> = 16 << 10..=1 << 20;
/// Maximum number of messages of a batch in flight to one member.
const AHEAD: usize = 4;
/// Maximum number of batches in flight.
const IN_FLIGHT: usize = 4;
/// How long a small write waits for the batch in flight, so that more writes share the next message and its fsync.
const GATHERING: Duration = Duration::from_millis(5);
/// Writes below this size count as small.
const FEW: u64 = 256 << 10;
/// Capacity of the request queue. Writers block when it is full.
const QUEUE: usize = 1024;
/// Timeout of a message in the first round, after which other members are tried.
const FIRST: Duration = Duration::from_secs(2);
/// Timeout of a message in later rounds.
const AGAIN: Duration = Duration::from_secs(10);
/// How long a member that failed is tried last.
const AWAY: Duration = Duration::from_secs(10);
/// Timeout of the first round if this node and the witnesses form a quorum by themselves.
const FIRST_BESIDE_WITNESS: Duration = Duration::from_millis(1500);
/// How long the other data members then have to answer a liveness check.
const SIGN_OF_LIFE: Duration = Duration::from_millis(500);
/// Interval of liveness checks while all other data members are presumed down.
const PROBE: Duration = Duration::from_secs(1);

/// Why a copy could not be made.
enum Failure {
    /// The data cannot be read on this node.
    Here(Error),
    /// The peer failed or did not respond.
    There(String),
}

struct Request {
    spans: Vec<Span>,
    done: oneshot::Sender<Result<()>>,
}

/// Replicates this node's writes in one zone.
pub struct ZoneCopies {
    sender: mpsc::Sender<Request>,
    runtime: Handle,
    shared: Arc<Shared>,
}

/// The dependencies of a [`ZoneCopies`].
pub struct CopyParts {
    /// The zone's local state machine.
    pub replica: Arc<Replica>,
    /// The zone's Raft group.
    pub group: Arc<dyn Consensus>,
    /// Connections to the members.
    pub links: Arc<ClientLinks>,
    /// The source of the data.
    pub content: Arc<dyn ContentStore>,
    /// The blob ranges that the zone may read.
    pub disclosed: Arc<Disclosed>,
    /// How long a writer waits for a member to accept a copy.
    pub patience: Arc<QuorumTimeout>,
}

struct Shared {
    parts: CopyParts,
    places: Arc<Semaphore>,
    /// The current message size for each member.
    paces: Mutex<HashMap<MemberId, Arc<Pace>>>,
    away: Mutex<HashMap<MemberId, Instant>>,
    /// No other data member is reachable, so new writes exist on this node only.
    alone: AtomicBool,
    /// A write got too few copies since this flag was last cleared.
    behind: AtomicBool,
    shortfall: Arc<Shortfall>,
}

impl ZoneCopies {
    /// Starts the replication task of a zone.
    pub fn start(parts: CopyParts, runtime: Handle) -> ZoneCopies {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let shared = Arc::new(Shared {
            parts,
            places: Arc::new(Semaphore::new(IN_FLIGHT)),
            paces: Mutex::default(),
            away: Mutex::default(),
            alone: AtomicBool::new(false),
            behind: AtomicBool::new(true),
            shortfall: Arc::default(),
        });
        // The task ends when the last sender is dropped.
        runtime.spawn(run(shared.clone(), receiver));
        ZoneCopies { sender, runtime, shared }
    }

    /// Returns the zone's replica count, which includes the writer.
    pub fn wanted(&self) -> usize {
        self.shared.wanted()
    }

    /// Returns the members that can hold copies, in order of preference.
    pub fn keepers(&self) -> Vec<(MemberId, Member)> {
        self.shared.keepers()
    }

    /// Returns whether a write got too few copies since the last call.
    pub fn take_behind(&self) -> bool {
        self.shared.behind.swap(false, Ordering::AcqRel)
    }

    /// Where copies can go now, and how many are required.
    pub fn target(&self) -> Target {
        let keepers = self.keepers().into_iter().map(|(id, _)| id).collect();
        Target { keepers, copies: self.wanted().saturating_sub(1) }
    }

    /// The count of bytes that have too few copies.
    pub fn shortfall(&self) -> &Arc<Shortfall> {
        &self.shared.shortfall
    }

    /// Returns the RPC client for a member.
    pub fn client(&self, id: MemberId, member: &Member) -> Result<PeerClient> {
        self.shared.parts.links.client(id, member)
    }

    /// Stores `spans` durably on one member.
    pub async fn send(&self, client: &PeerClient, spans: &[Span]) -> Result<()> {
        self.shared.send(client, spans, AGAIN).await.map_err(|failure| match failure {
            Failure::Here(error) => error,
            Failure::There(text) => Error::Unavailable(text),
        })
    }
}

impl Copies for ZoneCopies {
    fn begin(&self, spans: Vec<Span>) -> Copying {
        if let Err(error) = self.shared.parts.disclosed.note(&spans) {
            return Box::new(|| Err(error));
        }
        if self.shared.wanted() < 2 || self.shared.keepers().is_empty() {
            return Box::new(|| Ok(()));
        }
        let (done, copied) = oneshot::channel();
        let gone = || Error::Unavailable("the zone is closed".into());
        let sent = self.sender.blocking_send(Request { spans, done });
        let runtime = self.runtime.clone();
        Box::new(move || {
            sent.map_err(|_| gone())?;
            runtime.block_on(copied).unwrap_or_else(|_| Err(gone()))
        })
    }

    fn is_disclosed(&self, span: &Span) -> bool {
        self.shared.parts.disclosed.has(span)
    }
}

async fn run(shared: Arc<Shared>, mut queue: mpsc::Receiver<Request>) {
    let (mut next, turns) = (None, Arc::new(Semaphore::new(1)));
    loop {
        let first = match next.take() {
            Some(first) => first,
            None => match queue.recv().await {
                Some(first) => first,
                None => return,
            },
        };
        // Further requests queue up during this wait and join the batch.
        let turn = match bytes(&first.spans) < FEW {
            true => tokio::time::timeout(GATHERING, turns.clone().acquire_owned()).await.ok(),
            false => None,
        };
        let Ok(place) = shared.places.clone().acquire_owned().await else { return };
        let (mut spans, mut waiting) = (first.spans, vec![first.done]);
        while let Ok(more) = queue.try_recv() {
            if bytes(&spans) + bytes(&more.spans) > TOGETHER {
                next = Some(more);
                break;
            }
            spans.extend(more.spans);
            waiting.push(more.done);
        }
        let shared = shared.clone();
        tokio::spawn(async move {
            let copied = shared.copy(&spans).await;
            drop((turn, place));
            for done in waiting {
                // The writer may have stopped waiting.
                let _ = done.send(copied.clone());
            }
        });
    }
}

fn bytes(spans: &[Span]) -> u64 {
    spans.iter().map(|span| span.len).sum()
}

impl Shared {
    fn wanted(&self) -> usize {
        let mut wanted = None;
        let looked = self.parts.replica.state().read(&mut |state| {
            wanted = read::<u32>(state, REPLICAS_KEY)?;
            Ok(())
        });
        if let Err(error) = looked {
            tracing::warn!("cannot read the zone's replica count: {error}");
        }
        wanted.unwrap_or(DEFAULT_REPLICAS) as usize
    }

    fn keepers(&self) -> Vec<(MemberId, Member)> {
        let (me, membership) = (self.parts.replica.me(), self.parts.group.status().membership);
        let votes: BTreeSet<MemberId> = membership.voters.iter().flatten().copied().collect();
        let others =
            membership.members.into_iter().filter(|(id, about)| *id != me && votes.contains(id) && !about.witness);
        let mut others: Vec<(MemberId, Member)> = others.collect();
        let away = self.away.lock();
        // A stable order keeps the copies of one blob on the same members.
        others
            .sort_by_key(|(id, _)| (away.get(id).is_some_and(|since| since.elapsed() < AWAY), id.0.wrapping_sub(me.0)));
        others
    }

    /// Reads the payload of a message.
    fn read(&self, spans: &[Span]) -> Result<Vec<Part>> {
        let part = |span: &Span| {
            let mut buf = vec![0; span.len as usize];
            self.parts.content.read_to_copy(span.blob, span.offset, &mut buf)?;
            Ok(Part { blob: span.blob, offset: span.offset, bytes: buf.into() })
        };
        tokio::task::block_in_place(|| spans.iter().map(part).collect())
    }

    /// Sends `spans` to a member as pipelined messages. The last one is sent once all others are acknowledged, and
    /// makes them durable.
    async fn send(&self, client: &PeerClient, spans: &[Span], limit: Duration) -> std::result::Result<(), Failure> {
        let blobs: BTreeSet<BlobId> = spans.iter().map(|span| span.blob).collect();
        let pace = self.paces.lock().entry(client.member()).or_insert_with(|| Arc::new(Pace::within(MESSAGE))).clone();
        let (pace, mut running) = (&*pace, FuturesUnordered::new());
        let mut left: VecDeque<Span> = spans.iter().copied().collect();
        while !left.is_empty() {
            let message = next_message(&mut left, pace.get());
            let parts = self.read(&message).map_err(Failure::Here)?;
            let (beside, durable) = match left.front() {
                Some(_) => (AHEAD - 1, Vec::new()),
                None => (0, blobs.iter().copied().collect()),
            };
            while running.len() > beside {
                running.try_next().await?;
            }
            running.push(async move {
                let began = Instant::now();
                let kept = client.keep_content(parts, &durable, limit).await;
                // An immediate failure says nothing about the link's bandwidth.
                if kept.is_ok() || began.elapsed() >= SIGN_OF_LIFE {
                    pace.took(bytes(&message), began.elapsed());
                }
                kept.map_err(|error| Failure::There(error.to_string()))
            });
        }
        while running.try_next().await?.is_some() {}
        Ok(())
    }

    /// Copies `spans` to as many members as the zone requires.
    ///
    /// If too few respond, one copy is enough and the repair task makes the rest later. No copy is required if this
    /// node and the witnesses form a quorum and no other data member is alive.
    async fn copy(self: &Arc<Self>, spans: &[Span]) -> Result<()> {
        let until = Instant::now() + self.parts.patience.get();
        let may_be_alone = self.may_be_alone();
        if may_be_alone && self.alone.load(Ordering::Acquire) {
            self.note_too_few(spans);
            return Ok(());
        }
        let mut limit =
            if may_be_alone { FIRST_BESIDE_WITNESS } else { FIRST } + Duration::from_millis(bytes(spans) / 5_000);
        loop {
            let (keepers, wanted) = (self.keepers(), self.wanted());
            let needed = wanted.saturating_sub(1).min(keepers.len());
            if needed == 0 {
                return Ok(());
            }
            let (kept, failure) = self.round(&keepers, needed, spans, limit).await?;
            if kept > 0 {
                if kept < needed {
                    self.note_too_few(spans);
                }
                return Ok(());
            }
            if may_be_alone && !self.any_lives(&keepers).await {
                self.note_too_few(spans);
                self.go_on_alone();
                return Ok(());
            }
            if Instant::now() >= until {
                let why = failure.unwrap_or_default();
                return Err(Error::NoMajority(format!(
                    "cannot replicate the write to any other member of the zone ({why})"
                )));
            }
            limit = AGAIN;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Records that these bytes got fewer copies than required, and schedules a repair pass.
    fn note_too_few(&self, spans: &[Span]) {
        self.shortfall.add(bytes(spans));
        self.behind.store(true, Ordering::Release);
    }

    /// Returns whether this node and the witnesses form a quorum without any other data member.
    fn may_be_alone(&self) -> bool {
        let (me, membership) = (self.parts.replica.me(), self.parts.group.status().membership);
        let stays = |id: &MemberId| *id == me || membership.members.get(id).is_some_and(|about| about.witness);
        let is_majority = |voters: &BTreeSet<MemberId>| 2 * voters.iter().filter(|id| stays(id)).count() > voters.len();
        membership.has_witness() && membership.voters.iter().all(is_majority)
    }

    /// Returns whether any of these members responds.
    async fn any_lives(&self, keepers: &[(MemberId, Member)]) -> bool {
        let until = Instant::now() + SIGN_OF_LIFE;
        let asked: FuturesUnordered<_> =
            keepers.iter().map(|(id, member)| self.parts.links.lives(*id, member, until)).collect();
        asked.any(|lives| async move { lives }).await
    }

    /// Stops waiting for copies until another data member is reachable again.
    fn go_on_alone(self: &Arc<Self>) {
        if self.alone.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::warn!("no other data member is reachable: new writes are not replicated until one returns");
        let shared = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(PROBE).await;
                let Some(shared) = shared.upgrade() else { return };
                let keepers = shared.keepers();
                if shared.any_lives(&keepers).await || !shared.may_be_alone() {
                    shared.away.lock().clear();
                    shared.alone.store(false, Ordering::Release);
                    // Have the repair task copy what was written in the meantime.
                    shared.behind.store(true, Ordering::Release);
                    return;
                }
            }
        });
    }

    /// Tries each member at most once. Returns the number of copies made and the last failure.
    async fn round(
        &self,
        keepers: &[(MemberId, Member)],
        needed: usize,
        spans: &[Span],
        limit: Duration,
    ) -> Result<(usize, Option<String>)> {
        let mut left = keepers.iter();
        let mut running: FuturesUnordered<_> =
            left.by_ref().take(needed).map(|(id, member)| self.keep(*id, member, spans, limit)).collect();
        let (mut kept, mut failure) = (0, None);
        while kept < needed {
            match running.next().await {
                Some((id, Ok(()))) => {
                    self.away.lock().remove(&id);
                    kept += 1;
                }
                Some((_, Err(Failure::Here(error)))) => return Err(error),
                Some((id, Err(Failure::There(text)))) => {
                    if self.away.lock().insert(id, Instant::now()).is_none_or(|since| since.elapsed() > AWAY) {
                        tracing::warn!("cannot replicate content to member {id}: {text}");
                    }
                    failure = Some(text);
                    if let Some((id, member)) = left.next() {
                        running.push(self.keep(*id, member, spans, limit));
                    }
                }
                None => break,
            }
        }
        Ok((kept, failure))
    }

    async fn keep(
        &self,
        id: MemberId,
        member: &Member,
        spans: &[Span],
        limit: Duration,
    ) -> (MemberId, std::result::Result<(), Failure>) {
        let client = match self.parts.links.client(id, member) {
            Ok(client) => client,
            Err(error) => return (id, Err(Failure::There(error.to_string()))),
        };
        let sent = self.send(&client, spans, limit).await;
        let named = |failure| match failure {
            Failure::There(text) => Failure::There(format!("{}: {text}", member.name)),
            here => here,
        };
        (id, sent.map_err(named))
    }
}

/// Takes up to `room` bytes from the front of `left` for the next message.
fn next_message(left: &mut VecDeque<Span>, mut room: u64) -> Vec<Span> {
    let mut message = Vec::new();
    while room > 0
        && let Some(span) = left.pop_front()
    {
        let len = span.len.min(room);
        message.push(Span { len, ..span });
        if len < span.len {
            left.push_front(Span { offset: span.offset + len, len: span.len - len, ..span });
        }
        room -= len;
    }
    message
}

/// Encodes the replica count for the zone's `sys` table.
pub fn encode_replicas(replicas: u32) -> Result<Vec<u8>> {
    Ok(model::encode(&replicas)?.to_vec())
}
