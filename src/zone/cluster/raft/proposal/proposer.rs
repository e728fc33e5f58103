//! Sends this node's proposals and ReadIndex requests to the leader.
//!
//! Commands are batched into entries, and entries are pipelined. Each is retried until it is known to be applied or its
//! deadline passes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;

use super::batch::Batch;
use super::queue::{no_quorum, outcome_unknown};
use crate::cluster::raft::consensus::Consensus;
use crate::cluster::raft::copies::{Copies, Span};
use crate::cluster::raft::failover::FastFailover;
use crate::cluster::raft::inline::{self, CONTENT_SEQ};
use crate::cluster::raft::log::entry::{MemberId, Position};
use crate::cluster::raft::messages::{Links, Refusal};
use crate::cluster::raft::reachability::Reachability;
use crate::cluster::raft::read::lease::ReadLease;
use crate::cluster::raft::read::lease_grantor::steady_now;
use crate::cluster::raft::read::read_index::{ReadIndexBatcher, leader_timed_out};
use crate::cluster::raft::state::replica::Replica;
use crate::cluster::raft::zone::next_leader;

/// The capacity of the queue. When it is full, callers block.
const QUEUE_CAPACITY: usize = 4096;
/// The most entries in flight.
const MAX_IN_FLIGHT: usize = 8;
/// How long to go without a known leader before asking other members for one. Longer than an election takes.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a batch waits for the previous entry to commit, so that more commands can join it.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// When other members are proposing too, how much longer a batch waits for the callers that just got their results.
const CALLER_DELAY: Duration = Duration::from_millis(2);
/// How often to check whether a proposal has been applied locally or has timed out.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most commands and bytes in one entry.
const BATCH_COMMANDS: usize = 512;
const BATCH_BYTES: usize = 1 << 20;
/// How long to wait for news of another leader before retrying the last one.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often a [`LeaseRenewal`] asks the leader. A read lease lasts three times as long.
const RENEW_INTERVAL: Duration = Duration::from_millis(100);

/// A task that renews this member's read lease until it is dropped.
pub(crate) struct LeaseRenewal(JoinHandle<()>);

impl Drop for LeaseRenewal {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Commands that must go into the same entry.
pub(crate) struct Queued {
    /// Sequence numbers and encoded commands, in the order in which to apply them.
    pub commands: SmallVec<(u64, Bytes), 2>,
    /// Their content, unless it has its copies already.
    pub content: Option<Attachment>,
    /// The deadline.
    pub until: Instant,
}

/// Content that is to travel in an entry.
#[derive(Clone)]
pub(crate) struct Attachment {
    /// The result of [`Copies::inline`] for `spans`.
    pub encoded: Bytes,
    pub spans: Vec<Span>,
    /// Replicates the spans if the zone stops allowing content in entries before this one commits.
    pub copies: Arc<dyn Copies>,
}

/// Replicates content outside the log after all.
async fn copy_separately(attachments: &[Attachment]) -> Result<()> {
    let Some(copies) = attachments.first().map(|first| first.copies.clone()) else { return Ok(()) };
    let spans: Vec<Span> = attachments.iter().flat_map(|attachment| &attachment.spans).copied().collect();
    let copied = tokio::task::spawn_blocking(move || copies.begin(spans)()).await;
    copied.unwrap_or_else(|error| Err(Error::Io(error.to_string())))
}

impl Queued {
    fn bytes(&self) -> usize {
        let content_bytes = self.content.as_ref().map_or(0, |content| content.encoded.len());
        content_bytes + self.commands.iter().map(|(_, payload)| payload.len()).sum::<usize>()
    }
}

/// The handle through which proposals and ReadIndex requests are submitted.
pub(crate) struct Proposer {
    sender: mpsc::Sender<Queued>,
    client: Arc<LeaderClient>,
    runtime: Handle,
    task: Mutex<Option<JoinHandle<()>>>,
    read_index_batcher: ReadIndexBatcher,
    lease: Arc<ReadLease>,
}

/// Finds the leader and sends requests to it, with retries.
struct LeaderClient {
    replica: Arc<Replica>,
    group: Arc<dyn Consensus>,
    links: Arc<dyn Links>,
    lease: Arc<ReadLease>,
    failover: Arc<FastFailover>,
    /// Limits the entries in flight.
    in_flight: Arc<Semaphore>,
    /// Held by one in-flight entry at a time. The next batch waits for it for up to `BATCH_DELAY`.
    batch_gate: Arc<Semaphore>,
}

impl Proposer {
    /// Spawns the batching task.
    pub(crate) fn start(
        replica: Arc<Replica>,
        group: Arc<dyn Consensus>,
        links: Arc<dyn Links>,
        runtime: Handle,
    ) -> Proposer {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let (in_flight, batch_gate) = (Arc::new(Semaphore::new(MAX_IN_FLIGHT)), Arc::new(Semaphore::new(1)));
        let lease = Arc::new(ReadLease::new(replica.clone(), group.tail().clone()));
        let failover = Arc::new(FastFailover::new(replica.me(), group.clone(), links.clone()));
        let client = LeaderClient { replica, group, links, lease: lease.clone(), failover, in_flight, batch_gate };
        let client = Arc::new(client);
        let task = runtime.spawn(run(client.clone(), receiver));
        Proposer {
            sender,
            client,
            runtime,
            task: Mutex::new(Some(task)),
            read_index_batcher: ReadIndexBatcher::default(),
            lease,
        }
    }

