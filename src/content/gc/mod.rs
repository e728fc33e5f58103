//! [`Reclaimer`]: seals segments that are full or idle, forgets and deletes blobs that are
//! dead, and empties those of which little is live, or that are small and far away. How a blob is
//! emptied is in `compact` and `batch`, what is worth to be merged in `merge`, the thread that runs
//! passes in `thread`, when a segment takes no more in `close`.
//!
//! Every step can be cut short by a crash; the next pass sees from the metadata and the
//! files what is left to do:
//!
//! | Found | Means | Done |
//! |---|---|---|
//! | settled segment, record open | not sealed yet | seal, `SealBlob` |
//! | sealed file, record open | `SealBlob` is missing | `SealBlob` |
//! | record sealed, no live bytes | dead | after a grace `DropBlob` |
//! | file, no record | dropped, or never known | deleted once the zones are settled, unless a zone that is not open, or the newest backup, may refer to it |
//! | record sealed, few live bytes | sparse | extents copied, `Relocate` |
//! | many small records, far away | synced one by one | the same, into one blob |
//! | file in many small pieces, read in order | written at random | copied together, `Relocate` |
//! | object in a store, no record, made by a copier | `Relocate` is missing | deleted, as at the next start nobody knows it |

mod unavailable;
mod adopt;
mod batch;
mod close;
mod compact;
mod defrag;
mod state;
mod merge;
mod migrate;
mod seal;
mod scrub;
mod thread;
pub(crate) mod writer;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nexus_kernel::failpoint::reach;
use nexus_kernel::model::{Blob, BlobState};
use nexus_kernel::{BlobId, Clock, Command, ContentStore, Error, Interest, Result, StoreId, Zone};
use parking_lot::Mutex;

use crate::config::ReclaimConfig;
use crate::metadata::{find_blob, zone_blobs};
use crate::store::{SegmentStore, Where};
use crate::time::now_ms;
use crate::zones::{ZoneSet, is_own};

use unavailable::Absent;
use state::Memory;

pub use migrate::Migrated;
pub use scrub::{Garbage, Scrubbed};
pub use thread::ReclaimHandle;

/// What one pass did.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Segments sealed.
    pub sealed: u64,
    /// Those of them that went to a store that is far away, which this disk hardly notices.
    pub sent: u64,
    /// Blobs that the metadata forgot.
    pub dropped: u64,
    /// Blob files deleted.
    pub deleted: u64,
    /// Bytes of the files deleted.
    pub freed_bytes: u64,
    /// Bytes copied out of sparse blobs.
    pub copied_bytes: u64,
    /// Bytes of files that now lie elsewhere; content that files share counts for each.
    pub moved_bytes: u64,
    /// Bytes that were copied in vain, as they lay elsewhere by then: files change, and so do places.
    pub missed_bytes: u64,
    /// Whether the pass stopped at its budget, so that another one finds work.
    pub more: bool,
}

/// How much a pass is wanted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Need {
    /// Within the budget, after the graces.
    Calm,
    /// Writers wait for room: everything that gives some back, now.
    Room,
    /// Writers still wait after that: one blob, even if nearly all of it is live. Nothing is sent to stores.
    Squeeze,
    /// Somebody asked for all that can be had, and waits for it.
    Gc,
}

/// How much more than its usual budget a pass may copy when room is needed.
const ROOM_BUDGETS: u64 = 4;
/// Percentage of live bytes below which a blob is compacted when room is needed.
pub(crate) const ROOM_BELOW_PERCENT: u64 = 80;
/// The same when a write would otherwise fail. Above it, the disk counts as full: freeing a byte would copy more than 32.
pub(crate) const SQUEEZE_BELOW_PERCENT: u64 = 97;

/// Blobs that are deleted at once.
const DELETE_BLOBS: usize = 1000;

/// Seals segments, drops dead blobs and empties sparse ones.
pub struct Reclaimer {
    store: Arc<SegmentStore>,
    zones: ZoneSet,
    clock: Arc<dyn Clock>,
    config: ReclaimConfig,
    memory: Mutex<Memory>,
    absent: Absent,
    /// Where content is read that is to be copied.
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
    /// A collector for the content of `zones`, which must be all that use the store, and
    /// be attached to it.
    pub fn new(store: Arc<SegmentStore>, zones: ZoneSet, clock: Arc<dyn Clock>, config: ReclaimConfig) -> Reclaimer {
        let source = store.clone();
        Reclaimer { store, zones, clock, config, memory: Mutex::default(), absent: Absent::default(), source }
    }

