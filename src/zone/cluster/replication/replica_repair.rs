//! Repairs under-replicated content in the background.
//!
//! The task makes missing copies after a member was down or has left, or after the replica count was raised. On the
//! leader it adopts the content of former members. It also deletes local copies of blobs that the zone has dropped.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_kernel::machine::FILLING_KEY;
use nexus_kernel::model::{BlobState, keys};
use nexus_kernel::query::scan::{blob_extents, find_blob, zone_blobs};
use nexus_kernel::{BlobId, Command, ContentStore, Error, ReadSet, Result, Table, Zone, ZoneIndex};

use super::replica_store::{Ranges, ReplicaStore};
use super::replicator::Replicator;
use crate::cluster::node::JoinedZone;
use crate::cluster::node::heartbeat;
use crate::cluster::raft::{Role, Span};

/// Polling interval.
const TICK: Duration = Duration::from_secs(1);
/// Delay of a pass after a write with too few copies. The delay after an incomplete pass doubles from this to `RETRY`.
const REPAIR_DELAY: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_secs(20);
/// Interval between passes while nothing is under-replicated.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval between sweeps for dropped blobs.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Grace period for a copy of a blob that the zone does not know yet. Longer than a proposal can be in flight.
const GRACE_PERIOD: Duration = Duration::from_secs(600);
/// Number of blobs in one `KeptContent` request.
const BLOBS_PER_REQUEST: usize = 8;
/// Maximum number of extents examined per blob.
const MAX_EXTENTS: usize = 1 << 18;
/// Timeout of a `KeptContent` request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes sent per step.
const STEP_BYTES: u64 = 4 << 20;

/// Runs until the zone is closed.
pub async fn run(
    zone: Weak<JoinedZone>,
    replica_store: Arc<ReplicaStore>,
    content: Arc<dyn ContentStore>,
    writer: u32,
) {
    let began = Instant::now();
    let start = zone.upgrade().map(|joined| (joined.copies().shortfall().clone(), joined.copies().target()));
    let Some((shortfall, mut seen)) = start else { return };
    let (mut due, mut sweep, mut retry) = (began + REPAIR_DELAY, began + SWEEP_INTERVAL, REPAIR_DELAY);
    let mut membership_changes = 0;
    loop {
        let pause = async {
            tokio::time::sleep(TICK).await;
            // A pending pass does not wait for an idle zone to wake.
            if due > Instant::now() + RETRY {
                heartbeat::wait_while_quiescent(&zone).await;
            }
        };
        tokio::select! {
            () = pause => {}
            () = shortfall.recheck.notified() => {}
        }
        let Some(joined) = zone.upgrade() else { return };
        let (now, target) = (Instant::now(), joined.copies().target());
        if seen != target {
            (seen, due, retry) = (target.clone(), now, REPAIR_DELAY);
        }
        // The target misses a learner's removal, and a member that came and went between two ticks. Both can leave
        // content that needs adoption.
        let before = std::mem::replace(&mut membership_changes, joined.zone().replica().membership_changes());
        if joined.copies().take_repair_needed() || membership_changes != before {
            due = due.min(now + REPAIR_DELAY);
        }
        if now >= due {
            let (at, pass) = (joined.clone(), shortfall.begin_pass());
            let result = tokio::task::spawn_blocking(move || Ok((adopt_abandoned(&at)?, repair(&at, writer)?))).await;
            let is_done = match result.unwrap_or_else(|error| Err(Error::Io(error.to_string()))) {
                Ok((inherited, left)) => {
                    shortfall.finish_pass(pass, target, left, inherited);
                    inherited + left == 0
                }
                Err(error) => {
                    tracing::warn!("cannot check the content replicas of zone {}: {error}", joined.name());
                    false
                }
            };
            due = Instant::now() + if is_done { IDLE_INTERVAL } else { retry };
            retry = if is_done { REPAIR_DELAY } else { RETRY.min(2 * retry) };
        }
        if now >= sweep {
            sweep = now + SWEEP_INTERVAL;
            let (at, replica_store, content) = (joined.clone(), replica_store.clone(), content.clone());
            let swept = tokio::task::spawn_blocking(move || {
                let is_unknown = |blob| matches!(find_blob(&**at.zone(), blob), Ok(None));
                at.grants().forget(|blob| is_unknown(blob) && content.is_gone(blob))?;
                delete_obsolete(&**at.zone(), at.index(), &replica_store, began)
            });
            let swept = swept.await;
            if let Ok(Err(error)) = swept {
                tracing::warn!("cannot delete obsolete content replicas of zone {}: {error}", joined.name());
            }
        }
    }
}

