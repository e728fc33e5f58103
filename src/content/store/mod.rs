//! [`SegmentStore`]: content on a local disk. Writes go to segments, reads come from
//! segments and sealed blobs. What is collected when is decided in [`crate::gc`].

mod port;

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use nexus_kernel::content::{Audience, ContentStore, ContentSync, Image, ImageLimits, Staged, WriteHint};
use nexus_kernel::disk::{Disk, DiskFile};
use nexus_kernel::model::Piece;
use nexus_kernel::object_store::Traffic;
use nexus_kernel::{BlobId, Clock, Error, ObjectStore, Result, StoreId};
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use crate::config::ContentConfig;
use crate::time::now_ms;
use crate::zones::WeakZoneSet;

use crate::recovery::LeftOver;
use crate::segment::counter::BlobCounter;
use crate::segment::damaged::Damaged;
use crate::segment::file_cache::FileCache;
use crate::checksum::cache::KnownSums;
use crate::segment::streams::{LaneSizes, Writer};
use crate::layout::{Layout, parse_name};
use crate::store_table::{MountedStore, Mounts};
use crate::segment::dir_sync::Names;
use crate::segment::overlay::Patches;
use crate::space::reservations::Reservations;
use crate::space::deletion::Retained;
use crate::space::waiter::Room;
use crate::read::fragmented::Scattered;
use crate::read::SUMMING;
use crate::segment::{Pin, Segment};
use crate::space::gauge::{Asker, SpaceGauge, default_reserve};
use crate::group_commit::{GroupSync, Poison};
use crate::segment::unsynced::Unsynced;

pub(crate) use crate::gc::writer::Carrier;
pub use crate::recovery::stale_copy::KnownObjects;
pub use crate::store_table::StoreShape;
pub use crate::read::residency::{Cursor, OthersContent, Residency};
pub use crate::space::deletion::Sent;
pub use crate::space::waiter::{RoomPolicy, WhenFull};
pub(crate) use crate::upload::seal::Where;
pub(crate) use crate::segment::OpenSegment;
#[cfg(test)]
pub(crate) use crate::checksum::format::FrameSums;
pub(crate) use crate::space::gc_signal::{Barren, Call, Wake};

/// Most bytes of one piece; a longer write becomes several.
const MAX_PIECE_BYTES: u64 = 16 << 20;
/// Bytes read at a time where content is held against a checksum.
const VERIFY_BYTES: usize = 1 << 20;
/// How long after somebody has waited for a sync that had something to do it is taken that others will.
const QUIET_MS: u64 = 1_000;
/// Bytes on their way to a store up to which they are kept off this disk: what a sync then finds to do.
const PASSING_BYTES: u64 = 256 << 20;
/// How long writers do not wait for the collector after it found nothing to free.
pub(crate) const BARREN_MS: u64 = 1_000;

/// Content on a local disk: implements the kernel's content port.
///
/// Locks, in the order in which they are taken: reservations, a store's lanes, counter, segments, a
/// segment's own.
pub struct SegmentStore {
    /// Itself, for what goes on when its caller has gone.
    pub(crate) this: Weak<SegmentStore>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) mounts: Mounts,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) layout: Layout,
    pub(crate) config: ContentConfig,
    pub(crate) piece_bytes: usize,
    pub(crate) segments: RwLock<HashMap<BlobId, Arc<Segment>>>,
    pub(crate) counter: Mutex<BlobCounter>,
    pub(crate) files: FileCache,
    pub(crate) known_sums: KnownSums,
    /// Held while checksums are made of what a store has.
    pub(crate) summing: [Mutex<()>; SUMMING],
    pub(crate) gauge: SpaceGauge,
    pub(crate) room: Room,
    pub(crate) reservations: Reservations,
    pub(crate) zone_set: RwLock<WeakZoneSet>,
    pub(crate) group: GroupSync,
    pub(crate) unsynced: Unsynced,
    pub(crate) patches: Patches,
    pub(crate) poison: Poison,
    pub(crate) attached: AtomicBool,
    /// What an earlier run left over was not decided on yet.
    pub(crate) undecided: Mutex<Option<LeftOver>>,
    pub(crate) missing: Mutex<BTreeSet<BlobId>>,
    /// The same of the volume's own files, where a backup was made without what an added store had not taken.
    pub(crate) never_sent: Mutex<BTreeSet<BlobId>>,
    pub(crate) damaged: Damaged,
    pub(crate) names: Names,
    /// When somebody waited for a sync of everything last.
    pub(crate) awaited_ms: AtomicU64,
    /// Blobs that no metadata knows any more. Their files are deleted once the zones are settled.
    pub(crate) condemned: Mutex<BTreeSet<BlobId>>,
    pub(crate) retained: Retained,
    pub(crate) scattered: Scattered,
    pub(crate) wake: Arc<Wake>,
    /// Held by the one pass of a collector that runs.
    pub(crate) collecting: Mutex<()>,
}

