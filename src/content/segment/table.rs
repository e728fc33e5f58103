//! [`SegmentTable`]: all unsealed segments, with their ids, directory entries and open files.

use std::collections::HashMap;
use std::sync::Arc;

use nexus_kernel::ports::disk::DiskFile;
use nexus_kernel::{BlobId, Error, ObjectStore, Result, StoreId};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockWriteGuard};

use super::Segment;
use super::counter::BlobCounter;
use super::damaged::DamagedRanges;
use super::dir_sync::DirSync;
use super::file_cache::FileCache;
use crate::checksum::inline::InlineChecksums;
use crate::checksum::log::ChecksumLog;
use crate::context::Context;
use crate::integrity::defects::DefectList;
use crate::layout::parse_name;
use crate::store_table::StoreTable;

/// Where a blob is in its life cycle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BlobPhase {
    /// In a segment that is open or pinned, or that has damaged ranges.
    Open,
    /// In a segment that is ready to be sealed.
    Settled,
    /// Not in a segment: sealed, deleted or unknown.
    NotASegment,
}

/// Creates, finds and removes segments.
pub(crate) struct SegmentTable {
    ctx: Arc<Context>,
    stores: Arc<StoreTable>,
    segments: RwLock<HashMap<BlobId, Arc<Segment>>>,
    counter: Mutex<BlobCounter>,
    dir_sync: DirSync,
    files: FileCache,
    pub damaged: DamagedRanges,
    pub defects: DefectList,
}

impl SegmentTable {
    /// Loads the segments that a previous process left.
    pub(crate) fn open(ctx: Arc<Context>, stores: Arc<StoreTable>) -> Result<SegmentTable> {
        let Context { disk, layout, config, .. } = &*ctx;
        let now = ctx.now_ms();
        let mut counter = BlobCounter::open(Arc::clone(disk), layout.clone(), config.writer)?;
        let mut segments = HashMap::new();
        for (name, len) in disk.list(&layout.segments)? {
            if let Some(id) = parse_name(&name, ".seg") {
                counter.observe(id);
                segments.insert(id, Arc::new(Segment::inherited(id, layout.segment(id), len, now)));
            }
        }
        Ok(SegmentTable {
            segments: RwLock::new(segments),
            counter: Mutex::new(counter),
            dir_sync: DirSync::default(),
            files: FileCache::new(config.sealed_files),
            damaged: DamagedRanges::open(Arc::clone(disk), layout.clone())?,
            defects: DefectList::open(Arc::clone(disk), layout.defects()),
            ctx,
            stores,
        })
    }

    /// Creates an empty segment of capacity `limit` for a store. See [`Segment::transient`] for `transient`.
    pub(crate) fn create(&self, store: StoreId, limit: u64, transient: bool) -> Result<Arc<Segment>> {
        let id = self.counter.lock().allocate(store)?;
        let path = self.ctx.layout.segment(id);
        let file = self.ctx.disk.create(&path)?;
        self.dir_sync.changed();
        let checksums = InlineChecksums::new(self.stores.get(store)?.objects.block_size(), self.checksum_log(id));
        let segment = Segment::new(id, path, limit, file, self.ctx.now_ms()).with_checksums(Arc::new(checksums));
        let segment = Arc::new(if transient { segment.transient() } else { segment });
        self.segments.write().insert(id, Arc::clone(&segment));
        Ok(segment)
    }

    /// Loads the checksums of the segments that a previous process left for a store. Their frame size depends on it.
    pub(crate) fn load_checksums(&self, store: StoreId) -> Result<()> {
        let grain = self.stores.get(store)?.objects.block_size();
        for segment in self.all().iter().filter(|segment| segment.id().store() == store) {
            let log = self.checksum_log(segment.id());
            if let Err(error) = segment.checksums().load(&*self.ctx.disk, &log, grain, segment.tail()) {
                tracing::error!("part of blob {:016x} cannot be verified: {error}", segment.id().0);
            }
            if !self.ctx.config.look_only {
                segment.checksums().attach_log(log);
            }
        }
        Ok(())
    }

