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

use super::grants::BlobGrants;
use super::replica_store::Part;
use super::shortfall::{Shortfall, Target};
use super::transfer_window::TransferWindow;
use crate::cluster::membership::records::{DEFAULT_REPLICAS, REPLICAS_KEY, read};
use crate::cluster::raft::{Consensus, Copies, Copying, Member, MemberId, QuorumTimeout, Replica, Span};
use crate::cluster::rpc::PeerClient;
use crate::cluster::rpc::links::ClientLinks;

/// Maximum size of a batch of concurrent writes.
const MAX_BATCH_BYTES: u64 = 4 << 20;
/// Bounds on the size of one message. Small messages let the sender, the network and the receiver's disk work in
/// parallel.
const MESSAGE_BYTES: RangeInclusive<u64> = 16 << 10..=1 << 20;
/// Maximum number of messages of a batch in flight to one member.
const MESSAGES_IN_FLIGHT: usize = 4;
/// Maximum number of batches in flight.
const BATCHES_IN_FLIGHT: usize = 4;
/// How long a small write waits for the batch in flight, so that more writes share the next message and its fsync.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// Writes below this size count as small.
const SMALL_WRITE: u64 = 256 << 10;
/// Capacity of the request queue. Writers block when it is full.
const QUEUE_CAPACITY: usize = 1024;
/// Timeout of a message in the first round, after which other members are tried.
const FIRST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a message in later rounds.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a member that failed is tried last.
const FAILURE_PENALTY: Duration = Duration::from_secs(10);
/// Timeout of the first round if this node and the witnesses form a quorum by themselves.
const FIRST_TIMEOUT_WITH_WITNESS: Duration = Duration::from_millis(1500);
/// How long the other data members then have to answer a liveness check.
const LIVENESS_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval of liveness checks while all other data members are presumed down.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);

/// Why a copy could not be made.
enum Failure {
    /// The data cannot be read on this node.
    Local(Error),
    /// The peer failed or did not respond.
    Remote(String),
}

struct Request {
    spans: Vec<Span>,
    done: oneshot::Sender<Result<()>>,
}

/// Replicates this node's writes in one zone.
pub struct Replicator {
    sender: mpsc::Sender<Request>,
    runtime: Handle,
    shared: Arc<Shared>,
}

/// The dependencies of a [`Replicator`].
pub struct ReplicatorDeps {
    /// The zone's local state machine.
    pub replica: Arc<Replica>,
    /// The zone's Raft group.
    pub group: Arc<dyn Consensus>,
    /// Connections to the members.
    pub links: Arc<ClientLinks>,
    /// The source of the data.
    pub content: Arc<dyn ContentStore>,
    /// The blob ranges that the zone may read.
    pub grants: Arc<BlobGrants>,
    /// How long a writer waits for a member to accept a copy.
    pub quorum_timeout: Arc<QuorumTimeout>,
}

struct Shared {
    parts: ReplicatorDeps,
    batch_slots: Arc<Semaphore>,
    /// The current message size for each member.
    windows: Mutex<HashMap<MemberId, Arc<TransferWindow>>>,
    failed_at: Mutex<HashMap<MemberId, Instant>>,
    /// No other data member is reachable, so new writes exist on this node only.
    unreplicated: AtomicBool,
    /// A write got too few copies since this flag was last cleared.
    repair_needed: AtomicBool,
    shortfall: Arc<Shortfall>,
}

impl Replicator {
    /// Starts the replication task of a zone.
    pub fn start(parts: ReplicatorDeps, runtime: Handle) -> Replicator {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let shared = Arc::new(Shared {
            parts,
            batch_slots: Arc::new(Semaphore::new(BATCHES_IN_FLIGHT)),
            windows: Mutex::default(),
            failed_at: Mutex::default(),
            unreplicated: AtomicBool::new(false),
            repair_needed: AtomicBool::new(true),
            shortfall: Arc::default(),
        });
        // The task ends when the last sender is dropped.
        runtime.spawn(run(shared.clone(), receiver));
        Replicator { sender, runtime, shared }
    }

    /// Returns the zone's replica count, which includes the writer.
    pub fn replica_count(&self) -> usize {
        self.shared.replica_count()
    }

    /// Returns the members that can hold copies, in order of preference.
    pub fn data_members(&self) -> Vec<(MemberId, Member)> {
        self.shared.data_members()
    }

    /// Returns whether a write got too few copies since the last call.
    pub fn take_repair_needed(&self) -> bool {
        self.shared.repair_needed.swap(false, Ordering::AcqRel)
    }

    /// Where copies can go now, and how many are required.
    pub fn target(&self) -> Target {
        let data_members = self.data_members().into_iter().map(|(id, _)| id).collect();
        Target { data_members, copies: self.replica_count().saturating_sub(1) }
    }

    /// The count of bytes that have too few copies.
    pub fn shortfall(&self) -> &Arc<Shortfall> {
        &self.shared.shortfall
    }

    /// Stores `spans` durably on one member.
    pub async fn send(&self, client: &PeerClient, spans: &[Span]) -> Result<()> {
        self.shared.send(client, spans, RETRY_TIMEOUT).await.map_err(|failure| match failure {
            Failure::Local(error) => error,
            Failure::Remote(text) => Error::Unavailable(text),
        })
    }
}

