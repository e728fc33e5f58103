//! Frees the disk space of replicas that the zone no longer needs.
//!
//! A replica arrives before the command that refers to it, so a range that is not live may be dead or just in flight.
//! Only a sealed blob gets no further commands. That is enough while there is space. But a writer may rewrite one file
//! many times within an open blob, and has no reason to compact while its own disk is empty. So a member that is short of
//! space also drops the ranges that have not become live within [`SETTLE_TIME`]. If a command for one of them still
//! commits, its writer has the bytes, and this member asks for a census, which replaces the copy.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::{Duration, Instant};

use nexus_kernel::model::{self, Blob, BlobState, keys};
use nexus_kernel::query::scan::blob_extents;
use nexus_kernel::{BlobId, Error, ReadSet, Result, Table, Zone};

use super::Ranges;
use super::grants::BlobRanges;
use crate::cluster::integrity::census::live_ranges;
use crate::cluster::node::{JoinedZone, heartbeat};

/// Minimum interval between passes.
const TICK: Duration = Duration::from_millis(500);
/// While there is space, the interval is at least this multiple of the last pass's duration.
const INTERVAL_FACTOR: u32 = 100;
/// Interval between passes in an unchanging zone, and between sweeps for the grants of deleted blobs.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Grace period for a copy of a blob that the zone does not know yet. Longer than a proposal can be in flight.
const GRACE_PERIOD: Duration = Duration::from_secs(600);
/// How long a range that has arrived may take to become live while space is short.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Space is short if less than a quarter of the disk is free, and less than this.
const LOW_SPACE_BYTES: u64 = 2 << 30;
/// A copy is examined if less than this percentage of it is live, and [`MIN_FREED_BYTES`] could be freed.
const SHRINK_BELOW_PERCENT: u64 = 90;
const MIN_FREED_BYTES: u64 = 64 << 10;

/// How hard a pass tries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effort {
    /// Deletes the copies of dead blobs.
    Routine,
    /// Also drops the dead ranges of sealed blobs.
    Thorough,
    /// Also drops the ranges that are probably dead.
    LowSpace,
}

/// What the passes of one zone remember.
struct Cleaner {
    began: Instant,
    /// The blobs that had a record at the last pass. A Raft snapshot drops records without a command.
    known: BTreeSet<BlobId>,
    /// What this node held of blobs that were not sealed, and when. Only while space is short.
    arrived: Option<(Instant, BlobRanges)>,
    /// The ranges that were dropped from blobs that may still get commands.
    presumed_dead: BlobRanges,
}

/// Runs until the zone is closed.
pub(crate) async fn run(zone: Weak<JoinedZone>) {
    let mut cleaner = Cleaner::new();
    let mut seen = None;
    let mut next_pass = Instant::now();
    let mut next_sweep = next_pass + SWEEP_INTERVAL;
    loop {
        tokio::time::sleep(TICK).await;
        if cleaner.arrived.is_none() && seen == zone.upgrade().map(|joined| joined.zone().replica().applied()) {
            heartbeat::wait_while_quiescent(&zone).await;
        }
        let Some(joined) = zone.upgrade() else { return };
        let now = Instant::now();
        let applied = Some(joined.zone().replica().applied());
        let effort = if is_space_short(&joined) { Effort::LowSpace } else { Effort::Routine };
        let sweeps = now >= next_sweep;
        let is_due = match effort {
            Effort::LowSpace => applied != seen || cleaner.arrived.is_some(),
            Effort::Routine | Effort::Thorough => applied != seen && now >= next_pass || cleaner.arrived.is_some(),
        };
        if !is_due && !sweeps {
            continue;
        }
        let pass = tokio::task::spawn_blocking(move || {
            let forgotten = if sweeps { forget_grants(&joined) } else { Ok(()) };
            if let Err(error) = cleaner.pass(&joined, effort).and(forgotten) {
                tracing::debug!("cannot delete the dead replicas of zone {} yet: {error}", joined.name());
            }
            cleaner
        });
        let Ok(returned) = pass.await else { return };
        cleaner = returned;
        seen = applied;
        next_pass = now + now.elapsed().saturating_mul(INTERVAL_FACTOR).min(SWEEP_INTERVAL);
        if sweeps {
            next_sweep = now + SWEEP_INTERVAL;
        }
    }
}

