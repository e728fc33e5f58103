//! [`ReplicaFile`]: the local copy of one blob, in the format of `record`.
//!
//! Every read is verified. A frame that fails is recorded as damaged in the file, and from then on counts as absent, so
//! that it is stored again.
//!
//! Dead ranges are freed in place, by punching holes, since the disk may have no room for a second file.
//!
//! Records beyond the durable length may have reached the disk in any order before a crash. They are verified when the
//! file is opened, and it is cut at the first bad one. Below that length, nothing is ever cut.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use nexus_kernel::ports::disk::DiskFile;
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::util::verified_read::{RangeChecksum, indexes, overlap, read_verified, split_at_frames};
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;

use super::damage::{DamageReporter, FileFault};
use super::record::{HEADER_BYTES, Header, Kind, Record, Scan, frame_crcs, scan};

/// Read size when scrubbing.
const SCRUB_BYTES: u64 = 1 << 20;
/// Writeback starts immediately for records above this size, so that it overlaps with receiving the next.
const WRITEBACK_THRESHOLD: u64 = 256 << 10;
/// This many frame checksums take as much memory as an index entry.
const FRAMES_PER_ENTRY: usize = 8;

/// The local copy of one blob.
pub(crate) struct ReplicaFile {
    file: Arc<dyn DiskFile>,
    reporter: DamageReporter,
    /// Whether the file must not be changed, so that damage is noted only in memory.
    is_read_only: bool,
    /// Held during a sync, so that those who wait for it share the next. Taken before `state`.
    syncing: Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Where the intact data is, by its offset in the blob. The ranges do not overlap.
    index: BTreeMap<u64, Location>,
    /// All records of data, in file order.
    records: Vec<Record>,
    /// The number of frames in those records.
    frames: usize,
    /// The damaged ranges of the file.
    damaged: Ranges,
    /// The ranges of the file that are no longer used.
    freed: Ranges,
    /// The ranges of the blob that were in damaged ones. Later records may have them again.
    lost: Ranges,
    end: u64,
    durable: u64,
    /// The value of `end` when the file was opened.
    opened_end: u64,
}

/// The end of a range of the blob, and the number of the record that has it.
#[derive(Clone, Copy)]
struct Location {
    end: u64,
    record: usize,
}

/// A range of the blob, and the record that has it.
struct Source {
    range: Range<u64>,
    number: usize,
    record: Record,
}

impl State {
    fn covered(&self) -> Ranges {
        let mut ranges = Ranges::default();
        self.index.iter().for_each(|(start, location)| ranges.add(*start, location.end));
        ranges
    }

    /// Returns the parts of `range` that are stored, in order.
    fn locations(&self, range: &Range<u64>) -> impl Iterator<Item = (Range<u64>, usize)> {
        let before = self.index.range(..range.start).next_back();
        let near = before.into_iter().chain(self.index.range(range.start..range.end.max(range.start)));
        near.filter_map(move |(start, location)| Some((overlap(&(*start..location.end), range)?, location.record)))
    }

    /// Returns the gaps in `range`.
    fn missing(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let mut near = Ranges::default();
        self.locations(range).for_each(|(part, _)| near.add(part.start, part.end));
        near.missing(range.start, range.end).into_iter().map(|(start, end)| start..end).collect()
    }

    fn sources(&self, range: &Range<u64>) -> Vec<Source> {
        let source =
            |(range, number): (_, usize)| Some(Source { range, number, record: self.records.get(number)?.clone() });
        self.locations(range).filter_map(source).collect()
    }

    /// Returns the ranges of the blob that were damaged and have not been stored again.
    fn still_lost(&self) -> Vec<Range<u64>> {
        self.lost.iter().flat_map(|(start, end)| self.missing(&(start..end))).collect()
    }

    /// Indexes the intact parts of a record. Ranges that are already present keep their location, since a blob's bytes
    /// never change.
    fn note(&mut self, record: Record) {
        if self.is_freed(&(record.data_at()..record.end())) {
            return;
        }
        for (used_start, used_end) in self.freed.missing(record.data_at(), record.end()) {
            let mut at = record.offset(used_start);
            for (start, end) in self.damaged.missing(used_start, used_end) {
                let intact = record.offset(start)..record.offset(end);
                for gap in self.missing(&intact) {
                    self.index.insert(gap.start, Location { end: gap.end, record: self.records.len() });
                }
                self.lost.add(at, intact.start);
                at = intact.end;
            }
            self.lost.add(at, record.offset(used_end));
        }
        self.frames += record.header.frame_count() as usize;
        self.records.push(record);
    }