impl Copies for Replicator {
    fn begin(&self, spans: Vec<Span>) -> Copying {
        if let Err(error) = self.shared.parts.grants.note(&spans) {
            return Box::new(|| Err(error));
        }
        if self.shared.replica_count() < 2 || self.shared.data_members().is_empty() {
            return Box::new(|| Ok(()));
        }
        let (done, copied) = oneshot::channel();
        let gone = || Error::Unavailable("the zone is closed".into());
        let sent = self.sender.blocking_send(Request { spans, done });
        let (runtime, replica) = (self.runtime.clone(), self.shared.parts.replica.clone());
        Box::new(move || {
            sent.map_err(|_| gone())?;
            runtime.block_on(replica.disconnection.interrupt(async { copied.await.unwrap_or_else(|_| Err(gone())) }))
        })
    }

    fn is_disclosed(&self, span: &Span) -> bool {
        self.shared.parts.grants.has(span)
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
        let turn = match bytes(&first.spans) < SMALL_WRITE {
            true => tokio::time::timeout(BATCH_DELAY, turns.clone().acquire_owned()).await.ok(),
            false => None,
        };
        let Ok(slot) = shared.batch_slots.clone().acquire_owned().await else { return };
        let (mut spans, mut waiting) = (first.spans, vec![first.done]);
        while let Ok(more) = queue.try_recv() {
            if bytes(&spans) + bytes(&more.spans) > MAX_BATCH_BYTES {
                next = Some(more);
                break;
            }
            spans.extend(more.spans);
            waiting.push(more.done);
        }
        let shared = shared.clone();
        tokio::spawn(async move {
            let copied = shared.copy(&spans).await;
            drop((turn, slot));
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
    fn replica_count(&self) -> usize {
        let mut replica_count = None;
        let result = self.parts.replica.state().read(&mut |state| {
            replica_count = read::<u32>(state, REPLICAS_KEY)?;
            Ok(())
        });
        if let Err(error) = result {
            tracing::warn!("cannot read the zone's replica count: {error}");
        }
        replica_count.unwrap_or(DEFAULT_REPLICAS) as usize
    }

    fn data_members(&self) -> Vec<(MemberId, Member)> {
        let (me, membership) = (self.parts.replica.me(), self.parts.group.status().membership);
        let votes: BTreeSet<MemberId> = membership.voters.iter().flatten().copied().collect();
        let others =
            membership.members.into_iter().filter(|(id, about)| *id != me && votes.contains(id) && !about.witness);
        let mut others: Vec<(MemberId, Member)> = others.collect();
        let failed_at = self.failed_at.lock();
        // A stable order keeps the copies of one blob on the same members.
        others.sort_by_key(|(id, _)| {
            (failed_at.get(id).is_some_and(|since| since.elapsed() < FAILURE_PENALTY), id.0.wrapping_sub(me.0))
        });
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
    async fn send(&self, client: &PeerClient, spans: &[Span], timeout: Duration) -> std::result::Result<(), Failure> {
        let blobs: BTreeSet<BlobId> = spans.iter().map(|span| span.blob).collect();
        let window = self
            .windows
            .lock()
            .entry(client.member())
            .or_insert_with(|| Arc::new(TransferWindow::within(MESSAGE_BYTES)))
            .clone();
        let (window, mut running) = (&*window, FuturesUnordered::new());
        let mut left: VecDeque<Span> = spans.iter().copied().collect();
        while !left.is_empty() {
            let message = next_message(&mut left, window.get());
            let parts = self.read(&message).map_err(Failure::Local)?;
            let (max_pending, durable) = match left.front() {
                Some(_) => (MESSAGES_IN_FLIGHT - 1, Vec::new()),
                None => (0, blobs.iter().copied().collect()),
            };
            while running.len() > max_pending {
                running.try_next().await?;
            }
            running.push(async move {
                let began = Instant::now();
                let kept = client.keep_content(parts, &durable, timeout).await;
                // An immediate failure says nothing about the link's bandwidth.
                if kept.is_ok() || began.elapsed() >= LIVENESS_TIMEOUT {
                    window.record(bytes(&message), began.elapsed());
                }
                kept.map_err(|error| Failure::Remote(error.to_string()))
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
        let until = Instant::now() + self.parts.quorum_timeout.get();
        let has_quorum_without_data_peers = self.has_quorum_without_data_peers();
        if has_quorum_without_data_peers && self.unreplicated.load(Ordering::Acquire) {
            self.record_shortfall(spans);
            return Ok(());
        }
        let mut timeout = if has_quorum_without_data_peers { FIRST_TIMEOUT_WITH_WITNESS } else { FIRST_TIMEOUT }
            + Duration::from_millis(bytes(spans) / 5_000);
        loop {
            let (data_members, replica_count) = (self.data_members(), self.replica_count());
            let needed = replica_count.saturating_sub(1).min(data_members.len());
            if needed == 0 {
                return Ok(());
            }
            let (kept, failure) = self.round(&data_members, needed, spans, timeout).await?;
            if kept > 0 {
                if kept < needed {
                    self.record_shortfall(spans);
                }
                return Ok(());
            }
            if has_quorum_without_data_peers && !self.any_alive(&data_members).await {
                self.record_shortfall(spans);
                self.continue_unreplicated();
                return Ok(());
            }
            if Instant::now() >= until {
                let why = failure.unwrap_or_default();
                return Err(Error::NoMajority(format!(
                    "cannot replicate the write to any other member of the zone ({why})"
                )));
            }
            timeout = RETRY_TIMEOUT;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Records that these bytes got fewer copies than required, and schedules a repair pass.
    fn record_shortfall(&self, spans: &[Span]) {
        self.shortfall.add(bytes(spans));
        self.repair_needed.store(true, Ordering::Release);
    }

    /// Returns whether this node and the witnesses form a quorum without any other data member.
    fn has_quorum_without_data_peers(&self) -> bool {
        let (me, membership) = (self.parts.replica.me(), self.parts.group.status().membership);
        let stays = |id: &MemberId| *id == me || membership.members.get(id).is_some_and(|about| about.witness);
        let is_majority = |voters: &BTreeSet<MemberId>| 2 * voters.iter().filter(|id| stays(id)).count() > voters.len();
        membership.has_witness() && membership.voters.iter().all(is_majority)
    }

    /// Returns whether any of these members responds.
    async fn any_alive(&self, data_members: &[(MemberId, Member)]) -> bool {
        let until = Instant::now() + LIVENESS_TIMEOUT;
        let checks: FuturesUnordered<_> =
            data_members.iter().map(|(id, member)| self.parts.links.is_alive(*id, member, until)).collect();
        checks.any(|is_alive| async move { is_alive }).await
    }

    /// Stops waiting for copies until another data member is reachable again.
    fn continue_unreplicated(self: &Arc<Self>) {
        if self.unreplicated.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::warn!("no other data member is reachable: new writes are not replicated until one returns");
        let shared = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(LIVENESS_INTERVAL).await;
                let Some(shared) = shared.upgrade() else { return };
                let data_members = shared.data_members();
                if shared.any_alive(&data_members).await || !shared.has_quorum_without_data_peers() {
                    shared.failed_at.lock().clear();
                    shared.unreplicated.store(false, Ordering::Release);
                    // Have the repair task copy what was written in the meantime.
                    shared.repair_needed.store(true, Ordering::Release);
                    return;
                }
            }
        });
    }

    /// Tries each member at most once. Returns the number of copies made and the last failure.
    async fn round(
        &self,
        data_members: &[(MemberId, Member)],
        needed: usize,
        spans: &[Span],
        timeout: Duration,
    ) -> Result<(usize, Option<String>)> {
        let mut left = data_members.iter();
        let mut running: FuturesUnordered<_> =
            left.by_ref().take(needed).map(|(id, member)| self.copy_to(*id, member, spans, timeout)).collect();
        let (mut kept, mut failure) = (0, None);
        while kept < needed {
            match running.next().await {
                Some((id, Ok(()))) => {
                    self.failed_at.lock().remove(&id);
                    kept += 1;
                }
                Some((_, Err(Failure::Local(error)))) => return Err(error),
                Some((id, Err(Failure::Remote(text)))) => {
                    if self
                        .failed_at
                        .lock()
                        .insert(id, Instant::now())
                        .is_none_or(|since| since.elapsed() > FAILURE_PENALTY)
                    {
                        tracing::warn!("cannot replicate content to member {id}: {text}");
                    }
                    failure = Some(text);
                    if let Some((id, member)) = left.next() {
                        running.push(self.copy_to(*id, member, spans, timeout));
                    }
                }
                None => break,
            }
        }
        Ok((kept, failure))
    }

    async fn copy_to(
        &self,
        id: MemberId,
        member: &Member,
        spans: &[Span],
        timeout: Duration,
    ) -> (MemberId, std::result::Result<(), Failure>) {
        let client = match self.parts.links.client(id, member) {
            Ok(client) => client,
            Err(error) => return (id, Err(Failure::Remote(error.to_string()))),
        };
        let sent = self.send(&client, spans, timeout).await;
        let named = |failure| match failure {
            Failure::Remote(text) => Failure::Remote(format!("{}: {text}", member.name)),
            local => local,
        };
        (id, sent.map_err(named))
    }
}

/// Takes up to `budget` bytes from the front of `left` for the next message.
fn next_message(left: &mut VecDeque<Span>, mut budget: u64) -> Vec<Span> {
    let mut message = Vec::new();
    while budget > 0
        && let Some(span) = left.pop_front()
    {
        let len = span.len.min(budget);
        message.push(Span { len, ..span });
        if len < span.len {
            left.push_front(Span { offset: span.offset + len, len: span.len - len, ..span });
        }
        budget -= len;
    }
    message
}

/// Encodes the replica count for the zone's `sys` table.
pub fn encode_replicas(replicas: u32) -> Result<Vec<u8>> {
    Ok(model::encode(&replicas)?.to_vec())
}
