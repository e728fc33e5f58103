//! Appends records to the current segment, and tracks the full segments that are still needed.
//!
//! The writer is used under a lock. It does not sync appended records itself, but hands out that work as a
//! [`SyncWork`].

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::content::JournaledData;
use nexus_kernel::ports::disk::{Disk, DiskFile};
use nexus_kernel::{Lsn, ZoneIndex};

use super::config::WalConfig;
use super::format::{
    HEADER_BYTES, NO_ZONE, RecordHeader, RecordKind, SegmentHeader, image_header, mask_image, stored_bytes,
};
use super::pool::{Pool, SpaceClass, Spare};
use super::scan::{Scan, Scanned};
use super::segment::{segment_path, spare_path};

/// The size of an epoch's first segment if the disk has no room for a whole one. It holds the records that release the
/// earlier segments, which are then reused.
const SHORT_SEGMENT_BYTES: u64 = 128 << 10;

/// The syncs that make everything up to `target` durable.
pub(crate) struct SyncWork {
    /// The last record covered.
    pub target: Lsn,
    /// The segment files to sync, in order.
    pub files: Vec<Arc<dyn DiskFile>>,
    /// Whether the directory must be synced too.
    pub names: bool,
}

/// The append side of the WAL.
pub(crate) struct Writer {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    config: WalConfig,
    epoch: u32,
    next: Lsn,
    number: u64,
    file: Arc<dyn DiskFile>,
    /// The size of the current segment.
    segment_bytes: u64,
    first: Lsn,
    offset: u64,
    /// Full segments, oldest first.
    full: VecDeque<Scanned>,
    /// This epoch's full segments that have unsynced records.
    unsynced: Vec<Arc<dyn DiskFile>>,
    names_changed: bool,
    /// Each zone's checkpoint: the last record that its metastore includes.
    checkpoints: BTreeMap<ZoneIndex, Lsn>,
    /// Last command of any zone.
    last_command: Lsn,
    /// The highest durable LSN stated in any record or header, and the LSN that must itself be durable for recovery to
    /// see that statement.
    recorded: (Lsn, Lsn),
    images: Images,
    payload: Vec<u8>,
    buffer: Vec<u8>,
}

/// Tracks which images are still needed. They are settled in order: the data of those up to `settled` is durable in
/// place.
#[derive(Clone, Copy, Default)]
struct Images {
    last: Lsn,
    settled: Lsn,
    /// The total bytes of all images, and of those up to `settled`.
    bytes: u64,
    settled_bytes: u64,
}

/// The images written up to some point, to be passed to [`Writer::settled`].
#[derive(Clone, Copy)]
pub(crate) struct ImagesUpTo {
    last: Lsn,
    bytes: u64,
}

impl Writer {
    /// Starts a new epoch in a new segment, whose header is durable on return. Everything in `scan` must already be
    /// durable.
    pub(super) fn start(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: &WalConfig,
        scan: &Scan,
        pool: &Pool,
    ) -> Result<Writer> {
        let epoch = scan.epoch.checked_add(1).ok_or_else(|| overflowed("epoch"))?;
        let last = scan.segments.last().map_or(0, |last| last.header.number);
        let number = last.checked_add(1).ok_or_else(|| overflowed("segment"))?;
        let (Spare { serial, file }, segment_bytes) = match pool.take(SpaceClass::Reserved) {
            Err(Error::NoSpace | Error::QuotaExceeded) if config.segment_bytes > SHORT_SEGMENT_BYTES => {
                (pool.make_short(SHORT_SEGMENT_BYTES)?, SHORT_SEGMENT_BYTES)
            }
            spare => (spare?, config.segment_bytes),
        };
        let durable = Lsn(scan.end.0 - 1);
        let header = SegmentHeader { epoch, number, first: scan.end, durable, segment_bytes };
        file.write_at(&header.encode(), 0)?;
        file.sync_data()?;
        disk.rename(&spare_path(dir, serial), &segment_path(dir, number))?;
        disk.sync_dir(dir)?;
        Ok(Writer {
            disk,
            dir: dir.to_owned(),
            config: config.clone(),
            epoch,
            next: scan.end,
            number,
            file,
            segment_bytes,
            first: scan.end,
            offset: HEADER_BYTES,
            full: scan.segments.iter().cloned().collect(),
            unsynced: Vec::new(),
            names_changed: false,
            // A zone that has not been opened yet may need all of its records.
            checkpoints: scan.zones.iter().map(|zone| (*zone, Lsn(0))).collect(),
            last_command: durable,
            recorded: (durable, durable),
            images: Images::default(),
            payload: Vec::new(),
            buffer: Vec::new(),
        })
    }

