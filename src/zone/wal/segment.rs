//! Segment file names, and iteration over a segment's records.

use std::ops::Range;
use std::path::{Path, PathBuf};

use nexus_kernel::Lsn;
use nexus_kernel::error::Result;
use nexus_kernel::ports::disk::Disk;

use super::format::{ALIGN, HEADER_BYTES, RECORD_HEADER_BYTES, RecordHeader, SegmentHeader};

/// The role of a file in the WAL directory, according to its name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileRole {
    /// `<number>.log`: a segment with records.
    Segment(u64),
    /// `<serial>.spare`: a preallocated segment.
    Spare(u64),
    /// `<serial>.new`: a spare whose creation did not finish.
    Unfinished(u64),
    /// Not a WAL file.
    Foreign,
}

impl FileRole {
    /// Parses a file name.
    pub(super) fn of(name: &str) -> FileRole {
        let Some((digits, extension)) = name.split_once('.') else { return FileRole::Foreign };
        let shape = digits.len() == 16 && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        match (u64::from_str_radix(digits, 16), extension) {
            (Ok(number), "log") if shape => FileRole::Segment(number),
            (Ok(serial), "spare") if shape => FileRole::Spare(serial),
            (Ok(serial), "new") if shape => FileRole::Unfinished(serial),
            _ => FileRole::Foreign,
        }
    }
}

/// Path of a segment with records.
pub(super) fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}.log"))
}

/// Path of a spare segment.
pub(super) fn spare_path(dir: &Path, serial: u64) -> PathBuf {
    dir.join(format!("{serial:016x}.spare"))
}

/// Path of a spare that is being created.
pub(super) fn unfinished_path(dir: &Path, serial: u64) -> PathBuf {
    dir.join(format!("{serial:016x}.new"))
}

/// Reads the first `len` bytes of a file.
pub(super) fn read_file(disk: &dyn Disk, path: &Path, len: u64) -> Result<Vec<u8>> {
    let mut bytes = vec![0; len as usize];
    disk.open(path)?.read_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Iterates over a segment's records, from the header's first LSN up to `limit` (exclusive). Stops at the first offset
/// that does not hold the expected record.
pub(crate) struct Records<'a> {
    bytes: &'a [u8],
    epoch: u32,
    next: Lsn,
    limit: Lsn,
    offset: usize,
}

