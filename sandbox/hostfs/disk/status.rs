//! [`Status`]: what statx(2) says about a file.

use std::os::fd::AsFd;

use nexus_kernel::model::{FileKind, Inode, InodeFlags};
use nexus_kernel::{Ino, Result, Timestamp};
use rustix::fs::{AtFlags, FileType, StatxFlags, StatxTimestamp};
use serde::{Deserialize, Serialize};

use super::OrError;
use super::traits::keeps_birth;

/// What a directory's size counts for each entry; see [`nexus_kernel::fs::Attr::size`].
const ENTRY_BYTES: u64 = 32;

/// A file's device and inode numbers. Linux reuses them once the file is gone.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct FileNumber {
    /// The major and minor number of the device.
    pub device: (u32, u32),
    /// The inode number.
    pub inode: u64,
}

/// Tells a file from all others, also from an earlier one with the same numbers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Identity {
    pub number: FileNumber,
    birth: Timestamp,
    kind: FileKind,
    /// In a branch, each name of a host's file is a file of its own. So is a placeholder.
    pub path_hash: u64,
}

impl Identity {
    /// The identity that all names of the file share.
    pub(crate) fn on_host(self) -> Identity {
        Identity { path_hash: 0, ..self }
    }
}

/// Recognises a directory after a rename, and after a restart, which may change the numbers of devices.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct DirectoryId {
    inode: u64,
    birth: Timestamp,
}

/// A file's attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Status {
    /// Where the file is stored now.
    pub number: FileNumber,
    /// It stays the same when a branch copies the file.
    pub identity: Identity,
    pub inode: Inode,
    /// A branch shows the host's file, which it never changes.
    pub is_below_branch: bool,
}

impl Status {
    /// Examines a name in a directory, or with an empty name, the descriptor's own file.
    pub(super) fn at(dir: impl AsFd, name: &[u8]) -> Result<Status> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::EMPTY_PATH;
        let stat =
            rustix::fs::statx(dir, name, flags, StatxFlags::BASIC_STATS | StatxFlags::BTIME | StatxFlags::MNT_ID)
                .or_error()?;
        let time = |time: StatxTimestamp| Timestamp { sec: time.tv_sec, nsec: time.tv_nsec };
        let kind = match FileType::from_raw_mode(stat.stx_mode.into()) {
            FileType::RegularFile => FileKind::Regular,
            FileType::Symlink => FileKind::Symlink,
            FileType::Fifo => FileKind::Fifo,
            FileType::Socket => FileKind::Socket,
            FileType::CharacterDevice => FileKind::CharDevice,
            FileType::BlockDevice => FileKind::BlockDevice,
            FileType::Directory | FileType::Unknown => FileKind::Directory,
        };
        let has_birth = stat.stx_mask & StatxFlags::BTIME.bits() != 0;
        let birth = if has_birth { time(stat.stx_btime) } else { Timestamp::default() };
        let number = FileNumber { device: (stat.stx_dev_major, stat.stx_dev_minor), inode: stat.stx_ino };
        let inode = Inode {
            kind,
            mode: u32::from(stat.stx_mode) & 0o7777,
            uid: stat.stx_uid,
            gid: stat.stx_gid,
            nlink: stat.stx_nlink,
            rdev: rustix::fs::makedev(stat.stx_rdev_major, stat.stx_rdev_minor) as u32,
            size: if kind == FileKind::Directory { stat.stx_size / ENTRY_BYTES } else { stat.stx_size },
            allocated: stat.stx_blocks.saturating_mul(512),
            atime: time(stat.stx_atime),
            mtime: time(stat.stx_mtime),
            ctime: time(stat.stx_ctime),
            btime: birth,
            parent: Ino(0),
            flags: InodeFlags::default(),
        };
        let birth = if keeps_birth(stat.stx_mnt_id) { birth } else { Timestamp::default() };
        Ok(Status { number, identity: Identity { number, birth, kind, path_hash: 0 }, inode, is_below_branch: false })
    }

    /// Examines an open file.
    pub fn of(file: impl AsFd) -> Result<Status> {
        Status::at(file, b"")
    }

    pub fn is_dir(&self) -> bool {
        self.inode.is_dir()
    }

    pub(crate) fn directory_id(&self) -> Option<DirectoryId> {
        self.is_dir().then_some(DirectoryId { inode: self.number.inode, birth: self.identity.birth })
    }

    pub(crate) fn is_regular(&self) -> bool {
        self.inode.kind == FileKind::Regular
    }

    /// A number that changes with the file's content or attributes.
    pub(crate) fn stamp(&self) -> u64 {
        let Inode { size, mtime, ctime, mode, nlink, .. } = self.inode;
        let times =
            [mtime, ctime].map(|time| (time.sec as u64).wrapping_mul(1_000_000_000).wrapping_add(time.nsec.into()));
        let words = [size, times[0], times[1], mode.into(), nlink.into(), self.number.inode];
        xxhash_rust::xxh3::xxh3_64(words.map(u64::to_le_bytes).as_flattened())
    }
}
