//! The argument and result types of file operations.

use bytes::Bytes;

use crate::ids::FileId;
use crate::model::{FileKind, Inode};

/// The credentials of a caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Caller {
    /// Effective user id.
    pub uid: u32,
    /// Effective group id.
    pub gid: u32,
    /// Bits to clear from the mode of new files.
    pub umask: u32,
}

impl Caller {
    /// The superuser, for internal calls.
    pub const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };
}

/// A file's id and attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Attr {
    /// The file's id, which is also `st_ino`.
    pub node: FileId,
    /// The inode.
    pub inode: Inode,
}

impl Attr {
    /// The preferred I/O size in bytes, which is also the unit of space accounting.
    pub const BLOCK_BYTES: u64 = 4096;

    /// Returns `st_size`. A directory counts 32 bytes per entry, rounded up to whole blocks.
    pub fn size(&self) -> u64 {
        match self.inode.kind {
            FileKind::Directory | FileKind::Mount => {
                self.inode.size.saturating_mul(32).max(1).next_multiple_of(Self::BLOCK_BYTES)
            }
            _ => self.inode.size,
        }
    }

    /// Returns `st_blocks`, in units of 512 bytes.
    pub fn blocks(&self) -> u64 {
        let bytes = match self.inode.kind {
            FileKind::Directory | FileKind::Mount => self.size(),
            // `tar --sparse` stores a file without blocks as one hole, unread, but it may have dirty mapped pages.
            FileKind::Regular => self.inode.allocated.max(self.inode.size.min(1)),
            _ => self.inode.allocated,
        };
        bytes.div_ceil(Self::BLOCK_BYTES) * (Self::BLOCK_BYTES / 512)
    }
}

/// An entry of a directory listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirEntry {
    /// The cookie with which to resume the listing after this entry.
    pub cookie: u64,
    /// The file that the entry refers to.
    pub node: FileId,
    /// The file type.
    pub kind: FileKind,
    /// The entry's name.
    pub name: Bytes,
    /// The file's attributes, if they were requested and the inode still exists.
    pub attr: Option<Attr>,
}

/// The flags of `open(2)` that matter to the file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OpenOptions {
    /// Truncate the file to zero length.
    pub truncate: bool,
    /// Fail if the file exists. Applies only to `create`.
    pub exclusive: bool,
    /// Clear setuid and setgid if the file is changed, because the caller is unprivileged.
    pub kill_privileges: bool,
}

/// What `lseek(2)` searches for: SEEK_DATA or SEEK_HOLE.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seek {
    /// The first data at or after the offset.
    Data,
    /// The first hole at or after the offset. The end of the file counts as a hole.
    Hole,
}

/// The result of `statfs(2)`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FsStats {
    /// The size of the underlying disk in bytes.
    pub total_bytes: u64,
    /// Free bytes.
    pub free_bytes: u64,
    /// Bytes available to the daemon's user.
    pub available_bytes: u64,
    /// Inodes in use.
    pub used_inodes: u64,
    /// An estimate of how many more inodes can be created.
    pub free_inodes: u64,
}

impl FsStats {
    /// Shows a quota in place of the disk. No more is available than before.
    pub fn limited_to(self, limit_bytes: u64, used_bytes: u64) -> FsStats {
        let free_bytes = limit_bytes.saturating_sub(used_bytes);
        FsStats { total_bytes: limit_bytes, free_bytes, available_bytes: self.available_bytes.min(free_bytes), ..self }
    }
}

/// The flags of `setxattr(2)`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct XattrFlags {
    /// Whether to create the attribute, replace it, or either.
    pub mode: crate::command::XattrMode,
    /// Clear setgid when setting an ACL, because the caller is not in the file's group.
    pub kill_setgid: bool,
}
