//! [`ChecksumLog`]: keeps the checksums of a segment across restarts, until it is sealed.
//!
//! An entry is written only after its data is durable, so a mismatch is never the effect of a crash. Appends are not
//! synced: data whose entry is lost or damaged merely has no checksum.
//!
//! File `sums/<blob>.log` is a sequence of entries, integers big-endian:
//!
//! ```text
//!  0  8  offset in the blob
//!  8  4  length; the range lies within one frame
//! 12  4  CRC-32C of the range
//! 16  4  CRC-32C of the blob id and the preceding 16 bytes
//! ```

use std::path::PathBuf;
use std::sync::Arc;

use nexus_kernel::ports::disk::{Disk, DiskFile};
use nexus_kernel::util::verified_read::{RangeChecksum, split_at_frames};
use nexus_kernel::{BlobId, Error, Result};

const ENTRY_BYTES: usize = 20;
/// Read size when loading a log.
const READ_BYTES: u64 = 4096 * ENTRY_BYTES as u64;

/// The checksum log of one segment. Its file is created with the first entry.
pub(crate) struct ChecksumLog {
    pub blob: BlobId,
    pub path: PathBuf,
}

impl ChecksumLog {
    /// Passes the valid entries to `visit`.
    pub(super) fn read(&self, disk: &dyn Disk, mut visit: impl FnMut(RangeChecksum)) -> Result<()> {
        let file = match disk.open(&self.path) {
            Err(Error::NotFound) => return Ok(()),
            other => other?,
        };
        for range in split_at_frames(0..file.len()?, READ_BYTES) {
            let bytes = file.read_new((range.end - range.start) as usize, range.start)?;
            for entry in bytes.as_chunks::<ENTRY_BYTES>().0 {
                if let Some(checksum) = self.decode(entry) {
                    visit(checksum);
                }
            }
        }
        Ok(())
    }

    /// Appends entries, overwriting a torn last one.
    pub(super) fn append(&self, disk: &dyn Disk, checksums: &[RangeChecksum]) -> Result<()> {
        let file = self.open(disk)?;
        let len = file.len()?;
        file.write_at(&self.encode(checksums), len - len % ENTRY_BYTES as u64)
    }

    /// Replaces all entries. This is durable, so that an entry that was left out never returns.
    pub(super) fn replace(&self, disk: &dyn Disk, checksums: &[RangeChecksum]) -> Result<()> {
        let file = self.open(disk)?;
        let bytes = self.encode(checksums);
        file.write_at(&bytes, 0)?;
        file.set_len(bytes.len() as u64)?;
        file.sync_data()
    }

    fn open(&self, disk: &dyn Disk) -> Result<Arc<dyn DiskFile>> {
        match disk.open(&self.path) {
            Err(Error::NotFound) => disk.create(&self.path),
            other => other,
        }
    }

    fn encode(&self, checksums: &[RangeChecksum]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(checksums.len() * ENTRY_BYTES);
        for checksum in checksums {
            let start = bytes.len();
            bytes.extend(checksum.offset.to_be_bytes());
            bytes.extend(checksum.len.to_be_bytes());
            bytes.extend(checksum.crc.to_be_bytes());
            let crc = self.entry_crc(bytes.get(start..).unwrap_or_default());
            bytes.extend(crc.to_be_bytes());
        }
        bytes
    }

    fn decode(&self, entry: &[u8; ENTRY_BYTES]) -> Option<RangeChecksum> {
        let (fields, entry_crc) = entry.split_last_chunk::<4>()?;
        if u32::from_be_bytes(*entry_crc) != self.entry_crc(fields) {
            return None;
        }
        let (offset, rest) = fields.split_first_chunk::<8>()?;
        let (len, rest) = rest.split_first_chunk::<4>()?;
        let (crc, _) = rest.split_first_chunk::<4>()?;
        Some(RangeChecksum {
            offset: u64::from_be_bytes(*offset),
            len: u32::from_be_bytes(*len),
            crc: u32::from_be_bytes(*crc),
        })
    }

    fn entry_crc(&self, fields: &[u8]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&self.blob.0.to_be_bytes()), fields)
    }
}

#[cfg(test)]
mod tests {
    use nexus_drivers::disk::SimDisk;

    use super::*;

    #[test]
    fn the_format_is_fixed_and_a_damaged_entry_is_skipped() {
        let disk = SimDisk::new();
        let log = ChecksumLog { blob: BlobId(7), path: "/log".into() };
        let entries = [0, 1, 2].map(|n| RangeChecksum { offset: 256 * n, len: 9, crc: 0x0102_0304 });
        log.append(&disk, &entries[..2]).unwrap();
        log.append(&disk, &entries[2..]).unwrap();
        let fields = [0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 9, 1, 2, 3, 4];
        let crc = crc32c::crc32c(&[&7u64.to_be_bytes()[..], &fields].concat());
        let stored = disk.open(&log.path).unwrap().read_new(20, 20).unwrap();
        assert_eq!(stored, [&fields[..], &crc.to_be_bytes()].concat());

        disk.damage(&log.path, 25, 1).unwrap();
        let mut found = Vec::new();
        log.read(&disk, |entry| found.push(entry)).unwrap();
        assert_eq!(found, [entries[0], entries[2]]);
    }
}