    /// The same, which reads what it copies from `source`: content of other nodes, too.
    pub fn reading(self, source: Arc<dyn ContentStore>) -> Reclaimer {
        Reclaimer { source, ..self }
    }

    /// One pass, within the budget.
    pub fn run_once(&self) -> Result<Progress> {
        self.pass(Need::Calm)
    }

    /// One pass that gives back all the space it can, in far stores as well, without graces.
    pub fn make_room(&self) -> Result<Progress> {
        self.pass(Need::Gc)
    }

    /// Seals what is not sealed, within the budget, and lets go of what is dead, but copies
    /// nothing: whoever waits for that waits for no more.
    pub fn seal_once(&self) -> Result<Progress> {
        // A pass that is under way takes them along.
        self.close_segments(Need::Calm, &mut self.memory.lock())?;
        let _alone = self.store.collecting().lock();
        let mut memory = self.memory.lock();
        memory.end_pass();
        let mut progress = Progress::default();
        let mut budget = self.config.pass_bytes;
        self.close_segments(Need::Calm, &mut memory)?;
        self.seal_settled(Need::Calm, &mut budget, &mut memory, &mut progress)?;
        self.finish_seals()?;
        // What is dead already is never sent; it goes now, or it would look as if it waited.
        self.drop_dead(Need::Room, &mut memory, &mut progress)?;
        self.delete_condemned(&mut memory, &mut progress)?;
        memory.end_pass().map_or(Ok(progress), Err)
    }

    fn pass(&self, need: Need) -> Result<Progress> {
        let mut progress = Progress::default();
        self.pass_into(need, &mut progress).map(|()| progress)
    }

    /// One pass. What it did is added to `progress` even if it fails later.
    fn pass_into(&self, need: Need, progress: &mut Progress) -> Result<()> {
        let _alone = self.store.collecting().lock();
        let mut memory = self.memory.lock();
        memory.end_pass();
        let mut budget = match need {
            Need::Calm => self.config.pass_bytes,
            Need::Room | Need::Squeeze | Need::Gc => self.config.pass_bytes.saturating_mul(ROOM_BUDGETS),
        };
        self.decide()?;
        self.condemn_left()?;
        match self.store.maintain_reservations() {
            // What no placeholder holds is still counted.
            Ok(()) | Err(Error::NoSpace | Error::QuotaExceeded) => {}
            Err(error) => memory.pass_over(error)?,
        }
        // What is dead already costs nothing and makes room for the rest.
        self.drop_dead(need, &mut memory, progress)?;
        self.delete_condemned(&mut memory, progress)?;
        self.close_segments(need, &mut memory)?;
        self.seal_settled(need, &mut budget, &mut memory, progress)?;
        self.finish_seals()?;
        loop {
            self.compact(need, &mut budget, &mut memory, progress)?;
            let before = progress.freed_bytes;
            self.drop_dead(need, &mut memory, progress)?;
            self.delete_condemned(&mut memory, progress)?;
            // Copies need room themselves: what was given back may be what the next ones take.
            let again = matches!(need, Need::Room | Need::Gc) && progress.freed_bytes > before && budget > 0;
            if !again || self.store.wake().is_stopped() {
                if need == Need::Calm {
                    self.gather(&mut budget, &mut memory, progress)?;
                }
                return memory.end_pass().map_or(Ok(()), Err);
            }
        }
    }

    /// The percentage of live bytes below which a blob on this disk is compacted.
    fn compact_below(&self, need: Need) -> u64 {
        let least = match need {
            Need::Calm => 0,
            Need::Room | Need::Gc => ROOM_BELOW_PERCENT,
            Need::Squeeze => SQUEEZE_BELOW_PERCENT,
        };
        self.config.compact_below_percent.max(least)
    }

    fn is_own(&self, id: BlobId) -> bool {
        is_own(self.store.config().writer, id)
    }

    /// Decides on what was left over by an earlier run, once all zones tell what they know.
    fn decide(&self) -> Result<()> {
        if !self.store.is_undecided() || self.zones.holds_everything() {
            return Ok(());
        }
        if self.zones.all().iter().all(|zone| zone.be_current(Interest::Anything).is_ok()) {
            self.store.decide(&self.zones)?;
        }
        Ok(())
    }

