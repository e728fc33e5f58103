//! The format of a replica file: a sequence of records, each a header, a table of checksums and data.
//!
//! A header, integers little-endian:
//!
//! ```text
//!  0  4  magic, which gives the kind
//!  4  8  offset of the data in the blob
//! 12  4  length of the data
//! 16  4  CRC-32C of the table, or of the data if there is no table
//! 20  8  how much of the file was durable when the record was written
//! 28  4  CRC-32C of the blob id, the header's position in the file and the 28 bytes above
//! ```
//!
//! | Magic | Kind |
//! |---|---|
//! | `NXM2` | Data. If it touches more than one 16 KiB frame of the blob, a table has the CRC-32C of each part |
//! | `NXMD` | A header alone, whose offset and length give a damaged range of this file |
//! | `NXMF` | A header alone, whose offset and length give a freed range of this file. It may be a hole, headers included |
//! | `NXM1` | Data of releases up to 0.2.0. It has no table, and the header's CRC covers only its 28 bytes |
//!
//! After a sync, an `NXMD` of length 0 is written at the end, to record the durable length. The next record overwrites
//! it.
//!
//! After a damaged header, the scan searches for the next one. File data may look like a header, but not like one for
//! this blob and position.

use std::ops::Range;
use std::sync::Arc;

use nexus_kernel::ports::disk::DiskFile;
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::util::verified_read::{RangeChecksum, checksum_frames, crc32c, overlap, split_at_frames};
use nexus_kernel::{BlobId, Error, Result};

pub(super) const HEADER_BYTES: u64 = 32;
/// The most that has to be read to verify one byte.
const FRAME_BYTES: u64 = 16 << 10;
/// Read size when searching for a header.
const SEARCH_BYTES: u64 = 256 << 10;
/// No release wrote a longer `NXM1` record.
const MAX_RELEASED_RECORD_BYTES: u64 = 16 << 20;

type HeaderBytes = [u8; HEADER_BYTES as usize];

/// What a record holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Data,
    Damage,
    Freed,
    ReleasedData,
}

/// A record's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub kind: Kind,
    pub offset: u64,
    pub len: u32,
    pub crc: u32,
    pub durable: u64,
}

/// A record of data.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    /// The position of its header in the file.
    pub at: u64,
    pub header: Header,
    /// The checksum of each frame. Without them, the header's checksum covers all of the data.
    pub frames: Option<Arc<[u32]>>,
}

/// What a file holds.
#[derive(Default)]
pub(crate) struct Scan {
    /// The records of data, in file order.
    pub records: Vec<Record>,
    /// The records of damaged and freed ranges, each with its position.
    pub marks: Vec<(u64, Header)>,
    /// The ranges of the file that have a damaged header or table.
    pub unreadable: Vec<Range<u64>>,
    /// The end of the last record.
    pub end: u64,
    /// The largest durable length in any header.
    pub durable: u64,
}

impl Kind {
    fn magic(self) -> &'static [u8; 4] {
        match self {
            Kind::Data => b"NXM2",
            Kind::Damage => b"NXMD",
            Kind::Freed => b"NXMF",
            Kind::ReleasedData => b"NXM1",
        }
    }

    /// Whether it is a header alone, which describes a range of the file.
    fn is_mark(self) -> bool {
        matches!(self, Kind::Damage | Kind::Freed)
    }
}

impl Header {
    /// The range of the blob, or for a mark of the file.
    pub(super) fn range(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(u64::from(self.len))
    }

    /// The number of frames that the data touches.
    pub(super) fn frame_count(&self) -> u64 {
        self.range().end.div_ceil(FRAME_BYTES) - self.offset / FRAME_BYTES
    }

    fn table_bytes(&self) -> u64 {
        if self.kind == Kind::Data && self.frame_count() > 1 { 4 * self.frame_count() } else { 0 }
    }

    fn record_bytes(&self) -> u64 {
        let data_bytes = if self.kind.is_mark() { 0 } else { u64::from(self.len) };
        HEADER_BYTES + self.table_bytes() + data_bytes
    }

