//! [`SegmentStore`]: assembles the parts of the content store and exposes their public operations.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::ports::object_store::{Observed, StoreStats};
use nexus_kernel::{BlobId, Clock, Ino, ObjectStore, Result, StoreId, Zone};
use parking_lot::Mutex;

use crate::checksum::ChecksumStore;
use crate::config::ContentConfig;
use crate::context::Context;
use crate::gc::GcTotals;
use crate::integrity::defects::{Defect, WHOLE_BLOB};
use crate::layout::Layout;
use crate::read::BlobReader;
use crate::read::fragmented::FragmentedFiles;
use crate::read::residency::{Cursor, OthersContent, Residency, ResidencyManager};
use crate::recovery::Recovery;
use crate::recovery::replay::Replay;
use crate::segment::counter::BlobCounter;
use crate::segment::overlay::RecoveryOverlay;
use crate::segment::streams::StreamSizes;
use crate::segment::sync::Syncer;
use crate::segment::table::SegmentTable;
use crate::space::SpaceManager;
use crate::space::budget::DiskBudget;
use crate::space::deletion::{DeletionQueue, Sent};
use crate::space::gauge::{SpaceGauge, default_reserve};
use crate::space::gc_signal::GcSignal;
use crate::space::reservations::Reservations;
use crate::space::waiter::{DiskFullPolicy, SpaceWaiter, ZoneBacklogCounter};
use crate::space::zones::ZoneRegistry;
use crate::store_table::{MountedStore, StoreShape, StoreTable};
use crate::upload::Uploader;
use crate::upload::backup_pins::BackupPins;
use crate::upload::progress::UploadProgress;
use crate::upload::seal::Sealer;
use crate::write::SegmentWriter;
use crate::zones::ZoneSet;

/// The content store: implements the kernel's [`nexus_kernel::ContentStore`] port on a local disk and any number of
/// object stores.
///
/// It only delegates. Each part owns its state and locks, and refers only to parts that are built before it.
///
/// Lock order: the reservations, a store's write streams, the blob id counter, the segment table, a segment's own
/// locks.
pub struct SegmentStore {
    backup_pins: BackupPins,
    pub(crate) ctx: Arc<Context>,
    pub(crate) stores: Arc<StoreTable>,
    pub(crate) segments: Arc<SegmentTable>,
    pub(crate) checksums: Arc<ChecksumStore>,
    pub(crate) reader: Arc<BlobReader>,
    pub(crate) writer: SegmentWriter,
    pub(crate) syncer: Arc<Syncer>,
    pub(crate) sealer: Arc<Sealer>,
    pub(crate) uploader: Arc<Uploader>,
    pub(crate) space: Arc<SpaceManager>,
    pub(crate) deletions: Arc<DeletionQueue>,
    pub(crate) recovery: Recovery,
    pub(crate) replay: Replay,
    residency: ResidencyManager,
    pub(crate) fragmented: FragmentedFiles,
    pub(crate) signal: Arc<GcSignal>,
    /// Held during a GC pass. Several collectors may share a store, but only one pass runs at a time.
    pub(crate) gc_lock: Mutex<()>,
    pub(crate) gc_totals: Mutex<GcTotals>,
}

