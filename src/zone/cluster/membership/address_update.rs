//! Announces a change of this node's addresses.
//!
//! The other members cannot reach a node that has moved, but it can reach them: it greets each from its new addresses,
//! and asks the leader to add it again with them. If all members have moved, an operator supplies an address with
//! [`ZoneNode::locate`].

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use nexus_kernel::model;
use nexus_kernel::{Command, Error, Result, Zone};
use parking_lot::RwLock;

use super::reconciler::JOINING;
use crate::cluster::node::JoinedZone;
use crate::cluster::node::{ADMIN_TIMEOUT, ZoneNode, bad_identity, heartbeat};
use crate::cluster::pki::check_address;
use crate::cluster::raft::{Member, MemberId};
use crate::cluster::rpc::{PeerClient, Timing};

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a member that is offline tells the others its new addresses.
const GREETING_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum delay between repeated announcements.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

impl ZoneNode {
    /// Contacts a member at an address that the membership does not list, and sends it this node's addresses. Fails if
    /// the member does not respond there.
    pub fn locate(&self, joined: &JoinedZone, member: MemberId, address: &str) -> Result<()> {
        if !check_address(address) {
            return Err(Error::Unavailable(format!("invalid address {address}: expected HOST:PORT")));
        }
        let about = joined.zone().group().status().membership.members.remove(&member).ok_or(Error::NotFound)?;
        // A separate client, so that no other address is tried.
        let (identity, target) = (joined.links().identity(), (member, vec![address.to_owned()]));
        let client = PeerClient::new(&identity, target, self.parts.clock.clone(), &self.handle, Timing::default());
        let client = client.map_err(|error| bad_identity(&error))?;
        let why = match joined.block_on(client.greet(joined.incarnations().ids(), &self.addresses(), ADMIN_TIMEOUT)) {
            Ok(true) => {
                override_addresses(joined, member, vec![address.to_owned()]);
                return Ok(());
            }
            Ok(false) => "it rejects this data directory as a copy or an older state of another".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(Error::Unavailable(format!("{} can't be reached at {address}: {why}", about.name)))
    }
}

/// Has the other members that can be reached try these addresses first for this one.
async fn greet_others(joined: &JoinedZone, addresses: &[String]) {
    let members = joined.zone().group().status().membership.members;
    let others = members.iter().filter(|(id, _)| **id != joined.member());
    let greetings = others.map(|(id, other)| async move {
        let client = joined.links().client(*id, other).ok()?;
        client.greet(joined.incarnations().ids(), addresses, GREETING_INTERVAL).await.ok()
    });
    join_all(greetings).await;
}

/// Tries these addresses first for a member.
pub(crate) fn override_addresses(joined: &JoinedZone, member: MemberId, addresses: Vec<String>) {
    if let Some(about) = joined.zone().group().status().membership.members.get(&member) {
        joined.links().override_addresses(member, about, addresses);
    }
}

/// Runs until the zone is closed. `addresses` are the node's advertised addresses, empty until it listens.
pub(crate) async fn run(zone: Weak<JoinedZone>, addresses: Arc<RwLock<Vec<String>>>) {
    let (mut pause, mut last) = (POLL_INTERVAL, Vec::new());
    loop {
        tokio::time::sleep(pause).await;
        let Some(joined) = zone.upgrade() else { return };
        let known = joined.zone().group().status().membership.members.remove(&joined.member());
        let addresses = addresses.read().clone();
        // The addresses change while the server starts, so wait until they are stable.
        let is_settled = !addresses.is_empty() && std::mem::replace(&mut last, addresses.clone()) == addresses;
        let moved = known.filter(|known| is_settled && known.addresses != addresses);
        let rest = joined.zone().group().rest().clone();
        let (Some(known), false) = (moved, rest.is_parked()) else {
            drop(joined);
            pause = POLL_INTERVAL;
            heartbeat::wait_while_quiescent(&zone).await;
            continue;
        };
        // A member that is offline proposes nothing until it has caught up, for which the leader must reach it.
        greet_others(&joined, &addresses).await;
        if joined.zone().switch().is_disconnected() || rest.is_paced() && !joined.zone().switch().is_in_contact() {
            pause = GREETING_INTERVAL;
            continue;
        }
        let about = Member { addresses, ..known };
        let name = joined.name().to_owned();
        let result = tokio::task::spawn_blocking(move || announce(&joined, &about)).await;
        match result {
            Ok(Ok(())) => tracing::info!("announced this node's new addresses to zone {name}"),
            Ok(Err(error)) => tracing::warn!("cannot announce this node's new addresses to zone {name} yet: {error}"),
            Err(_) => return,
        }
        // Back off, because the leader may be unable to act on it for a long time.
        pause = (pause * 2).min(MAX_BACKOFF);
    }
}

fn announce(joined: &JoinedZone, about: &Member) -> Result<()> {
    let (key, value) = (format!("{JOINING}{}", joined.member()), Some(model::encode(about)?.to_vec()));
    joined.zone().propose(&Command::SetSys { key, value }).map(drop)
}
