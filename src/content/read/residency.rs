//! What of files is kept on this disk: counted, fetched and thrown out.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use nexus_kernel::{BlobId, ContentStore, Error, Ino, Result, Zone, block_on};

use crate::store::SegmentStore;
use crate::metadata::{BlobExtent, file_extents};

/// Bytes fetched with one request, at the most.
const PIECE: u64 = 2 << 20;
/// Extents looked at together.
const EXTENTS: usize = 1 << 16;
/// Extents that are listed at a time.
const PAGE: usize = 1 << 10;

/// Where bytes of files are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Residency {
    /// All of them, without holes.
    pub bytes: u64,
    /// On this disk, and in their store.
    pub cached: u64,
    /// Nowhere but on this disk, though their store is elsewhere.
    pub only_here: u64,
    /// Written by other members of a zone; among `cached` as far as this node has copies.
    pub of_others: u64,
}

/// This node's copies of what other members of a zone have written.
pub trait OthersContent {
    /// Bytes of a range that are here.
    fn has(&mut self, blob: BlobId, range: Range<u64>) -> Result<u64>;

    /// Fetches what is missing of these, and keeps it.
    fn keep(&self, ranges: Vec<(BlobId, Range<u64>)>) -> Result<()>;
}

/// Where to go on with a list of files: which file, and where in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cursor {
    /// Place in the list.
    pub file: usize,
    /// Offset in the file.
    pub offset: u64,
}

impl SegmentStore {
    fn is_of_others(&self, zone: &dyn Zone, blob: BlobId) -> bool {
        zone.is_replicated() && !crate::zones::is_own(self.config.writer, blob)
    }

    /// Where the bytes of files are.
    pub fn residency(&self, zone: &dyn Zone, others: &mut dyn OthersContent, inos: &[Ino]) -> Result<Residency> {
        let mut found = Residency::default();
        for ino in inos {
            for extent in extents_from(zone, *ino, 0) {
                let (blob, extent) = extent?;
                found.bytes += extent.len;
                let range = extent.blob_offset..extent.blob_offset + extent.len;
                if self.is_of_others(zone, blob) {
                    found.of_others += extent.len;
                    found.cached += others.has(blob, range)?;
                    continue;
                }
                let store = self.mounts.of(blob)?;
                if store.is_here() {
                    found.cached += extent.len;
                } else if self.segments.read().contains_key(&blob) {
                    found.only_here += extent.len;
                } else {
                    found.cached += store.objects.cached(blob, range);
                }
            }
        }
        Ok(found)
    }

    /// Bytes of the files that are only here though their store is elsewhere, of those in segments
    /// up to number `mark`; with `send`, after one such segment was sent.
    pub fn flush_files(&self, zone: &dyn Zone, inos: &[Ino], mark: u64, send: bool) -> Result<u64> {
        let mut only_here: BTreeMap<BlobId, u64> = BTreeMap::new();
        for ino in inos {
            // If these are not all, the rest is counted once they are sent.
            let meant = |blob: BlobId| blob.origin().1 <= mark && self.is_only_here(blob);
            let (extents, _) = file_extents(zone, (*ino, 0), meant, EXTENTS)?;
            for (blob, extent) in extents {
                *only_here.entry(blob).or_default() += extent.len;
            }
        }
        if send && let Some((blob, _)) = only_here.pop_first() {
            self.upload(&[blob])?;
        }
        Ok(only_here.values().sum())
    }

    /// Fetches what of the files is not on this disk, from `from` on, about `budget` bytes of
    /// it; answers how many bytes were looked at, and where to go on if that is not all.
    pub fn warm(
        &self,
        zone: &dyn Zone,
        others: &dyn OthersContent,
        inos: &[Ino],
        from: Cursor,
        budget: u64,
    ) -> Result<(u64, Option<Cursor>)> {
        let (mut done, mut theirs) = (0, Vec::new());
        for (file, ino) in inos.iter().enumerate().skip(from.file) {
            let start = if file == from.file { from.offset } else { 0 };
            for extent in extents_from(zone, *ino, start) {
                let (blob, extent) = extent?;
                if done >= budget {
                    return others.keep(theirs).map(|()| (done, Some(Cursor { file, offset: extent.offset })));
                }
                done += extent.len;
                if self.is_of_others(zone, blob) {
                    theirs.push((blob, extent.blob_offset..extent.blob_offset + extent.len));
                    continue;
                }
                match self.warm_extent(blob, &extent) {
                    // Moved since it was listed.
                    Ok(()) | Err(Error::NotFound) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        others.keep(theirs).map(|()| (done, None))
    }

    fn warm_extent(&self, blob: BlobId, extent: &BlobExtent) -> Result<()> {
        let store = self.mounts.of(blob)?;
        let end = extent.blob_offset + extent.len;
        let mut at = extent.blob_offset;
        while at < end {
            let stop = (at + PIECE).min(end);
            if store.is_here() || self.segments.read().contains_key(&blob) {
                return Ok(());
            }
            if store.objects.cached(blob, at..stop) < stop - at {
                block_on(store.objects.get(blob, at..stop))?;
            }
            at = stop;
        }
        Ok(())
    }

    /// Throws out what is kept on this disk of the blobs that hold the files' content, and with
    /// it what others have in them. What is only here stays. Answers the bytes.
    pub fn evict(&self, zone: &dyn Zone, inos: &[Ino]) -> Result<u64> {
        let mut blobs = BTreeSet::new();
        for extent in inos.iter().flat_map(|ino| extents_from(zone, *ino, 0)) {
            blobs.insert(extent?.0);
        }
        let mut bytes = 0;
        for blob in blobs {
            if !self.is_of_others(zone, blob) && !self.segments.read().contains_key(&blob) {
                bytes += self.mounts.of(blob)?.objects.evict(blob);
            }
        }
        Ok(bytes)
    }
}

/// All extents of a file that begin at `from` or later, or up to an error.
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