    /// Last record written.
    pub(super) fn last(&self) -> Lsn {
        Lsn(self.next.0 - 1)
    }

    /// The epoch of the segments that this writer fills.
    pub(super) fn epoch(&self) -> u32 {
        self.epoch
    }

    /// Appends a record. On error, nothing was appended.
    pub(super) fn append(
        &mut self,
        pool: &Pool,
        class: SpaceClass,
        zone: ZoneIndex,
        kind: RecordKind,
        payload: &[u8],
        durable: Lsn,
    ) -> Result<Lsn> {
        if payload.len() > self.config.max_payload() {
            return Err(Error::TooLong);
        }
        let next = self.next.0.checked_add(1).ok_or_else(|| overflowed("record"))?;
        self.ensure_space(pool, class, stored_bytes(payload.len()) as u64, durable)?;
        let len = u32::try_from(payload.len()).map_err(|_| Error::TooLong)?;
        let record = RecordHeader { len, epoch: self.epoch, zone, kind, lsn: self.next, durable };
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        record.encode(payload, &mut buffer);
        let written = self.file.write_at(&buffer, self.offset);
        self.buffer = buffer;
        written?;
        self.offset += record.stored_bytes();
        self.next = Lsn(next);
        if durable > self.recorded.0 {
            self.recorded = (durable, record.lsn);
        }
        if matches!(kind, RecordKind::Command | RecordKind::Group) {
            self.last_command = record.lsn;
            self.checkpoints.entry(zone).or_default();
        }
        Ok(record.lsn)
    }

    /// Appends an image. It never uses reserved space.
    pub(super) fn append_image(&mut self, pool: &Pool, image: JournaledData<'_>, durable: Lsn) -> Result<()> {
        let mut payload = std::mem::take(&mut self.payload);
        payload.clear();
        payload.extend_from_slice(&image_header(image.blob, image.offset));
        payload.extend_from_slice(image.bytes);
        mask_image(self.epoch, self.next, &mut payload);
        let appended = self.append(pool, SpaceClass::Normal, NO_ZONE, RecordKind::Image, &payload, durable);
        self.images.bytes += payload.len() as u64;
        self.payload = payload;
        self.images.last = appended?;
        Ok(())
    }

    /// The images written so far. They can be settled once their data is durable in place.
    pub(super) fn images(&self) -> ImagesUpTo {
        ImagesUpTo { last: self.images.last, bytes: self.images.bytes }
    }

    /// Records that the data of these images is durable in place.
    pub(super) fn settled(&mut self, images: ImagesUpTo) {
        self.images.settled = self.images.settled.max(images.last);
        self.images.settled_bytes = self.images.settled_bytes.max(images.bytes);
    }

    /// The bytes of unsettled images.
    pub(super) fn unsettled_bytes(&self) -> u64 {
        if self.images.last > self.images.settled { self.images.bytes - self.images.settled_bytes } else { 0 }
    }

    fn ensure_space(&mut self, pool: &Pool, class: SpaceClass, bytes: u64, durable: Lsn) -> Result<()> {
        let left = self.segment_bytes - self.offset;
        if bytes > left {
            return self.roll(pool, class, durable);
        }
        if class == SpaceClass::Normal && pool.is_short() {
            let kept_back = left - bytes < self.config.reserve() || pool.len() == 0;
            if kept_back && !pool.try_refill() {
                return Err(Error::NoSpace);
            }
        }
        Ok(())
    }

    /// Switches to the next segment.
    fn roll(&mut self, pool: &Pool, class: SpaceClass, durable: Lsn) -> Result<()> {
        let number = self.number.checked_add(1).ok_or_else(|| overflowed("segment"))?;
        let Spare { serial, file } = pool.take(class)?;
        let header = SegmentHeader {
            epoch: self.epoch,
            number,
            first: self.next,
            durable,
            segment_bytes: self.config.segment_bytes,
        };
        let (spare, path) = (spare_path(&self.dir, serial), segment_path(&self.dir, number));
        let entered = file.write_at(&header.encode(), 0).and_then(|()| self.disk.rename(&spare, &path));
        if let Err(error) = entered {
            // Return the spare: on a full disk, commands that free space have no other.
            pool.add(Spare { serial, file });
            return Err(error);
        }
        self.names_changed = true;
        self.full.push_back(Scanned { header: self.current_header(), end: self.next });
        self.unsynced.push(std::mem::replace(&mut self.file, file));
        self.number = number;
        self.segment_bytes = self.config.segment_bytes;
        self.first = self.next;
        self.offset = HEADER_BYTES;
        Ok(())
    }

