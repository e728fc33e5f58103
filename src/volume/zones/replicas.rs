//! [`Replicas`]: this node's copies of other members' content, as the cache manager sees them.

use std::collections::hash_map::{Entry, HashMap};
use std::ops::Range;

use nexus_content::OthersContent;
use nexus_kernel::{BlobId, Result, ZoneIndex};
use nexus_zone::cluster::replication::Ranges;
use nexus_zone::cluster::replication::SharedContent;

/// The copies that belong to one zone.
pub(super) struct Replicas<'a> {
    content: &'a SharedContent,
    zone: ZoneIndex,
    /// The local ranges of each blob, cached because thousands of small files share a blob.
    ranges: HashMap<BlobId, Ranges>,
}

impl<'a> Replicas<'a> {
    pub fn new(content: &'a SharedContent, zone: ZoneIndex) -> Self {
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