impl SegmentStore {
    /// Opens the content store in `dir`, creating `segments/` and `sums/` if necessary.
    ///
    /// `blobs` becomes store 0; [`SegmentStore::mount_store`] adds others. Reads and verification work immediately, and
    /// writes after [`SegmentStore::recover`].
    pub fn open(
        disk: Arc<dyn Disk>,
        blobs: Arc<dyn ObjectStore>,
        clock: Arc<dyn Clock>,
        dir: &Path,
        config: ContentConfig,
    ) -> Result<Arc<SegmentStore>> {
        let layout = Layout::new(dir);
        disk.create_dir_all(&layout.segments)?;
        disk.create_dir_all(&layout.sums)?;
        let total = disk.space(dir)?.total;
        let shape = StoreShape {
            segment_bytes: config.segment_bytes,
            stream_segment_bytes: config.stream_segment_bytes,
            idle_seal_ms: u64::MAX,
            idle_seal_bytes: u64::MAX,
            fsync_uploads: config.fsync_uploads,
            volatile: false,
        };
        let sizes = stream_sizes(&config, &shape, total);
        let stores = Arc::new(StoreTable::default());
        stores.add(MountedStore::new(StoreId(0), blobs, shape, sizes))?;
        let gauge = SpaceGauge::new(disk.clone(), clock.clone(), dir.to_owned(), config.reserve_bytes);
        let ctx = Arc::new(Context::new(disk, clock, layout, config));
        let segments = Arc::new(SegmentTable::open(ctx.clone(), stores.clone())?);
        segments.load_checksums(StoreId(0))?;

        let signal = Arc::new(GcSignal::default());
        let overlay = Arc::new(RecoveryOverlay::default());
        let uploads = Arc::new(UploadProgress::default());
        let zones = Arc::new(ZoneRegistry::default());
        let checksums = Arc::new(ChecksumStore::open(ctx.clone(), stores.clone())?);
        let reader = Arc::new(BlobReader::new(stores.clone(), segments.clone(), checksums.clone(), overlay.clone()));
        let syncer = Arc::new(Syncer::new(ctx.clone(), segments.clone(), overlay.clone()));
        let sealer = Arc::new(Sealer::new(
            ctx.clone(),
            stores.clone(),
            segments.clone(),
            checksums.clone(),
            reader.clone(),
            uploads.clone(),
        ));
        let deletions = Arc::new(DeletionQueue::new(
            stores.clone(),
            segments.clone(),
            checksums.clone(),
            reader.clone(),
            signal.clone(),
        ));

        let budget = Arc::new(DiskBudget::new(stores.clone(), gauge));
        let reservations = Arc::new(Reservations::new(ctx.clone(), budget.clone(), zones.clone(), deletions.clone()));
        let waiter = Arc::new(SpaceWaiter::new(
            ctx.clone(),
            stores.clone(),
            segments.clone(),
            zones.clone(),
            deletions.clone(),
            uploads,
            signal.clone(),
        ));
        let space = Arc::new(SpaceManager::new(budget, reservations.clone(), waiter, zones.clone(), signal.clone()));

        Ok(Arc::new(SegmentStore {
            writer: SegmentWriter::new(
                ctx.clone(),
                stores.clone(),
                segments.clone(),
                syncer.clone(),
                space.clone(),
                signal.clone(),
                sizes.shared,
            ),
            uploader: Arc::new(Uploader::new(stores.clone(), segments.clone(), sealer.clone(), signal.clone())),
            recovery: Recovery::new(
                ctx.clone(),
                stores.clone(),
                segments.clone(),
                checksums.clone(),
                deletions.clone(),
                zones,
                reservations,
                signal.clone(),
            ),
            replay: Replay::new(ctx.clone(), stores.clone(), segments.clone(), reader.clone(), overlay),
            residency: ResidencyManager::new(ctx.clone(), stores.clone(), segments.clone(), reader.clone()),
            fragmented: FragmentedFiles::default(),
            backup_pins: BackupPins::default(),
            gc_lock: Mutex::default(),
            gc_totals: Mutex::default(),
            ctx,
            stores,
            segments,
            checksums,
            reader,
            syncer,
            sealer,
            space,
            deletions,
            signal,
        }))
    }

    /// Sets how to count the dead bytes in this node's copies of other members' content, which share the disk. A write
    /// that finds the disk full waits while they are being freed.
    pub fn set_dead_replica_counter(&self, count: Box<dyn Fn() -> u64 + Send + Sync>) {
        self.space.waiter.dead_replicas.set_counter(count);
    }

    /// Sets how to count the content on this disk that waits for the zones' stores. A write that finds the disk full
    /// waits while that is being uploaded.
    pub fn set_zone_backlog_counter(&self, count: ZoneBacklogCounter) {
        self.space.waiter.set_zone_backlog_counter(count);
    }