    /// The current segment's header, without its `durable` field.
    fn current_header(&self) -> SegmentHeader {
        SegmentHeader {
            epoch: self.epoch,
            number: self.number,
            first: self.first,
            durable: Lsn(0),
            segment_bytes: self.segment_bytes,
        }
    }

    /// Whether the last command is durable but no record says so yet.
    pub(super) fn wants_mark(&self, durable: Lsn) -> bool {
        self.recorded.0 < self.last_command && self.last_command <= durable
    }

    /// The record that proves to recovery that `lsn` was durable, if one has been written.
    pub(super) fn record_of(&self, lsn: Lsn) -> Option<Lsn> {
        let (durable, by) = self.recorded;
        (durable >= lsn).then_some(by)
    }

    /// Takes the list of pending syncs.
    pub(super) fn sync_work(&mut self) -> SyncWork {
        let mut files = std::mem::take(&mut self.unsynced);
        files.push(self.file.clone());
        SyncWork { target: self.last(), files, names: std::mem::take(&mut self.names_changed) }
    }

    /// Records a zone's checkpoint.
    pub(super) fn checkpointed(&mut self, zone: ZoneIndex, checkpoint: Lsn) {
        self.checkpoints.insert(zone, checkpoint);
    }

    /// The zones that may pin segments.
    pub(super) fn zones(&self) -> Vec<ZoneIndex> {
        self.checkpoints.keys().copied().collect()
    }

    /// Stops retaining segments for a deleted zone.
    pub(super) fn forget(&mut self, zone: ZoneIndex) {
        self.checkpoints.remove(&zone);
    }

    /// Whether unsettled images may be all that keeps the oldest segment from being released.
    pub(super) fn waits_for_images(&self, durable: Lsn) -> bool {
        self.unsettled_bytes() > 0 && self.full.front().is_some_and(|first| first.end.0 <= self.covered(durable).0 + 1)
    }

    /// Removes and returns the full segments that are durable and that neither a zone nor an unsettled image needs.
    pub(super) fn take_covered(&mut self, durable: Lsn) -> VecDeque<Scanned> {
        let covered = match self.unsettled_bytes() {
            0 => self.covered(durable),
            _ => self.covered(durable).min(self.images.settled),
        };
        let count = self.full.iter().take_while(|segment| segment.end.0 <= covered.0 + 1).count();
        self.full.drain(..count).collect()
    }

    /// The number of full segments that no zone needs.
    pub(super) fn covered_segments(&self, durable: Lsn) -> u64 {
        let covered = self.covered(durable);
        self.full.iter().take_while(|segment| segment.end.0 <= covered.0 + 1).count() as u64
    }

    /// Puts back segments from [`Writer::take_covered`] that could not be released.
    pub(super) fn keep(&mut self, segments: VecDeque<Scanned>) {
        segments.into_iter().rev().for_each(|segment| self.full.push_front(segment));
    }

    /// The LSN up to which no zone needs the WAL.
    fn covered(&self, durable: Lsn) -> Lsn {
        // A zone must find every record after its checkpoint, even if none is its own. That is how it knows that no
        // segment is missing.
        self.checkpoints.values().min().copied().unwrap_or(durable).min(durable)
    }

    /// The number of full segments that a zone still needs.
    pub(super) fn held_back_by(&self, zone: ZoneIndex) -> u64 {
        let needs = self.checkpoints.get(&zone).copied().unwrap_or(Lsn(u64::MAX - 1));
        self.full.iter().filter(|segment| segment.end.0 > needs.0 + 1).count() as u64
    }

    /// The number of retained full segments.
    pub(super) fn full_segments(&self) -> u64 {
        self.full.len() as u64
    }

    /// All segments with records, in order.
    pub(super) fn segments(&self) -> Vec<Scanned> {
        let current = Scanned { header: self.current_header(), end: self.next };
        self.full.iter().cloned().chain([current]).collect()
    }
}

/// The counters continue from values on the disk, so they can have any value.
fn overflowed(counter: &str) -> Error {
    Error::Unavailable(format!("the WAL's {counter} counter has overflowed"))
}
