//! [`OldText`]: the content that a file had before a save.

use std::ops::Range;

use bytes::Bytes;
use nexus_kernel::model::{Extent, Inode};
use nexus_kernel::query::history::read;
use nexus_kernel::{BlobId, ContentStore, Error, Ino, MetaRead, Result, Timestamp, Zone, machine};
use serde::{Deserialize, Serialize};

/// Once the rejected changes take this much space, further ones are only listed. So is a larger text.
pub(crate) const MAX_KEPT_BYTES: u64 = 1 << 30;
/// The most extents of a text that is kept.
const MAX_EXTENTS: usize = 1 << 16;
/// The size up to which a text is copied before its save. Larger ones are read in pieces of this size.
pub(super) const COPY_BYTES: u64 = 1 << 20;

/// One version of a file.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct OldText {
    pub ino: Ino,
    pub size: u64,
    mtime: Timestamp,
    source: Source,
}

#[derive(Clone, Serialize, Deserialize)]
enum Source {
    Copy(Bytes),
    /// The extents that have content, by file offset.
    Extents(Vec<(u64, Extent)>),
    /// The text cannot be kept, for this reason.
    Unavailable(String),
}

impl OldText {
    /// Notes where a file's content is now, without reading it.
    pub(super) fn of(zone: &dyn Zone, ino: Ino) -> Result<OldText> {
        read(zone, |state| OldText::in_state(state, ino))
    }

    /// Notes where a file's content is in one state of its zone.
    pub(super) fn in_state(state: &dyn MetaRead, ino: Ino) -> Result<OldText> {
        OldText::with_extents(state, ino, MAX_EXTENTS)
    }

    /// Notes where a file's content is, unless that takes `max_extents` or more.
    pub(super) fn with_extents(state: &dyn MetaRead, ino: Ino, max_extents: usize) -> Result<OldText> {
        let Inode { size, mtime, allocated, .. } = state.inode(ino)?.ok_or(Error::Stale)?;
        let stored = machine::extents(state, ino, 0, size, max_extents)?;
        let mut source = Source::Unavailable("it is too large".into());
        if allocated <= MAX_KEPT_BYTES && stored.len() < max_extents {
            let mut extents = Vec::new();
            for (mut offset, extent) in stored {
                for part in state.locate(extent.part(0, extent.len.min(size - offset)))? {
                    if part.blob != BlobId::NONE {
                        extents.push((offset, part));
                    }
                    offset += part.len;
                }
            }
            source = Source::Extents(extents);
        }
        Ok(OldText { ino, size, mtime, source })
    }

    /// Copies the text into memory, if it is small and on this node's disk.
    pub(super) fn copy_if_cheap(&mut self, content: &dyn ContentStore) {
        if self.size > COPY_BYTES || self.blobs().any(|blob| !blob.is_some() || content.is_remote(blob)) {
            return;
        }
        let mut copy = Vec::new();
        let read = self.read(content, &mut |offset, bytes| {
            copy.resize(offset as usize, 0);
            copy.extend_from_slice(bytes);
            Ok(())
        });
        // A file that cannot be read must still be replaceable.
        if read.is_ok() {
            self.source = Source::Copy(copy.into());
        }
    }

    /// Whether reading the text needs its blobs.
    pub(crate) fn needs_blobs(&self) -> bool {
        matches!(self.source, Source::Extents(_))
    }

    /// The blobs that reading the text needs.
    pub(super) fn blobs(&self) -> impl Iterator<Item = BlobId> {
        let extents = if let Source::Extents(extents) = &self.source { extents.as_slice() } else { &[] };
        extents.iter().map(|(_, extent)| extent.blob)
    }

    /// Whether the file still has this text.
    pub(super) fn is_in(&self, inode: &Inode) -> bool {
        inode.size == self.size && inode.mtime == self.mtime
    }

    /// Whether two versions are known to be equal without reading them: both are absent, or have the same extents.
    pub(super) fn is_same_version(one: Option<&OldText>, other: Option<&OldText>) -> bool {
        let (Some(one), Some(other)) = (one, other) else { return one.is_none() && other.is_none() };
        match (&one.source, &other.source) {
            (Source::Extents(these), Source::Extents(those)) => one.size == other.size && these == those,
            _ => false,
        }
    }

    /// The memory that its copy takes, if it has one.
    pub(super) fn copied_bytes(&self) -> u64 {
        if let Source::Copy(bytes) = &self.source { bytes.len() as u64 } else { 0 }
    }

    /// Why the text cannot be kept, if that is known.
    pub(crate) fn unavailable_reason(&self) -> Option<&str> {
        if let Source::Unavailable(reason) = &self.source { Some(reason) } else { None }
    }

    /// This version without its content, which `error` has made unreadable.
    pub(super) fn lost_to(&self, error: &Error) -> OldText {
        let reason = if *error == Error::NotFound { "its space was freed".to_owned() } else { error.to_string() };
        OldText { source: Source::Unavailable(reason), ..*self }
    }

    /// Returns a part of the text, with zeros for its holes.
    pub(super) fn read_range(&self, content: &dyn ContentStore, range: Range<u64>) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.within(&range).read(content, &mut |offset, piece| {
            bytes.resize(offset as usize, 0);
            bytes.extend_from_slice(piece);
            Ok(())
        })?;
        bytes.resize((range.end - range.start) as usize, 0);
        Ok(bytes)
    }

    /// A part of the text, as a text of its own.
    fn within(&self, range: &Range<u64>) -> OldText {
        let source = match &self.source {
            Source::Copy(bytes) => {
                let clamp = |offset: u64| bytes.len().min(offset as usize);
                Source::Copy(bytes.slice(clamp(range.start)..clamp(range.end)))
            }
            Source::Extents(extents) => {
                let mut parts = Vec::new();
                for (offset, extent) in extents {
                    let start = range.start.max(*offset);
                    let end = range.end.min(offset + extent.len);
                    if start < end {
                        parts.push((start - range.start, extent.part(start - offset, end - start)));
                    }
                }
                Source::Extents(parts)
            }
            Source::Unavailable(_) => self.source.clone(),
        };
        OldText { size: range.end - range.start, source, ..*self }
    }

    /// Passes the text to `write` in order, with the offset of each piece. Holes are left out.
    pub(crate) fn read(
        &self,
        content: &dyn ContentStore,
        write: &mut dyn FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let extents = match &self.source {
            Source::Copy(bytes) => return write(0, bytes),
            Source::Extents(extents) => extents,
            Source::Unavailable(reason) => return Err(Error::Io(reason.clone())),
        };
        for (offset, extent) in extents {
            if extent.blob == BlobId::LOST {
                return Err(Error::Corrupt("part of it had been lost before".into()));
            }
            for skip in (0..extent.len).step_by(COPY_BYTES as usize) {
                let mut bytes = vec![0; (extent.len - skip).min(COPY_BYTES) as usize];
                content.read_verified(extent.blob, extent.blob_offset + skip, &mut bytes)?;
                write(offset + skip, &bytes)?;
            }
        }
        Ok(())
    }
}
