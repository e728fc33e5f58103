//! [`CopyReader`]: reads the blobs of other members from their copies in the store, as far as those are intact.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::{ContentSync, Staged, WriteHint};
use nexus_kernel::ports::disk::DiskSpace;
use nexus_kernel::{BlobId, ContentStore, Error, Ino, Result};
use nexus_zone::cluster::replication::Ranges;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::copy_format::{Quality, StoredPiece, blob_in, examine};
use crate::volume::backup::repository::BackupRepository;

/// The intact copies in a store.
pub(super) struct CopyReader {
    repository: BackupRepository,
    /// The disjoint parts of the blobs, by blob and start.
    parts: BTreeMap<(BlobId, u64), Part>,
    /// The hash of each object as it was verified.
    hashes: BTreeMap<u64, u64>,
    /// The ranges of each blob that doubtful copies have, where they consist of long runs of zeros or only of zeros.
    doubtful_zeros: BTreeMap<BlobId, Ranges>,
    /// The number and the bytes of the object that was read last.
    last: Mutex<(u64, Vec<u8>)>,
}

/// Where a range of a blob is.
struct Part {
    end: u64,
    object: u64,
    position: usize,
}

/// A shorter run of zeros among other bytes is not recorded.
const MIN_ZERO_RUN_BYTES: usize = 16;

impl CopyReader {
    /// Reads and verifies these objects. Fails only if the store does.
    pub(super) fn open(repository: &BackupRepository, numbers: &BTreeSet<u64>) -> Result<CopyReader> {
        let mut reader = CopyReader {
            repository: repository.clone(),
            parts: BTreeMap::new(),
            hashes: BTreeMap::new(),
            doubtful_zeros: BTreeMap::new(),
            last: Mutex::default(),
        };
        let mut covered = BTreeMap::<BlobId, Ranges>::new();
        // Newest first, since a later object replaces a doubtful one.
        for number in numbers.iter().rev() {
            let object = repository.salvage(*number)?.bytes;
            let Some(contents) = examine(&object) else { continue };
            reader.hashes.insert(*number, xxh3_64(&object));
            let covered = covered.entry(contents.blob).or_default();
            for StoredPiece { range, position } in contents.pieces {
                let Some(position) = position else { continue };
                for (start, end) in covered.missing(range.start, range.end) {
                    let position = position + (start - range.start) as usize;
                    reader.parts.insert((contents.blob, start), Part { end, object: *number, position });
                    if contents.quality == Quality::Doubtful {
                        let bytes = object.get(position..position + (end - start) as usize).unwrap_or_default();
                        note_zeros(reader.doubtful_zeros.entry(contents.blob).or_default(), start, bytes);
                    }
                }
                covered.add(range.start, range.end);
            }
        }
        Ok(reader)
    }

    /// The parts that overlap a range of a blob, each with its start, in order.
    fn parts_in(&self, blob: BlobId, range: &Range<u64>) -> impl Iterator<Item = (u64, &Part)> {
        let before = self.parts.range((blob, 0)..=(blob, range.start)).next_back();
        let first = before.map_or(range.start, |((_, start), _)| *start);
        let parts = self.parts.range((blob, first)..(blob, range.end));
        parts.filter(|(_, part)| part.end > range.start).map(|((_, start), part)| (*start, part))
    }

    /// The start and end of each part of a range that has no intact copy.
    pub(super) fn missing(&self, blob: BlobId, range: &Range<u64>) -> Vec<(u64, u64)> {
        let mut found = Ranges::default();
        for (start, part) in self.parts_in(blob, range) {
            found.add(start, part.end);
        }
        found.missing(range.start, range.end)
    }

    /// Returns whether a range is all zeros in a doubtful copy, which may stand for content that was never sent.
    pub(super) fn is_doubtful(&self, blob: BlobId, range: &Range<u64>) -> bool {
        self.doubtful_zeros.get(&blob).is_some_and(|zeros| zeros.missing(range.start, range.end).is_empty())
    }

    fn load(&self, number: u64) -> Result<Vec<u8>> {
        let object = self.repository.salvage(number)?.bytes;
        // The pieces were verified in `open`, which holds only for the same bytes.
        if self.hashes.get(&number) == Some(&xxh3_64(&object)) {
            Ok(object)
        } else {
            Err(Error::Unavailable("a copy of another member's content has changed meanwhile: try again".to_owned()))
        }
    }
}

