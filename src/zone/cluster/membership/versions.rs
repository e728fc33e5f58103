//! Announces this node's command version, and brings a zone from old data to the current one.
//!
//! A zone runs at the lowest version that its members have stored. While that is older than release 0.5.0, changes wait
//! in the proposal queue, so no other code has to ask what the members support. Each member announces itself when it
//! opens the zone. That leaves two kinds of members with an old announcement:
//!
//! - One that is off must not hold the others back, so they announce [`ASSUMED`](crate::cluster::raft::ASSUMED) for it.
//!   It gets no connection in either direction until it shows, in the TLS handshake, that it was upgraded.
//! - One that responds, but does not announce, runs an old release. Changes on this node then fail with a refusal that
//!   names it. The old members can go on, since nothing is committed that they would not understand.
//!
//! Release 0.5.0 looks like its predecessors in the handshake and in all requests. Only its announcement tells it from
//! them, so a member that is [`ASSUMED`](crate::cluster::raft::ASSUMED) needs a later release.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nexus_kernel::command::COMMAND_VERSION;
use nexus_kernel::{Error, ReadSet, Result, Zone};

use super::incarnation;
use crate::cluster::node::{JoinedZone, heartbeat, pacing};
use crate::cluster::raft::too_old;

/// Retry interval.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a member with an old announcement has to respond before it counts as off.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a member that responds has to announce its version before it counts as old.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Announces this node's version and incarnation id. Retries until both are committed.
pub(crate) async fn run(zone: Weak<JoinedZone>) {
    loop {
        pacing::wait_for_quorum(&zone).await;
        let Some(joined) = zone.upgrade() else { return };
        // Until a new member has caught up, the version recorded at its join applies.
        if joined.has_vote() {
            let done = tokio::task::spawn_blocking(move || announce(&joined)).await;
            match done.unwrap_or_else(|error| Err(Error::Io(error.to_string()))) {
                Ok(()) => return,
                Err(error) => tracing::debug!("cannot announce this node's version yet: {error}"),
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        heartbeat::wait_while_quiescent(&zone).await;
    }
}

fn announce(joined: &JoinedZone) -> Result<()> {
    let zone = joined.zone();
    // This comes first, since the read barrier may have to wait for changes, which wait for the announcement.
    zone.proposals.await_committed()?;
    if zone.replica().announcements().of(joined.member()) != Some(COMMAND_VERSION) {
        zone.proposals.announce(&[])?;
    }
    zone.read_barrier(ReadSet::Anything)?;
    incarnation::record(joined)?;
    // A switch to the strong mode would wait for it in vain.
    joined.zone().release_inherited_delegation()
}

/// Deals with the other members whose announcement is old. Runs until the zone is closed, since a member can also return
/// to an old release.
pub(crate) async fn watch_old_members(zone: Weak<JoinedZone>) {
    let mut responding_since = None;
    pacing::wait_for_quorum(&zone).await;
    loop {
        let Some(joined) = zone.upgrade() else { return };
        let has_old_members = joined.zone().replica().announcements().old().any(|(id, _)| id != joined.member());
        let mut running = None;
        if has_old_members && joined.has_vote() {
            match assume_absent(&joined).await {
                Ok(name) => running = name,
                Err(error) => tracing::debug!("cannot raise the zone's command version yet: {error}"),
            }
        }
        let mut refusal = None;
        match running {
            None => responding_since = None,
            Some(name) if responding_since.get_or_insert_with(Instant::now).elapsed() >= ANNOUNCEMENT_TIMEOUT => {
                refusal = Some(too_old(&format!("member {name} of zone {}", joined.name())));
            }
            Some(_) => {}
        }
        *joined.zone().proposals.old_member.lock() = refusal;
        drop(joined);
        tokio::time::sleep(RETRY_INTERVAL).await;
        if has_old_members {
            pacing::wait_for_quorum(&zone).await;
        } else {
            heartbeat::wait_while_quiescent(&zone).await;
        }
    }
}

/// Announces for the members with an old announcement that are off. Returns the name of one that is not off, and may
/// run an old release.
async fn assume_absent(joined: &Arc<JoinedZone>) -> Result<Option<String>> {
    let failed = |error: tokio::task::JoinError| Error::Io(error.to_string());
    // Without a quorum, the proposal would wait, and might commit only once the member is back.
    let proposals = joined.zone().proposals.clone();
    tokio::task::spawn_blocking(move || proposals.await_committed()).await.map_err(failed)??;

    let members = joined.zone().group().status().membership.members;
    let mut old = Vec::new();
    for (id, version) in joined.zone().replica().announcements().old() {
        if id != joined.member()
            && let Some(about) = members.get(&id)
        {
            old.push((id, version, about));
        }
    }
    let until = Instant::now() + RESPONSE_TIMEOUT;
    let responses = join_all(old.iter().map(|(id, _, about)| joined.links().is_alive(*id, about, until))).await;
    let mut absent = Vec::new();
    let mut running = None;
    for ((id, version, about), responds) in old.into_iter().zip(responses) {
        if !responds {
            absent.push((id, version));
        } else if joined.links().seems_old(id) {
            running = Some(about.name.clone());
        }
    }
    if !absent.is_empty() {
        let proposals = joined.zone().proposals.clone();
        tokio::task::spawn_blocking(move || proposals.announce(&absent)).await.map_err(failed)??;
    }
    Ok(running)
}
