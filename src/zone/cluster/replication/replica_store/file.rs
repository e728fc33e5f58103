//! The file that holds the local copy of one blob: a sequence of records, each a header followed by data.
//!
//! A header records how much of the file was durable when it was written. Data after the largest such length may have
//! reached the disk in any order before a crash, so its checksums are verified when the file is opened. Everything
//! before it is trusted.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus_kernel::ports::disk::DiskFile;
use nexus_kernel::{BlobId, Error, Result};
use parking_lot::Mutex;

use crate::ranges::Ranges;

const MAGIC: [u8; 4] = *b"NXM1";
const HEADER_SIZE: usize = 32;
/// Buffer size for checksum verification.
const VERIFY_BUFFER: usize = 256 << 10;
/// Writeback starts immediately for records above this size, so that it overlaps with receiving the next.
const WRITEBACK_THRESHOLD: u64 = 256 << 10;

/// A record's header.
struct Header {
    /// The data's offset in the blob.
    offset: u64,
    len: u32,
    crc: u32,
    /// The durable length of the file when the record was written.
    durable: u64,
}

impl Header {
    fn encode(&self) -> [u8; HEADER_SIZE] {
        let mut bytes = [0; HEADER_SIZE];
        let fields = [
            &MAGIC[..],
            &self.offset.to_le_bytes(),
            &self.len.to_le_bytes(),
            &self.crc.to_le_bytes(),
            &self.durable.to_le_bytes(),
        ];
        let joined = fields.concat();
        let crc = crc32c::crc32c(&joined).to_le_bytes();
        for (to, from) in bytes.iter_mut().zip(joined.iter().chain(&crc)) {
            *to = *from;
        }
        bytes
    }

    fn decode(bytes: &[u8; HEADER_SIZE]) -> Option<Header> {
        let (fields, crc) = bytes.split_last_chunk::<4>()?;
        if u32::from_le_bytes(*crc) != crc32c::crc32c(fields) {
            return None;
        }
        let rest = fields.strip_prefix(&MAGIC)?;
        let (offset, rest) = rest.split_first_chunk::<8>()?;
        let (len, rest) = rest.split_first_chunk::<4>()?;
        let (crc, rest) = rest.split_first_chunk::<4>()?;
        let (durable, _) = rest.split_first_chunk::<8>()?;
        Some(Header {
            offset: u64::from_le_bytes(*offset),
            len: u32::from_le_bytes(*len),
            crc: u32::from_le_bytes(*crc),
            durable: u64::from_le_bytes(*durable),
        })
    }
}

/// The local copy of one blob.
pub struct ReplicaFile {
    file: Arc<dyn DiskFile>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Maps a blob offset to a length and a file offset. The ranges do not overlap.
    index: BTreeMap<u64, (u64, u64)>,
    /// All records, in file order.
    records: Vec<Record>,
    end: u64,
    durable: u64,
}

/// A record's header fields, and the file offset `at` of its data.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Record {
    at: u64,
    offset: u64,
    len: u32,
    crc: u32,
}

impl State {
    fn covered(&self) -> Ranges {
        let mut ranges = Ranges::default();
        self.index.iter().for_each(|(offset, (len, _))| ranges.add(*offset, offset + len));
        ranges
    }

    /// Returns the gaps in `[start, end)`.
    fn missing(&self, start: u64, end: u64) -> Vec<(u64, u64)> {
        let mut near = Ranges::default();
        let first = self.index.range(..=start).next_back();
        for (offset, (len, _)) in first.into_iter().chain(self.index.range(start..end)) {
            near.add(*offset, offset + len);
        }
        near.missing(start, end)
    }

    /// Indexes a record. Ranges that are already present keep their location, since a blob's bytes never change.
    fn note(&mut self, record: Record) {
        let Record { at, offset, len, .. } = record;
        for (start, end) in self.missing(offset, offset + u64::from(len)) {
            self.index.insert(start, (end - start, at + (start - offset)));
        }
        self.records.push(record);
    }

    /// Drops a record and rebuilds the index, since other records may cover the same range.
    fn forget(&mut self, record: Record) {
        self.index.clear();
        let records = std::mem::take(&mut self.records);
        records.into_iter().filter(|other| *other != record).for_each(|other| self.note(other));
    }

    /// Returns the blob offset, length and file offset of the stored ranges that may overlap `[start, end)`.
    fn parts(&self, start: u64, end: u64) -> Vec<(u64, u64, u64)> {
        let first = self.index.range(..=start).next_back();
        let parts = first.into_iter().chain(self.index.range(start.saturating_add(1)..end));
        parts.map(|(start, (len, at))| (*start, *len, *at)).collect()
    }

    /// Returns the records that hold the data of `[start, end)`.
    fn sources(&self, start: u64, end: u64) -> Vec<Record> {
        let before = |at: u64| self.records.partition_point(|record| record.at <= at).checked_sub(1);
        let source = |(.., at): (u64, u64, u64)| self.records.get(before(at)?).copied();
        let mut found: Vec<Record> = self.parts(start, end).into_iter().filter_map(source).collect();
        found.dedup();
        found
    }
}

