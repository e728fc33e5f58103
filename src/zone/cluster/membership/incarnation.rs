//! Detects a cloned or rolled-back data directory.
//!
//! Raft is unsafe if a member runs twice or forgets its vote. Each time a node opens a zone, it appends a random
//! incarnation id to its history and sends the history to the other members. A peer that knows an id missing from that
//! history has seen a later state or a clone of the data directory, and rejects the node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nexus_kernel::{Command, Error, Result, Zone, model};
use parking_lot::Mutex;

use super::records::{incarnation_key, read};
use crate::cluster::node::JoinedZone;
use crate::cluster::pki::ZoneId;
use crate::cluster::raft::{Member, MemberId, Membership};
use crate::cluster::rpc::links::ClientLinks;

/// How long to wait for the other members before opening the zone without their answer.
const GREET_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an unresponsive peer is skipped. A node may share many zones with the same peers.
const SKIP_UNRESPONSIVE: Duration = Duration::from_secs(30);

/// The latest incarnation id that each peer has reported to this process, and the peers that did not respond.
#[derive(Default)]
pub struct PeerIncarnations {
    newest: Mutex<HashMap<(ZoneId, MemberId), u64>>,
    silent: Mutex<HashMap<Vec<String>, Instant>>,
}

fn clone_error() -> Error {
    Error::Corrupt(
        "the data directory was copied from a member that has run since, or was rolled back to an older state".into(),
    )
}

impl PeerIncarnations {
    /// Returns whether a member's history contains every incarnation id that this node knows for it.
    pub fn is_continuation(&self, joined: &JoinedZone, member: MemberId, incarnations: &[u64]) -> Result<bool> {
        let last = incarnations.last().copied().unwrap_or_default();
        if member == joined.member() {
            // The caller claims to be this member, which is true only if it is this very process.
            return Ok(joined.incarnations().last() == Some(&last));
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

    /// Sends the history to the other members before the zone is opened. Also sends it to this member's own addresses,
    /// where the original of a clone would answer.
    pub async fn greet(
        &self,
        links: &Arc<ClientLinks>,
        membership: &Membership,
        (me, about): (MemberId, &Member),
        (incarnations, addresses): (&[u64], &[String]),
    ) -> Result<()> {
        let others = membership.members.iter().filter(|(id, _)| **id != me).map(|(id, other)| (*id, other));
        let own = membership.members.get(&me).unwrap_or(about);
        let now = Instant::now();
        let is_silent = |other: &Member| {
            let silent = self.silent.lock();
            silent.get(&other.addresses).is_some_and(|since| now < *since + SKIP_UNRESPONSIVE)
        };
        let requests = others.chain([(me, own)]).filter(|(_, other)| !is_silent(other)).map(|(id, other)| async move {
            let client = links.client(id, other).ok()?;
            // An error is ignored: the peer may be from before 0.1.0 (de83ad5), without this RPC.
            let reply = client.greet(incarnations, addresses, GREET_TIMEOUT).await;
            if let Err(crate::cluster::rpc::CallError::Unreachable(_) | crate::cluster::rpc::CallError::TimedOut) =
                reply
            {
                self.silent.lock().insert(other.addresses.clone(), Instant::now());
            }
            reply.ok()
        });
        let replies = join_all(requests).await;
        if replies.into_iter().flatten().any(|is_continuation| !is_continuation) { Err(clone_error()) } else { Ok(()) }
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
pub fn record(joined: &JoinedZone) -> Result<()> {
    let (incarnations, recorded) = (joined.incarnations(), recorded(joined, joined.member())?);
    let last = incarnations.last().copied().unwrap_or_default();
    match recorded {
        Some(recorded) if recorded == last => return Ok(()),
        Some(recorded) if !incarnations.contains(&recorded) => {
            tracing::error!("zone {}: {}; this node takes no more part in it", joined.name(), clone_error());
            joined.zone().stop_waiting();
            joined.block_on(joined.zone().group().shut_down());
            return Ok(());
        }
        _ => {}
    }
    let value = Some(model::encode(&last)?.to_vec());
    joined.zone().propose(&Command::SetSys { key: incarnation_key(joined.member()), value }).map(drop)
}
