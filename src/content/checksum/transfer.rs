//! The checksums of sealed blobs in the form in which a backup carries them.
//!
//! That is their file format with the largest frames: 64 MiB for each TiB of content. A blob that is known to be damaged
//! keeps its own frames, because a larger one would fail the intact bytes next to the damage.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nexus_kernel::{BlobId, Result};
use serde::{Deserialize, Serialize};

use super::format::{FrameChecksums, MAX_FRAME_BYTES};
use crate::SegmentStore;
use crate::integrity::WHOLE_BLOB;
use crate::integrity::defects::Defect;
use crate::layout::{Layout, parse_name};

/// A blob that is in its store and has checksums.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SealedBlob {
    /// The blob.
    pub id: BlobId,
    /// Whether a part of it has failed its checksum.
    pub is_damaged: bool,
}

/// Lists the sealed blobs.
pub fn sealed_blobs(store: &SegmentStore) -> Result<BTreeSet<SealedBlob>> {
    let mut blobs = BTreeSet::new();
    for (name, _) in store.ctx.disk.list(&store.ctx.layout.sums)? {
        // The checksums of a segment may still be replaced.
        if let Some(id) = parse_name(&name, ".sum")
            && !store.segments.contains(id)
        {
            blobs.insert(SealedBlob { id, is_damaged: store.segments.defects.affects(id, Defect::WRONG, &WHOLE_BLOB) });
        }
    }
    Ok(blobs)
}

/// Encodes the checksums of a sealed blob.
pub fn export(store: &SegmentStore, blob: SealedBlob) -> Result<Vec<u8>> {
    let sums = store.checksums.load(blob.id)?;
    if blob.is_damaged {
        return Ok(sums.encode());
    }
    Ok(FrameChecksums::from_frames(blob.id, sums.len, MAX_FRAME_BYTES, sums.coarser(MAX_FRAME_BYTES)).encode())
}

/// Fails unless [`export`] returned these bytes for this blob.
pub fn verify(blob: BlobId, bytes: &[u8]) -> Result<()> {
    FrameChecksums::decode(blob, bytes).map(drop)
}

/// The file in which the content store in `dir` expects the exported checksums of a blob.
pub fn path(dir: &Path, blob: BlobId) -> PathBuf {
    Layout::new(dir).sum(blob)
}

/// Encodes the CRC-32C of each 64 KiB of a blob as [`export`] does.
#[doc(hidden)]
pub fn from_frames(blob: BlobId, len: u64, frames: Vec<u32>) -> Vec<u8> {
    FrameChecksums::from_frames(blob, len, MAX_FRAME_BYTES, frames).encode()
}

/// The length of a sealed blob according to its checksums, which takes no request.
#[doc(hidden)]
pub fn blob_len(store: &SegmentStore, blob: BlobId) -> Result<u64> {
    Ok(store.checksums.load(blob)?.len)
}
