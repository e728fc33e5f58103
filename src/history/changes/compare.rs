//! Compares the content and attributes of two files, reading as few bytes as possible.

use nexus_kernel::model::{Extent, FileKind, Inode};
use nexus_kernel::{BlobId, Error, Ino, Result};

use super::view::View;
pub(crate) use crate::rules::attributes::Attributes;

/// How many bytes are compared at a time.
const CHUNK_BYTES: u64 = 256 << 10;

/// A file on one side.
#[derive(Clone, Copy)]
pub(crate) struct Version<'a> {
    pub view: &'a View,
    pub ino: Ino,
    pub inode: &'a Inode,
}

impl Version<'_> {
    pub(super) fn attributes(self) -> Result<Attributes> {
        let Inode { mode, uid, gid, .. } = *self.inode;
        Ok(Attributes { mode, uid, gid, xattrs: self.view.xattrs(self.ino)? })
    }

    pub(super) fn text(self) -> Result<Option<Vec<u8>>> {
        self.view.text(self.ino, self.inode)
    }

    /// Returns whether the files agree in type, content and attributes. Times do not count.
    pub(super) fn is_same(self, other: Version<'_>) -> Result<bool> {
        Ok(self.attributes()? == other.attributes()? && self.has_same_content(other)?)
    }

    /// Returns whether the files have the same type, and the same bytes, link target or device number.
    pub(super) fn has_same_content(self, other: Version<'_>) -> Result<bool> {
        let compared = match self.inode.kind {
            kind if kind != other.inode.kind => Ok(false),
            FileKind::Regular if self.inode.size != other.inode.size => Ok(false),
            FileKind::Regular => self.has_same_bytes(other),
            FileKind::Symlink => {
                self.view.link_target(self.ino).and_then(|target| Ok(target == other.view.link_target(other.ino)?))
            }
            _ => Ok(self.inode.rdev == other.inode.rdev),
        };
        // A live file can be deleted at any time.
        if compared == Err(Error::Stale) { Ok(false) } else { compared }
    }

    /// Reads only the ranges that the files map to different places, so shared extents and holes cost nothing.
    fn has_same_bytes(self, other: Version<'_>) -> Result<bool> {
        let mine = self.view.located_extents(self.ino)?;
        let others = other.view.located_extents(other.ino)?;
        let mut at = 0;
        while at < self.inode.size {
            let a = run_at(&mine, at);
            let b = run_at(&others, at);
            let mut len = a.len.min(b.len).min(self.inode.size - at);
            if a.part(0, len) != b.part(0, len) {
                len = len.min(CHUNK_BYTES);
                if a.blob == BlobId::LOST
                    || b.blob == BlobId::LOST
                    || self.view.read(self.ino, at, len)? != other.view.read(other.ino, at, len)?
                {
                    return Ok(false);
                }
            }
            at += len;
        }
        Ok(true)
    }
}

/// Returns the rest of the extent or hole at `offset`. A hole is returned as reserved zeros.
fn run_at(extents: &[(u64, Extent)], offset: u64) -> Extent {
    let hole = |len| Extent { len, blob: BlobId::NONE, blob_offset: 0 };
    match extents.get(extents.partition_point(|(start, extent)| start + extent.len <= offset)) {
        Some((start, extent)) if *start <= offset => extent.part(offset - start, start + extent.len - offset),
        Some((start, _)) => hole(start - offset),
        None => hole(u64::MAX),
    }
}

/// Turns the failure to read content into `fallback`. A zone may have freed a merge base's content, and the member that
/// has a file's may be away. The caller then treats the versions as different.
pub(super) fn if_readable<T>(result: Result<T>, fallback: T) -> Result<T> {
    match result {
        Err(Error::Io(_) | Error::Unavailable(_) | Error::Corrupt(_) | Error::NotFound) => Ok(fallback),
        result => result,
    }
}

/// Returns whether two files are known to agree in type and content.
pub(super) fn has_same_content(a: Version<'_>, b: Version<'_>) -> Result<bool> {
    if a.ino == b.ino && a.inode == b.inode { Ok(true) } else { if_readable(a.has_same_content(b), false) }
}

/// Returns whether two files are known to agree in type, content and attributes.
pub(super) fn is_same(a: Version<'_>, b: Version<'_>) -> Result<bool> {
    Ok(a.ino == b.ino && a.inode == b.inode || a.attributes()? == b.attributes()? && has_same_content(a, b)?)
}
