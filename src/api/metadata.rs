//! [`Metadata`] and [`FileType`]: the attributes of a file.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nexus_kernel::fs::Attr;
use nexus_kernel::model::FileKind;
use nexus_kernel::{FileId, Timestamp};

/// A file's attributes at one moment.
#[derive(Clone, Debug)]
pub struct Metadata(pub(super) Attr);

/// The type of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileType(FileKind);

impl FileType {
    pub(super) fn of(kind: FileKind) -> FileType {
        FileType(if kind == FileKind::Mount { FileKind::Directory } else { kind })
    }

    /// Whether it is a directory.
    pub fn is_dir(&self) -> bool {
        self.0 == FileKind::Directory
    }

    /// Whether it is a regular file.
    pub fn is_file(&self) -> bool {
        self.0 == FileKind::Regular
    }

    /// Whether it is a symbolic link.
    pub fn is_symlink(&self) -> bool {
        self.0 == FileKind::Symlink
    }
}

#[allow(clippy::len_without_is_empty, reason = "as in std::fs::Metadata")]
impl Metadata {
    /// The file's type.
    pub fn file_type(&self) -> FileType {
        FileType::of(self.0.inode.kind)
    }

    /// Whether it is a directory.
    pub fn is_dir(&self) -> bool {
        self.file_type().is_dir()
    }

    /// Whether it is a regular file.
    pub fn is_file(&self) -> bool {
        self.file_type().is_file()
    }

    /// Whether it is a symbolic link.
    pub fn is_symlink(&self) -> bool {
        self.file_type().is_symlink()
    }

    /// The size in bytes.
    pub fn len(&self) -> u64 {
        self.0.size()
    }

    /// The permission bits, with setuid, setgid and sticky.
    pub fn permissions(&self) -> Permissions {
        Permissions::from_mode(self.0.inode.mode)
    }

    /// `st_mode`: the type and the permission bits.
    pub fn mode(&self) -> u32 {
        self.0.inode.kind.mode_bits() | self.0.inode.mode
    }

    /// The owner's user id.
    pub fn uid(&self) -> u32 {
        self.0.inode.uid
    }

    /// The group id.
    pub fn gid(&self) -> u32 {
        self.0.inode.gid
    }

    /// The number of hard links.
    pub fn nlink(&self) -> u64 {
        self.0.inode.nlink.into()
    }

    /// The inode number, which is unique in the tree.
    pub fn ino(&self) -> u64 {
        self.0.node.0
    }

    /// The file's id in [`Fs::file_system`](super::Fs::file_system).
    pub fn file_id(&self) -> FileId {
        self.0.node
    }

    /// When the content last changed.
    pub fn modified(&self) -> io::Result<SystemTime> {
        system_time(self.0.inode.mtime)
    }

    /// When it was last read, as far as the atime policy records that.
    pub fn accessed(&self) -> io::Result<SystemTime> {
        system_time(self.0.inode.atime)
    }

    /// When it was created.
    pub fn created(&self) -> io::Result<SystemTime> {
        system_time(self.0.inode.btime)
    }
}

pub(super) fn system_time(Timestamp { sec, nsec }: Timestamp) -> io::Result<SystemTime> {
    let whole = Duration::from_secs(sec.unsigned_abs());
    let time = if sec < 0 { UNIX_EPOCH.checked_sub(whole) } else { UNIX_EPOCH.checked_add(whole) };
    time.and_then(|time| time.checked_add(Duration::from_nanos(nsec.into())))
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the time is out of range"))
}