    /// Rebuilds the index after damage or freeing, since other records may cover the same ranges.
    fn reindex(&mut self) {
        self.index.clear();
        self.lost = Ranges::default();
        self.frames = 0;
        for record in std::mem::take(&mut self.records) {
            self.note(record);
        }
    }

    fn is_damaged(&self, positions: &Range<u64>) -> bool {
        self.damaged.missing(positions.start, positions.end).is_empty()
    }

    fn is_freed(&self, positions: &Range<u64>) -> bool {
        self.freed.missing(positions.start, positions.end).is_empty()
    }

    /// Returns the positions that have `ranges` of the blob and are not freed yet, with the headers of the records of
    /// which nothing else is used.
    fn positions_to_free(&self, ranges: &Ranges) -> Ranges {
        let mut positions = Ranges::default();
        for record in &self.records {
            let Range { start, end } = record.header.range();
            let kept = ranges
                .missing(start, end)
                .into_iter()
                .map(|(start, end)| (record.position(start), record.position(end)));
            let kept = Ranges::from_bounds(kept).without(&self.freed);
            let first = if kept.is_empty() { record.at } else { record.data_at() };
            positions.add_all(&Ranges::from_bounds(kept.missing(first, record.end())));
        }
        positions.without(&self.freed)
    }
}

impl ReplicaFile {
    /// Recovers a copy from `file`, truncating any torn tail.
    pub(super) fn open(file: Arc<dyn DiskFile>, reporter: DamageReporter, is_read_only: bool) -> Result<ReplicaFile> {
        let len = file.len()?;
        let found = scan(&*file, reporter.blob, len)?;
        let intact = intact_len(&*file, &found)?;
        if intact < len && !is_read_only {
            tracing::info!("the copy of blob {:016x} is incomplete after byte {intact} of its file", reporter.blob.0);
            file.set_len(intact)?;
        }

        let mut state = State { end: intact, ..State::default() };
        for (at, header) in found.marks.iter().filter(|(at, _)| *at < intact) {
            let marked = if header.kind == Kind::Freed { &mut state.freed } else { &mut state.damaged };
            marked.add(header.range().start, header.range().end);
            if header.len == 0 && at + HEADER_BYTES == intact {
                state.end = *at;
            }
        }
        state.durable = found.durable.min(state.end);
        state.opened_end = state.end;
        for record in found.records.into_iter().filter(|record| record.at < intact) {
            state.note(record);
        }
        let mut unreadable = found.unreadable;
        unreadable.retain(|range| range.start < intact && !state.is_damaged(range) && !state.is_freed(range));
        if !state.still_lost().is_empty() {
            reporter.remembered();
        }

        let replica = ReplicaFile { file, reporter, is_read_only, syncing: Mutex::new(()), state: Mutex::new(state) };
        replica.mark_damaged(&unreadable, Some(FileFault::DamagedHeader));
        Ok(replica)
    }

    /// Appends data of the blob. It is durable after [`ReplicaFile::sync`].
    pub(super) fn put(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        let range = offset..offset.checked_add(bytes.len() as u64).ok_or(Error::Invalid)?;
        let mut state = self.state.lock();
        if state.missing(&range).is_empty() {
            return Ok(());
        }
        let record = Record::new(state.end, offset, bytes, state.durable)?;
        let head = record.encode_head(self.reporter.blob);
        if bytes.len() as u64 >= WRITEBACK_THRESHOLD {
            // A second system call costs less than a copy.
            self.file.write_at(&head, state.end)?;
            self.file.write_at(bytes, record.data_at())?;
            self.file.start_writeback(state.end, record.end() - state.end)?;
        } else {
            self.file.write_at(&[&head[..], bytes].concat(), state.end)?;
        }
        let lost_before = state.still_lost();
        state.end = record.end();
        state.note(record);
        let lost = state.still_lost();
        self.reporter.stored(lost != lost_before, !lost.is_empty());
        Ok(())
    }

    /// Makes all earlier writes durable.
    pub(super) fn sync(&self) -> Result<()> {
        let wanted = self.state.lock().end;
        let _syncing = self.syncing.lock();
        let end = {
            let state = self.state.lock();
            if state.durable >= wanted || self.is_read_only {
                return Ok(());
            }
            state.end
        };
        self.file.sync_data().inspect_err(|_| self.discard_unsynced())?;
        let mut state = self.state.lock();
        state.durable = state.durable.max(end);
        // Without this, later damage to the last records would be mistaken for a torn write. The data is durable anyway.
        if let Err(error) = self.write_mark(&state, Kind::Damage, 0, 0) {
            tracing::debug!("cannot record the durable length of blob {:016x}: {error}", self.reporter.blob.0);
        }
        Ok(())
    }

