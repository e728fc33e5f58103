//! Replicates newly written content to other members before its metadata is proposed.
//!
//! The zone's replica count says how many nodes must hold each byte. Concurrent writers are batched into shared
//! messages, and large writes are sent ahead of their proposals.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nexus_kernel::model;
use nexus_kernel::{BlobId, ContentStore, Error, Result};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::content_stream::{ContentStream, Failure, bytes};
use super::distances::Distances;
use super::grants::BlobGrants;
use super::inline_policy::InlinePolicy;
use super::replica_store::Part;
use super::sent_ahead::{Claim, SentAhead};
use super::shortfall::{Shortfall, Target};
use crate::cluster::latency::REPLY_TIMEOUT;
use crate::cluster::membership::records::{DEFAULT_REPLICAS, REPLICAS_KEY, read};
use crate::cluster::node::{Probe, probe};
use crate::cluster::raft::inline::{InlineContent, InlinePart};
use crate::cluster::raft::{Consensus, Copies, Copying, Member, MemberId, QuorumTimeout, Replica, Span, ZoneMode};
use crate::cluster::rpc::links::ClientLinks;
use crate::cluster::rpc::{Lane, PeerClient};

/// Maximum size of a batch of concurrent writes.
const MAX_BATCH_BYTES: u64 = 4 << 20;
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
/// Interval of the checks while no other data member can take a replica.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);
/// [`Copies::batch_bytes`] until a transfer has shown the bandwidth, and its least value.
const FIRST_BATCH_BYTES: u64 = 1 << 20;
const MIN_BATCH_BYTES: u64 = 256 << 10;
/// A write below this size is sent with the log's messages, where it does not wait for other content.
const URGENT_WRITE: u64 = 16 << 10;

/// Whether other data members can take a replica. Of several members, the best answer counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Readiness {
    Silent,
    Full,
    Ready,
}

struct Request {
    spans: Vec<Span>,
    done: oneshot::Sender<Result<()>>,
}

/// Replicates this node's writes in one zone.
pub(crate) struct Replicator {
    sender: mpsc::Sender<Request>,
    runtime: Handle,
    shared: Arc<Shared>,
}

/// The dependencies of a [`Replicator`].
pub(crate) struct ReplicatorDeps {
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
    /// Chooses the writes whose content travels in the log.
    pub inline_policy: InlinePolicy,
}

struct Shared {
    parts: ReplicatorDeps,
    batch_slots: Arc<Semaphore>,
    streams: Mutex<HashMap<MemberId, Arc<ContentStream>>>,
    sent_ahead: SentAhead,
    distances: Arc<Distances>,
    failed_at: Mutex<HashMap<MemberId, Instant>>,
    /// No other data member can take a replica, so new writes exist on this node only.
    unreplicated: AtomicBool,
    /// All other data members were full when they were last asked.
    are_all_full: AtomicBool,
    batch_bytes: AtomicU64,
    /// A write got too few copies since this flag was last cleared.
    repair_needed: AtomicBool,
    shortfall: Arc<Shortfall>,
}

impl Replicator {
    /// Starts the replication task of a zone.
    pub(crate) fn start(parts: ReplicatorDeps, runtime: Handle) -> Replicator {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let shared = Arc::new(Shared {
            parts,
            batch_slots: Arc::new(Semaphore::new(BATCHES_IN_FLIGHT)),
            streams: Mutex::default(),
            sent_ahead: SentAhead::default(),
            distances: Arc::default(),
            failed_at: Mutex::default(),
            unreplicated: AtomicBool::new(false),
            are_all_full: AtomicBool::new(false),
            batch_bytes: AtomicU64::new(FIRST_BATCH_BYTES),
            repair_needed: AtomicBool::new(true),
            shortfall: Arc::default(),
        });
        // The task ends when the last sender is dropped.
        runtime.spawn(run(shared.clone(), receiver));
        Replicator { sender, runtime, shared }
    }

    /// Returns the zone's replica count, which includes the writer.
    pub(crate) fn replica_count(&self) -> usize {
        self.shared.replica_count()
    }

    /// Returns the members that can hold copies, in order of preference.
    pub(crate) fn data_members(&self) -> Vec<(MemberId, Member)> {
        self.shared.data_members()
    }

    /// Returns whether a write got too few copies since the last call.
    pub(super) fn take_repair_needed(&self) -> bool {
        self.shared.repair_needed.swap(false, Ordering::AcqRel)
    }

