//! Probes the health of the other members.
//!
//! Raft alone cannot provide this: only the leader hears from followers, and not even the leader while a zone is
//! quiescent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nexus_kernel::Result;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::ZoneNode;
use super::joined::JoinedZone;
use crate::cluster::raft::{Member, MemberId, Role, is_in_contact, too_old};
use crate::cluster::replication::room::{self, Urgency};
use crate::cluster::rpc::links::ClientLinks;
use crate::cluster::rpc::{CallError, PeerHealth};

/// How long a member has to respond. Covers a new connection (three round trips) at the longest supported latency.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long a probed member tries to reach the node that asks. With its reply, this must fit into [`TIMEOUT`].
const CALL_BACK_TIMEOUT: Duration = Duration::from_millis(1250);
/// The polling interval while waiting for a heartbeat.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How many zones are probed at a time. Dormant ones have to connect first, and hundreds of handshakes would time out.
const MAX_ZONES: usize = 8;
/// A zone stops counting against that limit after this time, so that the timeouts for a silent member overlap.
const SLOT_TIME: Duration = Duration::from_millis(200);
/// All probes start within this time, since `status` and the metrics have timeouts of their own.
const START_TIME: Duration = Duration::from_secs(4);
/// How long a result is included in reports.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The result of probing a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Probe {
    /// It responded.
    Reachable(PeerHealth),
    /// It did not respond, or refused this node, for this reason.
    Unreachable(String),
}

/// The results of the latest probe of a zone's members.
#[derive(Clone, Default)]
pub(crate) struct Round {
    /// Entries that this node had applied before it sent the probes. Members are measured against this, so that
    /// entries committed meanwhile do not count as lag.
    pub applied: u64,
    pub members: BTreeMap<MemberId, Probe>,
}

/// Keeps the latest [`Round`] until it expires.
#[derive(Default)]
pub(crate) struct Probes(Mutex<Option<(Instant, Round)>>);

impl Probes {
    pub(super) fn latest(&self) -> Round {
        let latest = self.0.lock();
        latest.as_ref().filter(|(at, _)| at.elapsed() < MAX_AGE).map(|(_, round)| round.clone()).unwrap_or_default()
    }
}

impl ZoneNode {
    /// Probes the members of all zones, each for at most two seconds. [`JoinedZone::report`] includes the results for
    /// the next five. Idle zones stay idle. Blocks, so it must not be called from a task.
    pub fn probe_members(&self) {
        let zones = self.zones();
        if zones.is_empty() {
            return;
        }
        let slots = Semaphore::new(MAX_ZONES);
        let slot_time = SLOT_TIME.min(START_TIME.mul_f64(MAX_ZONES as f64 / zones.len() as f64));
        let rounds =
            self.handle.block_on(join_all(zones.iter().map(|joined| probe_in_turn(joined, &slots, slot_time))));
        for (joined, round) in zones.iter().zip(rounds) {
            *joined.probes.0.lock() = Some((Instant::now(), round));
        }
    }

    /// Returns the health that this node reports to a probe.
    pub(crate) fn own_health(&self, joined: &JoinedZone) -> Result<PeerHealth> {
        let replica = joined.zone().replica();
        let digest = joined.integrity.digests.own().unwrap_or_default();
        let status = joined.zone().group().status();
        let shortage = room::shortage(joined);
        Ok(PeerHealth {
            applied: replica.applied(),
            disk_full: replica.room.is_stalled()
                || self.parts.content.check_space(1).is_err()
                || shortage == Some(Urgency::NewWrite),
            refuses_copies: shortage.is_some(),
            is_merging: joined.zone().switch().is_offline() && !joined.zone().switch().is_disconnected(),
            is_stalled: replica.room.is_stalled(),
            stopped: status.role == Role::Stopped,
            cannot_reach_caller: false,
            leader: status.leader.filter(|_| is_in_contact(&status)),
            under_replicated_bytes: joined.under_replicated_bytes()?,
            inventory_version: joined.integrity.inventory_version(joined),
            lost_bytes: joined.integrity.lost_bytes(),
            withheld_bytes: joined.integrity.withheld_bytes(),
            digest_index: digest.index,
            digest: digest.hash,
        })
    }
}