    /// Whether one of this node's blobs takes space on its disk, outside the caches.
    pub fn is_on_disk(&self, blob: BlobId) -> bool {
        !self.stores.is_remote(blob) || self.segments.contains(blob)
    }

    /// Makes the cache of the zones' stores give up disk space before a write is refused.
    pub fn set_zone_cache(&self, cache: &Arc<dyn ObjectStore>) {
        self.space.budget.zone_cache.get_or_init(|| Arc::downgrade(cache));
    }

    /// What garbage collection has done since the store was opened.
    pub fn gc_totals(&self) -> GcTotals {
        *self.gc_totals.lock()
    }

    /// The settings in effect.
    pub fn config(&self) -> &ContentConfig {
        &self.ctx.config
    }

    /// Reconciles the stored content with the metadata, and then accepts writes. `zones` must be all the zones that use
    /// this store, with their WAL replayed.
    ///
    /// Fails with [`nexus_kernel::Error::Corrupt`] if a segment is missing or truncated. Such a sealed blob is listed in
    /// [`SegmentStore::missing`] instead. Unreferenced blobs are queued for GC. A replicated zone may not have applied all
    /// of its commands yet; if there is one, they are kept until it has.
    pub fn recover(&self, zones: &[Arc<dyn Zone>]) -> Result<()> {
        self.recover_zone_set(&ZoneSet::new(zones.to_vec()))
    }

    /// Runs [`SegmentStore::recover`] for a set in which some zones may not be open. Blobs under a hold are left alone.
    pub fn recover_zone_set(&self, set: &ZoneSet) -> Result<()> {
        self.recovery.run(set)
    }

    /// Blobs that have been found missing, truncated or without their checksums, and have not been forgotten since.
    pub fn missing(&self) -> Vec<BlobId> {
        self.segments.defects.blobs(Defect::Missing)
    }

    /// Removes a blob from the missing list once no file refers to it.
    pub fn forget_missing(&self, id: BlobId) {
        self.segments.defects.remove(id, Defect::Missing, &[WHOLE_BLOB]);
    }

    /// Blobs that were missing from an additional store at startup, because the volume was restored from a backup taken
    /// before they were uploaded.
    pub fn never_sent(&self) -> Vec<BlobId> {
        self.recovery.never_sent()
    }

    /// Segment data that WAL replay found to have been lost in a power failure.
    pub fn damaged(&self) -> Vec<BlobSlice> {
        self.segments.damaged.all()
    }

    /// Durably rewrites a damaged slice with `bytes`, or forgets it if `bytes` is `None` because nothing needs it.
    /// Fails with [`nexus_kernel::Error::Corrupt`] if the bytes do not match its checksum.
    pub fn restore_damaged(&self, piece: &BlobSlice, bytes: Option<&[u8]>) -> Result<()> {
        self.replay.restore_damaged(piece, bytes)
    }

    /// Adds an object store. One that the metadata may refer to must be added before [`SegmentStore::recover`]; a new
    /// one can be added at any time.
    pub fn mount_store(&self, id: StoreId, objects: Arc<dyn ObjectStore>, shape: StoreShape) -> Result<()> {
        let total = self.space.budget.gauge.space()?.total;
        self.stores.add(MountedStore::new(id, objects, shape, stream_sizes(&self.ctx.config, &shape, total)))?;
        self.segments.load_checksums(id)
    }

    /// Removes a store, which should be empty, and rejects further writes to it. Returns it, so that the caller can
    /// mount it again if a write was in flight after all.
    pub fn unmount_store(&self, id: StoreId) -> Option<(Arc<dyn ObjectStore>, StoreShape)> {
        self.stores.remove(id).map(|store| (Arc::clone(&store.objects), store.shape))
    }

