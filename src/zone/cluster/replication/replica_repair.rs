//! Makes the missing copies of a zone's content in the background.
//!
//! Each pass is a [`census`]. A writer sends what is short of copies to the other members. Where the writer is gone or has
//! lost its own copy, the members that should hold one fetch it from those that do. On the leader, a pass also adopts the
//! content of former members.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_kernel::machine::FILLING_KEY;
use nexus_kernel::model::{BlobLocator, BlobState, keys};
use nexus_kernel::query::scan::zone_blobs;
use nexus_kernel::{BlobId, Command, Error, Result, Table, Zone};

use super::replica_store::{Part, Ranges};
use super::room::Urgency;
use super::shortfall::Target;
use super::sources::{RecentFailures, Sources};
use crate::cluster::integrity::census::{self, BlobCopies, Holder};
use crate::cluster::node::probe::probe_others;
use crate::cluster::node::{JoinedZone, heartbeat, pacing};
use crate::cluster::raft::{Role, Span};
use crate::cluster::rpc::PeerClient;

/// Polling interval.
const TICK: Duration = Duration::from_secs(1);
/// Delay of a pass after a write with too few copies. The delay after an incomplete pass doubles from this to `RETRY`.
const REPAIR_DELAY: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_secs(20);
/// A pass that is only a retry waits for at least this multiple of the last pass's duration.
const RETRY_FACTOR: u32 = 10;
/// Interval between passes while nothing is wrong.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval between probes of the other members.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a pass copies. The next one continues at once, but first sees whether a member has returned.
const COPY_TIME: Duration = Duration::from_secs(30);
/// Bytes and ranges sent per step.
const STEP_BYTES: u64 = 4 << 20;
const STEP_RANGES: usize = 4096;

/// What makes a pass due when it changes.
#[derive(Clone, PartialEq, Eq)]
struct Triggers {
    target: Target,
    /// The target misses a learner's removal, and a member that came and went between two ticks. Both can leave content
    /// that needs adoption.
    membership_changes: u64,
    presence_changes: u64,
    inventory_version: u64,
}

impl Triggers {
    fn of(joined: &JoinedZone) -> Triggers {
        Triggers {
            target: joined.copies().target(),
            membership_changes: joined.zone().replica().membership_changes(),
            presence_changes: joined.integrity.presence.changes(),
            inventory_version: joined.integrity.inventory_version(joined),
        }
    }
}