/// Frees all that is certainly dead, and returns the bytes freed. Must not be called from an async task.
pub(crate) fn free_now(joined: &JoinedZone) -> Result<u64> {
    Cleaner::new().pass(joined, Effort::Thorough)
}

/// Estimates what the next passes will free if space is short.
pub fn dead_bytes(joined: &JoinedZone) -> u64 {
    if joined.integrity.is_collection_suspended() || joined.is_removed() {
        return 0;
    }
    let mut dead_bytes = 0;
    for (blob, size) in joined.replica_store().file_sizes(joined.index()) {
        let Ok(record) = committed_blob(joined, blob) else { continue };
        let live_bytes = record.map_or(0, |record| record.live);
        if is_worth_shrinking(size, live_bytes) {
            dead_bytes += size - live_bytes;
        }
    }
    dead_bytes
}

fn is_space_short(joined: &JoinedZone) -> bool {
    joined.content().space().is_ok_and(|space| space.available < LOW_SPACE_BYTES.min(space.total / 4))
}

fn forget_grants(joined: &JoinedZone) -> Result<()> {
    joined.grants().forget(|blob| matches!(committed_blob(joined, blob), Ok(None)) && joined.content().is_gone(blob))
}

/// Returns a blob's record without this node's uncommitted changes, which may yet be undone.
fn committed_blob(joined: &JoinedZone, blob: BlobId) -> Result<Option<Blob>> {
    let found = joined.zone().replica().state().fetch(Table::Blob, &keys::blob(blob))?;
    found.map(|bytes| model::decode("blob", &bytes)).transpose()
}

/// Returns the live ranges of a blob, unless they changed while they were being listed.
fn stable_live_ranges(joined: &JoinedZone, blob: BlobId) -> Result<Option<Ranges>> {
    let live_bytes = || -> Result<u64> { Ok(committed_blob(joined, blob)?.map_or(0, |record| record.live)) };
    let before = live_bytes()?;
    let (extents, _) = blob_extents(&**joined.zone(), blob, usize::MAX)?;
    if extents.iter().map(|extent| extent.len).sum::<u64>() != before || live_bytes()? != before {
        return Ok(None);
    }
    Ok(Some(Ranges::from_bounds(extents.iter().map(|at| (at.blob_offset, at.blob_offset.saturating_add(at.len))))))
}

impl Cleaner {
    fn new() -> Cleaner {
        Cleaner { began: Instant::now(), known: BTreeSet::new(), arrived: None, presumed_dead: BlobRanges::new() }
    }

    /// Returns the bytes freed.
    fn pass(&mut self, joined: &JoinedZone, effort: Effort) -> Result<u64> {
        if effort != Effort::LowSpace || joined.integrity.is_collection_suspended() {
            self.arrived = None;
        }
        self.announce_late_commits(joined)?;
        // A removed node may have the last copy of what the zone has lost.
        if joined.integrity.is_collection_suspended() || joined.is_removed() {
            return Ok(0);
        }
        let before = joined.replica_store().bytes(joined.index());
        self.delete_dead(joined)?;
        if effort != Effort::Routine {
            self.shrink_sealed(joined)?;
        }
        if effort == Effort::LowSpace {
            self.shrink_unsealed(joined)?;
        }
        Ok(before.saturating_sub(joined.replica_store().bytes(joined.index())))
    }

    /// Asks for a census if a dropped range has become live, since its writer still counts this node's copy.
    fn announce_late_commits(&mut self, joined: &JoinedZone) -> Result<()> {
        let mut undecided = BlobRanges::new();
        for (blob, dropped) in &self.presumed_dead {
            // Read before the live ranges, so that those are final if the blob is sealed.
            let is_final = match committed_blob(joined, *blob)? {
                Some(record) => record.state == BlobState::Sealed,
                None => !joined.replica_store().knows(*blob),
            };
            let live = live_ranges(&**joined.zone(), *blob)?;
            if !dropped.within(&live).is_empty() {
                joined.integrity.announce_inventory();
            }
            if !is_final {
                undecided.insert(*blob, dropped.without(&live));
            }
        }
        self.presumed_dead = undecided;
        Ok(())
    }

