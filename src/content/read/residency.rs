//! Residency: reports how much of a file is on this disk, and warms or evicts it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use nexus_kernel::util::fetch_plan::fetch_all;
use nexus_kernel::{BlobId, Error, Ino, Result, Zone, block_on};

use super::BlobReader;
use crate::context::Context;
use crate::integrity::defects::{Defect, WHOLE_BLOB};
use crate::metadata::{BlobExtent, file_extents};
use crate::segment::table::SegmentTable;
use crate::store_table::StoreTable;

/// Extents listed per metadata scan.
const PAGE: usize = 1 << 10;

/// Where the data of a set of files is, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Residency {
    /// All data, excluding holes.
    pub bytes: u64,
    /// Data that is both on this disk and in its store.
    pub cached: u64,
    /// Data that is only on this disk, pending upload to a remote store.
    pub only_here: u64,
    /// Data written by other members of a zone. The part that this node has copies of also counts as `cached`.
    pub of_others: u64,
}

/// This node's copies of data written by other members of a zone.
pub trait OthersContent {
    /// Returns how many bytes of the range this node has.
    fn has(&mut self, blob: BlobId, range: Range<u64>) -> Result<u64>;

    /// Fetches and stores the missing parts of these ranges.
    fn keep(&self, ranges: Vec<(BlobId, Range<u64>)>) -> Result<()>;
}

/// A position in a list of files, at which to resume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cursor {
    /// Index in the list.
    pub file: usize,
    /// Offset in the file.
    pub offset: u64,
}

/// Inspects and controls the local copies of file data.
pub(crate) struct ResidencyManager {
    ctx: Arc<Context>,
    stores: Arc<StoreTable>,
    segments: Arc<SegmentTable>,
    reader: Arc<BlobReader>,
}

impl ResidencyManager {
    pub(crate) fn new(
        ctx: Arc<Context>,
        stores: Arc<StoreTable>,
        segments: Arc<SegmentTable>,
        reader: Arc<BlobReader>,
    ) -> ResidencyManager {
        ResidencyManager { ctx, stores, segments, reader }
    }

    fn is_foreign(&self, blob: BlobId) -> bool {
        !crate::zones::is_own(self.ctx.config.writer, blob)
    }

    /// See [`crate::SegmentStore::residency`].
    pub(crate) fn residency(&self, zone: &dyn Zone, others: &mut dyn OthersContent, inos: &[Ino]) -> Result<Residency> {
        let mut found = Residency::default();
        for ino in inos {
            for extent in extents_from(zone, *ino, 0) {
                let (blob, extent) = extent?;
                found.bytes += extent.len;
                let range = extent.blob_offset..extent.blob_offset + extent.len;
                if self.is_foreign(blob) {
                    found.of_others += extent.len;
                    found.cached += others.has(blob, range)?;
                    continue;
                }
                let store = self.stores.of(blob)?;
                if store.is_local() {
                    found.cached += extent.len;
                } else if self.segments.contains(blob) {
                    found.only_here += extent.len;
                } else {
                    found.cached += store.objects.cached(blob, range);
                }
            }
        }
        Ok(found)
    }

    /// See [`crate::SegmentStore::warm`].
    pub(crate) fn warm(
        &self,
        zone: &dyn Zone,
        others: &dyn OthersContent,
        inos: &[Ino],
        from: Cursor,
        budget: u64,
    ) -> Result<(u64, Option<Cursor>)> {
        let mut done = 0;
        let mut next = None;
        let mut own = Vec::new();
        let mut theirs = Vec::new();
        'files: for (file, ino) in inos.iter().enumerate().skip(from.file) {
            let start = if file == from.file { from.offset } else { 0 };
            for extent in extents_from(zone, *ino, start) {
                let (blob, extent) = extent?;
                if done >= budget {
                    next = Some(Cursor { file, offset: extent.offset });
                    break 'files;
                }
                done += extent.len;
                let range = extent.blob_offset..extent.blob_offset + extent.len;
                if self.is_foreign(blob) {
                    theirs.push((blob, range));
                    continue;
                }
                let store = self.stores.of(blob)?;
                // In a full cache, fetching the missing parts would otherwise evict the parts that are there.
                store.objects.touch(blob);
                if !store.is_local() && !self.reader.is_cached(blob, range.clone()) {
                    own.push((blob, range));
                }
            }
        }
        fetch_all(own, &|blob, range| self.warm_range(blob, range))?;
        others.keep(theirs).map(|()| (done, next))
    }

    fn warm_range(&self, blob: BlobId, range: Range<u64>) -> Result<()> {
        // This tells the cache the blob's length, for which each thread would otherwise ask the store.
        self.reader.prefetch(blob, 0..0);
        match block_on(self.stores.of(blob)?.objects.get_low_priority(blob, range)) {
            // Relocated since it was listed.
            Ok(_) | Err(Error::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// See [`crate::SegmentStore::evict`].
    pub(crate) fn evict(&self, blobs: impl Iterator<Item = BlobId>) -> Result<u64> {
        let mut bytes = 0;
        for blob in blobs {
            // The cache may have the only good copy.
            let is_missing = self.segments.defects.affects(blob, &[Defect::Missing], &WHOLE_BLOB);
            if !self.is_foreign(blob) && !self.segments.contains(blob) && !is_missing {
                bytes += self.stores.of(blob)?.objects.evict(blob);
            }
        }
        Ok(bytes)
    }
}

/// See [`crate::SegmentStore::blobs_of`].
pub(crate) fn blobs_of(zone: &dyn Zone, inos: &[Ino]) -> Result<BTreeSet<BlobId>> {
    inos.iter().flat_map(|ino| extents_from(zone, *ino, 0)).map(|extent| Ok(extent?.0)).collect()
}

/// Iterates over the extents of a file that start at or after `from`, stopping at the first error.
fn extents_from(zone: &dyn Zone, ino: Ino, from: u64) -> impl Iterator<Item = Result<(BlobId, BlobExtent)>> {
    let mut next = Some(from);
    let page = move || match file_extents(zone, (ino, next.take()?), |_| true, PAGE) {
        Ok((page, is_all)) => {
            next = page.last().filter(|_| !is_all).map(|(_, last)| last.offset + last.len);
            Some(page.into_iter().map(Ok).collect())
        }
        Err(error) => Some(vec![Err(error)]),
    };
    std::iter::from_fn(page).flatten()
}
