//! The limits of the protocol, and the conversions between its messages and the kernel's types.

use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::command::{NewKind, RangeOp, RenameMode, XattrMode};
use nexus_kernel::fs::{Attr, FsStats, LockRequest};
use nexus_kernel::model::{FileKind, FileLock, Inode, InodeFlags, LAST_BYTE, LockOwner, LockSession};
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::{OpenFlags, SetAttr, SetTime};
use nexus_kernel::{Error, FileId, Ino, Result, Timestamp};
pub(crate) use nexus_proto::fs as pb;
pub(crate) use pb::error::Code;
pub(crate) use pb::request::Operation;

/// The header of a reply in which a server warns of the client's token.
pub(crate) const WARNING_HEADER: &str = "nexus-warning";
/// The most content in one read or write.
pub(crate) const MAX_DATA_BYTES: usize = 1 << 20;
/// The largest message from a client.
pub(crate) const MAX_REQUEST_BYTES: usize = MAX_DATA_BYTES + (64 << 10);
/// The largest message from a server. Replies of the control protocol have up to 16 MiB.
pub(crate) const MAX_REPLY_BYTES: usize = 17 << 20;
/// The HTTP/2 flow-control window. It allows 200 MB/s at a round trip of 10 ms.
pub(crate) const WINDOW_BYTES: u32 = 2 << 20;
/// The largest HTTP/2 frame. With the default of 16 KiB, each frame costs a system call at both ends.
pub(crate) const FRAME_BYTES: u32 = 256 << 10;
/// A connection is pinged after this much silence, and closed if the answer takes as long again.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(5);
/// The most files on which a session has grants.
pub(crate) const MAX_GRANTED_FILES: usize = 100_000;

/// The most inode numbers in one reservation.
pub(crate) const MAX_RESERVED: u32 = 4096;
/// The most files in one prefetch, and the size of the largest. Together they have at most [`MAX_DATA_BYTES`].
pub(crate) const MAX_PREFETCHED_FILES: usize = 256;
pub(crate) const MAX_PREFETCHED_FILE_BYTES: u64 = 128 << 10;

const TYPE_BITS: u32 = 0o170_000;
const KINDS: [FileKind; 7] = [
    FileKind::Regular,
    FileKind::Directory,
    FileKind::Symlink,
    FileKind::Fifo,
    FileKind::Socket,
    FileKind::CharDevice,
    FileKind::BlockDevice,
];

/// Defines both directions of the mapping between errors without a message and their codes.
macro_rules! error_codes {
    ($($name:ident)*) => {
        pub(crate) fn error_to_wire(error: &Error) -> pb::Error {
            let (code, message) = match error {
                $(Error::$name => (Code::$name, ""),)*
                // The details can name files and stores that the client may not see.
                Error::Io(_) | Error::Corrupt(_) | Error::UnknownVersion(_) => (Code::Io, "see the server's log"),
                Error::NoQuorum(_) => (Code::Io, "the zone has no quorum"),
                Error::Unavailable(message) => (Code::Io, message.as_str()),
            };
            pb::Error { code: code.into(), message: message.to_owned() }
        }

        pub(crate) fn error_from_wire(error: &pb::Error) -> Error {
            match error.code() {
                $(Code::$name => Error::$name,)*
                Code::StalePath => Error::Stale,
                Code::Io => Error::Io(format!("the server has failed: {}", printable(&error.message))),
            }
        }
    };
}

error_codes! {
    NotFound Stale Exists NotDirectory IsDirectory NotEmpty Invalid NameTooLong TooLong FileTooLarge TooManyLinks Busy
    Remote CrossZone NoAttribute LinkLoop Range NotPermitted AccessDenied ReadOnly NoSpace QuotaExceeded NoSuchOffset
    NotSupported NoStore NoDevice Conflict Paused Deadlock NoLocks LockLost Interrupted BadHandle
}

/// Whether an operation changes files, so that it must not run again if its outcome is unknown.
pub(crate) fn is_change(operation: &Operation) -> bool {
    use Operation::*;
    match operation {
        Setattr(_) | SetProtection(_) | Mknod(_) | Link(_) | Unlink(_) | Rmdir(_) | Rename(_) | Create(_) => true,
        Write(_) | Fallocate(_) | Copy(_) | Setxattr(_) | Removexattr(_) => true,
        Open(open) => open.flags.is_some_and(|flags| flags.truncate),
        Lookup(_) | Getattr(_) | Readlink(_) | Tmpfile(_) | Read(_) | Flush(_) | Release(_) | Fsync(_) => false,
        Seek(_) | Opendir(_) | Readdir(_) | Statfs(_) | Getxattr(_) | Listxattr(_) => false,
        TestLock(_) | Lock(_) | Unlock(_) => false,
        Delegate(_) | Undelegate(_) | Reserve(_) | Finish(_) | Describe(_) | Prefetch(_) => false,
    }
}