    /// Where copies can go now, and how many are required.
    pub(crate) fn target(&self) -> Target {
        self.shared.target()
    }

    /// Measures the round trips to the members in the background, if that is due and there is a choice among them.
    pub(super) fn measure_distances(&self) {
        let shared = &self.shared;
        if !shared.distances.take_turn() {
            return;
        }
        let members = shared.data_members();
        if !(2..=members.len()).contains(&shared.replica_count()) {
            return;
        }
        let is_idle = shared.parts.group.status().resting;
        for (id, member) in members {
            if !(is_idle && shared.distances.knows(id))
                && let Ok(client) = shared.parts.links.client(id, &member)
            {
                self.runtime.spawn(shared.distances.clone().measure(client));
            }
        }
    }

    /// Takes note of a round of probes.
    pub(crate) fn observe(&self, probes: &BTreeMap<MemberId, Probe>) {
        let is_full = |id| matches!(probes.get(id), Some(Probe::Reachable(health)) if health.disk_full);
        let members = self.data_members();
        let are_all_full = !members.is_empty() && members.iter().all(|(id, _)| is_full(id));
        self.shared.are_all_full.store(are_all_full, Ordering::Release);
    }

    /// The limits on content in the log.
    pub(crate) fn inline_policy(&self) -> &InlinePolicy {
        &self.shared.parts.inline_policy
    }

    /// The count of bytes that have too few copies.
    pub(crate) fn shortfall(&self) -> &Arc<Shortfall> {
        &self.shared.shortfall
    }

    /// Stores `spans` durably on one member.
    pub(super) async fn send(&self, client: &PeerClient, spans: &[Span]) -> Result<()> {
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
        let Claim { unsent, transfers } = self.shared.sent_ahead.claim(spans);
        let wants_no_copy = self.shared.replica_count() < 2;
        if wants_no_copy {
            // The count may rise again before a repair pass has seen it.
            self.shared.shortfall.assume(self.shared.target());
        }
        if wants_no_copy || self.shared.data_members().is_empty() {
            self.shared.batch_bytes.store(u64::MAX, Ordering::Relaxed);
            return Box::new(|| Ok(()));
        }
        self.measure_distances();
        let copied = self.runtime.block_on(enqueue(&self.sender, unsent));
        let sender = self.sender.clone();
        let shared = self.shared.clone();
        let all_copied = async move {
            let mut failed = Vec::new();
            for transfer in transfers {
                failed.extend(transfer.finish(&shared.target()).await);
            }
            let resent = enqueue(&sender, failed).await;
            for result in [copied, resent].into_iter().flatten() {
                result.await.map_err(|_| Error::Unavailable("the zone is closed".into()))??;
            }
            Ok(())
        };
        let (runtime, replica) = (self.runtime.clone(), self.shared.parts.replica.clone());
        Box::new(move || runtime.block_on(replica.disconnection.interrupt(all_copied)))
    }

    fn send_ahead(&self, spans: Vec<Span>) {
        let Some(done) = self.shared.sent_ahead.add(spans.clone()) else { return };
        let shared = self.shared.clone();
        self.runtime.spawn(async move {
            if let Some(target) = shared.copy_ahead(&spans).await {
                // The write may have been dropped meanwhile.
                let _ = done.send(target);
            }
        });
    }

    fn check_room(&self) -> Result<()> {
        let shared = &self.shared;
        if !shared.are_all_full.load(Ordering::Acquire) || shared.replica_count() < 2 {
            return Ok(());
        }
        let readiness = self.runtime.block_on(shared.readiness(&shared.data_members()));
        if readiness == Readiness::Full && !shared.may_go_on_alone(readiness) { Err(Error::NoSpace) } else { Ok(()) }
    }

    fn batch_bytes(&self) -> u64 {
        self.shared.batch_bytes.load(Ordering::Relaxed)
    }

    fn is_disclosed(&self, span: &Span) -> bool {
        self.shared.parts.grants.has(span)
    }

