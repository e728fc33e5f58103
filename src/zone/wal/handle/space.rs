//! What the log keeps, and giving segments back that nobody needs any more.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::Ordering;

use nexus_kernel::disk::Disk;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::{Lsn, ZoneIndex};

use super::{NOTHING, State, Wal, closed};
use crate::wal::format::{HEADER_BYTES, ParsedHeader, SegmentHeader};
use crate::wal::pool::Spare;
use crate::wal::scan::Scanned;
use crate::wal::segment::{FileRole, read_file, segment_path, spare_path};

impl Wal {
    /// The first record of a log that nobody has open, by the header of its first segment; `None` where that can't be read.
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

    /// First record that is still there, or the next one.
    pub fn first(&self) -> Result<Lsn> {
        let (segments, end) = self.segments()?;
        Ok(segments.first().map_or(end, |segment| segment.header.first))
    }

    /// Keeps all records after this one from now on, whatever the zones' metastores have, for somebody who has an older
    /// state; with `None`, nothing but what zones need. On a full disk the log does so by itself. What that frees is
    /// given back at the next checkpoint, or by [`Wal::trim`].
    pub fn keep_after(&self, lsn: Option<Lsn>) {
        let _state = self.state.lock();
        self.kept_after.store(lsn.map_or(NOTHING, |lsn| lsn.0), Ordering::Relaxed);
    }

    /// Whether records are kept that no zone needs ([`Wal::keep_after`]).
    pub fn keeps_more(&self) -> bool {
        self.kept_after.load(Ordering::Relaxed) != NOTHING
    }

    /// Full segments that no zone needs any more.
    pub fn kept_segments(&self) -> u64 {
        match &*self.state.lock() {
            State::Writing(writer) => writer.covered_segments(self.durable()),
            State::Found(_) | State::Closed => 0,
        }
    }

    /// Whether there are segments beside the one that takes records.
    pub fn keeps_segments(&self) -> bool {
        match &*self.state.lock() {
            State::Writing(writer) => writer.full_segments() > 0,
            State::Found(_) | State::Closed => false,
        }
    }

    /// Full segments that a zone still needs.
    pub fn held_back_by(&self, zone: ZoneIndex) -> u64 {
        match &*self.state.lock() {
            State::Writing(writer) => writer.held_back_by(zone),
            State::Found(_) | State::Closed => 0,
        }
    }

    /// Tells that the metastore of `zone` has everything up to `checkpoint`, durably. Segments
    /// that nobody needs any more are used again, or removed.
    pub fn checkpointed(&self, zone: ZoneIndex, checkpoint: Lsn) -> Result<()> {
        match &mut *self.writing()? {
            State::Writing(writer) => writer.checkpointed(zone, checkpoint),
            State::Found(_) | State::Closed => return Err(closed()),
        }
        self.trim()
    }

    /// Gives segments back that nobody needs any more.
    pub fn trim(&self) -> Result<()> {
        let unkept = || self.durable().min(Lsn(self.kept_after.load(Ordering::Relaxed)));
        let waits = match &*self.writing()? {
            State::Writing(writer) => writer.waits_for_images(unkept()),
            State::Found(_) | State::Closed => return Err(closed()),
        };
        if waits {
            self.settle_all()?;
        }
        let _alone = self.full.lock();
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

    /// Frees all the disk space that the log can do without: records that no zone needs, and surplus spare segments.
    pub fn shrink(&self) -> Result<()> {
        if self.kept_segments() > 0 {
            self.keep_after(None);
            self.trim()?;
        }
        self.pool.shrink()
    }

    /// Zones that the log may be kept for.
    pub fn zones(&self) -> Vec<ZoneIndex> {
        match &*self.state.lock() {
            State::Found(scan) => scan.zones.iter().copied().collect(),
            State::Writing(writer) => writer.zones(),
            State::Closed => Vec::new(),
        }
    }

    /// Forgets a zone that is no more: its records hold nothing back. To be said again after each opening, as long as there
    /// are any.
    pub fn forget(&self, zone: ZoneIndex) -> Result<()> {
        let mut state = self.writing()?;
        if let State::Writing(writer) = &mut *state {
            writer.forget(zone);
        }
        Ok(())
    }

    /// Makes spares of the segments of this opening, `epoch`. Those of earlier ones go: they
    /// were read whole, and so are in memory in pieces too large to be written in place. After an
    /// error, `covered` has those that are still there.
    fn recycle(&self, covered: &mut VecDeque<Scanned>, epoch: u32) -> Result<()> {
        if covered.is_empty() {
            return Ok(());
        }
        let mut renamed = Vec::new();
        let given = self.give_back(covered, epoch, &mut renamed);
        // Before one of them takes records again, or its old name could come back with them.
        self.disk.sync_dir(&self.dir)?;
        for serial in renamed {
            self.pool.add(Spare { serial, file: self.disk.open_in_place(&spare_path(&self.dir, serial))? });
        }
        given
    }

    /// Takes segments out of the log, the oldest first; answers the serials of those that are spares now.
    fn give_back(&self, covered: &mut VecDeque<Scanned>, epoch: u32, renamed: &mut Vec<u64>) -> Result<()> {
        let room = self.config.max_spares.saturating_sub(self.pool.len());
        while let Some(Scanned { header, .. }) = covered.front() {
            let path = segment_path(&self.dir, header.number);
            let is_fit = header.segment_bytes == self.config.segment_bytes && header.epoch == epoch;
            let gone = if is_fit && renamed.len() < room {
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