/// Runs until the zone is closed.
pub(crate) async fn run(zone: Weak<JoinedZone>) {
    let Some(joined) = zone.upgrade() else { return };
    let shortfall = joined.copies().shortfall().clone();
    let mut seen = Triggers::of(&joined);
    drop(joined);
    let mut due = Instant::now() + REPAIR_DELAY;
    let mut next_probe = due;
    let mut retry = REPAIR_DELAY;
    // The count of damage up to which this node has replaced its replicas.
    let mut damage_repaired = 0;
    loop {
        let pause = async {
            tokio::time::sleep(TICK).await;
            // A pending pass does not wait for an idle zone to wake.
            let left = due.saturating_duration_since(Instant::now());
            if left > RETRY {
                let _ = tokio::time::timeout(left, heartbeat::wait_while_quiescent(&zone)).await;
            }
        };
        tokio::select! {
            () = pause => {}
            () = shortfall.recheck.notified() => {}
        }
        pacing::wait_for_quorum(&zone).await;
        let Some(joined) = zone.upgrade() else { return };
        if joined.is_removed() {
            return;
        }
        if Instant::now() >= next_probe {
            probe_others(&joined).await;
            joined.copies().measure_distances();
            next_probe = Instant::now() + PROBE_INTERVAL;
        }
        let began = Instant::now();
        let triggers = Triggers::of(&joined);
        if triggers != seen {
            let is_only_membership =
                triggers == Triggers { membership_changes: triggers.membership_changes, ..seen.clone() };
            due = if is_only_membership { due.min(began + REPAIR_DELAY) } else { began };
            retry = REPAIR_DELAY;
            seen = triggers;
        }
        // A pass that has not finished is retried in its own time.
        let has_missed_count = due > began + 10 * RETRY && shortfall.has_count_risen(&seen.target);
        if joined.copies().take_repair_needed() || has_missed_count {
            due = due.min(began + REPAIR_DELAY);
        }
        if began < due {
            continue;
        }
        let written = shortfall.begin_pass();
        let damage = joined.local_content().damage_events();
        let pass = Pass::new(joined.clone(), damage != damage_repaired);
        let result = tokio::task::spawn_blocking(move || pass.run()).await;
        let outcome = result.unwrap_or_else(|error| Err(Error::Io(error.to_string())));
        let retry_at = Instant::now() + retry.max(began.elapsed().saturating_mul(RETRY_FACTOR).min(10 * RETRY));
        retry = RETRY.min(2 * retry);
        due = match outcome {
            Ok(None) => retry_at,
            Ok(Some(outcome)) => {
                shortfall.finish_pass(written, seen.target.clone(), outcome.own_bytes, outcome.foreign_bytes);
                if outcome.foreign_bytes == 0 {
                    damage_repaired = damage;
                }
                if outcome.is_cut_short {
                    Instant::now()
                } else if outcome.own_bytes + outcome.foreign_bytes > 0 && outcome.can_improve || outcome.has_gaps {
                    retry_at
                } else {
                    retry = REPAIR_DELAY;
                    Instant::now() + IDLE_INTERVAL
                }
            }
            Err(error) => {
                tracing::warn!("cannot check the content replicas of zone {}: {error}", joined.name());
                retry_at
            }
        };
    }
}

/// What a pass has left undone.
#[derive(Default)]
struct Outcome {
    /// Bytes with too few copies that this node wrote.
    own_bytes: u64,
    /// Those that others wrote, and that their writers do not know of.
    foreign_bytes: u64,
    /// Whether some bytes have no copy. That ends when their files are deleted or replaced.
    has_gaps: bool,
    /// Whether a copy has failed, or content awaits adoption. Otherwise only a change of members can help.
    can_improve: bool,
    /// Whether it ran out of [`COPY_TIME`].
    is_cut_short: bool,
}

/// One pass over a zone's content.
struct Pass {
    joined: Arc<JoinedZone>,
    /// The replica count.
    wanted: usize,
    /// Whether this node has found damage, of which the writers of its replicas may not know yet.
    has_damage: bool,
    copy_until: Instant,
    failures: Arc<RecentFailures>,
    outcome: Outcome,
}

impl Pass {
    fn new(joined: Arc<JoinedZone>, has_damage: bool) -> Pass {
        Pass {
            wanted: joined.copies().replica_count(),
            joined,
            has_damage,
            copy_until: Instant::now() + COPY_TIME,
            failures: Arc::default(),
            outcome: Outcome::default(),
        }
    }

    /// Returns `None` if the zone is still being filled.
    fn run(mut self) -> Result<Option<Outcome>> {
        let joined = self.joined.clone();
        let is_filling = joined.zone().replica().state().fetch(Table::Sys, &keys::sys(FILLING_KEY))?.is_some();
        if is_filling || joined.integrity.is_importing() {
            return Ok(None);
        }
        self.outcome.foreign_bytes = adopt_abandoned(&joined)?;
        self.outcome.can_improve = self.outcome.foreign_bytes > 0;
        self.copy_until = Instant::now() + COPY_TIME;
        let found = census::take(&joined, self.wanted, &mut |holders, copies| {
            match copies.blob.origin().0 == joined.writer() {
                true => self.repair_own(holders, copies),
                false => self.repair_foreign(holders, copies),
            }
            Ok(())
        })?;
        // The return of a member that is gone makes a pass due by itself.
        let is_gone = |id| joined.integrity.presence.is_gone(id);
        self.outcome.can_improve |= !found.absent.keys().copied().all(is_gone);
        self.outcome.has_gaps = !found.gaps.is_empty() && !found.absent.keys().copied().any(is_gone);
        self.outcome.has_gaps |= !found.marked_lost.is_empty();
        Ok(Some(self.outcome))
    }

