//! Asks the holders of inline content whether they have stored it, so that this member need not.

use std::collections::HashMap;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use nexus_kernel::BlobId;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::grants::BlobRanges;
use super::inline_replicas::Inventories;
use super::room::Urgency;
use crate::cluster::node::JoinedZone;
use crate::cluster::raft::{Consensus, MemberId};
use crate::cluster::rpc::links::ClientLinks;

/// How much later than this member a holder may apply an entry.
const DELAY: Duration = Duration::from_secs(1);
/// How long a holder has to respond. A metadata checkpoint may be waiting.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How long a holder that has not responded is not asked again.
const SILENCE_PENALTY: Duration = Duration::from_secs(5);

/// Runs until the zone is closed.
pub(crate) async fn run(zone: Weak<JoinedZone>) {
    let Some(received) = zone.upgrade().map(|joined| joined.local_content().inline().received.clone()) else { return };
    loop {
        received.notified().await;
        // This includes the entry that is being applied.
        let Some(index) = zone.upgrade().map(|joined| joined.zone().replica().applied()) else { return };
        tokio::time::sleep(DELAY).await;
        let Some(joined) = zone.upgrade() else { return };
        if tokio::task::spawn_blocking(move || check(&joined, index)).await.is_err() {
            return;
        }
    }
}

/// Stores the content of the entries up to `index` that its holders lack.
fn check(joined: &JoinedZone, index: u64) {
    // An entry cannot be refused. But a shortage shows in this node's health, and then the writers send no further ones.
    let room = joined.local_content().admit(0, Urgency::Background);
    if let Err(error) = joined.local_content().inline().store_unconfirmed(index).and(room) {
        tracing::debug!("zone {} is short of space for replicas: {error}", joined.name());
    }
}

/// The inventories of a zone's other members. Its references are weak, because the Raft group owns it.
pub(crate) struct PeerInventories {
    group: Weak<dyn Consensus>,
    links: Weak<ClientLinks>,
    runtime: Handle,
    failed_at: Mutex<HashMap<MemberId, Instant>>,
}

impl PeerInventories {
    pub(crate) fn new(group: &Arc<dyn Consensus>, links: &Arc<ClientLinks>, runtime: Handle) -> PeerInventories {
        PeerInventories {
            group: Arc::downgrade(group),
            links: Arc::downgrade(links),
            runtime,
            failed_at: Mutex::default(),
        }
    }

    fn request(&self, member: MemberId, blobs: Vec<BlobId>) -> Option<BlobRanges> {
        let about = self.group.upgrade()?.status().membership.members.remove(&member)?;
        let client = self.links.upgrade()?.client(member, &about).ok()?;
        // The caller may be one of the runtime's threads, or may outlive the runtime.
        let (sender, receiver) = mpsc::channel();
        self.runtime.spawn(async move {
            if let Ok(held) = client.kept_content(&blobs, TIMEOUT).await {
                // The caller may have stopped waiting.
                let _ = sender.send(blobs.into_iter().zip(held).collect::<BlobRanges>());
            }
        });
        receiver.recv_timeout(TIMEOUT).ok()
    }
}

impl Inventories for PeerInventories {
    fn ask(&self, member: MemberId, blobs: Vec<BlobId>) -> BlobRanges {
        if self.failed_at.lock().get(&member).is_some_and(|at| at.elapsed() < SILENCE_PENALTY) {
            return BlobRanges::new();
        }
        let held = self.request(member, blobs);
        if held.is_none() {
            self.failed_at.lock().insert(member, Instant::now());
        }
        held.unwrap_or_default()
    }
}