    /// Has what is sealed deleted if only zones knew it that are gone. Segments are seen to when they are to be sealed.
    fn condemn_left(&self) -> Result<()> {
        for id in self.zones.take_left() {
            let is_sealed = self.is_own(id) && self.store.place_of(id) == Where::Elsewhere;
            if is_sealed && self.records(id)?.is_empty() && !self.zones.holds(id) {
                self.store.condemn([id]);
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

    /// Tells the metadata of blobs that were sealed without that.
    fn finish_seals(&self) -> Result<()> {
        let mut away = BTreeSet::new();
        for zone in &self.zones.all() {
            for (id, blob) in zone_blobs(&**zone)? {
                if !self.is_own(id) || blob.state != BlobState::Open || self.store.place_of(id) != Where::Elsewhere {
                    continue;
                }
                if away.contains(&id.store()) {
                    continue;
                }
                let len = match self.store.len_as_sealed(id) {
                    Ok(len) => len.max(blob.len),
                    // Lost with nothing in it; forgotten as any other dead blob.
                    Err(Error::NotFound) if blob.live == 0 => blob.len,
                    // Lost with content. Readers are told, and so is who runs fsck.
                    Err(Error::NotFound) => continue,
                    // Sent before the volume was restored, so that only its store can tell. It is asked by a later pass.
                    Err(Error::Unavailable(_)) => {
                        away.insert(id.store());
                        continue;
                    }
                    Err(error) => return Err(error),
                };
                match self.tell(&**zone, &Command::SealBlob { blob: id, len }) {
                    None => break,
                    // Sealed, and maybe dropped, since it was listed.
                    Some(Ok(_) | Err(Error::NotFound | Error::Invalid)) => {}
                    Some(Err(error)) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Has the metadata forget dead blobs. Their files are only noted.
    fn drop_dead(&self, need: Need, memory: &mut Memory, progress: &mut Progress) -> Result<()> {
        let now = self.now_ms();
        let mut dead = BTreeSet::new();
        let mut dropped = BTreeSet::new();
        for zone in &self.zones.all() {
            for (id, blob) in zone_blobs(&**zone)? {
                if !self.is_own(id) || blob.state != BlobState::Sealed || blob.live != 0 {
                    continue;
                }
                dead.insert(id);
                let since = *memory.dead_since.entry(id).or_insert(now);
                if need == Need::Calm && now.saturating_sub(since) < self.config.drop_grace_ms {
                    continue;
                }
                match self.tell(&**zone, &Command::DropBlob { blob: id }) {
                    None => break,
                    Some(Ok(_)) => {
                        reach("drop.told");
                        dropped.insert(id)
                    }
                    Some(Err(Error::Conflict | Error::NotFound)) => continue,
                    Some(Err(error)) => return Err(error),
                };
                if self.records(id)?.is_empty() && !self.zones.holds(id) {
                    self.store.condemn([id]);
                }
            }
        }
        memory.dead_since.retain(|id, _| dead.contains(id) && !dropped.contains(id));
        memory.wrong.retain(|id| !dropped.contains(id));
        progress.dropped += dropped.len() as u64;
        Ok(())
    }

    /// Deletes the files of blobs that no zone knows, nor any recovery will ask for. Those of a store
    /// that does not answer wait for a later pass.
    fn delete_condemned(&self, memory: &mut Memory, progress: &mut Progress) -> Result<()> {
        let mut condemned = self.store.condemned();
        condemned.retain(|id| !self.zones.holds(*id) && self.store.may_delete(*id));
        if condemned.is_empty() || self.zones.holds_everything() {
            return Ok(());
        }
        for zone in &self.zones.all() {
            zone.settle()?;
        }
        let mut by_store: BTreeMap<StoreId, Vec<BlobId>> = BTreeMap::new();
        for id in condemned {
            // I5, held once more where it would be broken.
            if !self.records(id)?.is_empty() {
                return Err(Error::Corrupt(format!("blob {:016x} was to be deleted, but a zone knows it", id.0)));
            }
            by_store.entry(id.store()).or_default().push(id);
        }
        for (store, blobs) in by_store {
            for some in blobs.chunks(DELETE_BLOBS) {
                if memory.is_away(store) {
                    break;
                }
                match self.store.delete_blobs(store, some) {
                    Ok(freed) => {
                        progress.freed_bytes += freed;
                        progress.deleted += some.len() as u64;
                        self.store.wake().freed();
                    }
                    Err(error) => memory.pass_over_store(store, error)?,
                }
            }
        }
        Ok(())
    }
}
