//! WAL retention: which segments are kept, and how the others are recycled.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::Ordering;

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{Lsn, ZoneIndex};

use super::{NO_RETENTION, State, Wal, closed};
use crate::wal::format::{HEADER_BYTES, ParsedHeader, SegmentHeader};
use crate::wal::pool::Spare;
use crate::wal::scan::Scanned;
use crate::wal::segment::{FileRole, read_file, segment_path, spare_path};

impl Wal {
    /// Reads the first LSN of an unopened WAL from its first segment header. Returns `None` if there is no valid
    /// header.
    pub fn first_of(disk: &dyn Disk, dir: &Path) -> Result<Option<Lsn>> {
        let names = match disk.list(dir) {
            Err(Error::NotFound) => return Ok(None),
            names => names?,
        };
        let segment = |name: &str| match FileRole::of(name) {
            FileRole::Segment(number) => Some(number),
            _ => None,
        };
        let Some(first) = names.iter().filter_map(|(name, _)| segment(name)).min() else { return Ok(None) };
        match SegmentHeader::parse(&read_file(disk, &segment_path(dir, first), HEADER_BYTES)?) {
            ParsedHeader::Good(header) => Ok(Some(header.first)),
            ParsedHeader::UnknownVersion(_) | ParsedHeader::Bad => Ok(None),
        }
    }

    /// The first retained LSN, or the next LSN if the WAL is empty.
    pub fn first(&self) -> Result<Lsn> {
        let (segments, end) = self.segments()?;
        Ok(segments.first().map_or(end, |segment| segment.header.first))
    }

    /// Retains all records after `lsn`, regardless of checkpoints, so that an older copy of the state can be rolled
    /// forward. `None` ends this extra retention, as does a full disk. Segments are then released at the next
    /// checkpoint or by [`Wal::trim`].
    pub fn keep_after(&self, lsn: Option<Lsn>) {
        let _state = self.state.lock();
        self.kept_after.store(lsn.map_or(NO_RETENTION, |lsn| lsn.0), Ordering::Relaxed);
    }

    /// Whether extra retention ([`Wal::keep_after`]) is in effect.
    pub fn keeps_more(&self) -> bool {
        self.kept_after.load(Ordering::Relaxed) != NO_RETENTION
    }

    /// The number of retained full segments that no zone needs.
    pub fn kept_segments(&self) -> u64 {
        match &*self.state.lock() {
            State::Writing(writer) => writer.covered_segments(self.durable()),
            State::Found(_) | State::Closed => 0,
        }
    }

    /// Whether the disk has no room for another segment, so that the WAL depends on reusing its full ones.
    pub(crate) fn is_short(&self) -> bool {
        self.pool.is_short()
    }

    /// Whether any full segment is retained.
    pub(crate) fn keeps_segments(&self) -> bool {
        match &*self.state.lock() {
            State::Writing(writer) => writer.full_segments() > 0,
            State::Found(_) | State::Closed => false,
        }
    }

    /// The number of full segments that a zone still needs.
    pub(crate) fn held_back_by(&self, zone: ZoneIndex) -> u64 {
        match &*self.state.lock() {
            State::Writing(writer) => writer.held_back_by(zone),
            State::Found(_) | State::Closed => 0,
        }
    }

    /// Records that the metastore of `zone` durably includes everything up to `checkpoint`. Segments that are no longer
    /// needed are recycled or deleted.
    pub(crate) fn checkpointed(&self, zone: ZoneIndex, checkpoint: Lsn) -> Result<()> {
        match &mut *self.writing()? {
            State::Writing(writer) => writer.checkpointed(zone, checkpoint),
            State::Found(_) | State::Closed => return Err(closed()),
        }
        self.trim()
    }

    /// Recycles or deletes the segments that are no longer needed.
    pub fn trim(&self) -> Result<()> {
        if self.is_short() && self.kept_segments() > 0 {
            self.keep_after(None);
        }
        let unkept = || self.durable().min(Lsn(self.kept_after.load(Ordering::Relaxed)));
        let waits = match &*self.writing()? {
            State::Writing(writer) => writer.waits_for_images(unkept()),
            State::Found(_) | State::Closed => return Err(closed()),
        };
        if waits {
            self.settle_all()?;
        }
        let _full = self.full.lock();
        let (mut covered, epoch) = match &mut *self.writing()? {
            State::Writing(writer) => (writer.take_covered(unkept()), writer.epoch()),
            State::Found(_) | State::Closed => return Err(closed()),
        };
        let recycled = self.recycle(&mut covered, epoch);
        if let State::Writing(writer) = &mut *self.state.lock() {
            writer.keep(covered);
        }
        recycled
    }

    /// Frees all the disk space that the WAL can do without: records that no zone needs, and surplus spare segments.
    pub(crate) fn shrink(&self) -> Result<()> {
        if self.kept_segments() > 0 {
            self.keep_after(None);
            self.trim()?;
        }
        self.pool.shrink()
    }

    /// The zones that may pin segments.
    pub fn zones(&self) -> Vec<ZoneIndex> {
        match &*self.state.lock() {
            State::Found(scan) => scan.zones.iter().copied().collect(),
            State::Writing(writer) => writer.zones(),
            State::Closed => Vec::new(),
        }
    }

    /// Stops retaining records for a deleted zone. Must be repeated after each open for as long as the WAL has records
    /// of that zone.
    pub(crate) fn forget(&self, zone: ZoneIndex) -> Result<()> {
        let mut state = self.writing()?;
        if let State::Writing(writer) = &mut *state {
            writer.forget(zone);
        }
        Ok(())
    }

    /// Turns segments of the current `epoch` into spares. Older segments are deleted: recovery read them whole, so
    /// Linux caches them in folios too large for small in-place writes. On a full disk they are kept too, or another
    /// program could take their space. After an error, `covered` holds the segments that remain.
    fn recycle(&self, covered: &mut VecDeque<Scanned>, epoch: u32) -> Result<()> {
        if covered.is_empty() {
            return Ok(());
        }
        let mut renamed = Vec::new();
        let given = self.release_segments(covered, epoch, &mut renamed);
        // Sync the renames before any spare is reused, or a crash could bring back an old name with new records.
        self.disk.sync_dir(&self.dir)?;
        for serial in renamed {
            self.pool.add(Spare { serial, file: self.disk.open_in_place(&spare_path(&self.dir, serial))? });
        }
        given
    }

    /// Renames or deletes segments, oldest first, and adds the serials of the new spares to `renamed`.
    fn release_segments(&self, covered: &mut VecDeque<Scanned>, epoch: u32, renamed: &mut Vec<u64>) -> Result<()> {
        let free_slots = self.config.max_spares.saturating_sub(self.pool.len());
        while let Some(Scanned { header, .. }) = covered.front() {
            let path = segment_path(&self.dir, header.number);
            let is_wanted = header.epoch == epoch || self.is_short();
            let is_fit = header.segment_bytes == self.config.segment_bytes && is_wanted;
            let gone = if is_fit && renamed.len() < free_slots {
                let serial = self.pool.new_serial();
                self.disk.rename(&path, &spare_path(&self.dir, serial)).map(|()| renamed.push(serial))
            } else {
                self.disk.remove(&path)
            };
            match gone {
                Ok(()) | Err(Error::NotFound) => {}
                Err(error) => return Err(error),
            }
            covered.pop_front();
        }
        Ok(())
    }
}