    /// Fills `buf` and returns `true` if the whole range is present and intact.
    pub(super) fn read(&self, offset: u64, buf: &mut [u8]) -> Result<bool> {
        let range = offset..offset.checked_add(buf.len() as u64).ok_or(Error::Invalid)?;
        let is_present = self.state.lock().missing(&range).is_empty();
        Ok(is_present && self.read_available(offset, buf)?.is_empty())
    }

    /// Fills those parts of `buf` that are present and intact, and returns the ranges of the others.
    pub(super) fn read_available(&self, offset: u64, buf: &mut [u8]) -> Result<Vec<Range<u64>>> {
        let range = offset..offset.checked_add(buf.len() as u64).ok_or(Error::Invalid)?;
        // Each round but the last finds a range that is damaged or has just been freed.
        loop {
            let (sources, missing) = {
                let state = self.state.lock();
                (state.sources(&range), state.missing(&range))
            };
            let mut damaged = Vec::new();
            for source in sources {
                let target = buf.get_mut(indexes(&source.range, offset)).ok_or(Error::Invalid)?;
                damaged.extend(self.read_source(source, target)?);
            }
            if damaged.is_empty() {
                return Ok(missing);
            }
            damaged.retain(|positions| !self.state.lock().is_freed(positions));
            if !damaged.is_empty() {
                tracing::error!("the copy of blob {:016x} is damaged near byte {offset}", self.reporter.blob.0);
                self.mark_damaged(&damaged, None);
            }
        }
    }

    /// Reads a range of one record. Returns the positions in the file that are damaged.
    fn read_source(&self, source: Source, buf: &mut [u8]) -> Result<Vec<Range<u64>>> {
        let mut record = source.record;
        if record.frames.is_none() && record.header.frame_count() > 1 {
            // A record of a release has one checksum. Verify that once, so that later reads need only their frames.
            let Header { offset, len, crc, .. } = record.header;
            let read = |offset, part: &mut [u8]| self.file.read_at(part, record.position(offset));
            let Some(data) = RangeChecksum { offset, len, crc }.read(&read)? else {
                let positions = record.data_at()..record.end();
                return Ok(vec![positions]);
            };
            record.frames = Some(frame_crcs(offset, &data));
            if let Some(stored) =
                self.state.lock().records.get_mut(source.number).filter(|stored| stored.at == record.at)
            {
                stored.frames.clone_from(&record.frames);
            }
        }
        read_record(&*self.file, &record, source.range.start, buf)
    }

    /// Verifies the data of a range, and repairs the headers of its records. Returns the number of intact bytes.
    pub(super) fn scrub(&self, range: &Range<u64>) -> Result<u64> {
        let sources = self.state.lock().sources(range);
        let mut buf = Vec::new();
        let mut intact = 0;
        for source in sources {
            self.repair_head(&source.record)?;
            for step in split_at_frames(source.range, SCRUB_BYTES) {
                buf.resize((step.end - step.start) as usize, 0);
                let missing: u64 =
                    self.read_available(step.start, &mut buf)?.iter().map(|gap| gap.end - gap.start).sum();
                intact += buf.len() as u64 - missing;
            }
        }
        Ok(intact)
    }

    /// Rewrites a record's header and table from memory if they are damaged on disk.
    fn repair_head(&self, record: &Record) -> Result<()> {
        let head = record.encode_head(self.reporter.blob);
        if self.is_read_only || self.file.read_new(head.len(), record.at).is_ok_and(|stored| stored == head) {
            return Ok(());
        }
        if self.state.lock().is_freed(&(record.at..record.end())) {
            return Ok(());
        }
        self.reporter.found(Some(FileFault::DamagedHeader));
        self.file.write_at(&head, record.at)?;
        self.file.sync_data()
    }

    /// Notices if the file has been truncated since it was opened.
    pub(super) fn check_length(&self) -> Result<()> {
        let state = self.state.lock();
        let cut = self.file.len()?..state.end;
        if !cut.is_empty() && !state.is_damaged(&cut) {
            drop(state);
            self.mark_damaged(&[cut], Some(FileFault::Truncated));
        }
        Ok(())
    }

    /// Stops using ranges of the file, durably if the disk allows it.
    fn mark_damaged(&self, positions: &[Range<u64>], fault: Option<FileFault>) {
        if positions.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        let mut merged = Ranges::default();
        for range in positions {
            merged.add(range.start, range.end);
            state.damaged.add(range.start, range.end);
        }
        state.reindex();
        let written = if self.is_read_only { Ok(()) } else { self.append_marks(&mut state, Kind::Damage, &merged) };
        drop(state);
        if let Err(error) = written.and_then(|()| self.sync()) {
            tracing::error!("cannot record the damage to the copy of blob {:016x}: {error}", self.reporter.blob.0);
        }
        self.reporter.found(fault);
    }

