//! Garbage collection: [`Reclaimer`] seals full or idle segments, deletes dead blobs and compacts sparse ones.
//!
//! Content is appended to a *segment*, a file on this disk, and is never changed in place. Each zone that refers to it
//! has a *record*, which counts its live bytes. Passes take it through these stages:
//!
//! 1. *Closed*: it takes no new writes.
//! 2. *Settled*: no write or copy pins it any more, so its records show all that was committed to it.
//! 3. *Sealed*: it is a blob in its store.
//! 4. *Dead*: it has no live bytes. Compaction brings this about by moving them elsewhere.
//! 5. *Condemned*: it has no record, and is queued for deletion.
//!
//! A missing record does not prove that a blob is garbage. A zone that is not open *holds* the blobs that it may refer
//! to ([`ZoneSet`]), a zone that is behind may yet apply a command that names a *leftover* of the previous process, and
//! a backup may need the blob (`space/deletion.rs`).
//!
//! A crash can interrupt any step. The next pass infers the remaining work from the metadata and the files:
//!
//! | State | Meaning | Action |
//! |---|---|---|
//! | settled segment, record open | not sealed yet | seal, then `SealBlob` |
//! | sealed blob, record open | `SealBlob` was not committed | `SealBlob` |
//! | record sealed, no live bytes | dead | `DropBlob` after a grace period |
//! | file without a record | dropped, or never committed | delete after a GC barrier, unless a closed zone or a kept backup may refer to it |
//! | record sealed, few live bytes | sparse | copy the live extents, then `Relocate` |
//! | many small remote blobs | written by frequent fsyncs | copy into one blob, then `Relocate` |
//! | fragmented file that is read sequentially | written at random | copy in file order, then `Relocate` |
//! | compaction output without a record | `Relocate` was not committed | delete at the next start |
//!
//! For example, a sealed blob holds ten files of equal size, and eight are deleted. A pass copies the other two to a
//! new segment and commits `Relocate`, which leaves the blob without live bytes. After the grace period, a pass commits
//! `DropBlob` and condemns the blob. The file goes last, after a *GC barrier* ([`Zone::gc_barrier`]), because until then a
//! recovery may still read it to verify the WAL.

mod adopt;
mod batch;
mod close;
mod compact;
mod defrag;
mod merge;
mod migrate;
mod scrub;
mod seal;
mod state;
mod survey;
mod thread;
mod unavailable;
mod unsealed;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nexus_kernel::model::{Blob, BlobState};
use nexus_kernel::util::failpoint::reach;
use nexus_kernel::{BlobId, Clock, Command, ContentStore, Error, ReadSet, Result, StoreId, Zone};
use parking_lot::Mutex;

use crate::SegmentStore;
use crate::config::ReclaimConfig;
use crate::metadata::find_blob;
use crate::segment::table::BlobPhase;
use crate::space::{LAST_RESORT_LIVE_PERCENT, LOW_SPACE_LIVE_PERCENT};
use crate::time::now_ms;
use crate::zones::{ZoneSet, catch_up_with_earlier_process, is_own};

use state::GcState;
use unavailable::ZoneBackoff;

pub use migrate::Migrated;
pub use scrub::{Garbage, Scrubbed};
pub use thread::ReclaimHandle;
pub use unsealed::Unsealed;

/// The results of one GC pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Segments sealed.
    pub sealed: u64,
    /// Sealed segments that were uploaded to a remote store, which puts little load on this disk.
    pub sent: u64,
    /// Blob records removed from the metadata.
    pub dropped: u64,
    /// Blob files deleted.
    pub deleted: u64,
    /// Bytes of the files deleted.
    pub freed_bytes: u64,
    /// Bytes copied out of sparse blobs.
    pub copied_bytes: u64,
    /// Bytes of files that were relocated. Shared data counts once per file.
    pub moved_bytes: u64,
    /// Bytes that were copied but not relocated, because they had been overwritten, deleted or moved in the meantime.
    pub missed_bytes: u64,
    /// Whether the pass stopped at its budget with work remaining.
    pub more: bool,
}