    /// Encodes the header for position `at` in the replica of `blob`.
    pub(super) fn encode(&self, blob: BlobId, at: u64) -> Vec<u8> {
        let mut bytes = self.kind.magic().to_vec();
        bytes.extend(self.offset.to_le_bytes());
        bytes.extend(self.len.to_le_bytes());
        bytes.extend(self.crc.to_le_bytes());
        bytes.extend(self.durable.to_le_bytes());
        let salt = match self.kind {
            Kind::ReleasedData => 0,
            Kind::Data | Kind::Damage | Kind::Freed => crc32c([blob.0.to_le_bytes(), at.to_le_bytes()].as_flattened()),
        };
        bytes.extend(crc32c::crc32c_append(salt, &bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8], blob: BlobId, at: u64) -> Option<Header> {
        let kinds = [Kind::Data, Kind::Damage, Kind::Freed, Kind::ReleasedData];
        let kind = kinds.into_iter().find(|kind| bytes.starts_with(kind.magic()))?;
        let header = Header::parse_unchecked(kind, bytes)?;
        header.offset.checked_add(u64::from(header.len))?;
        (header.encode(blob, at) == bytes).then_some(header)
    }

    fn parse_unchecked(kind: Kind, bytes: &[u8]) -> Option<Header> {
        let (offset, rest) = bytes.get(4..)?.split_first_chunk::<8>()?;
        let (len, rest) = rest.split_first_chunk::<4>()?;
        let (crc, rest) = rest.split_first_chunk::<4>()?;
        let (durable, _) = rest.split_first_chunk::<8>()?;
        Some(Header {
            kind,
            offset: u64::from_le_bytes(*offset),
            len: u32::from_le_bytes(*len),
            crc: u32::from_le_bytes(*crc),
            durable: u64::from_le_bytes(*durable),
        })
    }
}

impl Record {
    /// Describes a record at position `at` that holds `data` from `offset` in the blob.
    pub(super) fn new(at: u64, offset: u64, data: &[u8], durable: u64) -> Result<Record> {
        let len = u32::try_from(data.len()).map_err(|_| Error::Invalid)?;
        let frames = frame_crcs(offset, data);
        let header = |crc| Header { kind: Kind::Data, offset, len, crc, durable };
        Ok(match *frames {
            [crc] => Record { at, header: header(crc), frames: None },
            _ => Record { at, header: header(crc32c(&encode_table(&frames))), frames: Some(frames) },
        })
    }

    /// The position of its data in the file.
    pub(super) fn data_at(&self) -> u64 {
        self.at + HEADER_BYTES + self.header.table_bytes()
    }

    /// The position after its data.
    pub(super) fn end(&self) -> u64 {
        self.at + self.header.record_bytes()
    }

    /// The position of a byte of the blob.
    pub(super) fn position(&self, offset: u64) -> u64 {
        self.data_at() + (offset - self.header.offset)
    }

    /// The offset in the blob of the byte at a position.
    pub(super) fn offset(&self, position: u64) -> u64 {
        self.header.offset + (position - self.data_at())
    }

    /// Returns the positions of `freed` that no read of the rest of this record needs.
    pub(super) fn unneeded(&self, freed: &Ranges) -> Vec<Range<u64>> {
        let is_freed = |positions: &Range<u64>| freed.missing(positions.start, positions.end).is_empty();
        let mut units = match self.header.kind {
            // Its header stays, since a scan cannot find a released header after a hole.
            Kind::ReleasedData => Vec::from_iter(Some(self.data_at()..self.end())),
            _ if is_freed(&(self.at..self.end())) => Vec::from_iter(Some(self.at..self.end())),
            _ => split_at_frames(self.header.range(), FRAME_BYTES)
                .map(|frame| self.position(frame.start)..self.position(frame.end))
                .collect(),
        };
        units.retain(is_freed);
        units
    }

    /// Encodes all that precedes its data.
    pub(super) fn encode_head(&self, blob: BlobId) -> Vec<u8> {
        let mut bytes = self.header.encode(blob, self.at);
        if let (Kind::Data, Some(frames)) = (self.header.kind, &self.frames) {
            bytes.extend(encode_table(frames));
        }
        bytes
    }