/// Whether two states of one file have the same content.
pub(crate) fn is_same_version(one: &Inode, other: &Inode) -> bool {
    one.ctime == other.ctime && one.mtime == other.mtime && one.size == other.size
}

/// Whether a listed name is one component. Callers join it to paths on their own machine.
pub(crate) fn is_valid_name(name: &[u8]) -> bool {
    !name.is_empty() && !name.contains(&b'/') && !name.contains(&0)
}

/// Whether a name contains one of `Delegation.ruled_names`.
pub(crate) fn is_ruled(ruled_names: &[Bytes], name: &[u8]) -> bool {
    ruled_names.iter().any(|part| memchr::memmem::find(name, part).is_some())
}

pub(crate) fn kind_from_wire(mode: u32) -> Result<FileKind> {
    KINDS.into_iter().find(|kind| kind.mode_bits() == mode & TYPE_BITS).ok_or(Error::Invalid)
}

pub(crate) fn time_to_wire(time: Timestamp) -> Option<pb::Time> {
    Some(pb::Time { sec: time.sec, nsec: time.nsec })
}

pub(crate) fn time_from_wire(time: Option<pb::Time>) -> Result<Timestamp> {
    let pb::Time { sec, nsec } = time.filter(|time| time.nsec < 1_000_000_000).ok_or(Error::Invalid)?;
    Ok(Timestamp { sec, nsec })
}

pub(crate) fn attr_to_wire(file: u64, inode: &Inode) -> pb::Attr {
    pb::Attr {
        file,
        mode: inode.kind.mode_bits() | inode.mode,
        uid: inode.uid,
        gid: inode.gid,
        nlink: inode.nlink,
        rdev: inode.rdev,
        size: inode.size,
        allocated: inode.allocated,
        atime: time_to_wire(inode.atime),
        mtime: time_to_wire(inode.mtime),
        ctime: time_to_wire(inode.ctime),
        btime: time_to_wire(inode.btime),
        flags: inode.flags.0,
    }
}

pub(crate) fn attr_from_wire(attr: Option<&pb::Attr>) -> Result<Attr> {
    let attr = attr.ok_or(Error::Invalid)?;
    let inode = Inode {
        kind: kind_from_wire(attr.mode)?,
        mode: attr.mode & 0o7777,
        uid: attr.uid,
        gid: attr.gid,
        nlink: attr.nlink,
        rdev: attr.rdev,
        size: attr.size,
        allocated: attr.allocated,
        atime: time_from_wire(attr.atime)?,
        mtime: time_from_wire(attr.mtime)?,
        ctime: time_from_wire(attr.ctime)?,
        btime: time_from_wire(attr.btime)?,
        parent: Ino(0),
        flags: InodeFlags(attr.flags),
    };
    Ok(Attr { node: FileId(attr.file), inode })
}

pub(crate) fn set_attr_to_wire(change: &SetAttr) -> pb::SetAttr {
    let time = |time| match time {
        SetTime::Now => pb::SetTime { at: None },
        SetTime::At(time) => pb::SetTime { at: time_to_wire(time) },
    };
    let SetAttr { mode, uid, gid, size, atime, mtime } = *change;
    pb::SetAttr { mode, uid, gid, size, atime: atime.map(time), mtime: mtime.map(time) }
}

pub(crate) fn set_attr_from_wire(change: &pb::SetAttr) -> Result<SetAttr> {
    let time = |time: pb::SetTime| time.at.map_or(Ok(SetTime::Now), |at| time_from_wire(Some(at)).map(SetTime::At));
    let pb::SetAttr { mode, uid, gid, size, atime, mtime } = *change;
    Ok(SetAttr { mode, uid, gid, size, atime: atime.map(time).transpose()?, mtime: mtime.map(time).transpose()? })
}