/// What all collectors of a store have done since it was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GcTotals {
    /// Passes.
    pub passes: u64,
    /// Passes that ended with an error.
    pub failures: u64,
    /// Bytes of the files deleted.
    pub freed_bytes: u64,
    /// Bytes copied out of sparse blobs.
    pub copied_bytes: u64,
}

/// Why a pass runs, which determines how aggressive it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Urgency {
    /// A routine pass that respects the budget and the grace periods.
    Routine,
    /// Writers are waiting for disk space: do everything that frees some, now.
    LowSpace,
    /// Writers are still waiting: compact one blob, even if it is nearly all live. Nothing is uploaded.
    LastResort,
    /// An explicit request to free as much as possible.
    Full,
}

/// Budget multiplier for passes other than routine ones.
const URGENT_BUDGET_FACTOR: u64 = 4;

/// Maximum number of blobs per delete call.
const DELETE_BLOBS: usize = 1000;

/// The garbage collector: seals segments, drops dead blobs and compacts sparse ones.
pub struct Reclaimer {
    store: Arc<SegmentStore>,
    zones: ZoneSet,
    clock: Arc<dyn Clock>,
    config: ReclaimConfig,
    state: Mutex<GcState>,
    zone_backoff: ZoneBackoff,
    /// Where data to be copied is read from.
    source: Arc<dyn ContentStore>,
}

impl Progress {
    /// Whether space was freed, or a step was taken after which some can be.
    fn leads_to_space(&self) -> bool {
        [self.freed_bytes, self.sent, self.sealed, self.moved_bytes, self.missed_bytes].iter().any(|count| *count > 0)
    }

    fn add(&mut self, other: Progress) {
        self.sealed += other.sealed;
        self.sent += other.sent;
        self.dropped += other.dropped;
        self.deleted += other.deleted;
        self.freed_bytes += other.freed_bytes;
        self.copied_bytes += other.copied_bytes;
        self.moved_bytes += other.moved_bytes;
        self.missed_bytes += other.missed_bytes;
        self.more |= other.more;
    }
}

impl Reclaimer {
    /// A collector for `store`. `zones` must be all the zones that use it, and the store must have been recovered with
    /// them.
    pub fn new(store: Arc<SegmentStore>, zones: ZoneSet, clock: Arc<dyn Clock>, config: ReclaimConfig) -> Reclaimer {
        let source = store.clone();
        Reclaimer { store, zones, clock, config, state: Mutex::default(), zone_backoff: ZoneBackoff::default(), source }
    }

    /// Reads the data to be copied from `source`, which can also supply other nodes' blobs.
    pub fn with_source(self, source: Arc<dyn ContentStore>) -> Reclaimer {
        Reclaimer { source, ..self }
    }

    /// Starts from what `earlier` has read of the blob records, so that only the changed ones are read again. Both must have
    /// the same settings.
    pub fn continuing(mut self, earlier: Option<Reclaimer>) -> Reclaimer {
        self.state.get_mut().last_survey = earlier.map(|gc| gc.state.into_inner().last_survey).unwrap_or_default();
        self
    }

    /// Runs one routine pass, within the budget.
    pub fn run_once(&self) -> Result<Progress> {
        self.pass(Urgency::Routine)
    }

    /// Runs one pass that frees as much space as possible, in remote stores too, ignoring grace periods.
    pub fn collect_all(&self) -> Result<Progress> {
        self.pass(Urgency::Full)
    }

