//! Pure conversions between FUSE flags and the types of `nexus-kernel`. Each group of constants names the Linux header
//! that defines it.

use nexus_fuse_transport::abi::O_APPEND;
use nexus_fuse_transport::{FileLock, Header, LockRequest, SetAttr, SetTime};
use nexus_kernel::command::{NewKind, RangeOp, RenameMode, XattrMode};
use nexus_kernel::fs::{self, LockFound, Seek};
use nexus_kernel::vfs::{self, OpenFlags};
use nexus_kernel::{Error, RequestContext, Result, Timestamp};

use super::Ownership;

/// `fcntl.h`.
const O_ACCMODE: u32 = 0o3;
const O_RDONLY: u32 = 0;
const O_WRONLY: u32 = 1;
const O_EXCL: u32 = 0o200;
const O_TRUNC: u32 = 0o1000;

/// `linux/falloc.h`.
const FALLOC_FL_KEEP_SIZE: u32 = 0x01;
const FALLOC_FL_PUNCH_HOLE: u32 = 0x02;
const FALLOC_FL_COLLAPSE_RANGE: u32 = 0x08;
const FALLOC_FL_ZERO_RANGE: u32 = 0x10;
const FALLOC_FL_INSERT_RANGE: u32 = 0x20;

/// `linux/fs.h`.
const RENAME_NOREPLACE: u32 = 1;
const RENAME_EXCHANGE: u32 = 2;
const RENAME_WHITEOUT: u32 = 4;

/// `linux/xattr.h`.
const XATTR_CREATE: u32 = 1;
const XATTR_REPLACE: u32 = 2;

/// `unistd.h`.
const SEEK_DATA: u32 = 3;
const SEEK_HOLE: u32 = 4;

/// `fcntl.h`.
const F_RDLCK: u32 = 0;
const F_WRLCK: u32 = 1;
/// `UNIX_SHM_DMS`: the byte of `*-shm` on which every SQLite process holds a shared lock while it uses the file.
const SQLITE_DMS_BYTE: u64 = 128;
const F_UNLCK: u32 = 2;

/// The action that a lock type requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LockKind {
    /// Take a shared or an exclusive lock.
    Take {
        /// Whether the lock is exclusive.
        exclusive: bool,
    },
    /// Release a lock.
    Release,
}

/// Parses the lock type of fcntl(2).
pub(super) fn lock_kind(kind: u32) -> Result<LockKind> {
    match kind {
        F_RDLCK => Ok(LockKind::Take { exclusive: false }),
        F_WRLCK => Ok(LockKind::Take { exclusive: true }),
        F_UNLCK => Ok(LockKind::Release),
        _ => Err(Error::Invalid),
    }
}

/// Builds the GETLK reply from the conflicting lock, if there is one. The pid is reported only for a lock held on this
/// node, because a remote pid would name an unrelated local process.
pub(super) fn lock_answer(requested: &FileLock, found: Option<LockFound>) -> FileLock {
    let Some(LockFound { lock, is_here }) = found else { return FileLock { kind: F_UNLCK, ..*requested } };
    let kind = if lock.exclusive || !is_here && is_sqlite_wal_probe(requested) { F_WRLCK } else { F_RDLCK };
    FileLock { start: lock.start, end: lock.end, kind, pid: if is_here { lock.pid } else { 0 } }
}

/// Whether this is SQLite's test for other users of a database's write-ahead log. Those users share memory, which is
/// impossible across nodes. If the lock is reported as exclusive, SQLite retries for a few seconds and then fails with
/// `SQLITE_PROTOCOL` instead of losing changes.
fn is_sqlite_wal_probe(requested: &FileLock) -> bool {
    (requested.start, requested.end, requested.kind) == (SQLITE_DMS_BYTE, SQLITE_DMS_BYTE, F_WRLCK)
}

