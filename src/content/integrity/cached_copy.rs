//! Repairs an object in a remote store from this node's cache.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::ports::object_store::BlobSource;
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::util::verified_read::{RangeChecksum, crc32c, indexes, overlap};
use nexus_kernel::{BlobId, Error, ObjectStore, Result, block_on};

use super::{Integrity, WHOLE_BLOB};

/// What the cache has of a blob.
struct CachedCopy {
    objects: Arc<dyn ObjectStore>,
    id: BlobId,
    len: u64,
    checksums: Vec<RangeChecksum>,
    /// How far an upload has read.
    offset: u64,
}

impl CachedCopy {
    fn overlapping(&self, range: &Range<u64>) -> Vec<RangeChecksum> {
        self.checksums.iter().filter(|checksum| overlap(&checksum.range(), range).is_some()).copied().collect()
    }

    fn has(&self, range: Range<u64>) -> bool {
        self.objects.cached(self.id, range.clone()) >= range.end - range.start
    }

    /// Returns a frame if it matches its checksum. An unused part of a segment is a hole in the cache, and so is zeros.
    fn frame(&self, checksum: &RangeChecksum) -> Option<Bytes> {
        let bytes = if self.has(checksum.range()) {
            block_on(self.objects.get(self.id, checksum.range())).ok()?
        } else {
            Bytes::from(vec![0; checksum.len as usize])
        };
        (crc32c(&bytes) == checksum.crc).then_some(bytes)
    }

    fn is_whole(&self) -> bool {
        self.checksums.iter().all(|checksum| self.frame(checksum).is_some())
    }
}

impl BlobSource for CachedCopy {
    fn len(&self) -> u64 {
        self.len
    }

    fn next(&mut self, max: usize) -> Result<Bytes> {
        let wanted = self.offset..self.len.min(self.offset.saturating_add(max as u64));
        let mut bytes = Vec::with_capacity((wanted.end - wanted.start) as usize);
        for checksum in self.overlapping(&wanted) {
            let Some(part) = overlap(&checksum.range(), &wanted) else { continue };
            let frame = self.frame(&checksum).ok_or_else(|| Error::Io("the cached copy is gone".into()))?;
            bytes.extend_from_slice(frame.get(indexes(&part, checksum.offset)).ok_or(Error::Invalid)?);
        }
        self.offset = wanted.end;
        Ok(bytes.into())
    }

    fn is_content(&self) -> bool {
        true
    }
}

impl Integrity {
    fn cached_copy(&self, blob: BlobId) -> Result<Option<CachedCopy>> {
        if !self.is_remote(blob) {
            return Ok(None);
        }
        let objects = self.store.stores.of(blob)?.objects.clone();
        let sums = self.store.checksums.get(blob)?;
        Ok((objects.cached(blob, 0..sums.len) > 0).then(|| CachedCopy {
            objects,
            id: blob,
            len: sums.len,
            checksums: sums.overlapping(&WHOLE_BLOB),
            offset: 0,
        }))
    }

    /// Uploads a missing object again if the cache has all of it, and returns whether it did. The object keeps its id, so
    /// the backups that refer to it are whole again too.
    pub fn upload_from_cache(&self, blob: BlobId) -> Result<bool> {
        if self.missing_ranges(blob).is_empty() || self.needed_len(blob)?.is_none() {
            return Ok(false);
        }
        self.put_cached_copy(blob)
    }

    /// The same for an object that the caller has found missing, and that only backups may need.
    pub fn put_cached_copy(&self, blob: BlobId) -> Result<bool> {
        let Some(mut copy) = self.cached_copy(blob)?.filter(CachedCopy::is_whole) else { return Ok(false) };
        // An object that arrived after its deletion would never be collected.
        let _no_collection = self.store.gc_lock.lock();
        if self.store.reader.is_gone(blob) {
            return Ok(false);
        }
        let objects = copy.objects.clone();
        let is_uploaded = match block_on(objects.put(blob, &mut copy)) {
            // It is truncated, or has returned.
            Err(Error::Exists) => false,
            stored => stored.map(|()| true)?,
        };
        self.recheck(blob)?;
        Ok(is_uploaded)
    }

    /// The parts of `ranges` that the cache has intact.
    pub fn intact_in_cache(&self, blob: BlobId, ranges: &Ranges) -> Result<Ranges> {
        let mut intact = Ranges::default();
        let Some(copy) = self.cached_copy(blob)? else { return Ok(intact) };
        for range in ranges.to_vec() {
            for checksum in copy.overlapping(&range) {
                if copy.has(checksum.range()) && copy.frame(&checksum).is_some() {
                    intact.insert(checksum.range());
                }
            }
        }
        Ok(intact)
    }
}