/// Whether so many members have no room for log entries that nothing can commit, although a quorum may respond. It asks
/// the members, so it must not be called from a task.
pub fn is_quorum_stalled(joined: &JoinedZone) -> bool {
    let probes = joined.block_on(probe_others(joined));
    let is_stalled = |probe: &Probe| matches!(probe, Probe::Reachable(health) if health.is_stalled);
    let takes_entries =
        |id: &&MemberId| probes.get(id).is_none_or(|probe| matches!(probe, Probe::Reachable(_)) && !is_stalled(probe));
    let voters = joined.zone().group().status().membership.voters;
    let has_majority = voters.iter().all(|voters| 2 * voters.iter().filter(takes_entries).count() > voters.len());
    !has_majority && probes.values().any(is_stalled)
}

/// Returns whether this node can reach the member that probes it. If that is the leader and it cannot, starts to replace
/// it.
pub(super) async fn call_back(joined: &Arc<JoinedZone>, caller: MemberId) -> bool {
    let status = joined.zone().group().status();
    let Some(about) = status.membership.members.get(&caller) else { return true };
    if let Ok(client) = joined.links().client(caller, about) {
        client.reset_backoff();
    }
    let responds = joined.links().is_alive(caller, about, Instant::now() + CALL_BACK_TIMEOUT).await;
    if !responds && status.leader == Some(caller) {
        let zone = joined.zone().clone();
        tokio::spawn(async move { zone.failover().replace_unreachable(caller).await });
    }
    responds
}

/// If the leader or half of the members have not responded, waits until Raft's contact has lapsed or has been renewed
/// since `began`. That tells members that have just exited from those that only this node cannot connect to.
async fn await_heartbeat(joined: &JoinedZone, results: &BTreeMap<MemberId, Probe>, began: Instant) {
    let unreachable: Vec<_> = results.iter().filter(|(_, probe)| matches!(probe, Probe::Unreachable(_))).collect();
    loop {
        let status = joined.zone().group().status();
        let voters = status.membership.voters.iter().map(|voters| voters.len()).min().unwrap_or(0);
        let is_in_doubt =
            2 * unreachable.len() >= voters || unreachable.iter().any(|(id, _)| status.leader == Some(**id));
        if !is_in_doubt || !is_in_contact(&status) || status.quorum_silent.is_none_or(|silent| silent < began.elapsed())
        {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn probe_in_turn(joined: &JoinedZone, slots: &Semaphore, slot_time: Duration) -> Round {
    let slot = slots.acquire().await;
    let mut probing = Box::pin(probe_zone(joined));
    if let Ok(round) = tokio::time::timeout(slot_time, &mut probing).await {
        return round;
    }
    drop(slot);
    probing.await
}

async fn probe_zone(joined: &JoinedZone) -> Round {
    let began = Instant::now();
    let applied = joined.zone().replica().applied();
    let members = probe_others(joined).await;
    await_heartbeat(joined, &members, began).await;
    Round { applied, members }
}

/// Probes the other members of a zone, and lets its integrity checks know the results.
pub(crate) async fn probe_others(joined: &JoinedZone) -> BTreeMap<MemberId, Probe> {
    let members = joined.zone().group().status().membership.members;
    let others = members.iter().filter(|(id, _)| **id != joined.member());
    let results = join_all(others.map(async |(id, about)| (*id, probe(joined.links(), *id, about).await))).await;
    let results: BTreeMap<MemberId, Probe> = results.into_iter().collect();
    let is_short =
        |probe: &Probe| matches!(probe, Probe::Reachable(health) if health.refuses_copies || health.disk_full);
    joined.copies().inline_policy().set_space_short(room::shortage(joined).is_some() || results.values().any(is_short));
    joined.copies().observe(&results);
    joined.integrity.observe(joined, &results);
    results
}

pub(crate) async fn probe(links: &ClientLinks, id: MemberId, about: &Member) -> Probe {
    let client = match links.client(id, about) {
        Ok(client) => client,
        Err(error) => return Probe::Unreachable(error.to_string()),
    };
    let deadline = Instant::now() + TIMEOUT;
    let mut result = client.health(TIMEOUT).await;
    // A stale connection or the reconnect backoff says nothing about the member now. The channel may also hold one
    // error from an earlier attempt.
    for _ in 0..2 {
        if matches!(result, Err(CallError::Unreachable(_))) {
            client.reset_backoff();
            result = client.health(deadline.saturating_duration_since(Instant::now())).await;
        }
    }
    match result {
        Ok(_) | Err(CallError::Protocol(_)) if links.seems_old(id) => Probe::Unreachable(too_old("it")),
        Ok(health) => Probe::Reachable(health),
        Err(CallError::Unreachable(why)) => Probe::Unreachable(why),
        Err(CallError::TimedOut) => Probe::Unreachable(format!("no response within {} s", TIMEOUT.as_secs())),
        Err(error) => Probe::Unreachable(error.to_string()),
    }
}
