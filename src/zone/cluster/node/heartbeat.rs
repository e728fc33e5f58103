//! Quiesces idle Raft groups and sends coalesced heartbeats for them.
//!
//! A node sends each peer one heartbeat that covers all the quiescent groups that it leads.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::ZoneNode;
use super::dormancy::{self, FEW_ZONES};
use super::joined::JoinedZone;
use super::pacing::{MAX_AWAKE, Pacer};
use crate::cluster::latency::REPLY_TIMEOUT;
use crate::cluster::pki::ZoneId;
use crate::cluster::raft::{MemberId, ProcessId, QuiesceOffer, Vote};
use crate::cluster::rpc::{Alive, CallError, MAX_QUIESCENT_ZONES, PeerClient};

/// Interval of the check for idle groups.
const TICK: Duration = Duration::from_millis(100);
/// Interval of that check while the node has no zones.
const EMPTY_TICK: Duration = Duration::from_secs(1);
/// Interval between coalesced heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Number of zones' connections that a heartbeat tries in turn.
const MAX_ATTEMPTS: usize = 3;
/// Timeout of a follower's reply to an offer to quiesce.
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of groups that start to quiesce in one tick.
const MAX_OFFERS: usize = 16;
/// How often a zone's background tasks run while it is quiescent, but not dormant.
pub(crate) const QUIESCENT_INTERVAL: Duration = Duration::from_secs(10);

/// One follower of a quiescent group led by this node: the zone, the follower and this node's vote.
type Follower = (Arc<JoinedZone>, MemberId, Vote);

/// The connection that has carried the last heartbeat to a peer. Those of other zones may be closed.
type Carrier = Arc<Mutex<Option<PeerClient>>>;

/// Runs until the node is dropped.
pub(super) async fn run(node: Weak<ZoneNode>) {
    let (mut last_sent, mut pause) = (Instant::now(), EMPTY_TICK);
    let mut pacer = Pacer::new();
    let mut carriers: HashMap<ProcessId, Carrier> = HashMap::new();
    loop {
        let due = Instant::now() + pause;
        tokio::time::sleep(pause).await;
        let Some(node) = node.upgrade() else { return };
        let (zones, now) = (node.zones(), Instant::now());
        let has_woken = pacer.tick(&zones, now, now.saturating_duration_since(due));
        let has_changed = quiesce_idle(&zones, node.process, now) || has_woken;
        pause = match zones.len() {
            0 => EMPTY_TICK,
            count if count <= FEW_ZONES || has_changed => TICK,
            _ => HEARTBEAT_INTERVAL,
        };
        if now.saturating_duration_since(last_sent) >= HEARTBEAT_INTERVAL {
            last_sent = now;
            let peers = by_process(&zones);
            carriers.retain(|peer, _| peers.contains_key(peer));
            for (peer, led) in peers {
                tokio::spawn(send_heartbeats(node.process, carriers.entry(peer).or_default().clone(), led));
            }
        } else {
            pause = pause.min(HEARTBEAT_INTERVAL.saturating_sub(last_sent.elapsed()));
        }
    }
}

/// Starts to quiesce the idle groups. Returns whether there were any.
fn quiesce_idle(zones: &[Arc<JoinedZone>], process: ProcessId, now: Instant) -> bool {
    let mut offers = 0;
    for joined in zones {
        let group = joined.zone().group();
        if offers < MAX_OFFERS && group.rest().is_due(now) && group.may_rest().is_some() {
            offers += 1;
            tokio::spawn(quiesce(joined.clone(), process));
        }
    }
    offers > 0
}

/// Waits while a zone is quiescent: for at most [`QUIESCENT_INTERVAL`], or for its next turn if it is dormant. That can
/// take many minutes, so a task with work left uses [`wait_until_awake`].
pub(crate) async fn wait_while_quiescent(zone: &Weak<JoinedZone>) {
    let turn = zone.upgrade().and_then(|joined| dormancy::until_turn(&joined));
    wait_until_awake(zone, turn.unwrap_or(QUIESCENT_INTERVAL)).await;
}

/// Waits while a zone is quiescent, for at most `timeout`.
pub(crate) async fn wait_until_awake(zone: &Weak<JoinedZone>, timeout: Duration) {
    let Some(rest) = zone.upgrade().map(|joined| joined.zone().group().rest().clone()) else { return };
    // A timeout is a normal outcome.
    let _ = tokio::time::timeout(timeout, rest.awake()).await;
}

