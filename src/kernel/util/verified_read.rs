//! Reads bytes and verifies them against checksums of ranges.

use std::ops::Range;

use crate::error::{Error, Result};

/// The CRC-32C of a range of a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RangeChecksum {
    pub offset: u64,
    pub len: u32,
    pub crc: u32,
}

/// Fills a buffer from an offset of a blob.
pub type ReadAt<'a> = dyn Fn(u64, &mut [u8]) -> Result<()> + 'a;

impl RangeChecksum {
    /// The offset after the range.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(u64::from(self.len))
    }

    /// The range in the blob.
    pub fn range(&self) -> Range<u64> {
        self.offset..self.end()
    }

    /// Reads the range. Returns `None` if it is damaged.
    pub fn read(&self, read: &ReadAt<'_>) -> Result<Option<Vec<u8>>> {
        let mut bytes = vec![0; self.len as usize];
        match read(self.offset, &mut bytes) {
            Ok(()) if crc32c(&bytes) == self.crc => Ok(Some(bytes)),
            // The file is too short, or the disk cannot read these sectors.
            Ok(()) | Err(Error::Corrupt(_) | Error::Io(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns the CRC-32C of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Splits a range at the multiples of `frame_bytes`.
pub fn split_at_frames(range: Range<u64>, frame_bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let mut at = range.start;
    std::iter::from_fn(move || {
        let start = at;
        at = (start - start % frame_bytes).saturating_add(frame_bytes).min(range.end);
        (start < at).then_some(start..at)
    })
}

/// Checksums `data`, which is at `offset` in its blob, separately for each frame that it touches.
pub fn checksum_frames(offset: u64, data: &[u8], frame_bytes: u64) -> impl Iterator<Item = RangeChecksum> {
    split_at_frames(offset..offset.saturating_add(data.len() as u64), frame_bytes).map(move |range| {
        let bytes = data.get(indexes(&range, offset)).unwrap_or_default();
        RangeChecksum { offset: range.start, len: bytes.len() as u32, crc: crc32c(bytes) }
    })
}

/// The indexes of `range` in a buffer that holds a blob's bytes from `base` on.
pub fn indexes(range: &Range<u64>, base: u64) -> Range<usize> {
    range.start.saturating_sub(base) as usize..range.end.saturating_sub(base) as usize
}

/// The common part of two ranges, if they have one.
pub fn overlap(a: &Range<u64>, b: &Range<u64>) -> Option<Range<u64>> {
    let common = a.start.max(b.start)..a.end.min(b.end);
    (!common.is_empty()).then_some(common)
}

/// Fills `buf` from `offset`, and returns the ranges that fail their checksums. If there are any, `buf` must not be
/// used.
///
/// `checksums` must be disjoint, and each must overlap the read. Bytes that none of them covers are not verified. The
/// bytes that are verified are the ones in `buf`, so a disk that returns different data each time cannot slip any by.
pub fn read_verified(
    checksums: &[RangeChecksum],
    offset: u64,
    buf: &mut [u8],
    read: &ReadAt<'_>,
) -> Result<Vec<Range<u64>>> {
    let wanted = offset..offset.checked_add(buf.len() as u64).ok_or(Error::Invalid)?;

    // Only the first and the last checksum can reach beyond the read. All between them goes straight into `buf`.
    let mut inner = wanted.clone();
    for checksum in checksums {
        if checksum.offset < wanted.start {
            inner.start = checksum.end();
        }
        if checksum.end() > wanted.end {
            inner.end = checksum.offset;
        }
    }
    let mut inner_result = Ok(());
    if !inner.is_empty() {
        inner_result = read(inner.start, buf.get_mut(indexes(&inner, offset)).ok_or(Error::Invalid)?);
    }

    let mut damaged = Vec::new();
    for checksum in checksums {
        let common = overlap(&checksum.range(), &wanted).ok_or(Error::Invalid)?;
        let target = buf.get_mut(indexes(&common, offset)).ok_or(Error::Invalid)?;
        if inner_result.is_ok() && common == checksum.range() && crc32c(target) == checksum.crc {
            continue;
        }
        // After a failure, reading each range by itself shows which ones are bad.
        match checksum.read(read)? {
            Some(bytes) => target.copy_from_slice(bytes.get(indexes(&common, checksum.offset)).ok_or(Error::Invalid)?),
            None => damaged.push(checksum.range()),
        }
    }
    if damaged.is_empty() {
        inner_result?;
    }
    Ok(damaged)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_has_the_written_bytes_or_names_the_damaged_frame() {
        let written: Vec<u8> = (0..100).collect();
        let checksums: Vec<_> = checksum_frames(3, &written[3..], 16).collect();
        assert_eq!(checksums[0], RangeChecksum { offset: 3, len: 13, crc: crc32c::crc32c(&written[3..16]) });
        let mut stored = written.clone();
        stored[40] ^= 1;
        let read = |at: u64, buf: &mut [u8]| {
            buf.copy_from_slice(&stored[at as usize..][..buf.len()]);
            Ok(())
        };
        for start in 0..100 {
            for end in start + 1..=100 {
                let range = start..end;
                let mut near = checksums.clone();
                near.retain(|checksum| overlap(&checksum.range(), &range).is_some());
                let mut buf = vec![0; (end - start) as usize];
                let damaged = read_verified(&near, start, &mut buf, &read).unwrap();
                if overlap(&range, &(32..48)).is_some() {
                    assert_eq!(damaged, [Range { start: 32, end: 48 }]);
                } else {
                    assert_eq!((damaged.len(), &buf[..]), (0, &written[indexes(&range, 0)]));
                }
            }
        }
    }
}
