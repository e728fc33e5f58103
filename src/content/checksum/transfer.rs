//! The checksums of sealed blobs in the form in which a backup carries them.
//!
//! That is their file format with the largest frames: 64 MiB for each TiB of content. A blob that is known to be damaged
//! keeps its own frames, because a larger one would fail the intact bytes next to the damage.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nexus_kernel::{BlobId, Result};
use serde::{Deserialize, Serialize};

pub use super::files::Nesting;
use super::format::{FrameChecksums, MAX_FRAME_BYTES};
use crate::SegmentStore;
use crate::integrity::WHOLE_BLOB;
use crate::integrity::defects::Defect;
use crate::layout::Layout;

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
    for id in store.checksums.files.list()? {
        // The checksums of a segment may still be replaced.
        if !store.segments.contains(id) {
            blobs.insert(describe(store, id));
        }
    }
    Ok(blobs)
}

fn describe(store: &SegmentStore, id: BlobId) -> SealedBlob {
    SealedBlob { id, is_damaged: store.segments.defects.affects(id, Defect::WRONG, &WHOLE_BLOB) }
}

/// What a blob has for a backup.
pub enum Checksums {
    /// It has no checksum file.
    None,
    /// It is still a segment, whose checksums may be replaced.
    Pending,
    /// They can be exported.
    Sealed(SealedBlob),
}

/// Returns what a blob has for a backup.
pub fn checksums_of(store: &SegmentStore, id: BlobId) -> Checksums {
    if store.checksums.is_missing(id) {
        Checksums::None
    } else if store.segments.contains(id) {
        Checksums::Pending
    } else {
        Checksums::Sealed(describe(store, id))
    }
}

/// Returns the blobs whose checksum files were written or deleted since the last call, and those that are damaged.
pub fn take_changed(store: &SegmentStore) -> BTreeSet<BlobId> {
    let mut blobs = store.checksums.take_changed();
    blobs.extend(Defect::WRONG.iter().flat_map(|defect| store.segments.defects.blobs(*defect)));
    blobs
}

/// Lists the blobs that have a checksum file.
pub fn all_blobs(store: &SegmentStore) -> Result<Vec<BlobId>> {
    store.checksums.files.list()
}

/// Lets a content store spread its checksum files over directories.
pub fn allow_nesting(store: &SegmentStore, nesting: Nesting) {
    store.checksums.files.allow_nesting(nesting);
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
    let layout = Layout::new(dir);
    let is_nested = layout.nested_sums().exists() && !layout.sum(blob).exists();
    if is_nested { layout.nested_sum(blob) } else { layout.sum(blob) }
}

/// Makes [`path`] spread the files over directories. The volume's format must allow that.
pub fn nest(dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(Layout::new(dir).nested_sums())
}

/// Encodes the CRC-32C of each 64 KiB of a blob as [`export`] does.
pub fn from_frames(blob: BlobId, len: u64, frames: Vec<u32>) -> Vec<u8> {
    FrameChecksums::from_frames(blob, len, MAX_FRAME_BYTES, frames).encode()
}

/// The length of a sealed blob according to its checksums, which takes no request.
pub fn blob_len(store: &SegmentStore, blob: BlobId) -> Result<u64> {
    Ok(store.checksums.load(blob)?.len)
}