    /// Marks the records of a failed sync as damaged. Linux does not write them again, although the next sync succeeds.
    fn discard_unsynced(&self) {
        let mut state = self.state.lock();
        // The recorded durable length may lag, so older records are left to the scrub.
        let first = state.durable.max(state.opened_end);
        let unsynced = state.records.iter().filter(|record| record.at >= first);
        let positions = Ranges::from_bounds(unsynced.map(|record| (record.at, record.end()))).without(&state.damaged);
        if positions.is_empty() {
            return;
        }
        state.damaged.add_all(&positions);
        state.reindex();
        if let Err(error) = self.append_marks(&mut state, Kind::Damage, &positions) {
            tracing::error!("cannot record the damage to the copy of blob {:016x}: {error}", self.reporter.blob.0);
        }
        drop(state);
        self.reporter.found(None);
    }

    /// Stops holding `ranges` of the blob, durably, and returns their space to the file system.
    pub(super) fn free(&self, ranges: &Ranges) -> Result<()> {
        // The marks must show that the records are durable, or their holes would be mistaken for a torn write.
        self.sync()?;
        let mut state = self.state.lock();
        let positions = state.positions_to_free(ranges).within(&Ranges::of(0..state.durable));
        if positions.is_empty() {
            return Ok(());
        }
        self.append_marks(&mut state, Kind::Freed, &positions)?;
        state.freed.add_all(&positions);
        let touched = state.records.iter().filter(|record| positions.overlap(record.at..record.end()) > 0);
        let holes = touched.flat_map(|record| record.unneeded(&state.freed)).map(|hole| (hole.start, hole.end));
        let holes = Ranges::from_bounds(holes);
        let lost_before = state.still_lost();
        state.reindex();
        let lost = state.still_lost();
        self.reporter.stored(lost != lost_before, !lost.is_empty());
        drop(state);
        self.sync()?;
        holes.iter().try_for_each(|(start, end)| self.file.punch_hole(start, end - start))
    }

    fn append_marks(&self, state: &mut State, kind: Kind, positions: &Ranges) -> Result<()> {
        for range in positions.iter().flat_map(|(start, end)| split_at_frames(start..end, u64::from(u32::MAX))) {
            self.write_mark(state, kind, range.start, (range.end - range.start) as u32)?;
            state.end += HEADER_BYTES;
        }
        Ok(())
    }

    fn write_mark(&self, state: &State, kind: Kind, offset: u64, len: u32) -> Result<()> {
        let header = Header { kind, offset, len, crc: 0, durable: state.durable };
        self.file.write_at(&header.encode(self.reporter.blob, state.end), state.end)
    }

    /// Returns the ranges of the blob that were damaged and have not been stored again.
    pub(super) fn damaged_ranges(&self) -> Vec<Range<u64>> {
        self.state.lock().still_lost()
    }

    /// Syncs the file and returns the ranges that it holds.
    pub(super) fn durable(&self) -> Result<Ranges> {
        self.check_length()?;
        // The sync does not cover what arrives while it runs.
        let before = self.state.lock().covered();
        self.sync()?;
        Ok(before.within(&self.state.lock().covered()))
    }

    /// Returns the number of its in-memory index entries.
    pub(super) fn index_entries(&self) -> usize {
        let state = self.state.lock();
        state.index.len() + state.records.len() + state.frames / FRAMES_PER_ENTRY
    }
}

/// Reads and verifies data of a record from `offset` in the blob. Returns the positions in the file that are damaged.
fn read_record(file: &dyn DiskFile, record: &Record, offset: u64, buf: &mut [u8]) -> Result<Vec<Range<u64>>> {
    let checksums = record.checksums(&(offset..offset + buf.len() as u64));
    let damaged = read_verified(&checksums, offset, buf, &|offset, part| file.read_at(part, record.position(offset)))?;
    Ok(damaged.into_iter().map(|range| record.position(range.start)..record.position(range.end)).collect())
}

/// Returns the position of the first torn write, or else the end of the last record.
fn intact_len(file: &dyn DiskFile, found: &Scan) -> Result<u64> {
    let torn = found.unreadable.iter().find(|range| range.start >= found.durable);
    let end = torn.map_or(found.end, |range| range.start);
    for record in found.records.iter().filter(|record| record.at >= found.durable && record.at < end) {
        let mut data = vec![0; record.header.len as usize];
        if !read_record(file, record, record.header.offset, &mut data)?.is_empty() {
            return Ok(record.at);
        }
    }
    Ok(end)
}