/// Quiesces a group if all its reachable members agree.
async fn quiesce(joined: Arc<JoinedZone>, process: ProcessId) {
    let group = joined.zone().group();
    let Some((vote, last)) = group.may_rest() else { return };
    if !group.rest().agree(Instant::now()) {
        return;
    }
    let (me, membership) = (joined.member(), group.status().membership);
    let offer = QuiesceOffer { vote, last, process };
    let others = membership.members.iter().filter(|(id, _)| **id != me);
    let requests = others.map(|(id, about)| {
        let client = joined.links().client(*id, about);
        async move {
            match client {
                Ok(client) => (*id, client.rest(&offer, OFFER_TIMEOUT).await),
                Err(error) => (*id, Err(CallError::Unreachable(error.to_string()))),
            }
        }
    });
    // An unreachable member requests votes when it returns, which wakes the group.
    let replies = join_all(requests).await.into_iter().filter_map(|(id, reply)| match reply {
        Ok(process) => Some(process.map(|process| (id, process))),
        Err(CallError::Unreachable(_) | CallError::TimedOut) => None,
        Err(CallError::Refused(_) | CallError::Protocol(_)) => Some(None),
    });
    let replies: Option<Vec<_>> = replies.collect();
    if group.rest().agreed((me, vote), membership, replies, Instant::now()) {
        tracing::debug!("zone {} is quiescent", joined.name());
    }
}

/// Groups the followers of the quiescent groups that this node leads by their process.
fn by_process(zones: &[Arc<JoinedZone>]) -> HashMap<ProcessId, Vec<Follower>> {
    let mut led: HashMap<ProcessId, Vec<Follower>> = HashMap::new();
    for joined in zones {
        if let Some((vote, followers)) = joined.zone().group().vouches() {
            for (member, process) in followers {
                led.entry(process).or_default().push((joined.clone(), member, vote));
            }
        }
    }
    led
}

/// Sends the coalesced heartbeat to one peer.
async fn send_heartbeats(process: ProcessId, carrier: Carrier, led: Vec<Follower>) {
    for batch in led.chunks(MAX_QUIESCENT_ZONES) {
        let zones = batch.iter().map(|(joined, _, vote)| (joined.id(), vote.term)).collect();
        let Some(awake) = send_heartbeat(&Alive { process, zones }, &carrier, batch).await else {
            tracing::debug!("cannot send a heartbeat for {} zones", led.len());
            return;
        };
        let now = Instant::now();
        for (joined, member, vote) in batch {
            let rest = joined.zone().group().rest();
            if !awake.contains(&joined.id()) {
                rest.acked(*member, *vote, now);
            } else if awake.len() <= MAX_AWAKE {
                // A peer that has restarted names all its zones. Those wake in turn, for lack of acknowledgements.
                rest.note_activity(now);
            }
        }
    }
}

/// Sends one heartbeat over the connection of any of the zones.
async fn send_heartbeat(alive: &Alive, carrier: &Carrier, led: &[Follower]) -> Option<Vec<ZoneId>> {
    let last = carrier.lock().clone();
    if let Some(client) = last
        && let Ok(awake) = client.alive(alive, REPLY_TIMEOUT).await
    {
        return Some(awake);
    }
    for (joined, member, _) in led.iter().take(MAX_ATTEMPTS) {
        let membership = joined.zone().group().status().membership;
        let client = membership.members.get(member).map(|about| joined.links().client(*member, about));
        if let Some(Ok(client)) = client
            && let Ok(awake) = client.alive(alive, REPLY_TIMEOUT).await
        {
            *carrier.lock() = Some(client);
            return Some(awake);
        }
    }
    None
}

impl ZoneNode {
    /// Handles a coalesced heartbeat. Returns the zones in it that are not quiescent here under that leader.
    pub(crate) fn on_heartbeat(&self, alive: &Alive) -> Vec<ZoneId> {
        let now = Instant::now();
        let known: HashMap<ZoneId, Arc<JoinedZone>> =
            self.zones().into_iter().map(|joined| (joined.id(), joined)).collect();
        let is_quiescent = |(zone, term): &&(ZoneId, u64)| {
            known.get(zone).is_some_and(|joined| joined.zone().group().rest().note_heartbeat(alive.process, *term, now))
        };
        alive.zones.iter().filter(|zone| !is_quiescent(zone)).map(|(zone, _)| *zone).collect()
    }
}