/// Reads copies as [`CopyReader`] does, but downloads only those of the blobs that are asked for.
pub(in crate::volume) struct LazyCopyReader {
    repository: BackupRepository,
    /// The objects of each blob, once their headers have been read.
    numbers: Option<BTreeMap<BlobId, BTreeSet<u64>>>,
    readers: BTreeMap<BlobId, CopyReader>,
    /// The blobs whose readers hold an object in memory, the latest last.
    recent: Vec<BlobId>,
}

impl LazyCopyReader {
    /// Enough for most headers.
    const START_BYTES: u64 = 64 << 10;
    const CACHED_OBJECTS: usize = 4;

    pub(crate) fn new(repository: BackupRepository) -> LazyCopyReader {
        LazyCopyReader { repository, numbers: None, readers: BTreeMap::new(), recent: Vec::new() }
    }

    pub(crate) fn read(&mut self, blob: BlobId, offset: u64, out: &mut [u8]) -> Result<()> {
        if self.numbers.is_none() {
            self.numbers = Some(self.read_headers()?);
        }
        if !self.readers.contains_key(&blob) {
            let numbers = self.numbers.as_ref().and_then(|all| all.get(&blob)).ok_or(Error::NotFound)?;
            self.readers.insert(blob, CopyReader::open(&self.repository, numbers)?);
        }
        self.recent.retain(|other| *other != blob);
        self.recent.push(blob);
        if self.recent.len() > Self::CACHED_OBJECTS
            && let Some(oldest) = self.readers.get(&self.recent.remove(0))
        {
            *oldest.last.lock() = Default::default();
        }
        self.readers.get(&blob).ok_or(Error::NotFound)?.read(blob, offset, out)
    }

    fn read_headers(&self) -> Result<BTreeMap<BlobId, BTreeSet<u64>>> {
        let repository = &self.repository;
        let mut numbers = BTreeMap::<BlobId, BTreeSet<u64>>::new();
        for number in repository.copies()? {
            let start = repository.size(number).and_then(|len| repository.get(number, 0..len.min(Self::START_BYTES)));
            let blob = match start.ok().and_then(|start| blob_in(&start)) {
                None => examine(&repository.salvage(number)?.bytes).map(|contents| contents.blob),
                known => known,
            };
            if let Some(blob) = blob {
                numbers.entry(blob).or_default().insert(number);
            }
        }
        Ok(numbers)
    }
}

/// Adds the runs of zeros in `bytes`, which are at `offset` in their blob.
fn note_zeros(zeros: &mut Ranges, mut offset: u64, bytes: &[u8]) {
    for run in bytes.split(|byte| *byte != 0) {
        if run.len() >= MIN_ZERO_RUN_BYTES.min(bytes.len()) {
            zeros.add(offset, offset + run.len() as u64);
        }
        offset += run.len() as u64 + 1;
    }
}

impl ContentSync for CopyReader {
    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn verify(&self, _: &BlobSlice) -> Result<bool> {
        Err(Error::NotSupported)
    }
}

impl ContentStore for CopyReader {
    fn write(&self, _: WriteHint, _: &[u8]) -> Result<Staged> {
        Err(Error::ReadOnly)
    }

    fn closed(&self, _: Ino) {}

    fn note_fragmented(&self, _: Ino, _: Range<u64>) {}

    fn check_space(&self, _: u64) -> Result<()> {
        Err(Error::ReadOnly)
    }

    fn space(&self) -> Result<DiskSpace> {
        Err(Error::NotSupported)
    }

    fn read(&self, blob: BlobId, offset: u64, out: &mut [u8]) -> Result<()> {
        let lacking = || Error::Corrupt("the store lacks a copy of another member's content".to_owned());
        let wanted = offset..offset + out.len() as u64;
        let mut last = self.last.lock();
        let mut at = offset;
        for (start, part) in self.parts_in(blob, &wanted) {
            // A part that starts after `at` leaves a gap, for which there is no copy.
            let position = part.position + at.checked_sub(start).ok_or_else(lacking)? as usize;
            if last.0 != part.object {
                *last = (part.object, self.load(part.object)?);
            }
            let end = part.end.min(wanted.end);
            let source = last.1.get(position..position + (end - at) as usize).ok_or_else(lacking)?;
            out.get_mut((at - offset) as usize..(end - offset) as usize).ok_or_else(lacking)?.copy_from_slice(source);
            at = end;
        }
        if at == wanted.end { Ok(()) } else { Err(lacking()) }
    }
}