    fn delete_dead(&mut self, joined: &JoinedZone) -> Result<()> {
        let replicas = joined.replica_store();
        let dropped = joined.zone().replica().dropped_blobs.list();
        let mut never_seen = Vec::new();
        let mut known = BTreeSet::new();
        for (blob, touched) in replicas.blobs(joined.index()) {
            match committed_blob(joined, blob)? {
                Some(record) if record.live > 0 || record.state == BlobState::Open => {
                    known.insert(blob);
                }
                None if !dropped.contains(&blob) && !self.known.contains(&blob) => never_seen.push((blob, touched)),
                Some(_) | None => replicas.remove(joined.index(), blob)?,
            }
        }
        self.known = known;
        joined.zone().replica().dropped_blobs.forget(&dropped);
        never_seen.retain(|(_, touched)| touched.unwrap_or(self.began).elapsed() >= GRACE_PERIOD);
        if !never_seen.is_empty() {
            // This node may not yet have seen that a blob was created.
            joined.zone().read_barrier(ReadSet::Anything)?;
        }
        for (blob, touched) in never_seen {
            if committed_blob(joined, blob)?.is_none() {
                replicas.remove_untouched(joined.index(), blob, touched)?;
            }
        }
        Ok(())
    }

    fn shrink_sealed(&self, joined: &JoinedZone) -> Result<()> {
        for (blob, size) in joined.replica_store().file_sizes(joined.index()) {
            let record = committed_blob(joined, blob)?;
            let Some(record) = record.filter(|record| record.state == BlobState::Sealed) else { continue };
            if is_worth_shrinking(size, record.live) {
                let held = joined.replica_store().ranges(joined.index(), blob)?;
                if is_worth_shrinking(held.bytes(), record.live) {
                    shrink(joined, blob, &held)?;
                }
            }
        }
        Ok(())
    }

    /// Notes what has arrived, and a pass after [`SETTLE_TIME`] drops the parts of it that are not live.
    fn shrink_unsealed(&mut self, joined: &JoinedZone) -> Result<()> {
        let replicas = joined.replica_store();
        if self.arrived.as_ref().is_some_and(|(at, _)| at.elapsed() < SETTLE_TIME) {
            return Ok(());
        }
        if let Some((_, arrived)) = self.arrived.take() {
            // Without a quorum, commands stay in flight.
            joined.zone().read_barrier(ReadSet::Anything)?;
            for (blob, settled) in arrived {
                let dropped = shrink(joined, blob, &settled)?;
                self.presumed_dead.entry(blob).or_default().add_all(&dropped);
            }
        }
        let mut arrived = BlobRanges::new();
        for (blob, _) in replicas.blobs(joined.index()) {
            let record = committed_blob(joined, blob)?;
            if record.is_some_and(|record| record.state == BlobState::Sealed) {
                continue;
            }
            let held = replicas.ranges(joined.index(), blob)?;
            if is_worth_shrinking(held.bytes(), record.map_or(0, |record| record.live)) {
                arrived.insert(blob, held);
            }
        }
        self.arrived = (!arrived.is_empty()).then(|| (Instant::now(), arrived));
        Ok(())
    }
}

fn is_worth_shrinking(size: u64, kept_bytes: u64) -> bool {
    size.saturating_sub(kept_bytes) >= MIN_FREED_BYTES && kept_bytes < size / 100 * SHRINK_BELOW_PERCENT
}

/// Drops the parts of `settled` that are not live from the copy of a blob, and returns them.
fn shrink(joined: &JoinedZone, blob: BlobId, settled: &Ranges) -> Result<Ranges> {
    let Some(live) = stable_live_ranges(joined, blob)? else { return Ok(Ranges::default()) };
    let dead = settled.without(&live);
    match joined.replica_store().drop_ranges(joined.index(), blob, &dead) {
        // Without space, a later pass tries again, after others have freed theirs.
        Ok(()) | Err(Error::NoSpace) => Ok(dead),
        Err(error) => Err(error),
    }
}
