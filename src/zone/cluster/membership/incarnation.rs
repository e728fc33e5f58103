//! Detects a cloned or rolled-back data directory.
//!
//! Raft is unsafe if a member runs twice or forgets its vote. Each time a node opens a zone, it appends a random
//! incarnation id to its history and sends the history to the other members. A peer that knows an id missing from that
//! history has seen a later state or a clone of the data directory, and rejects the node.
//!
//! A peer that does not respond then is asked when it sends its first Raft request, which waits for the answer. So a
//! copy that starts without a network is found out before it votes or accepts an entry, if it can reach that peer.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nexus_kernel::{Command, Error, Result, Zone, model};
use parking_lot::Mutex;

use super::own_incarnations::OwnIncarnations;
use super::records::{incarnation_key, read};
use crate::cluster::latency::{MAX_ROUND_TRIP, REPLY_TIMEOUT};
use crate::cluster::node::JoinedZone;
use crate::cluster::pki::ZoneId;
use crate::cluster::raft::{Member, MemberId, Membership, Role};
use crate::cluster::rpc::links::ClientLinks;
use crate::cluster::rpc::{CallError, PeerClient};

/// How long to wait for the other members before opening the zone without their answer. TCP and TLS take a round
/// trip each before the request.
const GREET_TIMEOUT: Duration = MAX_ROUND_TRIP.saturating_mul(2).saturating_add(REPLY_TIMEOUT);
/// How long an unresponsive peer is skipped. A node may share many zones with the same peers.
const SKIP_UNRESPONSIVE: Duration = Duration::from_secs(30);
/// How long a peer's first Raft requests wait for its answer. It may be unable to receive the question.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The polling interval of a check, and of the requests that wait for it.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The latest incarnation id that each peer has reported to this process, and the peers that did not respond.
#[derive(Default)]
pub(crate) struct PeerIncarnations {
    newest: Mutex<HashMap<(ZoneId, MemberId), u64>>,
    silent: Mutex<HashMap<Vec<String>, Instant>>,
}