impl SegmentStore {
    /// Opens the store in `dir`, which holds `segments/` and `sums/` (made if missing);
    /// sealed blobs are in `blobs`, and in what [`SegmentStore::mount_store`] adds. `verify` and `read` work at once, `write` after
    /// [`SegmentStore::attach`].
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
        let sizes = lane_sizes(&config, &shape, total);
        let mounts = Mounts::default();
        mounts.add(MountedStore::new(StoreId(0), blobs, shape, sizes))?;
        let now = now_ms(&*clock);
        let mut counter = BlobCounter::open(Arc::clone(&disk), layout.clone(), config.writer)?;
        let mut segments = HashMap::new();
        for (name, len) in disk.list(&layout.segments)? {
            if let Some(id) = parse_name(&name, ".seg") {
                counter.seen(id);
                segments.insert(id, Arc::new(Segment::left_over(id, layout.segment(id), len, now)));
            }
        }
        let damaged = Damaged::open(Arc::clone(&disk), layout.clone())?;
        Ok(Arc::new_cyclic(|this| SegmentStore {
            this: this.clone(),
            gauge: SpaceGauge::new(Arc::clone(&disk), Arc::clone(&clock), dir.to_owned(), config.reserve_bytes),
            room: Room::default(),
            reservations: Reservations::default(),
            zone_set: RwLock::default(),
            files: FileCache::new(config.sealed_files),
            known_sums: KnownSums::default(),
            summing: Default::default(),
            counter: Mutex::new(counter),
            segments: RwLock::new(segments),
            group: GroupSync::default(),
            unsynced: Unsynced::default(),
            patches: Patches::default(),
            poison: Poison::default(),
            attached: AtomicBool::new(false),
            undecided: Mutex::new(None),
            missing: Mutex::default(),
            never_sent: Mutex::default(),
            damaged,
            names: Names::default(),
            awaited_ms: AtomicU64::new(0),
            condemned: Mutex::default(),
            retained: Retained::default(),
            scattered: Scattered::default(),
            wake: Arc::new(Wake::default()),
            collecting: Mutex::default(),
            piece_bytes: usize::try_from(sizes.shared.min(MAX_PIECE_BYTES)).unwrap_or(usize::MAX).max(1),
            disk,
            mounts,
            clock,
            layout,
            config,
        }))
    }

    /// Adds a store. Before [`SegmentStore::attach`] for one that metadata may know of, at any
    /// time for a new one.
    pub fn mount_store(&self, id: StoreId, objects: Arc<dyn ObjectStore>, shape: StoreShape) -> Result<()> {
        let total = self.gauge.space()?.total;
        self.mounts.add(MountedStore::new(id, objects, shape, lane_sizes(&self.config, &shape, total)))
    }

    /// Whether a store is there, which need not answer.
    pub(crate) fn has_store(&self, id: StoreId) -> bool {
        self.mounts.get(id).is_ok()
    }

    /// Takes a store away, in which no content should be. Answers it, to be mounted again if
    /// some is on its way there after all: from now on none begins.
    pub fn unmount_store(&self, id: StoreId) -> Option<(Arc<dyn ObjectStore>, StoreShape)> {
        self.mounts.remove(id).map(|store| (Arc::clone(&store.objects), store.shape))
    }

    /// What a store was asked for; nothing for one that is not there or costs none.
    pub fn traffic(&self, id: StoreId) -> Option<Traffic> {
        self.mounts.get(id).ok()?.objects.traffic()
    }

    /// Most bytes of its content that a store keeps on this disk.
    pub fn cache_limit(&self, id: StoreId) -> Option<u64> {
        self.mounts.get(id).ok()?.objects.cache_limit()
    }

    /// Most bytes that a write keeps in one piece.
    pub(crate) fn piece_bytes(&self) -> u64 {
        self.piece_bytes as u64
    }

    /// The size of the largest segments that are made for a store.
    pub(crate) fn largest_segment_bytes(&self, store: StoreId) -> u64 {
        self.mounts.get(store).map_or(0, |store| store.lanes.lock().sizes().stream)
    }

    /// Settings in use.
    pub fn config(&self) -> &ContentConfig {
        &self.config
    }

    /// Files of segments and blobs that are open now.
    pub fn open_files(&self) -> usize {
        let segments = self.segments.read().values().filter(|segment| segment.held_file().is_some()).count();
        segments + self.files.len()
    }

    /// Bytes in segments that are not sealed, of those made up to `mark`: of a store that is
    /// far away, what is only here.
    pub fn unsealed_bytes(&self, mark: u64) -> u64 {
        self.unsealed(|id| id.origin().1 <= mark)
    }

    /// Bytes on their way to a store.
    pub fn unsealed_bytes_of(&self, store: StoreId) -> u64 {
        self.unsealed(|id| id.store() == store)
    }

    pub(crate) fn unsealed(&self, choose: impl Fn(BlobId) -> bool) -> u64 {
        let segments = self.segments.read();
        let waiting = segments.values().filter(|segment| choose(segment.id()) && !segment.is_redundant());
        waiting.map(|segment| segment.tail()).sum()
    }

    /// The number of the segment made last of those that are not sealed.
    pub fn newest_segment(&self) -> u64 {
        self.segments.read().keys().map(|id| id.origin().1).max().unwrap_or(0)
    }

    pub(crate) fn collecting(&self) -> &Mutex<()> {
        &self.collecting
    }

    pub(crate) fn scattered_files(&self) -> &Scattered {
        &self.scattered
    }

    pub(crate) fn wake(&self) -> &Arc<Wake> {
        &self.wake
    }

    pub(crate) fn now_ms(&self) -> u64 {
        now_ms(&*self.clock)
    }

    /// Stores what the collector copies, for a store. It may use most of the reserve.
    pub(crate) fn write_copy(&self, store: StoreId, audience: Audience, data: &[u8]) -> Result<Staged> {
        self.stage(store, Writer::Collector(audience), &|len| self.charge(len, Asker::Collector), data)
    }

    /// Writes `data` to segments, once `admit` has taken disk space for its length.
    fn stage(&self, store: StoreId, writer: Writer, admit: &dyn Fn(u64) -> Result<()>, data: &[u8]) -> Result<Staged> {
        let mounted = self.mounts.get(store)?;
        self.may_write()?;
        admit(data.len() as u64)?;
        // Who reads a large file next has it from the pages of the mount; only what is sent elsewhere is read here soon.
        let is_far_in = |offset: u64| offset.saturating_add(data.len() as u64) >= self.config.stream_after_bytes;
        let is_large =
            matches!(writer, Writer::File(hint) if hint.audience == Audience::Private && is_far_in(hint.offset));
        let passes = mounted.is_here() && is_large;
        let mut pieces = SmallVec::new();
        let mut pins: SmallVec<[Pin; 2]> = SmallVec::new();
        let mut done = 0u64;
        for part in data.chunks(self.piece_bytes) {
            let part_writer = match writer {
                Writer::File(hint) => Writer::File(WriteHint { offset: hint.offset.saturating_add(done), ..hint }),
                collector @ Writer::Collector(_) => collector,
            };
            let mut made = false;
            let reserved =
                mounted.lanes.lock().reserve(part_writer, part.len() as u64, self.now_ms(), &mut |limit| {
                    made = true;
                    self.make_segment(store, limit, is_large)
                })?;
            let segment = reserved.segment();
            let step = self.config.writeback_step_bytes;
            let crc = if passes {
                segment.pass(part, reserved.at, step)?
            } else {
                segment.write(part, reserved.at, step)?;
                segment.note(part, reserved.at)
            };
            self.unsynced.note(segment, reserved.at, reserved.at + part.len() as u64);
            pieces.push(Piece { len: part.len() as u64, blob: segment.id(), blob_offset: reserved.at, crc });
            pins.push(reserved.into_pin());
            done += part.len() as u64;
            if made {
                self.wake.work();
                self.park_closed()?;
            }
        }
        Ok(Staged { pieces, store, pin: Box::new(pins) })
    }

    pub(crate) fn make_segment(&self, store: StoreId, limit: u64, is_large: bool) -> Result<Arc<Segment>> {
        let id = self.counter.lock().allocate(store)?;
        let path = self.layout.segment(id);
        let file = self.disk.create(&path)?;
        self.names.changed();
        let segment =
            Segment::new(id, path, limit, file, self.now_ms()).of_grain(self.mounts.get(store)?.objects.grain());
        let segment = Arc::new(if is_large && self.spares_disk(store) { segment.passing() } else { segment });
        self.segments.write().insert(id, Arc::clone(&segment));
        Ok(segment)
    }

    /// Closes the files of segments that wait to be sealed, where there are too many.
    fn park_closed(&self) -> Result<()> {
        let mut closed: Vec<_> = self
            .segments
            .read()
            .values()
            .filter(|segment| segment.is_settled() && segment.held_file().is_some())
            .cloned()
            .collect();
        if closed.len() <= self.config.closed_files {
            return Ok(());
        }
        closed.sort_unstable_by_key(|segment| segment.last_write_ms());
        let excess = closed.len() - self.config.closed_files;
        for segment in closed.iter().take(excess) {
            segment.park(&*self.disk).map_err(|error| self.poison.set(error))?;
        }
        Ok(())
    }

    /// Whether what is written for a store now need not come to this disk at all: it leaves soon, others do not wait for
    /// syncs, which it would hold up, and not much is on its way yet.
    fn spares_disk(&self, store: StoreId) -> bool {
        let is_quiet = self.now_ms().saturating_sub(self.awaited_ms.load(Ordering::Relaxed)) >= QUIET_MS;
        self.is_far_store(store) && is_quiet && self.unsealed_bytes_of(store) <= PASSING_BYTES
    }

    fn sync_all(&self) -> Result<()> {
        self.poison.check()?;
        self.patches
            .write_back(|blob| self.disk.open(&self.layout.segment(blob)))
            .map_err(|error| self.poison.set(error))?;
        self.unsynced.sync_begins();
        let segments: Vec<_> = self.segments.read().values().cloned().collect();
        if segments.iter().filter(|segment| segment.is_dirty()).nth(1).is_some() {
            for segment in segments.iter().filter(|segment| segment.is_dirty()) {
                segment.start_writeback()?;
            }
        }
        let sync = |segment: &Arc<Segment>| match segment.sync(&*self.disk) {
            // Deleted since they were listed.
            Err(Error::NotFound) if !self.segments.read().contains_key(&segment.id()) => Ok(()),
            synced => synced.map(drop),
        };
        let synced = segments.iter().try_for_each(sync);
        synced.map_err(|error| self.poison.set(error))?;
        self.sync_names()?;
        self.unsynced.sync_ended();
        Ok(())
    }

    /// Makes durable which segments there are.
    pub(crate) fn sync_names(&self) -> Result<()> {
        self.names.sync(|| self.disk.sync_dir(&self.layout.segments).map_err(|error| self.poison.set(error)))
    }

    /// The file that holds a blob's bytes, at the same offsets; kept open by the caller.
    /// [`Error::NotFound`] if the blob is gone or in a store that has no local files.
    pub fn local_file(&self, blob: BlobId) -> Result<Arc<dyn DiskFile>> {
        let segment = self.segments.read().get(&blob).cloned();
        if let Some(file) = segment.as_ref().and_then(|segment| segment.held_file()) {
            return Ok(file);
        }
        if let Some(file) = self.files.get(blob) {
            return Ok(file);
        }
        let opened = match segment {
            Some(segment) => self.disk.open(segment.path()),
            None => Err(Error::NotFound),
        };
        let file = match opened {
            // Sealed already, or sealed just now.
            Err(Error::NotFound) => {
                self.disk.open(&self.mounts.of(blob)?.objects.local_path(blob).ok_or(Error::NotFound)?)?
            }
            other => other?,
        };
        self.files.insert(blob, Arc::clone(&file));
        Ok(file)
    }
}

