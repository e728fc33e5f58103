//! Tells a zone's members where this node is found, once that is elsewhere than they think. They can't reach it then,
//! but it reaches them: it asks whoever leads to take it in once more, with its new addresses. If all have moved, somebody
//! has to say where they are.

use std::sync::{Arc, Weak};
use std::time::Duration;

use nexus_kernel::model;
use nexus_kernel::{Command, Error, Result, Zone};
use parking_lot::RwLock;

use super::joined::JoinedZone;
use super::steward::JOINING;
use super::{JOIN, ZoneNode, bad_identity, pulse};
use crate::cluster::raft::{Member, MemberId};
use crate::cluster::rpc::{PeerClient, Timing, check_address};

/// How often it is looked; and how long it takes at the most until it is told once more.
const LOOK: Duration = Duration::from_secs(1);
const AGAIN: Duration = Duration::from_secs(60);

impl ZoneNode {
    /// Looks for a member at another address than the zone knows, and tells it where this node is. Fails if it does not
    /// answer there.
    pub fn locate(&self, joined: &JoinedZone, member: MemberId, address: &str) -> Result<()> {
        if !check_address(address) {
            return Err(Error::Unavailable(format!("{address} is no address: write it as HOST:PORT")));
        }
        let about = joined.zone().group().status().membership.members.remove(&member).ok_or(Error::NotFound)?;
        // One of its own, which looks nowhere else.
        let (identity, target) = (joined.links().identity(), (member, vec![address.to_owned()]));
        let client = PeerClient::new(&identity, target, self.parts.clock.clone(), &self.handle, Timing::default());
        let client = client.map_err(|error| bad_identity(&error))?;
        let why = match joined.block_on(client.greet(joined.openings(), &self.addresses(), JOIN)) {
            Ok(true) => {
                joined.found_at(member, vec![address.to_owned()]);
                return Ok(());
            }
            Ok(false) => "it knows this data folder as a copy, or an older state, of another".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(Error::Unavailable(format!("{} can't be reached at {address}: {why}", about.name)))
    }
}

impl JoinedZone {
    /// Looks for a member at these addresses first.
    pub(super) fn found_at(&self, member: MemberId, addresses: Vec<String>) {
        if let Some(about) = self.zone().group().status().membership.members.get(&member) {
            self.links().found_at(member, about, addresses);
        }
    }
}

/// Looks after that until the zone is gone. `addresses` are the node's; none, as long as it does not listen.
pub async fn run(zone: Weak<JoinedZone>, addresses: Arc<RwLock<Vec<String>>>) {
    let (mut pause, mut last) = (LOOK, Vec::new());
    loop {
        tokio::time::sleep(pause).await;
        let Some(joined) = zone.upgrade() else { return };
        let known = joined.zone().group().status().membership.members.remove(&joined.member());
        let addresses = addresses.read().clone();
        // While it begins to listen, they change.
        let is_settled = !addresses.is_empty() && std::mem::replace(&mut last, addresses.clone()) == addresses;
        let moved = known.filter(|known| is_settled && known.addresses != addresses);
        let Some(known) = moved else {
            drop(joined);
            pause = LOOK;
            pulse::rested(&zone).await;
            continue;
        };
        let about = Member { addresses, ..known };
        let name = joined.name().to_owned();
        let told = tokio::task::spawn_blocking(move || tell(&joined, &about)).await;
        match told {
            Ok(Ok(())) => tracing::info!("the members of zone {name} are told of this node's new addresses"),
            Ok(Err(error)) => tracing::warn!("the members of zone {name} can't be told of new addresses yet: {error}"),
            Err(_) => return,
        }
        // Who leads may be of a build that takes no notice.
        pause = (pause * 2).min(AGAIN);
    }
}

fn tell(joined: &JoinedZone, about: &Member) -> Result<()> {
    let (key, value) = (format!("{JOINING}{}", joined.member()), Some(model::encode(about)?.to_vec()));
    joined.zone().propose(&Command::SetSys { key, value }).map(drop)
}
