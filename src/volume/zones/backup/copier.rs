//! [`Copier`]: copies the content that other members wrote into this node's store.
//!
//! New content comes first, and a zone's backup waits until all of it has been tried. A piece that cannot be read fails
//! alone. The time that is left goes to trying those again, and to replacing doubtful copies.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use nexus_kernel::{BlobId, ContentStore, Error, Result};
use nexus_zone::cluster::replication::Ranges;

use super::copies::Copies;
use super::copy_format::{CopyWriter, Quality};
use super::image::Extents;
use crate::volume::backup::repository::BackupRepository;

/// An object is stored when it has this size.
const OBJECT_BYTES: usize = 8 << 20;
/// The most content that is read and hashed at once.
const PIECE_BYTES: u64 = 64 << 10;
/// A read that takes this long to fail has waited for a member. The blob's other pieces are not tried then.
const SLOW_FAILURE: Duration = Duration::from_secs(1);

/// The content of one zone that could not be read, by its blobs.
#[derive(Default)]
pub(super) struct Failures(BTreeMap<BlobId, Failure>);

struct Failure {
    ranges: Ranges,
    error: Error,
    last_tried: Instant,
}

impl Failures {
    /// Why content of a blob could not be read.
    pub(super) fn error_of(&self, blob: BlobId) -> Option<&Error> {
        self.0.get(&blob).map(|failure| &failure.error)
    }

    /// Forgets the blobs for which `is_over` holds.
    pub(super) fn forget(&mut self, is_over: impl Fn(BlobId) -> bool) {
        self.0.retain(|blob, _| !is_over(*blob));
    }

    fn note(&mut self, blob: BlobId, pieces: &[Range<u64>], error: Error) {
        let mut ranges = self.0.remove(&blob).map(|failure| failure.ranges).unwrap_or_default();
        for piece in pieces {
            ranges.add(piece.start, piece.end);
        }
        self.0.insert(blob, Failure { ranges, error, last_tried: Instant::now() });
    }
}

/// Copies content of one zone.
pub(super) struct Copier<'a> {
    pub repository: &'a BackupRepository,
    /// Reads a range of another member's blob.
    pub content: &'a dyn ContentStore,
    pub copies: &'a mut Copies,
    pub failures: &'a mut Failures,
    /// The quality of the copies that are made now.
    pub quality: Quality,
}

impl Copier<'_> {
    /// Copies what has no copy, and has not failed before. Returns whether all of it was tried by the time `until`.
    pub(super) fn copy_new(&mut self, extents: &BTreeMap<BlobId, Extents>, until: Instant) -> Result<bool> {
        self.copies.listed(self.repository)?;
        for (blob, extents) in extents {
            let mut known = self.copies.copied(*blob, Quality::Doubtful);
            for (start, end) in self.failures.0.get(blob).into_iter().flat_map(|failure| failure.ranges.iter()) {
                known.add(start, end);
            }
            if !self.copy(*blob, &pieces_outside(extents, known), until)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Copies what has no copy of the present quality, until the time `until`.
    pub(super) fn improve(&mut self, extents: &BTreeMap<BlobId, Extents>, until: Instant) -> Result<()> {
        let mut blobs = Vec::from_iter(extents);
        // Blobs that keep failing must not use up the time of the others. Those without a failure sort first.
        blobs.sort_by_key(|(blob, _)| self.failures.0.get(*blob).map(|failure| failure.last_tried));
        for (blob, extents) in blobs {
            let pieces = pieces_outside(extents, self.copies.copied(*blob, self.quality));
            if !self.copy(*blob, &pieces, until)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether all pieces were tried.
    fn copy(&mut self, blob: BlobId, mut pieces: &[Range<u64>], until: Instant) -> Result<bool> {
        let mut copy = CopyWriter::new(blob, self.quality);
        while let Some((piece, rest)) = pieces.split_first() {
            let began = Instant::now();
            if began >= until {
                break;
            }
            let mut bytes = vec![0; (piece.end - piece.start) as usize];
            match self.content.read_verified(blob, piece.start, &mut bytes) {
                Ok(()) => copy.add(piece.start, &bytes),
                Err(error) if began.elapsed() >= SLOW_FAILURE => {
                    self.failures.note(blob, std::mem::take(&mut pieces), error);
                    break;
                }
                Err(error) => self.failures.note(blob, std::slice::from_ref(piece), error),
            }
            pieces = rest;
            if copy.size_bytes() >= OBJECT_BYTES {
                self.copies.put(self.repository, &copy)?;
                copy = CopyWriter::new(blob, self.quality);
            }
        }
        self.copies.put(self.repository, &copy)?;
        Ok(pieces.is_empty())
    }
}

/// Cuts the parts of `extents` that are not `known` into disjoint pieces, each within one extent.
fn pieces_outside(extents: &Extents, mut known: Ranges) -> Vec<Range<u64>> {
    let mut sorted = Vec::from_iter(extents);
    sorted.sort_unstable_by_key(|extent| (extent.start, extent.end));
    let mut pieces = Vec::new();
    for extent in sorted {
        for (start, end) in known.missing(extent.start, extent.end) {
            pieces.extend((start..end).step_by(PIECE_BYTES as usize).map(|at| at..end.min(at + PIECE_BYTES)));
            known.add(start, end);
        }
    }
    pieces
}