    fn repair_own(&mut self, holders: &[Holder], copies: &mut BlobCopies) {
        let here = copies.held.get(&self.joined.member()).cloned().unwrap_or_default();
        for holder in by_preference(holders, copies) {
            let Some(client) = &holder.client else { continue };
            if holder.health.refuses_copies {
                // It may have room at a later pass.
                self.outcome.can_improve = true;
                continue;
            }
            let wanted = lacking(copies, holder, self.wanted).within(&here);
            if !wanted.is_empty() && self.copy(copies.blob, |pass| pass.send(client, copies.blob, &wanted)) {
                copies.held.entry(holder.id).or_default().add_all(&wanted);
            }
        }
        let short = copies.short_of(self.wanted);
        // Others fetch what this node cannot send.
        self.outcome.can_improve |= !short.without(&here).is_empty();
        self.outcome.own_bytes += short.bytes();
    }

    fn repair_foreign(&mut self, holders: &[Holder], copies: &mut BlobCopies) {
        let short = copies.short_of(self.wanted);
        let writer = copies.blob.origin().0;
        let members = self.joined.zone().group().status().membership.members;
        let member = members.iter().find(|(_, about)| about.writer == writer).map(|(id, _)| *id);
        let is_gone = member.is_some_and(|id| self.joined.integrity.presence.is_gone(id));
        let is_damaged_here = self.has_damage && self.joined.replica_store().knows(copies.blob);
        let is_damaged_there =
            member.and_then(|id| copies.held.get(&id)).is_some_and(|held| !short.without(held).is_empty());
        let is_left_to_writer = member.is_some() && !is_gone && !is_damaged_here && !is_damaged_there;
        if short.is_empty() || is_left_to_writer || self.joined.zone().switch().is_disconnected() {
            return;
        }
        // All members go through the same order, and each fetches its own share.
        let held = copies.held.clone();
        let mut fetched = Ranges::default();
        for holder in by_preference(holders, copies) {
            if holder.writer == writer || holder.health.disk_full {
                continue;
            }
            if holder.health.refuses_copies {
                // It may have room at a later pass.
                self.outcome.can_improve = true;
                continue;
            }
            let wanted = lacking(copies, holder, self.wanted);
            self.outcome.can_improve |= !wanted.is_empty();
            if holder.client.is_none() && !wanted.is_empty() {
                if !self.copy(copies.blob, |pass| pass.fetch(copies.blob, &wanted)) {
                    continue;
                }
                self.joined.integrity.announce_inventory();
                fetched = wanted.clone();
            }
            copies.held.entry(holder.id).or_default().add_all(&wanted);
        }
        // Only this node's own share is known to be done.
        copies.held = held;
        copies.held.entry(self.joined.member()).or_default().add_all(&fetched);
        // A former member's bytes are counted until they are adopted, and a present one counts its own.
        if is_gone || member.is_some() && is_damaged_here {
            self.outcome.foreign_bytes += copies.short_of(self.wanted).bytes();
        }
    }

    /// Runs a transfer if there is time left. Returns whether it succeeded.
    fn copy(&mut self, blob: BlobId, transfer: impl FnOnce(&Pass) -> Result<()>) -> bool {
        if Instant::now() >= self.copy_until {
            self.outcome.is_cut_short = true;
            return false;
        }
        let Err(error) = transfer(self) else { return true };
        // The blob may have been deleted in the meantime.
        if error != Error::NotFound {
            tracing::warn!("cannot replicate blob {:016x}: {error}", blob.0);
        }
        self.outcome.can_improve = true;
        false
    }