/// Has the store that will be made in `dir` count its blobs from `first` on.
pub fn count_from(disk: Arc<dyn Disk>, dir: &Path, writer: u32, first: u64) -> Result<()> {
    BlobCounter::begin(disk, Layout::new(dir), writer, first)
}

fn lane_sizes(config: &ContentConfig, shape: &StoreShape, total: u64) -> LaneSizes {
    // A blob frees its space only after all its live bytes are copied, so those must fit into the reserve.
    let most = default_reserve(total) / 2;
    LaneSizes {
        shared: shape.segment_bytes.min((total / 64).min(most).max(1 << 20)),
        stream: shape.stream_segment_bytes.min(most.max(1 << 20)),
        stream_after: config.stream_after_bytes,
        streams: config.stream_lanes,
        step: config.allocate_step_bytes.min((total / 1024).max(64 << 10)),
    }
}

impl ContentSync for SegmentStore {
    fn sync(&self) -> Result<()> {
        if self.segments.read().values().any(|segment| segment.is_dirty()) {
            self.awaited_ms.store(self.now_ms(), Ordering::Relaxed);
        }
        self.sync_behind()
    }

    fn sync_behind(&self) -> Result<()> {
        self.group.run([], |_| self.sync_all())
    }

    fn is_leaving(&self) -> bool {
        let segments = self.segments.read();
        let (mut leaves, mut stays) = (0, 0);
        for segment in segments.values().filter(|segment| segment.is_dirty()) {
            *if segment.is_passing() { &mut leaves } else { &mut stays } += segment.tail();
        }
        leaves > stays
    }