    /// Seals pending segments within the budget and deletes dead blobs. It does not compact, so a caller that waits for
    /// uploads waits for nothing else.
    pub fn seal_once(&self) -> Result<Progress> {
        // Segments are closed before the wait for `gc_lock`, so that another collector's pass seals them meanwhile.
        self.close_segments(Urgency::Routine, &mut self.state.lock())?;
        let _pass = self.store.gc_lock.lock();
        let mut state = self.state.lock();
        state.begin_pass();
        let mut progress = Progress::default();
        let mut budget = self.config.pass_bytes;
        self.close_segments(Urgency::Routine, &mut state)?;
        self.seal_settled(Urgency::Routine, &mut budget, &mut state, &mut progress)?;
        // With `Routine`, the survey could miss the latest commands.
        self.finish_seals(Urgency::Full, &mut state)?;
        // Dead segments are never uploaded, and would appear to be pending. `LowSpace` skips their grace period.
        self.drop_dead(Urgency::LowSpace, &mut state, &mut progress)?;
        self.delete_condemned(Urgency::Routine, &mut state, &mut progress)?;
        state.end_pass()?;
        Ok(progress)
    }

    /// Deletes the blobs that are queued for it, and uploads nothing.
    pub fn delete_released(&self) -> Result<()> {
        let _pass = self.store.gc_lock.lock();
        let mut state = self.state.lock();
        state.begin_pass();
        self.delete_condemned(Urgency::Full, &mut state, &mut Progress::default())?;
        state.end_pass()
    }

    fn pass(&self, urgency: Urgency) -> Result<Progress> {
        let mut progress = Progress::default();
        self.pass_into(urgency, &mut progress).map(|()| progress)
    }

    /// One pass. What it did is added to `progress` even if it fails later.
    fn pass_into(&self, urgency: Urgency, progress: &mut Progress) -> Result<()> {
        let copied_before = progress.copied_bytes;
        let result = self.run_steps(urgency, progress);
        let mut totals = self.store.gc_totals.lock();
        totals.passes += 1;
        totals.failures += u64::from(result.is_err());
        totals.copied_bytes += progress.copied_bytes.saturating_sub(copied_before);
        result
    }

    fn run_steps(&self, urgency: Urgency, progress: &mut Progress) -> Result<()> {
        let _pass = self.store.gc_lock.lock();
        let mut state = self.state.lock();
        state.begin_pass();
        let mut budget = match urgency {
            Urgency::Routine => self.config.pass_bytes,
            Urgency::LowSpace | Urgency::LastResort | Urgency::Full => {
                self.config.pass_bytes.saturating_mul(URGENT_BUDGET_FACTOR)
            }
        };
        self.resolve_leftovers(urgency, &mut state)?;
        self.condemn_discarded()?;
        match self.store.space.reservations.maintain() {
            // Reserved space is accounted for even if its placeholder file cannot grow.
            Ok(()) | Err(Error::NoSpace | Error::QuotaExceeded) => {}
            Err(error) => state.skip_error(error)?,
        }
        // Deleting dead blobs is cheap and frees space for the other steps.
        self.drop_dead(urgency, &mut state, progress)?;
        self.delete_condemned(urgency, &mut state, progress)?;
        // Sealing precedes compaction, which takes only sealed blobs.
        self.close_segments(urgency, &mut state)?;
        self.seal_settled(urgency, &mut budget, &mut state, progress)?;
        self.finish_seals(urgency, &mut state)?;
        loop {
            self.compact(urgency, &mut budget, &mut state, progress)?;
            let before = progress.freed_bytes;
            self.drop_dead(urgency, &mut state, progress)?;
            self.delete_condemned(urgency, &mut state, progress)?;
            // Copies need space too, so what was just freed may allow further compaction.
            let again =
                matches!(urgency, Urgency::LowSpace | Urgency::Full) && progress.freed_bytes > before && budget > 0;
            if !again || self.store.signal.is_stopped() {
                break;
            }
        }
        // Defragmentation frees no space, so it gets only what is left of a routine pass's budget.
        if urgency == Urgency::Routine {
            self.defragment(&mut budget, &mut state, progress)?;
        }
        state.end_pass()
    }

    /// The percentage of live bytes below which a blob on this disk is compacted.
    fn compact_below(&self, urgency: Urgency) -> u64 {
        let least = match urgency {
            Urgency::Routine => 0,
            Urgency::LowSpace | Urgency::Full => LOW_SPACE_LIVE_PERCENT,
            Urgency::LastResort => LAST_RESORT_LIVE_PERCENT,
        };
        self.config.compact_below_percent.max(least)
    }