impl<'a> Records<'a> {
    /// Iterates over `bytes`, the contents of the segment with this header.
    pub(super) fn new(bytes: &'a [u8], header: &SegmentHeader, limit: Lsn) -> Records<'a> {
        Records { bytes, epoch: header.epoch, next: header.first, limit, offset: HEADER_BYTES as usize }
    }

    /// The LSN expected of the next record.
    pub(super) fn next_lsn(&self) -> Lsn {
        self.next
    }

    /// The offset at which the next record is expected.
    pub(super) fn offset(&self) -> u64 {
        self.offset as u64
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = (RecordHeader, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        if self.next >= self.limit {
            return None;
        }
        let (header, payload) = RecordHeader::parse(self.bytes.get(self.offset..)?)?;
        if header.epoch != self.epoch || header.lsn != self.next {
            return None;
        }
        self.next = Lsn(self.next.0 + 1);
        self.offset += header.stored_bytes() as usize;
        Some((header, payload))
    }
}

/// What the intact records after a damaged spot reveal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Evidence {
    /// The highest LSN that any of them reports as durable.
    pub durable: Lsn,
    /// Their highest epoch.
    pub epoch: u32,
}

/// Summarizes the records that [`search`] finds.
pub(super) fn evidence(bytes: &[u8], offset: u64, lsns: Range<Lsn>, epoch: u32) -> Evidence {
    search(bytes, offset, lsns, epoch).fold(Evidence::default(), |found, record| Evidence {
        durable: found.durable.max(record.durable),
        epoch: found.epoch.max(record.epoch),
    })
}

/// Like [`evidence`], for the rest of a segment whose next record would have the LSN `lsns.start`. Later ones are close
/// to that, which spares most of the stale bytes in a recycled file a checksum over a false length.
pub(super) fn evidence_in_rest(bytes: &[u8], offset: u64, lsns: Range<Lsn>, epoch: u32) -> Evidence {
    let most_records = (bytes.len() / RECORD_HEADER_BYTES) as u64;
    evidence(bytes, offset, lsns.start..lsns.end.min(Lsn(lsns.start.0.saturating_add(most_records))), epoch)
}

/// Searches from `offset` for intact records with an LSN in `lsns` and at least this `epoch`. Stale records in a
/// recycled file have older epochs or lower LSNs.
pub(super) fn search(bytes: &[u8], offset: u64, lsns: Range<Lsn>, epoch: u32) -> impl Iterator<Item = RecordHeader> {
    static ZEROS: [u8; 4096] = [0; 4096];
    let mut at = offset as usize;
    std::iter::from_fn(move || {
        while let Some(rest) = bytes.get(at..).filter(|rest| rest.len() >= RECORD_HEADER_BYTES) {
            // Most of a new segment is still zero, and no header is. One may start in the last bytes, though.
            if at.is_multiple_of(ZEROS.len()) && rest.starts_with(&ZEROS) {
                at += ZEROS.len() - RECORD_HEADER_BYTES;
                continue;
            }
            let plausible = RecordHeader::peek(rest).is_some_and(|(e, lsn)| e >= epoch && lsns.contains(&lsn));
            match plausible.then(|| RecordHeader::parse(rest)).flatten() {
                Some((header, _)) => {
                    at += header.stored_bytes() as usize;
                    return Some(header);
                }
                None => at += ALIGN,
            }
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use nexus_kernel::ZoneIndex;

    use super::super::format::RecordKind;
    use super::*;

    #[test]
    fn file_names_map_to_roles() {
        let dir = Path::new("log");
        let role = |path: PathBuf| FileRole::of(path.file_name().unwrap().to_str().unwrap());
        assert_eq!(role(segment_path(dir, 0x1f)), FileRole::Segment(0x1f));
        assert_eq!(role(spare_path(dir, 2)), FileRole::Spare(2));
        assert_eq!(role(unfinished_path(dir, u64::MAX)), FileRole::Unfinished(u64::MAX));
        for foreign in ["", "log", "1.log", "000000000000001F.log", "+00000000000001f.log", "000000000000001f.log.bak"]
        {
            assert_eq!(FileRole::of(foreign), FileRole::Foreign, "{foreign}");
        }
    }

    #[test]
    fn a_search_finds_a_record_after_any_number_of_zeros() {
        let header = RecordHeader {
            len: 0,
            epoch: 1,
            zone: ZoneIndex(0),
            kind: RecordKind::Clean,
            lsn: Lsn(8),
            durable: Lsn(7),
        };
        for zeros in (0..3 * 4096).step_by(ALIGN) {
            let mut bytes = vec![0; zeros];
            header.encode(&[], &mut bytes);
            bytes.resize(5 * 4096, 0);
            assert_eq!(search(&bytes, 0, Lsn(1)..Lsn(9), 1).count(), 1, "after {zeros} zeros");
        }
    }

    #[test]
    fn stale_bytes_that_look_like_long_records_do_not_slow_a_search() {
        let header = |lsn, len| RecordHeader {
            len,
            epoch: 1,
            zone: ZoneIndex(0),
            kind: RecordKind::Clean,
            lsn: Lsn(lsn),
            durable: Lsn(7),
        };
        let mut stale = Vec::new();
        header(1 << 40, 8 << 20).encode(&[], &mut stale);
        // Their checksums would cover two terabytes.
        let mut bytes = stale.repeat((16 << 20) / stale.len());
        header(100, 0).encode(&[], &mut bytes);
        assert_eq!(evidence_in_rest(&bytes, 0, Lsn(8)..Lsn(u64::MAX), 1), Evidence { durable: Lsn(7), epoch: 1 });
    }
}