/// On the leader, adopts the live data in former members' blobs and drops the emptied blobs. Returns the bytes that
/// remain.
///
/// No other node maintains these blobs. A later pass can succeed where this one fails, once a member with a copy
/// returns.
fn adopt_abandoned(joined: &JoinedZone) -> Result<u64> {
    let (zone, status) = (joined.zone(), joined.zone().group().status());
    if zone.replica().state().fetch(Table::Sys, &keys::sys(FILLING_KEY))?.is_some() {
        return Ok(0);
    }
    let left = || -> Result<Vec<_>> {
        // Read in this order, because a writer becomes a member before it creates blobs.
        let (blobs, members) = (zone_blobs(&**zone)?, zone.group().status().membership.members);
        Ok(blobs.into_iter().filter(|(id, _)| members.values().all(|about| about.writer != id.origin().0)).collect())
    };
    if status.role == Role::Leader {
        let live = left()?.into_iter().filter(|(_, blob)| blob.live > 0);
        for writer in live.map(|(id, _)| id.origin().0).collect::<BTreeSet<u32>>() {
            if let Err(error) = joined.listeners().adopt(joined.index(), writer) {
                tracing::debug!("cannot adopt a former member's content in zone {} yet: {error}", joined.name());
            }
        }
        for (id, blob) in left()?.into_iter().filter(|(_, blob)| blob.live == 0) {
            if blob.state == BlobState::Open {
                zone.propose(&Command::SealBlob { blob: id, len: blob.len })?;
            }
            zone.propose(&Command::DropBlob { blob: id })?;
        }
    }
    Ok(left()?.iter().map(|(_, blob)| blob.live).sum())
}

/// Sends the missing parts of this node's content to the members that should hold them. Returns the bytes that are
/// still under-replicated.
pub fn repair(joined: &JoinedZone, writer: u32) -> Result<u64> {
    let copies: &Replicator = joined.copies();
    let data_members = copies.data_members();
    let needed = copies.replica_count().saturating_sub(1);
    if needed == 0 {
        return Ok(0);
    }
    let zone: &dyn Zone = &**joined.zone();
    let own: Vec<BlobId> = zone_blobs(zone)?
        .into_iter()
        .filter(|(id, blob)| id.origin().0 == writer && blob.live > 0)
        .map(|(id, _)| id)
        .collect();
    let mut under_replicated = 0;
    for blobs in own.chunks(BLOBS_PER_REQUEST) {
        let mut kept = Vec::new();
        for (id, member) in &data_members {
            let client = copies.client(*id, member)?;
            match joined.block_on(client.kept_content(blobs, REQUEST_TIMEOUT)) {
                Ok(ranges) => kept.push((client, ranges)),
                Err(error) => tracing::debug!("cannot list the content replicas on member {id}: {error}"),
            }
        }
        for (at, blob) in blobs.iter().enumerate() {
            let live = live(zone, *blob)?;
            // Prefer the members that already have most of the blob.
            let mut targets: Vec<_> = kept
                .iter()
                .map(|(client, ranges)| (client, ranges.get(at).map(|kept| missing(&live, kept)).unwrap_or_default()))
                .collect();
            targets.sort_by_key(|(_, spans)| spans.iter().map(|(from, to)| to - from).sum::<u64>());
            let mut done = 0;
            for (client, gaps) in targets {
                if done == needed {
                    break;
                }
                match send(joined, copies, client, *blob, &gaps) {
                    Ok(()) => done += 1,
                    // The blob's files were deleted in the meantime.
                    Err(Error::NotFound) if !is_live(zone, *blob)? => done = needed,
                    Err(error) => tracing::warn!("cannot replicate blob {:016x}: {error}", blob.0),
                }
            }
            if done < needed {
                under_replicated += live.bytes();
            }
        }
    }
    Ok(under_replicated)
}

fn is_live(zone: &dyn Zone, blob: BlobId) -> Result<bool> {
    Ok(find_blob(zone, blob)?.is_some_and(|blob| blob.live > 0))
}

fn send(
    joined: &JoinedZone,
    copies: &Replicator,
    client: &crate::cluster::rpc::PeerClient,
    blob: BlobId,
    gaps: &[(u64, u64)],
) -> Result<()> {
    for (start, end) in gaps {
        let mut at = *start;
        while at < *end {
            let len = STEP_BYTES.min(end - at);
            joined.block_on(copies.send(client, &[Span { blob, offset: at, len }]))?;
            at += len;
        }
    }
    Ok(())
}

/// Returns the ranges of a blob that the zone's files refer to and that the zone may read.
pub fn live(zone: &dyn Zone, blob: BlobId) -> Result<Ranges> {
    let mut live = Ranges::default();
    for extent in blob_extents(zone, blob, MAX_EXTENTS)?.0 {
        if zone.is_entitled(blob, extent.blob_offset, extent.len) {
            live.add(extent.blob_offset, extent.blob_offset + extent.len);
        }
    }
    Ok(live)
}

fn missing(live: &Ranges, kept: &Ranges) -> Vec<(u64, u64)> {
    live.iter().flat_map(|(start, end)| kept.missing(start, end)).collect()
}

/// Deletes the copies of blobs that the zone does not know, once their grace period is over.
pub fn delete_obsolete(zone: &dyn Zone, index: ZoneIndex, replica_store: &ReplicaStore, began: Instant) -> Result<u64> {
    let old = |touched: Option<Instant>| touched.unwrap_or(began).elapsed() >= GRACE_PERIOD;
    let candidates: Vec<_> = replica_store.blobs(index).into_iter().filter(|(_, touched)| old(*touched)).collect();
    if candidates.is_empty() {
        return Ok(0);
    }
    // Catch up first: this node may not yet have seen that a blob was created or dropped.
    zone.be_current(ReadSet::Anything)?;
    let mut dropped = 0;
    for (blob, touched) in candidates {
        if find_blob(zone, blob)?.is_none() && replica_store.remove_untouched(index, blob, touched)? {
            dropped += 1;
        }
    }
    Ok(dropped)
}