    /// Stores ranges of one of this node's blobs on another member.
    fn send(&self, client: &PeerClient, blob: BlobId, ranges: &Ranges) -> Result<()> {
        let mut step: Vec<Span> = Vec::new();
        let mut step_bytes = 0;
        for (start, end) in ranges.iter() {
            for offset in (start..end).step_by(STEP_BYTES as usize) {
                let len = STEP_BYTES.min(end - offset);
                step.push(Span { blob, offset, len });
                step_bytes += len;
                if step_bytes >= STEP_BYTES || step.len() >= STEP_RANGES {
                    self.joined.block_on(self.joined.copies().send(client, &std::mem::take(&mut step)))?;
                    step_bytes = 0;
                }
            }
        }
        self.joined.block_on(self.joined.copies().send(client, &step))
    }

    /// Makes a local copy of ranges of another member's blob.
    fn fetch(&self, blob: BlobId, ranges: &Ranges) -> Result<()> {
        let joined = &self.joined;
        let sources = Sources::in_zones(std::slice::from_ref(joined), blob, self.failures.clone())?;
        for (start, wanted) in by_chunk(ranges) {
            let len = wanted.iter().map(|range| range.end - range.start).sum();
            joined.local_content().admit(len, Urgency::Background)?;
            let needed = wanted.last().map_or(0, |last| last.end - start);
            let chunk = joined.block_on(sources.chunk(start, needed));
            let mut parts = Vec::new();
            for range in wanted {
                let offset = range.start;
                let bytes = joined.block_on(sources.part_of(chunk.as_ref(), range))?;
                parts.push(Part { blob, offset, bytes });
            }
            joined.replica_store().put(joined.index(), &parts, &[])?;
        }
        joined.replica_store().put(joined.index(), &[], &[blob])
    }
}

/// Orders the members so that those with most of a blob get the rest of it.
fn by_preference<'a>(holders: &'a [Holder], copies: &BlobCopies) -> Vec<&'a Holder> {
    let missing_bytes = |holder: &Holder| copies.held.get(&holder.id).map(|held| copies.live.without(held).bytes());
    let mut ordered: Vec<&Holder> = holders.iter().collect();
    // Mixing in the blob spreads the copies evenly.
    ordered.sort_by_cached_key(|holder| {
        (missing_bytes(holder), crc32c::crc32c(&(holder.id.0 ^ copies.blob.0).to_be_bytes()))
    });
    ordered
}

/// Returns the ranges that are short of copies, and that a member does not have.
fn lacking(copies: &BlobCopies, holder: &Holder, wanted: usize) -> Ranges {
    copies.held.get(&holder.id).map(|held| copies.short_of(wanted).without(held)).unwrap_or_default()
}

/// Splits ranges at the borders of chunks, and groups them by the start of their chunk.
pub(crate) fn by_chunk(ranges: &Ranges) -> BTreeMap<u64, Vec<Range<u64>>> {
    let mut chunks: BTreeMap<u64, Vec<Range<u64>>> = BTreeMap::new();
    for (start, end) in ranges.iter() {
        for chunk in (start - start % BlobLocator::CHUNK..end).step_by(BlobLocator::CHUNK as usize) {
            chunks.entry(chunk).or_default().push(start.max(chunk)..end.min(chunk.saturating_add(BlobLocator::CHUNK)));
        }
    }
    chunks
}

/// On the leader, adopts the live data in former members' blobs and drops the emptied blobs. Returns the bytes that
/// remain.
///
/// No other node maintains these blobs. A later pass can succeed where this one fails, once a member with a copy
/// returns.
fn adopt_abandoned(joined: &JoinedZone) -> Result<u64> {
    let (zone, status) = (joined.zone(), joined.zone().group().status());
    let left = || -> Result<Vec<_>> {
        // Read in this order, because a writer becomes a member before it creates blobs.
        let (mut blobs, members) = (zone_blobs(&**zone)?, zone.group().status().membership.members);
        blobs.retain(|id, _| !joined.has_object(*id));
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
            match zone.propose(&Command::DropBlob { blob: id }) {
                Ok(_) | Err(Error::Conflict) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(left()?.iter().map(|(_, blob)| blob.live).sum())
}