pub(crate) fn mknod_to_wire(name: &[u8], kind: NewKind, mode: u32) -> pb::Mknod {
    let (kind, rdev, target) = match kind {
        NewKind::Regular => (FileKind::Regular, 0, Vec::new()),
        NewKind::Directory => (FileKind::Directory, 0, Vec::new()),
        NewKind::Symlink(target) => (FileKind::Symlink, 0, target),
        NewKind::Fifo => (FileKind::Fifo, 0, Vec::new()),
        NewKind::Socket => (FileKind::Socket, 0, Vec::new()),
        NewKind::CharDevice(rdev) => (FileKind::CharDevice, rdev, Vec::new()),
        NewKind::BlockDevice(rdev) => (FileKind::BlockDevice, rdev, Vec::new()),
    };
    pb::Mknod { name: name.to_vec().into(), mode: kind.mode_bits() | mode & 0o7777, rdev, target: target.into() }
}

pub(crate) fn new_kind_from_wire(mknod: &pb::Mknod) -> Result<NewKind> {
    Ok(match kind_from_wire(mknod.mode)? {
        FileKind::Regular => NewKind::Regular,
        FileKind::Directory | FileKind::Mount => NewKind::Directory,
        FileKind::Symlink if mknod.target.contains(&0) => return Err(Error::Invalid),
        FileKind::Symlink => NewKind::Symlink(mknod.target.to_vec()),
        FileKind::Fifo => NewKind::Fifo,
        FileKind::Socket => NewKind::Socket,
        FileKind::CharDevice => NewKind::CharDevice(mknod.rdev),
        FileKind::BlockDevice => NewKind::BlockDevice(mknod.rdev),
    })
}

pub(crate) fn flags_to_wire(flags: OpenFlags) -> Option<pb::OpenFlags> {
    let OpenFlags { read, write, append, truncate, exclusive, .. } = flags;
    Some(pb::OpenFlags { read, write, append, truncate, exclusive })
}

/// The session checks by itself whether the client's path is current, so a file counts as just resolved.
pub(crate) fn flags_from_wire(flags: Option<pb::OpenFlags>) -> Result<OpenFlags> {
    let pb::OpenFlags { read, write, append, truncate, exclusive } = flags.ok_or(Error::Invalid)?;
    Ok(OpenFlags { read, write, append, truncate, exclusive, just_resolved: true })
}

pub(crate) fn lock_to_wire(lock: &LockRequest, wait: bool) -> pb::Lock {
    let LockRequest { owner, flock, pid, exclusive, start, end } = *lock;
    pb::Lock { owner, flock, pid, exclusive, start, end, wait }
}

pub(crate) fn lock_from_wire(lock: &pb::Lock) -> FileLock {
    let pb::Lock { owner, flock, pid, exclusive, start, end, .. } = *lock;
    let owner = LockOwner { session: LockSession { member: 0, number: 0 }, owner, flock };
    FileLock { owner, pid, exclusive, start, end: end.min(LAST_BYTE) }
}

pub(crate) fn stats_to_wire(stats: FsStats) -> pb::FsStats {
    let FsStats { total_bytes, free_bytes, available_bytes, used_inodes, free_inodes } = stats;
    pb::FsStats { total_bytes, free_bytes, available_bytes, used_inodes, free_inodes }
}

pub(crate) fn stats_from_wire(stats: pb::FsStats) -> FsStats {
    let pb::FsStats { total_bytes, free_bytes, available_bytes, used_inodes, free_inodes } = stats;
    FsStats { total_bytes, free_bytes, available_bytes, used_inodes, free_inodes }
}

/// Defines both directions of the mapping between two enums with the same variants.
macro_rules! same_variants {
    ($to:ident, $from:ident, $own:ident, $message:ident: $($name:ident)*) => {
        pub(crate) fn $to(value: $own) -> i32 {
            match value {
                $($own::$name => pb::$message::Mode::$name.into(),)*
            }
        }

        pub(crate) fn $from(value: i32) -> Result<$own> {
            Ok(match pb::$message::Mode::try_from(value).map_err(|_| Error::NotSupported)? {
                $(pb::$message::Mode::$name => $own::$name,)*
            })
        }
    };
}

same_variants!(rename_to_wire, rename_from_wire, RenameMode, rename: Replace NoReplace Exchange);
same_variants!(xattr_to_wire, xattr_from_wire, XattrMode, set_xattr: Set Create Replace);
same_variants!(range_op_to_wire, range_op_from_wire, RangeOp, fallocate:
    Allocate AllocateKeepSize PunchHole ZeroRange ZeroRangeKeepSize Collapse Insert);
