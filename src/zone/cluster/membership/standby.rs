//! Keeps this node reachable behind NAT, by standing by at the members that cannot connect to it.
//!
//! No setting says whether it is behind NAT, and a laptop moves. So it keeps making the offer to every member, and
//! those that can connect to it decline.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::RwLock;

use super::incarnation;
use crate::cluster::node::{JoinedZone, heartbeat};
use crate::cluster::pki::MAX_ADDRESSES;
use crate::cluster::raft::{Member, MemberId, is_in_contact};
use crate::cluster::rpc::PeerClient;
use crate::cluster::rpc::tunnel::Evidence;

/// Polling interval, and the pause before a broken call to a host is made again.
const TICK: Duration = Duration::from_millis(200);
/// Interval between offers while this node has no contact with a quorum.
const URGENT_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between offers in a zone that is not quiescent.
const INTERVAL: Duration = Duration::from_secs(2);

/// Runs until the zone is closed. `addresses` are the node's advertised addresses.
pub(crate) async fn run(zone: Weak<JoinedZone>, addresses: Arc<RwLock<Vec<String>>>) {
    keep_peers_current(&zone);
    let mut calls = FuturesUnordered::new();
    let mut running = BTreeSet::new();
    let mut offers: BTreeMap<MemberId, Offer> = BTreeMap::new();
    loop {
        let Some(joined) = zone.upgrade() else { return };
        if joined.is_removed() || joined.is_outdated() {
            return;
        }
        let peers = joined.links().set_members(&known_members(&joined));
        offers.retain(|id, _| peers.contains_key(id));
        let tunnels = joined.links().tunnels();
        let hosts = tunnels.topology().hosts_of(joined.member());
        let group = joined.zone().group();
        let may_offer = tunnels.can_stand_by() && !group.rest().is_parked();
        // Hundreds of zones lose their leader together, and must not all start handshakes.
        let is_urgent = !group.rest().is_paced() && !is_in_contact(&group.status());
        let addresses = addresses.read().clone();
        for (id, client) in peers {
            let last = offers.get(&id);
            let has_moved = last.is_some_and(|last| last.addresses != addresses);
            let interval = if has_moved || hosts.contains(&id) {
                TICK
            } else if is_urgent {
                URGENT_INTERVAL
            } else {
                INTERVAL
            };
            if may_offer && last.is_none_or(|last| last.at.elapsed() >= interval) && running.insert(id) {
                let evidence = if is_urgent || has_moved { Evidence::NewConnection } else { Evidence::LastConnection };
                offers.insert(id, Offer { at: Instant::now(), addresses: addresses.clone() });
                calls.push(offer(joined.clone(), client, evidence));
            }
        }
        let may_rest = !may_offer || hosts.is_subset(&running);
        drop(joined);
        let mut pause = std::pin::pin!(async {
            tokio::time::sleep(TICK).await;
            if may_rest {
                heartbeat::wait_while_quiescent(&zone).await;
            }
        });
        loop {
            tokio::select! {
                () = &mut pause => break,
                Some(ended) = calls.next() => {
                    running.remove(&ended.member);
                    if ended.is_host {
                        break;
                    }
                }
            }
        }
    }
}

/// Lets the zone's tunnels read its membership whenever they need it.
fn keep_peers_current(zone: &Weak<JoinedZone>) {
    let Some(joined) = zone.upgrade() else { return };
    let zone = zone.clone();
    joined.links().tunnels().update_peers_with(Box::new(move || {
        if let Some(joined) = zone.upgrade() {
            joined.links().set_members(&known_members(&joined));
        }
    }));
}

/// The last offer to a member.
struct Offer {
    at: Instant,
    /// This node's addresses at the time.
    addresses: Vec<String>,
}

/// An offer that was declined, or whose call has broken.
struct Ended {
    member: MemberId,
    /// Whether the member still needs it.
    is_host: bool,
}

async fn offer(joined: Arc<JoinedZone>, client: PeerClient, evidence: Evidence) -> Ended {
    let tunnels = joined.links().tunnels().clone();
    let me = joined.member();
    let member = client.member();
    // A clone would take the connections that are meant for its original.
    if incarnation::is_accepted_by(joined, &client).await
        && let Err(error) = tunnels.stand_by(&client, evidence).await
    {
        tracing::trace!("cannot stand by at member {member}: {error}");
    }
    Ended { member, is_host: tunnels.topology().hosts_of(me).contains(&member) }
}

/// The members. Until a joining node's log has come as far as its own entry, the reply to its join knows better.
fn known_members(joined: &JoinedZone) -> BTreeMap<MemberId, Member> {
    let members = joined.zone().group().status().membership.members;
    joined.joining().known_members(joined.member(), members)
}

/// The addresses for an invitation: this node's `own`, and those of the other members that can be reached. Any member
/// admits the holder, and this one may be behind NAT by then.
pub(crate) fn invitation_addresses(joined: &JoinedZone, own: Vec<String>) -> Vec<String> {
    let topology = joined.links().tunnels().topology();
    let mut members = known_members(joined);
    members.retain(|id, _| *id != joined.member() && !topology.is_behind_nat(*id));
    let mut lists: Vec<_> = members.into_values().map(|member| member.addresses).collect();
    lists.insert(if topology.is_behind_nat(joined.member()) { lists.len() } else { 0 }, own);
    // Each list starts with its best address, which must not be cut off.
    let mut addresses = Vec::new();
    for rank in 0..MAX_ADDRESSES {
        for address in lists.iter().filter_map(|list| list.get(rank)) {
            if addresses.len() < MAX_ADDRESSES && !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
    }
    addresses
}
