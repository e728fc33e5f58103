//! Simulated clients. Each retries a command, as a node does, until its own replica has the result, and records that
//! result in the history.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use nexus_kernel::model::keys;
use nexus_kernel::{Command, Error, ReadSet, Table};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::host::Running;
use crate::cluster::raft::inline::CONTENT_SEQ;
use crate::cluster::raft::messages::{Link, Refusal};
use crate::cluster::raft::proposal::batch::Batch;
use crate::cluster::raft::read::lease::ReadCheck;
use crate::cluster::raft::read::lease_grantor::steady_now;

/// The register that all clients contend for.
pub(super) const REGISTER: &str = "register";

/// The outcome of a compare-and-swap, as its client saw it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SwapResult {
    Done,
    Refused,
    Unknown,
}

/// A compare-and-swap; times in simulated microseconds.
#[derive(Clone, Debug)]
pub(crate) struct Swap {
    pub expect: u64,
    pub value: u64,
    pub start: u64,
    pub end: u64,
    pub result: SwapResult,
}

/// A read of the register.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Read {
    pub value: u64,
    pub start: u64,
    pub end: u64,
    /// Whether the read was served under a lease, without contacting the leader.
    pub leased: bool,
}

/// The history of all clients.
#[derive(Default)]
pub(crate) struct History {
    pub swaps: Vec<Swap>,
    pub reads: Vec<Read>,
    /// The highest acknowledged and the highest proposed value of each client's counter.
    pub counters: std::collections::BTreeMap<u64, (u64, u64)>,
    next: u64,
}

/// The state that clients share.
pub(crate) struct Common {
    pub began: Instant,
    pub record: Mutex<History>,
}

impl Common {
    pub(super) fn new() -> Common {
        Common { began: Instant::now(), record: Mutex::default() }
    }

    pub(super) fn now(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }
}

/// Reads an integer from the `sys` table.
pub(super) fn number(running: &Running, key: &str) -> u64 {
    let value = running.replica.state().fetch(Table::Sys, &keys::sys(key)).unwrap();
    value.map_or(0, |bytes| u64::from_be_bytes(bytes.as_ref().try_into().unwrap()))
}

fn bytes(number: u64) -> Option<Vec<u8>> {
    (number > 0).then(|| number.to_be_bytes().to_vec())
}

/// Runs a client until its member dies or the time `until`.
pub(super) async fn run(client: u64, running: Arc<Running>, common: Arc<Common>, seed: u64, until: Duration) {
    let mut random = Rng::with_seed(seed);
    while running.alive.load(Ordering::SeqCst) && common.began.elapsed() < until {
        tokio::time::sleep(Duration::from_millis(random.u64(..40))).await;
        let twice = random.u64(..5) == 0;
        for _ in 0..random.u64(..4) {
            read(&running, &common).await;
            tokio::time::sleep(Duration::from_millis(random.u64(..10))).await;
        }
        if random.u64(..3) == 0 {
            let (acknowledged, proposed) = common.record.lock().counters.get(&client).copied().unwrap_or_default();
            let count = proposed + 1;
            common.record.lock().counters.insert(client, (acknowledged, count));
            let command = Command::SetSys { key: format!("counter/{client}"), value: bytes(count) };
            if propose(&running, &command, twice).await == Some(Ok(())) {
                common.record.lock().counters.insert(client, (count, count));
            }
            continue;
        }
        let expect = number(&running, REGISTER);
        let start = common.now();
        let value = {
            let mut record = common.record.lock();
            record.next += 1;
            let value = record.next;
            // Record the swap first: it may take effect even if this client never learns so.
            record.swaps.push(Swap { expect, value, start, end: start, result: SwapResult::Unknown });
            value
        };
        let command = Command::CompareSys { key: REGISTER.into(), expect: bytes(expect), value: bytes(value) };
        let result = match propose(&running, &command, twice).await {
            Some(Ok(())) => SwapResult::Done,
            Some(Err(Error::Conflict)) => SwapResult::Refused,
            _ => SwapResult::Unknown,
        };
        let end = common.now();
        if let Some(swap) = common.record.lock().swaps.iter_mut().find(|swap| swap.value == value) {
            (swap.end, swap.result) = (end, result);
        }
    }
}

/// Reads the register as a node does. Records nothing if the member dies or the leader does not respond.
async fn read(running: &Running, common: &Common) {
    let start = common.now();
    let check = running.lease.check(ReadSet::Anything);
    let (after, leased) = match check {
        ReadCheck::Current => (0, true),
        ReadCheck::WaitFor(index) => (index, true),
        ReadCheck::NeedsReadIndex => {
            let sent = steady_now();
            let response = match running.group.status().leader {
                Some(leader) if leader == running.replica.me() => running.group.read_lease(leader).await,
                Some(leader) => running.links.to(leader).read_lease().await,
                None => Err(Refusal::NotLeader(None)),
            };
            let Ok((index, granted)) = response else { return };
            if granted {
                running.lease.note_granted(sent, index);
            }
            (index, false)
        }
    };
    for _ in 0..100 {
        if running.replica.applied() >= after && running.alive.load(Ordering::SeqCst) {
            let read = Read { value: number(running, REGISTER), start, end: common.now(), leased };
            return common.record.lock().reads.push(read);
        }
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
}

/// Proposes a command until it is applied. Returns `None` if the outcome is unknown, as when the member dies.
pub(super) async fn propose(running: &Running, command: &Command, twice: bool) -> Option<Result<(), Error>> {
    propose_with(running, command, None, twice).await
}

/// Proposes a command as [`propose`] does, with encoded content in its entry.
pub(super) async fn propose_with(
    running: &Running,
    command: &Command,
    content: Option<Bytes>,
    twice: bool,
) -> Option<Result<(), Error>> {
    let content = content.map(|content| (CONTENT_SEQ, content));
    let pending = &running.replica.pending;
    let (seq, answer) = pending.add();
    let batch = Batch {
        member: running.replica.me(),
        session: running.replica.session(),
        floor: pending.floor(),
        commands: content.into_iter().chain([(seq, command.encode().unwrap().into())]).collect(),
    };
    let encoded = batch.encode().unwrap();
    let mut sent = 0;
    loop {
        if let Some(result) = answer.wait(Duration::ZERO) {
            return match result {
                Err(error) if error.is_indeterminate() => None,
                result => Some(result.map(drop)),
            };
        }
        if !running.alive.load(Ordering::SeqCst) {
            return None;
        }
        let leader = running.group.status().leader;
        let proposed = match leader {
            Some(leader) if leader == running.replica.me() => running.group.propose(encoded.clone()).await,
            Some(leader) => running.links.to(leader).propose(encoded.clone()).await,
            None => Err(Refusal::NotLeader(None)),
        };
        sent += 1;
        if let Ok(at) = proposed {
            running.group.committed(at).await;
        }
        if let (Err(Refusal::Unclear(_)), Some(leader)) = (&proposed, leader) {
            let failover = running.failover.clone();
            tokio::spawn(async move { failover.replace(leader).await });
        }
        if proposed.is_err() || (twice && sent == 1) {
            // Send it again: to the new leader after a failure, or as a deliberate duplicate.
            running.group.other_leader(leader, Duration::from_millis(60)).await;
            continue;
        }
        // The entry is committed. This member applies it unless it is partitioned or dies.
        for _ in 0..200 {
            if !running.replica.pending.contains_any([seq]) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