/// Asks `peer` about this node's history, unless it has answered before. Fails if this node is outdated.
pub(crate) async fn check_with(joined: &Arc<JoinedZone>, peer: MemberId) -> Result<()> {
    let mut asked = joined.zone().group().status().membership.members;
    asked.remove(&joined.member());
    // A copy has no address for a peer that joined after it was made, so it asks the members that it knows.
    if asked.contains_key(&peer) {
        asked.retain(|id, _| *id == peer);
    }
    let own = joined.incarnations();
    for (id, about) in &asked {
        own.ask_if_due(*id, || {
            // Raft cancels its requests sooner than this may take.
            tokio::spawn(ask(joined.clone(), *id, about.clone()));
        });
    }
    while asked.keys().any(|id| own.awaits_first_answer(*id)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if joined.is_outdated() { Err(clone_error()) } else { Ok(()) }
}

async fn ask(joined: Arc<JoinedZone>, peer: MemberId, about: Member) {
    let answer = async {
        let client = joined.links().client(peer, &about).ok()?;
        client.reset_backoff();
        loop {
            match client.greet(joined.incarnations().ids(), &[], CHECK_TIMEOUT).await {
                Ok(is_continuation) => return Some(is_continuation),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    let answer = tokio::time::timeout(CHECK_TIMEOUT, answer).await.ok().flatten();
    note_answer(joined, peer, answer);
}

/// Whether a peer has accepted this node's history. Asks it if it has not answered before. A failure leaves no trace,
/// so the peer's first Raft request still waits for the answer.
pub(super) async fn is_accepted_by(joined: Arc<JoinedZone>, peer: &PeerClient) -> bool {
    if !joined.incarnations().has_answered(peer.member()) {
        let Ok(answer) = peer.greet(joined.incarnations().ids(), &[], CHECK_TIMEOUT).await else { return false };
        note_answer(joined.clone(), peer.member(), Some(answer));
    }
    !joined.is_outdated()
}

fn note_answer(joined: Arc<JoinedZone>, peer: MemberId, answer: Option<bool>) {
    if joined.incarnations().note_answer(peer, answer) {
        tokio::task::spawn_blocking(move || retire(&joined));
    }
}

/// Ends an outdated node's part in the zone. Must not be called from an async task.
pub(crate) fn retire(joined: &JoinedZone) {
    tracing::error!("zone {}: {}; this node takes no more part in it", joined.name(), clone_error());
    joined.incarnations().set_outdated();
    if joined.zone().group().status().role != Role::Stopped {
        joined.block_on(joined.zone().group().shut_down());
    }
    joined.zone().stop_waiting();
    if let Err(error) = joined.zone().reject_uncommitted() {
        tracing::warn!("zone {}: {error}", joined.name());
    }
}

pub(crate) fn clone_error() -> Error {
    Error::Corrupt(
        "the data directory was copied from a member that has run since, or was rolled back to an older state".into(),
    )
}

impl PeerIncarnations {
    /// Returns whether a member's history contains every incarnation id that this node knows for it.
    pub(crate) fn is_continuation(&self, joined: &JoinedZone, member: MemberId, incarnations: &[u64]) -> Result<bool> {
        let last = incarnations.last().copied().unwrap_or_default();
        if member == joined.member() {
            // The caller claims to be this member, which is true only if it is this very process.
            return Ok(joined.incarnations().ids().last() == Some(&last));
        }
        let recorded = recorded(joined, member)?;
        let mut newest = self.newest.lock();
        let reported = newest.get(&(joined.id(), member)).copied();
        if recorded.into_iter().chain(reported).any(|known| !incarnations.contains(&known)) {
            tracing::warn!("zone {}: {}: refused member {member}", joined.name(), clone_error());
            return Ok(false);
        }
        newest.insert((joined.id(), member), last);
        Ok(true)
    }

    /// Sends the history to the other members before the zone is opened. Also sends it to this member's own addresses
    /// and tunnels, where the original of a clone would answer.
    pub(crate) async fn greet(
        &self,
        links: &Arc<ClientLinks>,
        membership: &Membership,
        (me, about): (MemberId, &Member),
        (incarnations, addresses): (&[u64], &[String]),
    ) -> OwnIncarnations {
        let others = membership.members.iter().filter(|(id, _)| **id != me).map(|(id, other)| (*id, other));
        let own = membership.members.get(&me).unwrap_or(about);
        let now = Instant::now();
        let is_silent = |other: &Member| {
            let silent = self.silent.lock();
            silent.get(&other.addresses).is_some_and(|since| now < *since + SKIP_UNRESPONSIVE)
        };
        let requests = others.chain([(me, own)]).filter(|(_, other)| !is_silent(other)).map(|(id, other)| async move {
            let client = links.client(id, other).ok()?;
            let reply = client.greet(incarnations, addresses, GREET_TIMEOUT).await;
            if let Err(CallError::Unreachable(_) | CallError::TimedOut) = reply {
                self.silent.lock().insert(other.addresses.clone(), Instant::now());
            }
            Some((id, reply.ok()?))
        });
        let checked = OwnIncarnations::new(incarnations.to_vec());
        for (id, is_continuation) in join_all(requests).await.into_iter().flatten() {
            checked.note_answer(id, Some(is_continuation));
        }
        checked
    }
}

fn recorded(joined: &JoinedZone, member: MemberId) -> Result<Option<u64>> {
    let mut recorded = None;
    joined.zone().read(&mut |state| {
        recorded = read::<u64>(state, &incarnation_key(member))?;
        Ok(())
    })?;
    Ok(recorded)
}

/// Records this node's incarnation id in the zone. If the zone has an id that is missing from the local history, shuts
/// down the Raft group instead.
pub(super) fn record(joined: &JoinedZone) -> Result<()> {
    let (incarnations, recorded) = (joined.incarnations().ids(), recorded(joined, joined.member())?);
    let last = incarnations.last().copied().unwrap_or_default();
    match recorded {
        Some(recorded) if recorded == last => return Ok(()),
        Some(recorded) if !incarnations.contains(&recorded) => {
            retire(joined);
            return Ok(());
        }
        _ => {}
    }
    let value = Some(model::encode(&last)?.to_vec());
    joined.zone().propose(&Command::SetSys { key: incarnation_key(joined.member()), value }).map(drop)
}