    fn is_own(&self, id: BlobId) -> bool {
        is_own(self.store.config().writer, id)
    }

    /// Condemns the previous process's leftovers that no zone refers to, once every zone is open and up to date.
    fn resolve_leftovers(&self, urgency: Urgency, state: &mut GcState) -> Result<()> {
        /// Catching up wakes a zone, and hundreds must not wake at once.
        const ZONES_PER_PASS: usize = 16;
        if !self.store.deletions.has_leftovers() || self.zones.holds_everything() {
            return Ok(());
        }
        let mut zones = self.zones.all();
        zones.retain(|zone| !state.caught_up.iter().any(|known| known.ptr_eq(&Arc::downgrade(zone))));
        let mut woken = 0;
        for zone in zones {
            woken += usize::from(zone.is_replicated());
            if urgency == Urgency::Routine && woken > ZONES_PER_PASS {
                return Ok(());
            }
            // A write of the earlier process may be in the leader's log uncommitted, which a read barrier does not
            // cover.
            let caught_up = if self.store.deletions.has_leftover_blobs() {
                catch_up_with_earlier_process(&*zone)
            } else {
                zone.read_barrier(ReadSet::Anything)
            };
            // This zone may yet apply a command that names a leftover, so all of them stay until a later pass.
            if caught_up.is_err() {
                return Ok(());
            }
            state.caught_up.push(Arc::downgrade(&zone));
        }
        state.caught_up.clear();
        self.store.recovery.resolve_leftovers(&self.zones)?;
        Ok(())
    }

    /// Condemns sealed blobs that only discarded zones referred to. Their segments are handled at seal time.
    fn condemn_discarded(&self) -> Result<()> {
        for id in self.zones.take_discarded() {
            let is_sealed = self.is_own(id) && self.store.segments.phase_of(id) == BlobPhase::NotASegment;
            if is_sealed && self.records(id)?.is_empty() && !self.zones.holds(id) {
                self.store.deletions.condemn([id]);
            }
        }
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        now_ms(&*self.clock)
    }

    /// Each zone's record of a blob.
    fn records(&self, id: BlobId) -> Result<Vec<(Arc<dyn Zone>, Blob)>> {
        let mut records = Vec::new();
        for zone in self.zones.all() {
            records.extend(find_blob(&*zone, id)?.map(|blob| (zone, blob)));
        }
        Ok(records)
    }

