//! Runs the cleanup after a zone's failed saves, and asks the members for it who has a file open.

use std::sync::Weak;
use std::time::Duration;

use nexus_kernel::{Ino, Result};

use super::joined::JoinedZone;
use crate::cluster::raft::{Recovery, Users};

/// The pause between two passes, after a failed one, and while nothing is known to be due.
const INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_secs(1800);
/// How long a member may take to respond.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// Cleans up until the zone is closed.
pub(super) async fn run(zone: Weak<JoinedZone>) {
    let Some(wake) = zone.upgrade().map(|joined| joined.zone().unfinished.wake.clone()) else { return };
    loop {
        // Either way, the next pass finds out what is due.
        let _ = tokio::time::timeout(IDLE_INTERVAL, wake.notified()).await;
        let Some(joined) = zone.upgrade() else { return };
        let Ok(has_work) = tokio::task::spawn_blocking(move || pass(&joined)).await else { return };
        if has_work != Ok(false) {
            wake.notify_one();
        }
        if let Err(error) = &has_work {
            tracing::debug!("cannot clean up after a save yet: {error}");
        }
        tokio::time::sleep(if has_work.is_ok() { INTERVAL } else { RETRY_INTERVAL }).await;
    }
}

fn pass(joined: &JoinedZone) -> Result<bool> {
    let mounts = joined.listeners().listener(joined.index());
    Recovery { zone: joined.zone(), users: &|ino| users(joined, ino), mounts: &*mounts }.run()
}

fn users(joined: &JoinedZone, ino: Ino) -> Users {
    if !joined.listeners().held(joined.index(), &[ino]).is_empty() {
        return Users::Somebody;
    }
    let mut users = Users::Nobody;
    for (id, about) in &joined.zone().group().status().membership.members {
        if about.witness || *id == joined.member() || joined.zone().switch().is_offline() {
            continue;
        }
        let ask = async { joined.links().client(*id, about).ok()?.held(&[ino], None, REPLY_TIMEOUT).await.ok() };
        match joined.block_on(ask) {
            Some(open) if open.is_empty() => {}
            Some(_) => return Users::Somebody,
            None => users = Users::Unknown,
        }
    }
    users
}