    fn checksum_log(&self, blob: BlobId) -> ChecksumLog {
        ChecksumLog { blob, path: self.ctx.layout.sum_log(blob) }
    }

    /// The blob's segment, unless it is sealed or deleted.
    pub(crate) fn get(&self, blob: BlobId) -> Option<Arc<Segment>> {
        self.segments.read().get(&blob).cloned()
    }

    /// Whether the blob is still a segment.
    pub(crate) fn contains(&self, blob: BlobId) -> bool {
        self.segments.read().contains_key(&blob)
    }

    /// All segments, unordered.
    pub(crate) fn all(&self) -> Vec<Arc<Segment>> {
        self.segments.read().values().cloned().collect()
    }

    /// The ids of all segments, unordered.
    pub(crate) fn ids(&self) -> Vec<BlobId> {
        self.segments.read().keys().copied().collect()
    }

    /// Locks the blob id counter.
    pub(crate) fn counter(&self) -> MutexGuard<'_, BlobCounter> {
        self.counter.lock()
    }

    /// Locks the table, so that startup recovery can replace or remove inherited segments.
    pub(crate) fn lock_for_recovery(&self) -> RwLockWriteGuard<'_, HashMap<BlobId, Arc<Segment>>> {
        self.segments.write()
    }

    /// Whether any segment may hold data that is not durable.
    pub(super) fn any_dirty(&self) -> bool {
        self.segments.read().values().any(|segment| segment.is_dirty())
    }

    /// Whether most of the data in dirty segments is in transient ones.
    pub(crate) fn is_mostly_transient(&self) -> bool {
        let segments = self.segments.read();
        let (mut transient, mut lasting) = (0, 0);
        for segment in segments.values().filter(|segment| segment.is_dirty()) {
            *if segment.is_transient() { &mut transient } else { &mut lasting } += segment.tail();
        }
        transient > lasting
    }

    /// Whether the blob is a segment that has yet to be uploaded to a remote store.
    pub(crate) fn is_pending_upload(&self, blob: BlobId) -> bool {
        self.contains(blob) && self.stores.of(blob).is_ok_and(|store| !store.is_local())
    }

    /// Whether a blob is in an open segment, in a settled one, or in none.
    pub(crate) fn phase_of(&self, blob: BlobId) -> BlobPhase {
        match self.segments.read().get(&blob) {
            Some(segment) if segment.is_settled() && !self.damaged.has(blob) => BlobPhase::Settled,
            Some(_) => BlobPhase::Open,
            None => BlobPhase::NotASegment,
        }
    }

    /// The segments that are ready to be sealed, with their lengths, in id order.
    pub(crate) fn settled(&self) -> Vec<(BlobId, u64)> {
        let segments = self.segments.read();
        let settled = segments.values().filter(|segment| segment.is_settled() && !self.damaged.has(segment.id()));
        let mut found: Vec<_> = settled.map(|segment| (segment.id(), segment.tail())).collect();
        found.sort_unstable();
        found
    }

    /// Bytes in the segments that `choose` selects, excluding redundant ones.
    pub(crate) fn unsealed_bytes(&self, choose: impl Fn(BlobId) -> bool) -> u64 {
        let segments = self.segments.read();
        let waiting = segments.values().filter(|segment| choose(segment.id()) && !segment.is_redundant());
        waiting.map(|segment| segment.tail()).sum()
    }

    /// Bytes in the segments of one store, excluding redundant ones.
    pub(crate) fn unsealed_bytes_for(&self, store: StoreId) -> u64 {
        self.unsealed_bytes(|id| id.store() == store)
    }

    /// Opens the local file of a segment or sealed blob, using a cached descriptor if there is one.
    pub(crate) fn local_file(&self, blob: BlobId) -> Result<Arc<dyn DiskFile>> {
        let segment = self.get(blob);
        if let Some(file) = segment.as_ref().and_then(|segment| segment.open_descriptor()) {
            return Ok(file);
        }
        if let Some(file) = self.files.get(blob) {
            return Ok(file);
        }
        let file = self.open_by_name(blob)?;
        self.files.insert(blob, Arc::clone(&file));
        Ok(file)
    }

    /// Opens the local file of a segment or sealed blob anew, which shows whether it has been deleted or replaced.
    pub(crate) fn open_by_name(&self, blob: BlobId) -> Result<Arc<dyn DiskFile>> {
        let opened = match self.get(blob) {
            Some(segment) => self.ctx.disk.open(segment.path()),
            None => Err(Error::NotFound),
        };
        match opened {
            // It is sealed, possibly since the lookup above.
            Err(Error::NotFound) => {
                self.ctx.disk.open(&self.stores.of(blob)?.objects.local_path(blob).ok_or(Error::NotFound)?)
            }
            other => other,
        }
    }

    /// The number of segment and blob files that are open.
    #[cfg(test)]
    pub(crate) fn open_files(&self) -> usize {
        let segments = self.segments.read().values().filter(|segment| segment.open_descriptor().is_some()).count();
        segments + self.files.len()
    }

    /// Closes the descriptors of the oldest settled segments if too many are open.
    pub(crate) fn park_closed(&self) -> Result<()> {
        let mut closed: Vec<_> = self
            .segments
            .read()
            .values()
            .filter(|segment| segment.is_settled() && segment.open_descriptor().is_some())
            .cloned()
            .collect();
        if closed.len() <= self.ctx.config.closed_files {
            return Ok(());
        }
        closed.sort_unstable_by_key(|segment| segment.last_write_ms());
        let excess = closed.len() - self.ctx.config.closed_files;
        for segment in closed.iter().take(excess) {
            segment.park(&*self.ctx.disk).map_err(|error| self.ctx.poison.set(error))?;
        }
        Ok(())
    }

    /// Makes the creation and removal of segment files durable.
    pub(crate) fn sync_dir(&self) -> Result<()> {
        self.dir_sync
            .sync(|| self.ctx.disk.sync_dir(&self.ctx.layout.segments).map_err(|error| self.ctx.poison.set(error)))
    }

    /// Removes a sealed segment, so that reads go to the object store.
    pub(crate) fn remove_sealed(
        &self,
        store: &dyn ObjectStore,
        segment: &Segment,
        file: Arc<dyn DiskFile>,
    ) -> Result<()> {
        if store.local_path(segment.id()).is_some() {
            self.files.insert(segment.id(), file);
        } else {
            self.files.remove(segment.id());
        }
        self.segments.write().remove(&segment.id());
        // A local store has already renamed the file.
        self.ctx.remove_file(segment.path())?;
        segment.checksums().detach_log();
        self.ctx.remove_file(&self.ctx.layout.sum_log(segment.id()))
    }

    /// Removes an uploaded segment. The WAL relies on the store's copy, so the unsynced file must not reappear after a
    /// power failure: the next sync makes its removal durable.
    pub(crate) fn remove_uploaded(
        &self,
        store: &dyn ObjectStore,
        segment: &Segment,
        file: Arc<dyn DiskFile>,
    ) -> Result<()> {
        self.dir_sync.change(|| self.remove_sealed(store, segment, file))
    }

    /// Whether the directory entries of all segments are durable.
    pub(super) fn is_dir_durable(&self) -> bool {
        self.dir_sync.is_durable()
    }

    /// Evicts a blob's descriptor from the file cache.
    pub(crate) fn close_file(&self, blob: BlobId) {
        self.files.remove(blob);
    }

    /// Closes a blob's file and deletes its segment, if it has one.
    pub(crate) fn delete(&self, blob: BlobId) -> Result<()> {
        self.files.remove(blob);
        let removed = self.segments.write().remove(&blob);
        if let Some(segment) = removed {
            segment.checksums().detach_log();
        }
        self.ctx.remove_file(&self.ctx.layout.segment(blob))
    }
}