    /// Sends the new content of store `from` to `to`, which may be the same again. A remote `from` is then only read.
    pub fn redirect(&self, from: StoreId, to: StoreId) -> Result<()> {
        // A batch of copies has one target.
        let _pass = self.gc_lock.lock();
        self.stores.redirect(from, to)?;
        self.stores.close_segments(|open| open.id.store() == from);
        Ok(())
    }

    /// The store that receives the content that is placed in `store`.
    pub fn target(&self, store: StoreId) -> StoreId {
        self.stores.target(store)
    }

    /// Numbers new blobs from `first` on, after a takeover. Those among `listed` that the other side has made since are
    /// garbage here.
    pub fn continue_at(&self, first: u64, listed: &BTreeSet<BlobId>) -> Result<()> {
        let mut counter = self.segments.counter();
        let theirs = counter.next()..first;
        counter.skip_to(first)?;
        drop(counter);
        let is_theirs = |id: &BlobId| id.origin().0 == self.ctx.config.writer && theirs.contains(&id.origin().1);
        self.deletions.condemn(listed.iter().copied().filter(is_theirs));
        Ok(())
    }

    /// A store's request counters, or `None` if it is not mounted or keeps none.
    pub fn traffic(&self, id: StoreId) -> Option<StoreStats> {
        self.stores.get(id).ok()?.objects.stats()
    }

    /// What the requests to a store have shown.
    pub fn observed(&self, id: StoreId) -> Option<Observed> {
        Some(self.stores.get(id).ok()?.objects.observed())
    }

    /// The remote stores, with their caches.
    pub fn remote_stores(&self) -> BTreeMap<StoreId, Arc<dyn ObjectStore>> {
        let remote = self.stores.all().into_iter().filter(|store| self.stores.is_remote_store(store.id));
        remote.map(|store| (store.id, store.objects.clone())).collect()
    }

    /// Downloads a sealed blob, and verifies all of it. Its damage is an error, and is not recorded.
    pub fn verify_object(&self, blob: BlobId) -> Result<u64> {
        self.reader.verify_upload(blob)
    }

    /// The size limit of a store's cache on this disk.
    pub fn cache_limit(&self, id: StoreId) -> Option<u64> {
        self.stores.get(id).ok()?.objects.cache_limit()
    }

    /// Sets the backlog limit and what writes do on a full disk. It also applies to writes that are already waiting.
    pub fn set_disk_full_policy(&self, policy: DiskFullPolicy) {
        self.space.waiter.set_policy(policy);
    }

    /// The backlog limit and what writes do on a full disk.
    pub fn disk_full_policy(&self) -> DiskFullPolicy {
        self.space.waiter.policy()
    }

    /// Sets whether all reads from local files are verified, and not only those of replicated zones and of copies.
    pub fn set_verify_reads(&self, verifies: bool) {
        self.reader.set_verify_all(verifies);
    }

    /// The number of segment and blob files that are open.
    #[cfg(test)]
    pub(crate) fn open_files(&self) -> usize {
        self.segments.open_files()
    }

    /// Whether any store is remote, so that this disk only caches its content.
    pub fn has_remote_store(&self) -> bool {
        self.stores.all().iter().any(|store| !store.is_local())
    }

    /// The number of the newest unsealed segment, or 0 if there is none.
    pub fn newest_segment(&self) -> u64 {
        self.segments.ids().into_iter().map(|id| id.origin().1).max().unwrap_or(0)
    }

    /// Bytes in unsealed segments numbered up to `mark`. For a remote store, this is the data pending upload.
    pub fn unsealed_bytes(&self, mark: u64) -> u64 {
        self.segments.unsealed_bytes(|id| id.origin().1 <= mark)
    }

    /// Bytes in the unsealed segments of one store.
    pub fn unsealed_bytes_of(&self, store: StoreId) -> u64 {
        self.segments.unsealed_bytes_for(store)
    }

    /// Returns the bytes of `inos` that are pending upload in segments numbered up to `mark`. With `send`, uploads one
    /// such segment first.
    pub fn flush_files(&self, zone: &dyn Zone, inos: &[Ino], mark: u64, send: bool) -> Result<u64> {
        self.uploader.flush_files(zone, inos, mark, send)
    }