    fn verify(&self, piece: &Piece) -> Result<bool> {
        let is_lost = self.mounts.of(piece.blob).is_ok_and(|store| store.shape.volatile);
        if is_lost && !self.segments.read().contains_key(&piece.blob) {
            // Which tells nothing of the record, nor of those that follow.
            return Ok(true);
        }
        let end = piece.blob_offset.checked_add(piece.len).ok_or(Error::Invalid)?;
        if self.was_sent(piece.blob, end) {
            return Ok(true);
        }
        let segment = self.segments.read().get(&piece.blob).cloned();
        if let Some(segment) = segment {
            segment.reread(&*self.disk);
        }
        match self.blob_len(piece.blob) {
            Ok(len) if end <= len => {}
            Ok(_) | Err(Error::NotFound) => return Ok(false),
            Err(error) => return Err(error),
        }
        let mut buf = vec![0; VERIFY_BYTES.min(usize::try_from(piece.len).unwrap_or(VERIFY_BYTES))];
        let (mut at, mut crc) = (piece.blob_offset, 0);
        while at < end {
            let step = usize::try_from(end - at).unwrap_or(usize::MAX).min(buf.len());
            let part = buf.get_mut(..step).unwrap_or_default();
            match self.read(piece.blob, at, part) {
                Ok(()) => {}
                Err(Error::NotFound | Error::Corrupt(_)) => return Ok(false),
                Err(error) => return Err(error),
            }
            crc = crc32c::crc32c_append(crc, part);
            at += step as u64;
        }
        Ok(crc == piece.crc)
    }

    fn doubt(&self, piece: &Piece) -> Result<()> {
        self.doubt_left_over(piece)
    }

    fn images(&self, limits: ImageLimits, keep: &mut dyn FnMut(Image<'_>) -> Result<()>) -> Result<bool> {
        self.give_images(limits, keep)
    }

    fn restore(&self, image: Image<'_>) -> Result<()> {
        self.take_back(image)
    }
}
