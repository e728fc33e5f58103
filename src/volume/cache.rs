//! What an open volume keeps on this disk of content that is elsewhere.

use std::collections::hash_map::{Entry, HashMap};
use std::ops::Range;
use std::sync::Arc;

use nexus_content::OthersContent;
use nexus_kernel::{BlobId, Ino, NodeId, Zone, ZoneIndex};
use nexus_zone::mirror::Ranges;
use nexus_zone::node::SharedContent;

use crate::boot::{Flushed, Volume};
use crate::error::Result;

pub use nexus_content::{Cursor, Residency};

/// Bytes that one step of a warm-up looks at, about.
const WARM_BYTES: u64 = 32 << 20;

/// This node's copies for one zone.
struct Copies<'a> {
    content: &'a SharedContent,
    zone: ZoneIndex,
    /// Thousands of small files share a blob.
    known: HashMap<BlobId, Ranges>,
}

impl OthersContent for Copies<'_> {
    fn has(&mut self, blob: BlobId, range: Range<u64>) -> nexus_kernel::Result<u64> {
        let here = match self.known.entry(blob) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(self.content.copied(self.zone, blob)?),
        };
        let missing: u64 = here.missing(range.start, range.end).iter().map(|(start, end)| end - start).sum();
        Ok(range.end - range.start - missing)
    }

    fn keep(&self, ranges: Vec<(BlobId, Range<u64>)>) -> nexus_kernel::Result<()> {
        self.content.copy(self.zone, ranges)
    }
}

impl Volume {
    /// The zone of files that are all in one.
    fn zone_with(&self, nodes: &[NodeId]) -> Result<(Arc<dyn Zone>, Copies<'_>)> {
        let index = nodes.first().map_or(ZoneIndex(0), |node| node.zone());
        let zone = self.fs.router().zone(index).map_err(|error| self.failed("look for a zone of", error))?;
        Ok((zone, Copies { content: &self.shared, zone: index, known: HashMap::new() }))
    }

    /// Where the bytes of files are.
    pub fn residency(&self, nodes: &[NodeId]) -> Result<Residency> {
        let (zone, mut copies) = self.zone_with(nodes)?;
        self.content
            .residency(&*zone, &mut copies, &inos(nodes))
            .map_err(|error| self.failed("look for content of", error))
    }

    /// Counts what of the files is meant for a store elsewhere and is only here; with `send`, has
    /// a part of it sent before. To be called until nothing is left of what there was at first:
    /// with no `mark`, then with the one of the first answer.
    pub fn flush_files(&self, nodes: &[NodeId], mark: Option<u64>, send: bool) -> Result<Flushed> {
        let newest = mark.unwrap_or_else(|| self.content.newest_segment());
        let left = self.content.flush_files(&*self.zone_with(nodes)?.0, &inos(nodes), newest, send);
        let left_bytes = left.map_err(|error| self.failed("flush content of", error))?;
        if send && left_bytes == 0 {
            // Only now: what has left meanwhile need not be brought to this disk first.
            self.sync()?;
        }
        Ok(Flushed { left_bytes, mark: newest })
    }

    /// Fetches a part of what of the files is not here; answers how many bytes were looked at,
    /// and where to go on.
    pub fn warm(&self, nodes: &[NodeId], from: Cursor) -> Result<(u64, Option<Cursor>)> {
        let (zone, copies) = self.zone_with(nodes)?;
        let warmed = self.content.warm(&*zone, &copies, &inos(nodes), from, WARM_BYTES);
        warmed.map_err(|error| self.failed("fetch content of", error))
    }

    /// Throws out what is kept here of what the files' blobs have elsewhere; answers the bytes.
    pub fn evict(&self, nodes: &[NodeId]) -> Result<u64> {
        self.content
            .evict(&*self.zone_with(nodes)?.0, &inos(nodes))
            .map_err(|error| self.failed("evict content of", error))
    }

    /// Most bytes that are kept here, of all stores together; `None` if none is elsewhere.
    pub fn cache_limit(&self) -> Option<u64> {
        let added = self.stores.lock().stores().iter().map(|store| store.id).collect::<Vec<_>>();
        let limits = std::iter::once(nexus_kernel::StoreId(0)).chain(added);
        limits.filter_map(|id| self.content.cache_limit(id)).reduce(u64::saturating_add)
    }
}

fn inos(nodes: &[NodeId]) -> Vec<Ino> {
    nodes.iter().map(|node| node.ino()).collect()
}