/// The kind of file that mknod(2) creates, from `st_mode` and the device number. Linux never creates directories or
/// symbolic links this way.
pub(super) fn node_kind(mode: u32, rdev: u32) -> Result<NewKind> {
    match mode & 0o170_000 {
        0 | 0o100_000 => Ok(NewKind::Regular),
        0o010_000 => Ok(NewKind::Fifo),
        0o140_000 => Ok(NewKind::Socket),
        0o020_000 => Ok(NewKind::CharDevice(rdev)),
        0o060_000 => Ok(NewKind::BlockDevice(rdev)),
        _ => Err(Error::Invalid),
    }
}

/// The context of a request. Linux says per request whether privileges are to be dropped.
pub(super) fn context(header: &Header) -> RequestContext<'static> {
    RequestContext::new(header.uid, header.gid).with_process(header.pid).with_drops_privileges(false)
}

/// Parses the flags of open(2).
pub(super) fn open_flags(flags: u32) -> OpenFlags {
    OpenFlags {
        read: flags & O_ACCMODE != O_WRONLY,
        write: flags & O_ACCMODE != O_RDONLY,
        append: flags & O_APPEND != 0,
        truncate: flags & O_TRUNC != 0,
        exclusive: flags & O_EXCL != 0,
        just_resolved: false,
    }
}

/// The change that SETATTR asks for, on a mount that shows `owner`.
pub(super) fn set_attr(set: &SetAttr, owner: Ownership) -> Result<vfs::SetAttr> {
    let time = |time| match time {
        SetTime::Now => vfs::SetTime::Now,
        SetTime::At(time) => vfs::SetTime::At(Timestamp { sec: time.sec, nsec: time.nsec }),
    };
    let (uid, gid) = owner.accept(set.uid, set.gid)?;
    let (atime, mtime) = (set.atime.map(time), set.mtime.map(time));
    Ok(vfs::SetAttr { mode: set.mode.map(|mode| mode & 0o7777), uid, gid, size: set.size, atime, mtime })
}

/// The lock that GETLK or SETLK refers to.
pub(super) fn lock_request(request: &LockRequest, exclusive: bool) -> fs::LockRequest {
    let FileLock { start, end, pid, .. } = request.lock;
    fs::LockRequest { owner: request.owner, flock: request.flock, pid, exclusive, start, end }
}

/// Parses the mode of fallocate(2).
pub(super) fn range_op(mode: u32) -> Result<RangeOp> {
    const PUNCH: u32 = FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE;
    const ZERO_KEEP: u32 = FALLOC_FL_ZERO_RANGE | FALLOC_FL_KEEP_SIZE;
    match mode {
        0 => Ok(RangeOp::Allocate),
        FALLOC_FL_KEEP_SIZE => Ok(RangeOp::AllocateKeepSize),
        PUNCH => Ok(RangeOp::PunchHole),
        FALLOC_FL_ZERO_RANGE => Ok(RangeOp::ZeroRange),
        ZERO_KEEP => Ok(RangeOp::ZeroRangeKeepSize),
        FALLOC_FL_COLLAPSE_RANGE => Ok(RangeOp::Collapse),
        FALLOC_FL_INSERT_RANGE => Ok(RangeOp::Insert),
        _ => Err(Error::NotSupported),
    }
}

/// Parses the flags of renameat2(2): how to treat the target, and whether to leave a whiteout.
pub(super) fn rename_mode(flags: u32) -> Result<(RenameMode, bool)> {
    const NOREPLACE_WHITEOUT: u32 = RENAME_NOREPLACE | RENAME_WHITEOUT;
    match flags {
        0 => Ok((RenameMode::Replace, false)),
        RENAME_NOREPLACE => Ok((RenameMode::NoReplace, false)),
        RENAME_EXCHANGE => Ok((RenameMode::Exchange, false)),
        RENAME_WHITEOUT => Ok((RenameMode::Replace, true)),
        NOREPLACE_WHITEOUT => Ok((RenameMode::NoReplace, true)),
        _ => Err(Error::Invalid),
    }
}

/// Parses the flags of setxattr(2).
pub(super) fn xattr_mode(flags: u32) -> Result<XattrMode> {
    match flags {
        0 => Ok(XattrMode::Set),
        XATTR_CREATE => Ok(XattrMode::Create),
        XATTR_REPLACE => Ok(XattrMode::Replace),
        _ => Err(Error::Invalid),
    }
}

