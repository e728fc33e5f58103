//! [`Copies`]: finds the blobs of a store that may have the content of a further one.
//!
//! Equal blobs are hard links of one file. Only the store's own copies are shared. A blob that is a link to the project's
//! original may still be written, through another name or a descriptor.

use std::collections::{HashMap, HashSet};
use std::fs::File;

use nexus_kernel::Result;

use super::Blob;
use crate::disk::{Digest, Status, read_range};

/// The mode of a copy that several blobs have had. No original with this mode is linked into a store.
pub(crate) const SHARED_MODE: u32 = 0o1400;
/// Sharing smaller files would gain little, and an undo can move an unshared copy back without needing space.
const MIN_SHARED_BYTES: u64 = 64 << 10;
const SAMPLE_BYTES: u64 = 4096;
/// The most copies that a file is compared with.
const MAX_CANDIDATES: usize = 4;
/// With more, all are forgotten.
const MAX_SAMPLES: usize = 50_000;

/// Whether a saved file may be the content of several blobs.
pub(crate) fn is_shared(saved: &Status) -> bool {
    saved.inode.mode == SHARED_MODE
}

/// What equal files agree in, and what takes little reading.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Sample {
    size_bytes: u64,
    ends: Digest,
    /// Evicting build output must free its space, so it is shared only with its kind.
    is_build_output: bool,
}

impl Sample {
    /// Returns `None` for a file that is too small to share, or too large to compare.
    pub(super) fn of(file: &File, size_bytes: u64, is_build_output: bool) -> Result<Option<Sample>> {
        if !(MIN_SHARED_BYTES..=Digest::MAX_BYTES).contains(&size_bytes) {
            return Ok(None);
        }
        let mut ends = read_range(file, 0, SAMPLE_BYTES)?;
        ends.extend(read_range(file, size_bytes - SAMPLE_BYTES, SAMPLE_BYTES)?);
        Ok(Some(Sample { size_bytes, ends: Digest::of_bytes(&ends), is_build_output }))
    }
}

#[derive(Default)]
pub(crate) struct Copies {
    /// Newest first.
    by_sample: HashMap<Sample, Vec<Blob>>,
    samples: HashMap<Blob, Sample>,
    /// The blobs that have taken no space.
    pub duplicates: HashSet<Blob>,
}

impl Copies {
    pub(super) fn candidates(&self, sample: Sample) -> Vec<Blob> {
        self.by_sample.get(&sample).cloned().unwrap_or_default()
    }

    pub(super) fn is_candidate(&self, blob: Blob) -> bool {
        self.samples.contains_key(&blob)
    }

    pub(super) fn add(&mut self, blob: Blob, sample: Sample) {
        if self.by_sample.len() >= MAX_SAMPLES {
            self.forget_candidates();
        }
        let similar = self.by_sample.entry(sample).or_default();
        if similar.len() == MAX_CANDIDATES
            && let Some(oldest) = similar.pop()
        {
            self.samples.remove(&oldest);
        }
        similar.insert(0, blob);
        self.samples.insert(blob, sample);
    }

    pub(super) fn remove(&mut self, blob: Blob) {
        self.duplicates.remove(&blob);
        if let Some(sample) = self.samples.remove(&blob) {
            self.by_sample.entry(sample).or_default().retain(|other| *other != blob);
        }
    }

    pub(super) fn forget_candidates(&mut self) {
        self.by_sample.clear();
        self.samples.clear();
    }
}