impl ReplicaFile {
    /// Recovers a copy from `file`, truncating any torn tail.
    pub fn open(blob: BlobId, file: Arc<dyn DiskFile>) -> Result<ReplicaFile> {
        let len = file.len()?;
        let mut records = Vec::new();
        let (mut at, mut durable) = (0, 0);
        let mut bytes = [0; HEADER_SIZE];
        while at + HEADER_SIZE as u64 <= len {
            file.read_at(&mut bytes, at)?;
            let Some(header) = Header::decode(&bytes) else { break };
            let end = at + HEADER_SIZE as u64 + u64::from(header.len);
            if end > len || header.offset.checked_add(u64::from(header.len)).is_none() {
                break;
            }
            durable = durable.max(header.durable);
            records.push((at, header));
            at = end;
        }
        let mut state = State { durable, ..State::default() };
        for (at, header) in &records {
            let record =
                Record { at: at + HEADER_SIZE as u64, offset: header.offset, len: header.len, crc: header.crc };
            let end = record.at + u64::from(header.len);
            if end > durable && !is_intact(&*file, record)? {
                break;
            }
            state.note(record);
            state.end = end;
        }
        if state.end < durable {
            tracing::error!(
                "the copy of blob {:016x} is damaged after byte {}; it will be fetched again",
                blob.0,
                state.end
            );
        }
        if state.end < len {
            file.set_len(state.end)?;
        }
        state.durable = durable.min(state.end);
        Ok(ReplicaFile { file, state: Mutex::new(state) })
    }

    /// Appends data of the blob. It is durable after [`ReplicaFile::sync`].
    pub fn put(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        let len = u32::try_from(bytes.len()).map_err(|_| Error::Invalid)?;
        let to = offset.checked_add(u64::from(len)).ok_or(Error::Invalid)?;
        let mut state = self.state.lock();
        if state.missing(offset, to).is_empty() {
            return Ok(());
        }
        let header = Header { offset, len, crc: crc32c::crc32c(bytes), durable: state.durable };
        let record = [&header.encode()[..], bytes].concat();
        self.file.write_at(&record, state.end)?;
        if record.len() as u64 > WRITEBACK_THRESHOLD {
            self.file.start_writeback(state.end, record.len() as u64)?;
        }
        let at = state.end + HEADER_SIZE as u64;
        state.note(Record { at, offset, len, crc: header.crc });
        state.end = at + u64::from(len);
        Ok(())
    }

    /// Makes all earlier writes durable.
    pub fn sync(&self) -> Result<()> {
        let end = {
            let state = self.state.lock();
            if state.durable >= state.end {
                return Ok(());
            }
            state.end
        };
        self.file.sync_data()?;
        let mut state = self.state.lock();
        state.durable = state.durable.max(end);
        Ok(())
    }

    /// Fills `buf` and returns `true` if the whole range is present.
    pub fn read(&self, offset: u64, buf: &mut [u8]) -> Result<bool> {
        let end = offset.checked_add(buf.len() as u64).ok_or(Error::Invalid)?;
        let parts = {
            let state = self.state.lock();
            if !state.missing(offset, end).is_empty() {
                return Ok(false);
            }
            state.parts(offset, end)
        };
        for (start, len, at) in parts {
            let (from, to) = (start.max(offset), (start + len).min(end));
            let target = usize::try_from(from - offset).ok().zip(usize::try_from(to - offset).ok());
            let target = target.and_then(|(from, to)| buf.get_mut(from..to)).ok_or(Error::Invalid)?;
            self.file.read_at(target, at + (from - start))?;
        }
        Ok(true)
    }

    /// Verifies the checksums of a range, and returns whether all of it is present and intact. Damaged records are
    /// dropped, so that the writer sends them again.
    pub fn check(&self, blob: BlobId, offset: u64, len: u64) -> Result<bool> {
        let end = offset.checked_add(len).ok_or(Error::Invalid)?;
        loop {
            let records = {
                let state = self.state.lock();
                if !state.missing(offset, end).is_empty() {
                    return Ok(false);
                }
                state.sources(offset, end)
            };
            let mut damaged = None;
            for record in records {
                if !is_intact(&*self.file, record)? {
                    damaged = Some(record);
                    break;
                }
            }
            let Some(record) = damaged else { return Ok(true) };
            tracing::error!("the copy of blob {:016x} is damaged after byte {}", blob.0, record.offset);
            self.state.lock().forget(record);
        }
    }

    /// Syncs the file and returns the ranges that it holds.
    pub fn durable(&self) -> Result<Ranges> {
        self.sync()?;
        Ok(self.state.lock().covered())
    }

    /// Returns the file's length and the number of its in-memory index entries.
    pub fn size(&self) -> (u64, usize) {
        let state = self.state.lock();
        (state.end, state.index.len() + state.records.len())
    }
}

fn is_intact(file: &dyn DiskFile, record: Record) -> Result<bool> {
    let mut buf = vec![0; VERIFY_BUFFER.min(record.len as usize)];
    let (mut at, mut left, mut crc) = (record.at, record.len as usize, 0);
    while left > 0 {
        let step = left.min(buf.len());
        let part = buf.get_mut(..step).unwrap_or_default();
        file.read_at(part, at)?;
        crc = crc32c::crc32c_append(crc, part);
        at += step as u64;
        left -= step;
    }
    Ok(crc == record.crc)
}