/// Parses the `whence` of lseek(2).
pub(super) fn seek(whence: u32) -> Result<Seek> {
    match whence {
        SEEK_DATA => Ok(Seek::Data),
        SEEK_HOLE => Ok(Seek::Hole),
        _ => Err(Error::Invalid),
    }
}

/// The reply to getxattr(2) or listxattr(2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum XattrAnswer<'a> {
    /// The length of the value, for a caller that passed no buffer.
    Size(u32),
    /// The value.
    Data(&'a [u8]),
}

/// Fits `value` to the caller's buffer of `size` bytes, where 0 asks for the length only.
pub(super) fn xattr_answer(value: &[u8], size: u32) -> Result<XattrAnswer<'_>> {
    let len = u32::try_from(value.len()).map_err(|_| Error::TooLong)?;
    match size {
        0 => Ok(XattrAnswer::Size(len)),
        size if len <= size => Ok(XattrAnswer::Data(value)),
        _ => Err(Error::Range),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mknod_kinds_keep_their_device_number() {
        assert_eq!(node_kind(0o644, 0), Ok(NewKind::Regular));
        assert_eq!(node_kind(0o100_600, 0), Ok(NewKind::Regular));
        assert_eq!(node_kind(0o020_600, 0xfff0_0fff), Ok(NewKind::CharDevice(0xfff0_0fff)));
        assert_eq!(node_kind(0o060_600, 0x801), Ok(NewKind::BlockDevice(0x801)));
        assert_eq!(node_kind(0o010_600, 0), Ok(NewKind::Fifo));
        assert_eq!(node_kind(0o140_600, 0), Ok(NewKind::Socket));
        assert_eq!(node_kind(0o040_700, 0), Err(Error::Invalid));
        assert_eq!(node_kind(0o120_777, 0), Err(Error::Invalid));
    }

    #[test]
    fn fallocate_modes() {
        assert_eq!(range_op(0), Ok(RangeOp::Allocate));
        assert_eq!(range_op(1), Ok(RangeOp::AllocateKeepSize));
        assert_eq!(range_op(2), Err(Error::NotSupported), "punching needs KEEP_SIZE");
        assert_eq!(range_op(3), Ok(RangeOp::PunchHole));
        assert_eq!(range_op(0x08), Ok(RangeOp::Collapse));
        assert_eq!(range_op(0x10), Ok(RangeOp::ZeroRange));
        assert_eq!(range_op(0x11), Ok(RangeOp::ZeroRangeKeepSize));
        assert_eq!(range_op(0x20), Ok(RangeOp::Insert));
        assert_eq!(range_op(0x40), Err(Error::NotSupported));
        assert_eq!(range_op(u32::MAX), Err(Error::NotSupported));
    }

    #[test]
    fn rename_flags() {
        assert_eq!(rename_mode(0), Ok((RenameMode::Replace, false)));
        assert_eq!(rename_mode(1), Ok((RenameMode::NoReplace, false)));
        assert_eq!(rename_mode(2), Ok((RenameMode::Exchange, false)));
        assert_eq!(rename_mode(4), Ok((RenameMode::Replace, true)));
        assert_eq!(rename_mode(5), Ok((RenameMode::NoReplace, true)));
        for bad in [3, 6, 7, 8] {
            assert_eq!(rename_mode(bad), Err(Error::Invalid), "{bad}");
        }
    }

    #[test]
    fn attributes_fit_the_callers_buffer() {
        assert_eq!(xattr_answer(b"abc", 0), Ok(XattrAnswer::Size(3)));
        assert_eq!(xattr_answer(b"abc", 3), Ok(XattrAnswer::Data(b"abc")));
        assert_eq!(xattr_answer(b"abc", 2), Err(Error::Range));
        assert_eq!(xattr_answer(b"", 1), Ok(XattrAnswer::Data(b"")));
        assert_eq!(xattr_mode(1), Ok(XattrMode::Create));
        assert_eq!(xattr_mode(3), Err(Error::Invalid));
    }
}