    /// The runtime of the proposer's tasks.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Queues commands, blocking while the queue is full. Must not be called from an async task.
    pub(super) fn send(&self, queued: Queued) -> Result<()> {
        self.client.group.rest().note_use(Instant::now());
        self.sender.blocking_send(queued).map_err(|_| zone_closed())
    }

    /// Blocks on `work` until the proposer stops. The runtime may shut down after that, and its timers then panic.
    pub(crate) fn block_while_open<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                () = self.sender.closed() => Err(zone_closed()),
                result = work => Ok(result),
            }
        })
    }

    /// Performs a ReadIndex request, shared with concurrent callers, and renews the read lease if possible. Must not be
    /// called from an async task.
    pub(crate) fn read_index(&self, until: Instant) -> Result<u64> {
        self.client.group.rest().note_use(Instant::now());
        let disconnection = &self.client.replica.disconnection;
        self.read_index_batcher
            .request(until, || self.block_while_open(disconnection.interrupt(self.client.read_index(until)))?)
    }

    /// Renews the read lease in the background, where no commit or reader waits for it.
    pub(crate) fn keep_renewing(&self) -> LeaseRenewal {
        let client = self.client.clone();
        LeaseRenewal(self.runtime.spawn(async move {
            loop {
                let began = Instant::now();
                client.group.rest().note_use(began);
                let request = client.read_index(began + LEADER_TIMEOUT);
                if let Err(error) = client.replica.disconnection.interrupt(request).await {
                    tracing::debug!("cannot renew a zone's read lease: {error}");
                }
                tokio::time::sleep_until((began + RENEW_INTERVAL).into()).await;
            }
        }))
    }

    /// Renews a lease that is about to expire, in the background. If that fails, the next reader asks by itself.
    pub(crate) fn renew_expiring_lease(&self) {
        if !self.lease.claim_renewal() {
            return;
        }
        let client = self.client.clone();
        let queue = self.sender.clone();
        client.group.rest().note_use(Instant::now());
        self.runtime.spawn(async move {
            let request = client.read_index(Instant::now() + LEADER_TIMEOUT);
            tokio::select! {
                _ = client.replica.disconnection.interrupt(request) => {}
                () = queue.closed() => {}
            }
        });
    }

    /// Performs a ReadIndex request of its own, even while this member is offline.
    pub(crate) fn probe(&self, until: Instant) -> Result<u64> {
        self.block_while_open(self.client.read_index(until))?
    }

    /// Performs a ReadIndex request of its own, for as long as `check` succeeds. That is polled on the calling thread.
    pub(super) fn read_index_while(&self, until: Instant, check: impl Fn() -> Result<()>) -> Result<u64> {
        self.client.group.rest().note_use(Instant::now());
        let mut request = std::pin::pin!(self.client.read_index(until));
        loop {
            match self.block_while_open(async { tokio::time::timeout(POLL_INTERVAL, &mut request).await })? {
                Ok(index) => return index.map_err(|_| no_quorum()),
                Err(_) => check()?,
            }
        }
    }

    /// Commits an encoded batch for which no caller waits, even while this member is offline. Returns its position, or
    /// `None` if it may not have committed by `until`. Must not be called from an async task.
    pub(crate) fn commit_batch(&self, batch: Bytes, until: Instant) -> Option<Position> {
        let client = &self.client;
        let commit = async {
            let began = Instant::now();
            let mut leader = client.group.status().leader;
            loop {
                let proposed = match leader {
                    Some(leader) => client.propose(leader, batch.clone()).await,
                    None => Err(Refusal::NotLeader(None)),
                };
                let left = until.saturating_duration_since(Instant::now());
                match proposed {
                    Ok(at) => return at,
                    Err(refusal) => leader = client.next_target(&refusal, leader, (began, left)).await,
                }
            }
        };
        self.block_while_open(async { tokio::time::timeout_at(until.into(), commit).await }).ok()?.ok()
    }

    /// Calls `done` once the zone may have a quorum again. Keeps trying in the background until then, or until the
    /// proposer stops.
    pub(crate) fn when_reachable(&self, done: impl FnOnce() + Send + 'static) {
        let (client, queue) = (self.client.clone(), self.sender.clone());
        let probe = async move {
            let ask_leader = async {
                while client.read_index(Instant::now() + 2 * LEADER_TIMEOUT).await.is_err() {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            };
            let poll_voters = async {
                while !client.failover.reachability().may_have_quorum(LEADER_TIMEOUT).await {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            };
            tokio::select! {
                () = ask_leader => {}
                () = poll_voters => {}
            }
            done();
        };
        self.runtime.spawn(async move {
            tokio::select! {
                () = probe => {}
                () = queue.closed() => {}
            }
        });
    }

    /// The group's fast failover logic.
    pub(crate) fn failover(&self) -> &Arc<FastFailover> {
        &self.client.failover
    }

    /// Polls the other voters.
    pub(crate) fn reachability(&self) -> &Reachability {
        self.client.failover.reachability()
    }

    /// This member's read lease.
    pub(crate) fn lease(&self) -> &ReadLease {
        &self.lease
    }

    /// Stops accepting proposals.
    pub(crate) fn stop(&self) {
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
    }
}

fn zone_closed() -> Error {
    Error::Unavailable("the zone is closed".into())
}

async fn run(client: Arc<LeaderClient>, mut queue: mpsc::Receiver<Queued>) {
    let mut next = None;
    // The log end before the previous entry, and by how many that entry's commands outnumbered its callers.
    let (mut end, mut surplus) = (0, 0);
    loop {
        let first = match next.take() {
            Some(first) => first,
            None => match queue.recv().await {
                Some(first) => first,
                None => return,
            },
        };
        // More commands accumulate while this batch waits.
        let batch_gate = tokio::time::timeout(BATCH_DELAY, client.batch_gate.clone().acquire_owned()).await;
        let Ok(permit) = client.in_flight.clone().acquire_owned().await else { return };
        let (mut bytes, mut commands) = (first.bytes(), first.commands.len());
        let mut batch = vec![first];
        // Callers tend to split into two groups, one working while the other's entry is in flight. That is best when
        // only this member writes. When others write too, the disks are busy anyway, and one entry for both groups
        // halves their work.
        let is_sole_writer = client.group.tail().end() <= end + 1;
        let expected = if is_sole_writer || batch_gate.is_err() {
            0
        } else {
            client.replica.pending.peak().saturating_sub(surplus)
        };
        let until = tokio::time::Instant::now() + CALLER_DELAY;
        while batch.len() < BATCH_COMMANDS {
            let more = match commands < expected {
                true => tokio::time::timeout_at(until, queue.recv()).await.ok().flatten(),
                false => queue.try_recv().ok(),
            };
            match more {
                Some(more) if bytes + more.bytes() > BATCH_BYTES => {
                    next = Some(more);
                    break;
                }
                Some(more) => {
                    (bytes, commands) = (bytes + more.bytes(), commands + more.commands.len());
                    batch.push(more);
                }
                None => break,
            }
        }
        (end, surplus) = (client.group.tail().end(), commands.saturating_sub(batch.len()));
        client.replica.pending.reset_peak();
        let client = client.clone();
        tokio::spawn(async move {
            client.deliver(batch, (batch_gate, permit)).await;
        });
    }
}

impl LeaderClient {
    /// Proposes a batch until it is applied, or fails its callers at the deadline.
    async fn deliver<P>(&self, queued: Vec<Queued>, permit: P) {
        let pending = &self.replica.pending;
        let until = queued.iter().map(|some| some.until).max().unwrap_or_else(Instant::now);
        let mut attachments: Vec<Attachment> = queued.iter().filter_map(|some| some.content.clone()).collect();
        let commands: Vec<(u64, Bytes)> = queued.into_iter().flat_map(|some| some.commands).collect();
        let seqs: Vec<u64> = commands.iter().map(|(seq, _)| *seq).collect();
        let content = attachments.iter().map(|attachment| (CONTENT_SEQ, attachment.encoded.clone()));
        let commands = content.chain(commands).collect();
        let mut batch =
            Batch { member: self.replica.me(), session: self.replica.session(), floor: pending.floor(), commands };
        // Going offline answers the pending commands, so this floor may be past some that the zone has not applied.
        if self.replica.disconnection.is_set() {
            return;
        }
        let fail = |error: &Error| seqs.iter().for_each(|seq| pending.answer(*seq, Err(error.clone())));
        let (mut leader, began) = (self.group.status().leader, Instant::now());
        let mut why = "the zone has no leader".to_owned();
        while pending.contains_any(seqs.iter().copied()) {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return fail(&outcome_unknown(&why));
            }
            if !attachments.is_empty() && !inline::is_allowed(&self.group.status().membership) {
                if let Err(error) = copy_separately(&attachments).await {
                    why = error.to_string();
                    tokio::time::sleep(RETRY_DELAY).await;
                } else {
                    batch.commands.drain(..attachments.len());
                    attachments.clear();
                }
                continue;
            }
            let withdrawn = pending.withdrawn(&seqs);
            let encoded = match batch.withdraw(&withdrawn).and_then(|()| batch.encode()) {
                Ok(encoded) => encoded,
                Err(error) => return fail(&error),
            };
            let refusal = match leader {
                Some(leader) => {
                    let proposed = tokio::time::timeout(left, self.propose(leader, encoded));
                    let proposed = tokio::select! {
                        biased;
                        proposed = proposed => proposed,
                        () = self.outdated(&seqs, &withdrawn) => continue,
                    };
                    match proposed {
                        // The entry is committed, so it will be applied here.
                        Ok(Ok(at)) => {
                            drop(permit);
                            if leader != self.replica.me() {
                                self.group.committed(at).await;
                            }
                            return self.await_results(&seqs, until).await;
                        }
                        Ok(Err(refusal)) => refusal,
                        Err(_) => continue,
                    }
                }
                None => Refusal::NotLeader(None),
            };
            if let Refusal::Unclear(text) = &refusal {
                why.clone_from(text);
            }
            leader = self.next_target(&refusal, leader, (began, left)).await;
        }
    }

    /// Resolves once none of these proposals is pending, or another is withdrawn.
    ///
    /// The leader replies only after it has applied the entry, which
    /// takes long if its disk is full. This node may apply it much earlier, and must then free the in-flight slot.
    async fn outdated(&self, seqs: &[u64], withdrawn: &[u64]) {
        let pending = &self.replica.pending;
        while pending.contains_any(seqs.iter().copied()) && pending.withdrawn(seqs) == withdrawn {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for a committed entry to be applied locally. That can time out, for example in a network partition.
    async fn await_results(&self, seqs: &[u64], until: Instant) {
        while self.replica.pending.contains_any(seqs.iter().copied()) {
            if Instant::now() >= until {
                let error = outcome_unknown("this member is behind");
                seqs.iter().for_each(|seq| self.replica.pending.answer(*seq, Err(error.clone())));
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn propose(&self, leader: MemberId, batch: Bytes) -> std::result::Result<Position, Refusal> {
        if leader == self.replica.me() {
            return self.propose_here(batch).await;
        }
        match self.link(leader) {
            Some(link) => link.propose(batch).await,
            None => Err(Refusal::NotLeader(None)),
        }
    }

    /// Proposes as the leader. A commit confirms the leadership as a ReadIndex round does, so it renews the leader's own
    /// lease. Over distance, the next read would otherwise find that expired, and wait for a round trip of its own.
    async fn propose_here(&self, batch: Bytes) -> std::result::Result<Position, Refusal> {
        // The lease's clock is read first, so that the confirmation is no earlier than the start of the lease.
        let sent = steady_now();
        let proposed = tokio::time::Instant::now();
        let position = self.group.propose(batch).await?;
        // Success alone proves nothing, since a later leader may have committed the entry.
        if self.group.has_led_since(proposed) {
            self.lease.note_granted(sent, position.index + 1);
        }
        Ok(position)
    }

    /// Chooses the member to try after `last` has refused. After a long time without a leader, it tries the other
    /// members in turn: a member whose address has changed never hears from the leader, but the others may know it.
    async fn next_target(
        &self,
        refusal: &Refusal,
        last: Option<MemberId>,
        (began, left): (Instant, Duration),
    ) -> Option<MemberId> {
        if let Some(hint) = next_leader(refusal).filter(|hint| Some(*hint) != last) {
            return Some(hint);
        }
        if let (Refusal::Unclear(_), Some(last)) = (refusal, last.filter(|last| *last != self.replica.me())) {
            let failover = self.failover.clone();
            tokio::spawn(async move {
                failover.replace(last).await;
                failover.replace_unreachable(last).await;
            });
        }
        let other = self.group.other_leader(last, RETRY_DELAY.min(left)).await;
        if other.is_some() {
            return other;
        }
        let status = self.group.status();
        if began.elapsed() < LEADER_TIMEOUT {
            return status.leader;
        }
        let others = || status.membership.members.keys().copied().filter(|id| *id != self.replica.me());
        others().find(|id| Some(*id) > last).or_else(|| others().next())
    }

    fn link(&self, leader: MemberId) -> Option<Arc<dyn crate::cluster::raft::messages::Link>> {
        let membership = self.group.status().membership;
        membership.members.get(&leader).map(|member| self.links.link(leader, member))
    }

    async fn read_index(&self, until: Instant) -> Result<u64> {
        let (mut leader, began) = (self.group.status().leader, Instant::now());
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(leader_timed_out());
            }
            let sent = steady_now();
            let response = async {
                match leader {
                    Some(leader) if leader == self.replica.me() => self.group.read_lease(leader).await,
                    Some(leader) => match self.link(leader) {
                        Some(link) => link.read_lease().await,
                        None => Err(Refusal::NotLeader(None)),
                    },
                    None => Err(Refusal::NotLeader(None)),
                }
            };
            let refusal = match tokio::time::timeout(left, response).await {
                Ok(Ok((index, granted))) => {
                    self.lease.note_read_index(sent, index);
                    if granted {
                        self.lease.note_granted(sent, index);
                    } else if leader != Some(self.replica.me()) {
                        self.lease.note_denied();
                    }
                    return Ok(index);
                }
                Ok(Err(refusal)) => refusal,
                Err(_) => continue,
            };
            leader = self.next_target(&refusal, leader, (began, left)).await;
        }
    }
}