    fn inline(&self, spans: &[Span]) -> Result<Option<bytes::Bytes>> {
        let ReplicatorDeps { replica, group, content, grants, inline_policy, .. } = &self.shared.parts;
        let replicas = self.replica_count();
        if !inline_policy.admit(spans, replicas, replica, &group.status()) {
            return Ok(None);
        }
        let holders: Vec<MemberId> = self.data_members().into_iter().map(|(id, _)| id).take(replicas - 1).collect();
        if holders.len() < replicas - 1 || holders.iter().any(|id| self.shared.failed_at.lock().contains_key(id)) {
            return Ok(None);
        }
        grants.note(spans)?;
        let mut parts = Vec::new();
        for span in spans {
            let mut buf = vec![0; span.len as usize];
            content.read_verified(span.blob, span.offset, &mut buf)?;
            parts.push(InlinePart::new(span.blob, span.offset, buf.into()));
        }
        InlineContent { holders, parts }.encode().map(Some)
    }
}

/// Queues `spans` for the next batch, if there are any. Returns the receiver of the result.
async fn enqueue(queue: &mpsc::Sender<Request>, spans: Vec<Span>) -> Option<oneshot::Receiver<Result<()>>> {
    if spans.is_empty() {
        return None;
    }
    let (done, copied) = oneshot::channel();
    // A closed queue drops the request, which the receiver reports.
    let _ = queue.send(Request { spans, done }).await;
    Some(copied)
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
        others.sort_by_cached_key(|(id, _)| {
            let has_failed = failed_at.get(id).is_some_and(|since| since.elapsed() < FAILURE_PENALTY);
            (has_failed, self.distances.rank(*id), id.0.wrapping_sub(me.0))
        });
        others
    }

    fn target(&self) -> Target {
        let data_members = self.data_members().into_iter().map(|(id, _)| id).collect();
        Target { data_members, copies: self.replica_count().saturating_sub(1) }
    }

    fn stream(&self, member: MemberId) -> Arc<ContentStream> {
        self.streams.lock().entry(member).or_default().clone()
    }

    /// Stores `spans` durably on one member. `timeout` applies to each message.
    async fn send(&self, client: &PeerClient, spans: &[Span], timeout: Duration) -> std::result::Result<(), Failure> {
        let _busy = (bytes(spans) >= SMALL_WRITE).then(|| self.distances.large_transfer());
        let read = |span: &Span, buf: &mut [u8]| self.parts.content.read_verified(span.blob, span.offset, buf);
        let lane = if bytes(spans) < URGENT_WRITE { Lane::Control } else { Lane::Content };
        let keep = |parts: Vec<Part>| async move {
            let blobs: BTreeSet<BlobId> = parts.iter().map(|part| part.blob).collect();
            client.keep_content(lane, parts, &Vec::from_iter(blobs), timeout).await.map_err(|error| error.to_string())
        };
        let stream = self.stream(client.member());
        stream.send(spans, timeout, &read, keep).await?;
        if bytes(spans) >= SMALL_WRITE {
            self.batch_bytes.store(stream.batch_bytes().max(MIN_BATCH_BYTES), Ordering::Relaxed);
        } else if self.batch_bytes.load(Ordering::Relaxed) == u64::MAX && !stream.is_fast() {
            // The zone has got its first member that takes replicas.
            self.batch_bytes.store(FIRST_BATCH_BYTES, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Makes one attempt to copy `spans` before they are proposed. Returns the target that it has met in full.
    async fn copy_ahead(&self, spans: &[Span]) -> Option<Target> {
        let target = self.target();
        let members = self.data_members();
        let needed = target.copies.min(members.len());
        // On a slow link, the commit of the previous layer would time out behind this content.
        let is_fast = members.iter().take(needed).all(|(id, _)| self.stream(*id).is_fast());
        if !is_fast || self.unreplicated.load(Ordering::Acquire) {
            return None;
        }
        let round = self.round(members.get(..needed)?, needed, spans, FIRST_TIMEOUT);
        let (kept, _) = self.parts.replica.disconnection.interrupt(round).await.ok()?;
        (kept == needed).then_some(target)
    }

    /// Copies `spans` to as many members as the zone requires.
    ///
    /// If too few respond, one copy is enough and the repair task makes the rest later. For no copy at all, see
    /// [`Shared::may_go_on_alone`].
    async fn copy(self: &Arc<Self>, spans: &[Span]) -> Result<()> {
        let until = Instant::now() + self.parts.quorum_timeout.get();
        let has_quorum_without_data_peers = self.has_quorum_without_data_peers();
        if self.unreplicated.load(Ordering::Acquire) && self.may_go_on_alone(Readiness::Full) {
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
                self.parts.inline_policy.renew_credit();
                if kept < needed {
                    self.record_shortfall(spans);
                }
                return Ok(());
            }
            if self.may_go_on_alone(Readiness::Full) && self.are_unavailable(&data_members).await {
                self.record_shortfall(spans);
                self.continue_unreplicated();
                return Ok(());
            }
            if Instant::now() >= until {
                let why = failure.unwrap_or_default();
                return Err(Error::NoQuorum(format!(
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
        self.has_quorum_with(&self.witnesses().map(|(id, _)| id).collect())
    }

    fn witnesses(&self) -> impl Iterator<Item = (MemberId, Member)> + use<> {
        self.parts.group.status().membership.members.into_iter().filter(|(_, about)| about.witness)
    }

    fn has_quorum_with(&self, witnesses: &BTreeSet<MemberId>) -> bool {
        let (me, membership) = (self.parts.replica.me(), self.parts.group.status().membership);
        let stays = |id: &&MemberId| **id == me || witnesses.contains(id);
        let is_majority = |voters: &BTreeSet<MemberId>| 2 * voters.iter().filter(stays).count() > voters.len();
        !witnesses.is_empty() && membership.voters.iter().all(is_majority)
    }

    /// Whether the other data members are so full or silent that a write may go on without them.
    ///
    /// Silence proves nothing if the witnesses are silent too, since it is then this node that is cut off. They are asked
    /// first, so that a link which returns in between does not make the others seem away.
    async fn are_unavailable(&self, data_members: &[(MemberId, Member)]) -> bool {
        let until = Instant::now() + REPLY_TIMEOUT;
        let ask = |(id, member): (MemberId, Member)| async move {
            self.parts.links.is_alive(id, &member, until).await.then_some(id)
        };
        let mut replies: FuturesUnordered<_> = self.witnesses().map(ask).collect();
        let mut present = BTreeSet::new();
        while !self.has_quorum_with(&present)
            && let Some(reply) = replies.next().await
        {
            present.extend(reply);
        }
        match self.readiness(data_members).await {
            Readiness::Silent => self.has_quorum_with(&present),
            readiness => self.may_go_on_alone(readiness),
        }
    }

    /// Whether a write may commit without a replica. A full member counts as one that is off, and without that one, a
    /// witness keeps the quorum or an eventual zone goes on offline. Staying online instead keeps the locks shared.
    fn may_go_on_alone(&self, others: Readiness) -> bool {
        match others {
            Readiness::Ready => false,
            Readiness::Full if self.parts.replica.settings().mode == ZoneMode::Eventual => true,
            Readiness::Full | Readiness::Silent => self.has_quorum_without_data_peers(),
        }
    }

    /// Asks these members whether any can take a replica.
    async fn readiness(&self, data_members: &[(MemberId, Member)]) -> Readiness {
        let mut replies: FuturesUnordered<_> =
            data_members.iter().map(|(id, member)| self.readiness_of(*id, member)).collect();
        let mut best = Readiness::Silent;
        while best != Readiness::Ready
            && let Some(readiness) = replies.next().await
        {
            best = best.max(readiness);
        }
        self.are_all_full.store(best == Readiness::Full, Ordering::Release);
        best
    }

    async fn readiness_of(&self, id: MemberId, member: &Member) -> Readiness {
        if !self.parts.links.is_reachable(id, member, Instant::now() + REPLY_TIMEOUT).await {
            return Readiness::Silent;
        }
        match probe::probe(&self.parts.links, id, member).await {
            Probe::Reachable(health) if health.disk_full => Readiness::Full,
            Probe::Reachable(_) | Probe::Unreachable(_) => Readiness::Ready,
        }
    }

    /// Stops waiting for copies until another data member can take them again.
    fn continue_unreplicated(self: &Arc<Self>) {
        if self.unreplicated.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::warn!(
            "all other data members are away or full: new writes are not replicated until one can take them"
        );
        let shared = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(LIVENESS_INTERVAL).await;
                let Some(shared) = shared.upgrade() else { return };
                let data_members = shared.data_members();
                if !shared.may_go_on_alone(shared.readiness(&data_members).await) {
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

/// Encodes the replica count for the zone's `sys` table.
pub(crate) fn encode_replicas(replicas: u32) -> Result<Vec<u8>> {
    Ok(model::encode(&replicas)?.to_vec())
}
