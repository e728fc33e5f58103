//! [`BlobCounter`]: allocates blob ids. An id is never reused, even after every trace of its blob is gone.
//!
//! File `segments/counter`, 32 bytes, integers big-endian: magic `NXSCOUNT`, version `u32` (1), writer `u32`, limit
//! `u64`, zero `u32`, CRC-32C of the preceding bytes. On open, all numbers below the limit count as used. The file is
//! replaced by rename.

use std::sync::Arc;

use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{BlobId, Error, Result, StoreId};

use crate::layout::{Layout, replace_file};

const MAGIC: &[u8; 8] = b"NXSCOUNT";
const VERSION: u32 = 1;
const BYTES: usize = 32;
/// Numbers reserved per write of the file. A restart skips the unused ones; a volume that is mounted once a minute
/// still has enough for thirty years.
const STEP: u64 = 1 << 8;

/// The blob id allocator of one writer.
pub(crate) struct BlobCounter {
    disk: Arc<dyn Disk>,
    layout: Layout,
    writer: u32,
    next: u64,
    limit: u64,
}

impl BlobCounter {
    /// Reads the counter file. If there is none, counting starts at 1.
    pub(super) fn open(disk: Arc<dyn Disk>, layout: Layout, writer: u32) -> Result<BlobCounter> {
        let path = layout.counter();
        let stored = match disk.open(&path) {
            Ok(file) => {
                let mut bytes = [0; BYTES];
                let parsed = match file.len()? {
                    32 => {
                        file.read_at(&mut bytes, 0)?;
                        decode(&bytes)
                    }
                    len => Err(Flaw(format!("{len} bytes long"))),
                };
                parsed.map_err(|Flaw(what)| {
                    let path = path.display();
                    Error::Corrupt(format!(
                        "{path} is damaged ({what}); remove it, and it will be rebuilt from the existing blobs"
                    ))
                })?
            }
            Err(Error::NotFound) => (writer, 1),
            Err(error) => return Err(error),
        };
        let next = if stored.0 == writer { stored.1.max(1) } else { 1 };
        Ok(BlobCounter { disk, layout, writer, next, limit: 0 })
    }

    /// Advances the counter past an existing blob.
    pub(crate) fn observe(&mut self, id: BlobId) {
        let (writer, counter) = id.origin();
        if writer == self.writer {
            self.next = self.next.max(counter + 1);
        }
    }

    /// Advances the counter well past a blob found in a remote store. If another copy of the data directory uploaded
    /// it, the following ids may be in flight.
    pub(crate) fn observe_remote(&mut self, id: BlobId) {
        let (writer, counter) = id.origin();
        if writer == self.writer {
            self.next = self.next.max(counter + STEP);
        }
    }

    /// Durably skips the numbers below `first`.
    pub(crate) fn skip_to(&mut self, first: u64) -> Result<()> {
        self.next = self.next.max(first);
        self.store(self.limit.max(self.next))
    }

    /// The next number to be allocated.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// Allocates a new id for a blob of `store`.
    pub(super) fn allocate(&mut self, store: StoreId) -> Result<BlobId> {
        if self.next >= self.limit {
            let limit = self.next + STEP;
            if limit >= 1 << BlobId::COUNTER_BITS {
                return Err(Error::Unavailable("this writer has run out of blob ids".into()));
            }
            self.store(limit)?;
            self.limit = limit;
        }
        let id = BlobId::in_store(self.writer, store, self.next);
        self.next += 1;
        Ok(id)
    }

    /// Writes the counter file of a new content store, so that its blobs are numbered from `first` on.
    pub(crate) fn begin(disk: Arc<dyn Disk>, layout: Layout, writer: u32, first: u64) -> Result<()> {
        disk.create_dir_all(&layout.segments)?;
        BlobCounter { disk, layout, writer, next: first, limit: first }.store(first)
    }

    fn store(&self, limit: u64) -> Result<()> {
        replace_file(&*self.disk, &self.layout.counter(), &encode(self.writer, limit))
    }
}

fn encode(writer: u32, limit: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(BYTES);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&VERSION.to_be_bytes());
    out.extend_from_slice(&writer.to_be_bytes());
    out.extend_from_slice(&limit.to_be_bytes());
    out.extend_from_slice(&[0; 4]);
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_be_bytes());
    out
}

/// What is wrong with the file.
#[derive(PartialEq, Eq, Debug)]
struct Flaw(String);

fn decode(bytes: &[u8; BYTES]) -> std::result::Result<(u32, u64), Flaw> {
    let [m0, m1, m2, m3, m4, m5, m6, m7, v0, v1, v2, v3, w0, w1, w2, w3, l @ .., _, _, _, _, c0, c1, c2, c3] = *bytes;
    if [m0, m1, m2, m3, m4, m5, m6, m7] != *MAGIC {
        return Err(Flaw("bad magic number".into()));
    }
    let version = u32::from_be_bytes([v0, v1, v2, v3]);
    if version != VERSION {
        return Err(Flaw(format!("unknown version {version}")));
    }
    let (body, _) = bytes.split_at(BYTES - 4);
    if crc32c::crc32c(body) != u32::from_be_bytes([c0, c1, c2, c3]) {
        return Err(Flaw("checksum mismatch".into()));
    }
    Ok((u32::from_be_bytes([w0, w1, w2, w3]), u64::from_be_bytes(l)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use std::path::Path;

    use nexus_drivers::disk::SimDisk;

    use super::*;

    #[test]
    fn ids_last_for_decades_of_restarts() {
        const MINUTES: u64 = 30 * 365 * 24 * 60;
        let (disk, layout) = (Arc::new(SimDisk::new()), Layout::new(Path::new("/d")));
        disk.create_dir_all(&layout.segments).unwrap();
        let start = || BlobCounter::open(disk.clone(), layout.clone(), 7).unwrap().allocate(StoreId(0)).unwrap();
        let (first, second) = (start().origin().1, start().origin().1);
        assert!(second > first, "{second} after {first}");
        assert!((second - first) * MINUTES < 1 << BlobId::COUNTER_BITS, "{} for one start", second - first);
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let good = encode(0x123456, 0x0123_4567_89ab);
        assert_eq!(decode(good.as_slice().try_into().unwrap()), Ok((0x123456, 0x0123_4567_89ab)));
        for bit in 0..good.len() * 8 {
            let mut bad: [u8; BYTES] = good.as_slice().try_into().unwrap();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bad).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn format_version_1_is_fixed() {
        let mut expected = b"NXSCOUNT".to_vec();
        expected.extend_from_slice(&[0, 0, 0, 1, 0, 0, 0, 7, 0, 0, 0, 0, 0, 1, 0, 1, 0, 0, 0, 0]);
        let crc = crc32c::crc32c(&expected);
        expected.extend_from_slice(&crc.to_be_bytes());
        assert_eq!(encode(7, 0x10001), expected);
    }

    proptest! {
        #![proptest_config(crate::tests::random::proptest_config())]

        #[test]
        fn counter_files_round_trip(writer in any::<u32>(), limit in any::<u64>()) {
            let bytes = encode(writer, limit);
            prop_assert_eq!(decode(bytes.as_slice().try_into().unwrap()), Ok((writer, limit)));
        }
    }
}