    /// Reports where the data of `inos` is.
    pub fn residency(&self, zone: &dyn Zone, others: &mut dyn OthersContent, inos: &[Ino]) -> Result<Residency> {
        self.residency.residency(zone, others, inos)
    }

    /// Fetches the data of `inos` that is not on this disk, starting at `from` and covering about `budget` bytes.
    /// Returns the bytes covered and, if there is more, where to resume.
    pub fn warm(
        &self,
        zone: &dyn Zone,
        others: &dyn OthersContent,
        inos: &[Ino],
        from: Cursor,
        budget: u64,
    ) -> Result<(u64, Option<Cursor>)> {
        self.residency.warm(zone, others, inos, from, budget)
    }

    /// Evicts the blobs that hold the data of `inos` from the cache, including other files' data in them. Data pending
    /// upload stays, and so do the blobs in `kept`. Returns the bytes evicted.
    pub fn evict(&self, zone: &dyn Zone, inos: &[Ino], kept: &BTreeSet<BlobId>) -> Result<u64> {
        self.residency.evict(self.blobs_of(zone, inos)?.difference(kept).copied())
    }

    /// Returns the blobs that hold the data of `inos`.
    pub fn blobs_of(&self, zone: &dyn Zone, inos: &[Ino]) -> Result<BTreeSet<BlobId>> {
        crate::read::residency::blobs_of(zone, inos)
    }

    /// From now on, retains unreferenced remote blobs for the sake of backups, until
    /// [`SegmentStore::release_retained`].
    pub fn retain(&self) {
        self.deletions.retain();
    }

    /// The segments that the backup in progress needs uploaded.
    pub fn backup_pins(&self) -> &BackupPins {
        &self.backup_pins
    }

    /// The unreferenced blobs that are being retained.
    pub fn retained(&self) -> BTreeSet<BlobId> {
        self.deletions.retained()
    }

    /// Lets GC delete blobs listed by [`SegmentStore::retained`], once no current backup refers to them.
    pub fn release_retained(&self, blobs: BTreeSet<BlobId>) {
        self.deletions.release(blobs);
    }

    /// Takes retained blobs out of the deletion queue, because a zone that is being restored refers to them.
    pub fn reprieve(&self, blobs: &BTreeSet<BlobId>) {
        self.deletions.reprieve(blobs);
    }

    /// Lists the segments and the blobs in all stores, with their lengths.
    pub fn stored_blobs(&self) -> Result<std::collections::BTreeMap<BlobId, u64>> {
        self.recovery.list_files()
    }

    /// The length of a blob's segment or object. It asks the store, since a checksum file may come from a backup.
    pub fn stored_len(&self, blob: BlobId) -> Result<u64> {
        self.reader.blob_len(blob)
    }

    /// Whether the first `len` bytes of a blob have reached its store.
    pub fn sent(&self, blob: BlobId, len: u64) -> Result<Sent> {
        self.deletions.sent(blob, len)
    }
}

/// Makes the content store that will be created in `dir` number its blobs from `first` on.
pub fn init_blob_counter(disk: Arc<dyn Disk>, dir: &Path, writer: u32, first: u64) -> Result<()> {
    BlobCounter::begin(disk, Layout::new(dir), writer, first)
}

/// Scales the configured segment sizes down to suit a disk of `total` bytes.
fn stream_sizes(config: &ContentConfig, shape: &StoreShape, total: u64) -> StreamSizes {
    // A blob frees its space only after all its live bytes are copied, so those must fit into the reserve.
    let most = default_reserve(total) / 2;
    StreamSizes {
        shared: shape.segment_bytes.min((total / 64).min(most).max(1 << 20)),
        stream: shape.stream_segment_bytes.min(most.max(1 << 20)),
        stream_after: config.stream_after_bytes,
        streams: config.stream_lanes,
        step: config.allocate_step_bytes.min((total / 1024).max(64 << 10)),
    }
}
