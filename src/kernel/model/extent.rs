//! Extents, which map ranges of files to ranges of blobs.

use serde::{Deserialize, Serialize};

use crate::ids::BlobId;

/// The value at `extent/<ino><file offset>`. A file's extents never overlap, and the gaps between them are holes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Extent {
    /// The length in bytes; never zero.
    pub len: u64,
    /// The blob, [`BlobId::NONE`] for reserved zeros, or [`BlobId::LOST`].
    pub blob: BlobId,
    /// The offset in the blob, or 0 if there is no blob.
    pub blob_offset: u64,
}

/// Marks the `blob_offset` of an inherited extent. No blob is this long.
const INHERITED: u64 = 1 << 62;

impl Extent {
    /// Returns whether this extent of a snapshot or branch comes from a snapshot of a zone, which keeps its content
    /// alive. The others were written by a branch.
    pub fn is_inherited(&self) -> bool {
        self.blob_offset & INHERITED != 0
    }

    /// Marks the extent as inherited, unless it has no blob.
    pub fn as_inherited(self) -> Extent {
        if self.blob.is_some() { Extent { blob_offset: self.blob_offset | INHERITED, ..self } } else { self }
    }

    /// Removes the mark of an inherited extent.
    pub fn as_own(self) -> Extent {
        Extent { blob_offset: self.blob_offset & !INHERITED, ..self }
    }

    /// Returns the sub-extent of `len` bytes that starts `skip` bytes into this one.
    pub fn part(&self, skip: u64, len: u64) -> Extent {
        let blob_offset = if self.blob.is_some() { self.blob_offset + skip } else { 0 };
        Extent { len, blob: self.blob, blob_offset }
    }

    /// Returns whether `next`, which is adjacent in the file, is also adjacent in the blob.
    pub fn continues_with(&self, next: &Extent) -> bool {
        self.blob == next.blob && (!self.blob.is_some() || self.blob_offset + self.len == next.blob_offset)
    }
}

/// A checksummed range of newly written bytes in a blob, as carried by a `Write` command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlobSlice {
    /// The length in bytes; never zero.
    pub len: u64,
    /// The blob that holds the bytes.
    pub blob: BlobId,
    /// The offset in the blob.
    pub blob_offset: u64,
    /// The CRC-32C of the bytes. Recovery uses it to verify data for WAL records that are not known to have been
    /// durable.
    pub crc: u32,
}