    /// The checksums that overlap a range of the blob.
    pub(super) fn checksums(&self, range: &Range<u64>) -> Vec<RangeChecksum> {
        let Header { offset, len, crc, .. } = self.header;
        let Some(frames) = &self.frames else { return vec![RangeChecksum { offset, len, crc }] };
        let mut checksums = Vec::new();
        for (frame, crc) in split_at_frames(self.header.range(), FRAME_BYTES).zip(frames.iter()) {
            if overlap(&frame, range).is_some() {
                checksums.push(RangeChecksum { offset: frame.start, len: (frame.end - frame.start) as u32, crc: *crc });
            }
        }
        checksums
    }
}

/// The checksums of `data`, which is at `offset` in its blob, for each frame that it touches.
pub(super) fn frame_crcs(offset: u64, data: &[u8]) -> Arc<[u32]> {
    checksum_frames(offset, data, FRAME_BYTES).map(|checksum| checksum.crc).collect()
}

fn encode_table(frames: &[u32]) -> Vec<u8> {
    frames.iter().flat_map(|crc| crc.to_le_bytes()).collect()
}

/// Reads the headers and tables in the first `len` bytes of the replica of `blob`.
pub(super) fn scan(file: &dyn DiskFile, blob: BlobId, len: u64) -> Result<Scan> {
    let mut scan = Scan::default();
    let mut at = 0;
    let mut bytes = HeaderBytes::default();
    while at + HEADER_BYTES <= len {
        file.read_at(&mut bytes, at)?;
        let Some(header) = Header::decode(&bytes, blob, at) else {
            let Some(next) = find_header(file, blob, at, &bytes, len)? else { break };
            scan.unreadable.push(at..next);
            at = next;
            continue;
        };
        let mut record = Record { at, header, frames: None };
        if record.end() > len {
            break;
        }
        at = record.end();
        scan.end = at;
        scan.durable = scan.durable.max(header.durable);
        if header.kind.is_mark() {
            scan.marks.push((record.at, header));
            continue;
        }
        if header.table_bytes() > 0 {
            let table = file.read_new(header.table_bytes() as usize, record.at + HEADER_BYTES)?;
            if crc32c(&table) == header.crc {
                record.frames = Some(table.as_chunks::<4>().0.iter().map(|crc| u32::from_le_bytes(*crc)).collect());
            } else {
                scan.unreadable.push(record.at..record.end());
            }
        }
        scan.records.push(record);
    }
    Ok(scan)
}

/// Finds the position of the first header after the `damaged` one at `damaged_at`.
fn find_header(
    file: &dyn DiskFile,
    blob: BlobId,
    damaged_at: u64,
    damaged: &HeaderBytes,
    len: u64,
) -> Result<Option<u64>> {
    let data_at = damaged_at + HEADER_BYTES;
    let claimed = Header::parse_unchecked(Kind::ReleasedData, damaged).ok_or(Error::Invalid)?;
    for range in split_at_frames(data_at..len, SEARCH_BYTES) {
        let end = len.min(range.end + HEADER_BYTES - 1);
        let chunk = file.read_new((end - range.start) as usize, range.start)?;
        if chunk.iter().fold(0, |bits, byte| bits | byte) == 0 {
            continue;
        }
        for (at, bytes) in (range.start..).zip(chunk.windows(HEADER_BYTES as usize)) {
            let Some(header) = Header::decode(bytes, blob, at) else { continue };
            // A released header is valid anywhere, so what is left of the damaged one has to confirm its position.
            let data_bytes = at - data_at;
            if header.kind != Kind::ReleasedData
                || data_bytes == u64::from(claimed.len)
                || data_bytes <= MAX_RELEASED_RECORD_BYTES
                    && crc32c(&file.read_new(data_bytes as usize, data_at)?) == claimed.crc
            {
                return Ok(Some(at));
            }
        }
    }
    Ok(None)
}
