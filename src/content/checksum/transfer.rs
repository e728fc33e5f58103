//! The checksums of sealed blobs in the form in which a backup carries them.
//!
//! That is their file format with the largest frames: 64 MiB for each TiB of content.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nexus_kernel::{BlobId, Result};

use super::format::{FrameChecksums, MAX_FRAME_BYTES};
use crate::SegmentStore;
use crate::layout::{Layout, parse_name};

/// The blobs that are in their stores and have checksums.
pub fn sealed_blobs(store: &SegmentStore) -> Result<BTreeSet<BlobId>> {
    let mut blobs = BTreeSet::new();
    for (name, _) in store.ctx.disk.list(&store.ctx.layout.sums)? {
        // The checksums of a segment may still be replaced.
        blobs.extend(parse_name(&name, ".sum").filter(|blob| !store.segments.contains(*blob)));
    }
    Ok(blobs)
}

/// Encodes the checksums of a sealed blob.
pub fn export(store: &SegmentStore, blob: BlobId) -> Result<Vec<u8>> {
    let sums = store.checksums.load(blob)?;
    Ok(FrameChecksums::from_frames(blob, sums.len, MAX_FRAME_BYTES, sums.coarser(MAX_FRAME_BYTES)).encode())
}

/// Fails unless [`export`] returned these bytes for this blob.
pub fn verify(blob: BlobId, bytes: &[u8]) -> Result<()> {
    FrameChecksums::decode(blob, bytes).map(drop)
}

/// The file in which the content store in `dir` expects the exported checksums of a blob.
pub fn path(dir: &Path, blob: BlobId) -> PathBuf {
    Layout::new(dir).sum(blob)
}
