//! The inode record.

use serde::{Deserialize, Serialize};

use crate::ids::Ino;
use crate::ports::clock::Timestamp;

/// The maximum file size in bytes.
pub const MAX_FILE_BYTES: u64 = i64::MAX as u64;
/// The maximum link count of an inode. A directory can have two fewer subdirectories than this.
pub const MAX_LINKS: u32 = u32::MAX - 1;

/// Bits of `st_mode`, by their names in inode(7).
#[allow(missing_docs, reason = "the names are documented in inode(7)")]
pub mod mode {
    pub const S_ISUID: u32 = 0o4000;
    pub const S_ISGID: u32 = 0o2000;
    pub const S_ISVTX: u32 = 0o1000;
    pub const S_IXGRP: u32 = 0o0010;
    /// Permission bits with setuid, setgid and sticky.
    pub const PERMISSIONS: u32 = 0o7777;
}

/// The file type of an inode or directory entry. The order of the variants is part of the on-disk format.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum FileKind {
    /// Regular file.
    Regular,
    /// Directory.
    Directory,
    /// Symbolic link.
    Symlink,
    /// Named pipe.
    Fifo,
    /// Unix domain socket.
    Socket,
    /// Character device.
    CharDevice,
    /// Block device.
    BlockDevice,
    /// The mount point of another zone. Occurs only in directory entries.
    Mount,
}

impl FileKind {
    /// The file type bits of `st_mode`.
    pub fn mode_bits(self) -> u32 {
        match self {
            FileKind::Regular => 0o100_000,
            FileKind::Directory | FileKind::Mount => 0o040_000,
            FileKind::Symlink => 0o120_000,
            FileKind::Fifo => 0o010_000,
            FileKind::Socket => 0o140_000,
            FileKind::CharDevice => 0o020_000,
            FileKind::BlockDevice => 0o060_000,
        }
    }
}

/// Inode flags, most of which avoid a lookup in another table. Further bits hold the inode's
/// [`Protection`](super::Protection) and [`Placement`](super::Placement).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct InodeFlags(pub u32);

impl InodeFlags {
    /// The inode has extended attributes.
    pub const XATTR: InodeFlags = InodeFlags(1);
    /// The inode has `system.posix_acl_access`.
    pub const ACL_ACCESS: InodeFlags = InodeFlags(2);
    /// The inode has `system.posix_acl_default`.
    pub const ACL_DEFAULT: InodeFlags = InodeFlags(4);
    /// The inode has `security.capability`.
    pub const CAPABILITY: InodeFlags = InodeFlags(8);
    /// A hash collision has occurred in this directory, so lookups need a scan.
    pub const COLLIDED: InodeFlags = InodeFlags(16);
    /// The file was created with O_TMPFILE and can still be linked.
    pub(crate) const UNNAMED: InodeFlags = InodeFlags(32);
    /// Another zone is mounted on this directory and hides its entries.
    pub const MOUNT: InodeFlags = InodeFlags(64);

    /// Whether all of `flags` are set.
    pub fn has(self, flags: InodeFlags) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Sets or clears `flags`.
    pub fn set(&mut self, flags: InodeFlags, on: bool) {
        if on { self.0 |= flags.0 } else { self.0 &= !flags.0 }
    }
}

/// The attributes that stat(2) reports, and the extra fields that the state machine needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Inode {
    /// The file type.
    pub kind: FileKind,
    /// Permission bits with setuid, setgid and sticky (`0o7777`).
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The link count. For a directory, 2 plus the number of subdirectories.
    pub nlink: u32,
    /// The device number of a device node, in Linux's encoding.
    pub rdev: u32,
    /// The size of a file or symlink target in bytes, or the number of entries in a directory.
    pub size: u64,
    /// Bytes that extents cover, reserved ones included.
    pub allocated: u64,
    /// The time of the last read, subject to the atime policy.
    pub atime: Timestamp,
    /// The time of the last change to the data or entries.
    pub mtime: Timestamp,
    /// The time of the last change of any kind.
    pub ctime: Timestamp,
    /// The creation time.
    pub btime: Timestamp,
    /// A directory's parent. The root is its own parent. Zero for other file types.
    pub parent: Ino,
    /// See [`InodeFlags`].
    pub flags: InodeFlags,
}

impl Inode {
    /// Returns whether the inode has setuid, setgid or capabilities, which an unprivileged write may clear.
    pub fn has_privileges(&self) -> bool {
        self.mode & (mode::S_ISUID | mode::S_ISGID) != 0 || self.flags.has(InodeFlags::CAPABILITY)
    }

    /// Whether this is a directory.
    pub fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }
}
