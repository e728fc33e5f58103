//! [`Version`]: the state of one path at one moment.

use nexus_history::rules::attributes::Attributes;
use nexus_kernel::model::FileKind;
use nexus_kernel::{Result, Timestamp};
use serde::{Deserialize, Serialize};

use crate::disk::{FileNumber, Location, Status, Xattr, read_xattrs};

/// Numbers one content of a regular file, within one record. A rename or chmod keeps it, and a write does not.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Blob(pub u64);

/// A file of any kind. The order of the fields and variants in this file is part of the journal's format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Version {
    pub content: Content,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub xattrs: Vec<Xattr>,
    pub mtime: Timestamp,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Content {
    File(Stored),
    Directory,
    Symlink(Vec<u8>),
    Special { kind: FileKind, device: u32 },
}

/// The content of a regular file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Stored {
    pub blob: Blob,
    pub number: FileNumber,
    pub size: u64,
    /// It is the host's file below a branch, so no change in the branch destroys it.
    pub is_below_branch: bool,
}

/// The blob of a regular file, unless that is the host's below a branch.
pub(crate) fn own_blob(version: Option<&Version>) -> Option<Blob> {
    Some(version?.stored().filter(|stored| !stored.is_below_branch)?.blob)
}

impl Version {
    /// Reads the version that `status` describes.
    pub(crate) fn read(file: &Location<'_>, status: &Status, blob: Blob) -> Result<Version> {
        let Status { number, inode, is_below_branch, .. } = *status;
        let content = match inode.kind {
            FileKind::Regular => Content::File(Stored { blob, number, size: inode.size, is_below_branch }),
            FileKind::Directory | FileKind::Mount => Content::Directory,
            FileKind::Symlink => Content::Symlink(file.read_link()?),
            kind => Content::Special { kind, device: inode.rdev },
        };
        Ok(Version::with_content(file, status, content))
    }

    /// The same, if its content is known.
    pub(crate) fn with_content(file: &Location<'_>, status: &Status, content: Content) -> Version {
        let inode = status.inode;
        Version {
            content,
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            xattrs: read_xattrs(file),
            mtime: inode.mtime,
        }
    }

    pub(crate) fn stored(&self) -> Option<Stored> {
        if let Content::File(stored) = self.content { Some(stored) } else { None }
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.content == Content::Directory
    }

    pub(crate) fn kind(&self) -> FileKind {
        match self.content {
            Content::File(_) => FileKind::Regular,
            Content::Directory => FileKind::Directory,
            Content::Symlink(_) => FileKind::Symlink,
            Content::Special { kind, .. } => kind,
        }
    }

    /// Whether the file still is this version. A directory's entries are versions of their own.
    pub(crate) fn describes(&self, status: &Status) -> bool {
        // The device's number may have changed at a remount.
        let is_same_file =
            |stored: Stored| stored.number.inode == status.number.inode && stored.size == status.inode.size;
        self.kind() == status.inode.kind
            && self.mode == status.inode.mode
            && (self.is_dir() || self.mtime == status.inode.mtime)
            && self.stored().is_none_or(is_same_file)
    }

    pub(crate) fn attributes(&self) -> Attributes {
        let xattrs = self.xattrs.iter().map(|xattr| (xattr.name.clone(), xattr.value.clone())).collect();
        Attributes { mode: self.mode, uid: self.uid, gid: self.gid, xattrs }
    }

    pub(crate) fn with_attributes(&self, attributes: Attributes) -> Version {
        let Attributes { mode, uid, gid, xattrs } = attributes;
        let xattrs = xattrs.into_iter().map(|(name, value)| Xattr { name, value }).collect();
        Version { content: self.content.clone(), mode, uid, gid, xattrs, mtime: self.mtime }
    }
}
