//! [`Replicas`]: this node's copies of other members' content, as the cache manager sees them.

use std::collections::BTreeSet;
use std::collections::hash_map::{Entry, HashMap};
use std::ops::Range;

use nexus_content::OthersContent;
use nexus_kernel::util::fetch_plan::fetch_all;
use nexus_kernel::{BlobId, Error, Result, ZoneIndex, block_on};
use nexus_zone::cluster::replication::{Ranges, SharedContent};
use nexus_zone::cluster::store::ObjectAccess;

use super::store::Registry;

/// The copies that belong to one zone.
pub(super) struct Replicas<'a> {
    content: &'a SharedContent,
    zone: ZoneIndex,
    /// The local ranges of each blob, cached because thousands of small files share a blob.
    ranges: HashMap<BlobId, Ranges>,
}

impl<'a> Replicas<'a> {
    pub(crate) fn new(content: &'a SharedContent, zone: ZoneIndex) -> Self {
        Replicas { content, zone, ranges: HashMap::new() }
    }
}

impl OthersContent for Replicas<'_> {
    fn has(&mut self, blob: BlobId, range: Range<u64>) -> Result<u64> {
        let local = match self.ranges.entry(blob) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(self.content.copied(self.zone, blob)?),
        };
        let missing: u64 = local.missing(range.start, range.end).iter().map(|(start, end)| end - start).sum();
        Ok(range.end - range.start - missing)
    }

    fn keep(&self, ranges: Vec<(BlobId, Range<u64>)>) -> Result<()> {
        self.content.copy(self.zone, ranges)
    }
}

/// The replicas of a zone, and the cached objects of its store. Only pins make replicas of objects, which last.
pub(super) struct CachedContent<'a> {
    pub replicas: Replicas<'a>,
    pub stores: &'a Registry,
}

impl CachedContent<'_> {
    /// Evicts the objects among `blobs`, and the replicas that former pins have left of them. Returns the bytes freed.
    pub(super) fn evict(&self, blobs: &BTreeSet<BlobId>) -> Result<u64> {
        let mut bytes = 0;
        for object in blobs.iter().filter(|blob| blob.is_zone_object()) {
            bytes += self.stores.resources.cache()?.evict(*object);
            if let Some(replicas) = self.replicas.content.replica_store()
                && replicas.knows(*object)
            {
                bytes += replicas.ranges(self.replicas.zone, *object)?.bytes();
                replicas.remove(self.replicas.zone, *object)?;
            }
        }
        Ok(bytes)
    }
}

impl OthersContent for CachedContent<'_> {
    fn has(&mut self, blob: BlobId, range: Range<u64>) -> Result<u64> {
        let cached = if blob.is_zone_object() { self.stores.resources.cache()?.cached(blob, range.clone()) } else { 0 };
        Ok(cached.max(self.replicas.has(blob, range)?))
    }

    fn keep(&self, mut ranges: Vec<(BlobId, Range<u64>)>) -> Result<()> {
        let objects: Vec<_> = ranges.extract_if(.., |(blob, _)| blob.is_zone_object()).collect();
        // The reads below verify what this has cached, and report what it could not fetch.
        let _ = fetch_all(objects.clone(), &|object, range| {
            block_on(self.stores.resources.cache()?.get_low_priority(object, range)).map(drop)
        });
        for (object, range) in objects {
            match self.stores.read(object, range.start, &mut vec![0; (range.end - range.start) as usize]) {
                // It was compacted since it was listed.
                Ok(()) | Err(Error::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        self.replicas.keep(ranges)
    }
}
