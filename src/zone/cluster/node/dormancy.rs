//! Keeps the cost of a node's idle zones nearly independent of their number.
//!
//! On a node with many zones, one that stays quiescent becomes *dormant*. Its tasks then run so rarely that all dormant
//! zones together have at most one turn every two seconds, its connections close, and it gives up its Raft log and most of its
//! change feed. One task does for all zones what cannot wait for their turn. Whatever wakes the Raft group ends the
//! dormancy at once.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::ZoneNode;
use super::joined::JoinedZone;
use crate::cluster::pki::ZoneId;

/// Up to this many zones cost too little to be worth slower checks and new connections.
pub(super) const FEW_ZONES: usize = 8;
/// How long a zone is quiescent before it becomes dormant.
const DORMANT_AFTER: Duration = Duration::from_secs(8);
/// The interval between the turns of a dormant zone is this for each zone of the node.
const TURN_MS: u64 = 2000;
/// The least interval. A turn opens the connections again.
const MIN_INTERVAL_MS: u64 = 300_000;
/// Interval of the node's task.
const TICK: Duration = Duration::from_secs(3);
/// The memory that dormant zones have freed is returned to the system once in this many ticks.
const RELEASE_TICKS: u64 = 8;
/// The memory of all Raft logs, above which those with more than an equal share are compacted.
const TOTAL_LOG_BYTES: usize = 32 << 20;
/// A dormant zone's Raft log is compacted above this size.
const DORMANT_LOG_BYTES: usize = 16 << 10;

/// What the node's task has last seen of one zone.
pub(crate) struct Dormancy {
    opened: Instant,
    /// The interval between its turns, or 0 if the node has few zones.
    interval_ms: AtomicU64,
    /// 0 before the first pass.
    inventory_version: AtomicU64,
}

impl Dormancy {
    pub(super) fn new() -> Dormancy {
        Dormancy { opened: Instant::now(), interval_ms: AtomicU64::new(0), inventory_version: AtomicU64::new(0) }
    }
}

/// Returns the time until a zone's next turn, or `None` if it is not dormant.
pub(super) fn until_turn(joined: &JoinedZone) -> Option<Duration> {
    let interval_ms = joined.dormancy.interval_ms.load(Ordering::Relaxed);
    if interval_ms == 0 || joined.zone().group().rest().quiescent_for() < DORMANT_AFTER {
        return None;
    }
    // Both end by a timeout, which the zone's tasks measure.
    if joined.integrity.presence.has_silent() || !matches!(joined.zone().replica().paused(), Ok(None)) {
        return None;
    }
    // Member ids are random, which spreads the turns of zones that were opened together.
    let phase_ms = joined.member().0.wrapping_add(joined.dormancy.opened.elapsed().as_millis() as u64) % interval_ms;
    Some(Duration::from_millis(interval_ms - phase_ms))
}

/// Runs until the node is dropped.
pub(super) async fn run(node: Weak<ZoneNode>) {
    let mut dormant = HashSet::new();
    for tick in 0_u64.. {
        tokio::time::sleep(TICK).await;
        let Some(node) = node.upgrade() else { return };
        let pass = tokio::task::spawn_blocking(move || {
            if !dormant.is_empty() && tick.is_multiple_of(RELEASE_TICKS) {
                node.parts.listeners.release_free_memory();
            }
            pass(&node, &dormant)
        });
        let Ok(next) = pass.await else { return };
        dormant = next;
    }
}

/// Looks after all zones once. Takes and returns those that are dormant.
fn pass(node: &ZoneNode, were_dormant: &HashSet<ZoneId>) -> HashSet<ZoneId> {
    let zones = node.zones();
    let interval_ms = if zones.len() > FEW_ZONES { MIN_INTERVAL_MS.max(TURN_MS * zones.len() as u64) } else { 0 };
    let mut dormant = HashSet::new();
    let mut woken = 0;
    for joined in &zones {
        joined.dormancy.interval_ms.store(interval_ms, Ordering::Relaxed);
        let inventory_version = joined.integrity.inventory_version(joined);
        let previous = joined.dormancy.inventory_version.load(Ordering::Relaxed);
        // Damage counts for all zones of the node, so they wake a few at a time.
        if previous != inventory_version && woken < FEW_ZONES {
            joined.dormancy.inventory_version.store(inventory_version, Ordering::Relaxed);
            if previous != 0 {
                // All members must take a census, and the zone may be dormant on any of them.
                joined.zone().group().rest().note_activity(Instant::now());
                woken += 1;
            }
        }
        if until_turn(joined).is_some() {
            dormant.insert(joined.id());
            if !were_dormant.contains(&joined.id()) {
                joined.recent_changes().shrink();
            }
        }
        if joined.log().pins_wal()
            && let Err(error) = joined.log().release_wal()
        {
            tracing::warn!("cannot release WAL space of zone {}: {error}", joined.name());
        }
    }
    compact_logs(node, &zones, &dormant);
    if dormant != *were_dormant {
        node.served.set_dormant(dormant.clone());
    }
    dormant
}

fn compact_logs(node: &ZoneNode, zones: &[Arc<JoinedZone>], dormant: &HashSet<ZoneId>) {
    let sizes: Vec<usize> = zones.iter().map(|joined| joined.log().memory_bytes()).collect();
    let share = log_share(&sizes);
    for (joined, bytes) in zones.iter().zip(sizes) {
        let is_due =
            bytes > share || bytes > DORMANT_LOG_BYTES && dormant.contains(&joined.id()) && !is_log_needed(joined);
        // A witness cannot send a Raft snapshot in the place of its entries.
        if is_due && !joined.is_witness() {
            node.handle.spawn(joined.zone().group().compact());
        }
    }
}

/// Whether a member that is down lacks entries, and would need a whole Raft snapshot after a compaction.
fn is_log_needed(joined: &JoinedZone) -> bool {
    let status = joined.zone().group().status();
    status.matched.iter().any(|(_, matched)| matched.map(|at| at.index) < status.last)
}

/// The size above which a log must be compacted, given the sizes of all.
fn log_share(sizes: &[usize]) -> usize {
    if sizes.iter().sum::<usize>() <= TOTAL_LOG_BYTES { usize::MAX } else { TOTAL_LOG_BYTES / sizes.len() }
}