    /// Proposes `SealBlob` for blobs that were sealed without the metadata being updated.
    fn finish_seals(&self, urgency: Urgency, state: &mut GcState) -> Result<()> {
        let mut unreachable = BTreeSet::new();
        for (zone, records) in state.survey(self, urgency)?.unfinished() {
            for (&id, blob) in records {
                if blob.state != BlobState::Open || self.store.segments.phase_of(id) != BlobPhase::NotASegment {
                    continue;
                }
                if unreachable.contains(&id.store()) {
                    continue;
                }
                let len = match self.store.reader.len_as_sealed(id) {
                    Ok(len) => len.max(blob.len),
                    // Missing but without live data: it is dropped like any other dead blob.
                    Err(Error::NotFound | Error::Corrupt(_)) if blob.live == 0 => blob.len,
                    // Missing with live data: reads and fsck report it.
                    Err(Error::NotFound | Error::Corrupt(_)) => continue,
                    // Uploaded before the volume was restored, so only its store knows the length. A later pass
                    // retries.
                    Err(Error::Unavailable(_)) => {
                        unreachable.insert(id.store());
                        continue;
                    }
                    Err(error) => return Err(error),
                };
                match self.propose(&*zone, &Command::SealBlob { blob: id, len }) {
                    // The zone is unavailable, so its other blobs wait too.
                    None => break,
                    // Sealed, and maybe dropped, since it was listed.
                    Some(Ok(_) | Err(Error::NotFound | Error::Invalid)) => {}
                    Some(Err(error)) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Removes the records of dead blobs and queues their files for deletion.
    fn drop_dead(&self, urgency: Urgency, state: &mut GcState, progress: &mut Progress) -> Result<()> {
        let now = self.now_ms();
        let mut dead = BTreeSet::new();
        let mut dropped = BTreeSet::new();
        for (zone, records) in state.survey(self, urgency)?.unfinished() {
            for (&id, blob) in records {
                if blob.state != BlobState::Sealed || blob.live != 0 {
                    continue;
                }
                // The backup in progress waits for this blob, and would take a condemned one for never uploaded.
                if self.store.stores.is_remote(id) && self.store.backup_pins().needs(id) {
                    continue;
                }
                dead.insert(id);
                let since = *state.dead_since.entry(id).or_insert(now);
                if urgency == Urgency::Routine && now.saturating_sub(since) < self.config.drop_grace_ms {
                    continue;
                }
                match self.propose(&*zone, &Command::DropBlob { blob: id }) {
                    Some(Ok(_)) => {}
                    // The zone is unavailable, so its other blobs wait too.
                    None => break,
                    // It is still in use, or was dropped since the survey.
                    Some(Err(Error::Conflict | Error::NotFound)) => continue,
                    Some(Err(error)) => return Err(error),
                }
                reach("drop.told");
                dropped.insert(id);
                // Another zone, open or closed, may still refer to the blob.
                if self.records(id)?.is_empty() && !self.zones.holds(id) {
                    self.store.deletions.condemn([id]);
                }
            }
        }
        state.dead_since.retain(|id, _| dead.contains(id) && !dropped.contains(id));
        state.excluded.retain(|id| !dropped.contains(id));
        progress.dropped += dropped.len() as u64;
        Ok(())
    }

    /// Deletes condemned blobs, after a GC barrier ensures that no recovery will need them. Blobs in an unreachable
    /// store wait for a later pass. So do those that a store refuses to delete, which fails only an explicit request.
    fn delete_condemned(&self, urgency: Urgency, state: &mut GcState, progress: &mut Progress) -> Result<()> {
        let mut condemned = self.store.deletions.condemned();
        condemned.retain(|id| !self.zones.holds(*id) && self.store.deletions.may_delete(*id));
        // A dead segment takes space on this disk, whatever its store says.
        let now = self.now_ms();
        condemned.retain(|id| !state.refuses_deletions(id.store(), now) || self.store.segments.contains(*id));
        if condemned.is_empty() || self.zones.holds_everything() {
            return Ok(());
        }
        // This is the GC barrier. It follows the listing above, so it covers the `DropBlob` of every listed blob.
        for zone in &self.zones.all() {
            zone.gc_barrier()?;
        }
        let mut by_store: BTreeMap<StoreId, Vec<BlobId>> = BTreeMap::new();
        for id in condemned {
            // Last check of the invariant that a blob is deleted only when no zone has a record of it.
            if !self.records(id)?.is_empty() {
                return Err(Error::Corrupt(format!(
                    "blob {:016x} is queued for deletion, but a zone still refers to it",
                    id.0
                )));
            }
            by_store.entry(id.store()).or_default().push(id);
        }
        for (store, blobs) in by_store {
            for some in blobs.chunks(DELETE_BLOBS) {
                if state.is_unreachable(store) {
                    break;
                }
                match self.store.deletions.delete_blobs(store, some) {
                    Ok(freed) => {
                        progress.freed_bytes += freed;
                        self.store.gc_totals.lock().freed_bytes += freed;
                        progress.deleted += some.len() as u64;
                        self.store.signal.freed();
                    }
                    Err(Error::Io(why)) if urgency != Urgency::Full && self.store.stores.is_remote_store(store) => {
                        if state.refused_deletion_ms.insert(store, self.now_ms()).is_none() {
                            tracing::warn!("garbage stays in a store for now: {why}");
                        }
                    }
                    Err(error) => state.skip_store(store, error)?,
                }
            }
        }
        Ok(())
    }
}
