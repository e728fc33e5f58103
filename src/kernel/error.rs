//! The kernel's error type and its mapping to errno.

use std::fmt;

/// The error of a kernel operation. Each variant corresponds to a different reaction by the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Error {
    /// The name or path does not exist.
    NotFound,
    /// The inode no longer exists: a handle or file id has outlived its file.
    Stale,
    /// The name already exists.
    Exists,
    /// The operation requires a directory.
    NotDirectory,
    /// The operation does not apply to a directory.
    IsDirectory,
    /// The directory still has entries.
    NotEmpty,
    /// An argument is invalid.
    Invalid,
    /// A name is longer than 255 bytes.
    NameTooLong,
    /// A symlink target is longer than 4,095 bytes, or an attribute value is longer than 64 KiB.
    TooLong,
    /// The file would grow beyond 2^63-1 bytes.
    FileTooLarge,
    /// The inode has the maximum number of links.
    TooManyLinks,
    /// The directory is the mount point of a zone.
    Busy,
    /// The directory is the mount point of a zone that this node has not joined, or the node is offline and lacks the
    /// content.
    Remote,
    /// The source and target are in different zones, or a directory is too large to move across a quota's boundary.
    CrossZone,
    /// The extended attribute does not exist.
    NoAttribute,
    /// A path contains too many symbolic links.
    LinkLoop,
    /// The caller's buffer is too small for the result.
    Range,
    /// The operation is forbidden regardless of the mode bits.
    NotPermitted,
    /// The mode bits or the ACL deny access.
    AccessDenied,
    /// The volume or zone is currently read-only.
    ReadOnly,
    /// The underlying disk is full, or the volume has reached its own limit.
    NoSpace,
    /// A quota is exhausted: that of a directory, branch or run, or the user's on the underlying disk.
    QuotaExceeded,
    /// There is no data at or after this offset.
    NoSuchOffset,
    /// The operation is not supported for this kind of file or volume.
    NotSupported,
    /// No object store is configured that could hold the content.
    NoStore,
    /// A device node, FIFO or socket was opened through the API.
    NoDevice,
    /// A blob, record or page is corrupt. The message says which.
    Corrupt(String),
    /// The underlying disk or store failed. The message says what failed and how.
    Io(String),
    /// A compare-and-swap precondition failed, or another owner holds a conflicting lock.
    Conflict,
    /// The zone has briefly paused changes to files. Retry the operation.
    Paused,
    /// Waiting for the lock would deadlock: its holder is waiting for one of the caller's locks.
    Deadlock,
    /// The limit on locks or lock waiters has been reached.
    NoLocks,
    /// The locks taken through this open file were lost.
    LockLost,
    /// A required component is shutting down or has failed. The message says which.
    Unavailable(String),
    /// No quorum: a majority of the zone's members did not accept the change in time. It may still be applied. The
    /// message says why.
    NoQuorum(String),
    /// A command or record has a version that this build does not know.
    UnknownVersion(String),
    /// The caller received a fatal signal and is no longer waiting.
    Interrupted,
    /// The handle is unknown, or was not opened for this operation.
    BadHandle,
}

/// The result of a kernel operation.
pub type Result<T> = std::result::Result<T, Error>;

/// The errno values that Nexus returns, with their Linux numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(i32)]
#[allow(missing_docs, reason = "the names are documented in errno(3)")]
pub enum Errno {
    EPERM = 1,
    ENOENT = 2,
    EINTR = 4,
    EIO = 5,
    ENXIO = 6,
    EBADF = 9,
    EAGAIN = 11,
    EACCES = 13,
    EBUSY = 16,
    EEXIST = 17,
    EXDEV = 18,
    ENODEV = 19,
    ENOTDIR = 20,
    EISDIR = 21,
    EINVAL = 22,
    EFBIG = 27,
    ENOSPC = 28,
    EROFS = 30,
    EMLINK = 31,
    ERANGE = 34,
    EDEADLK = 35,
    ENAMETOOLONG = 36,
    ENOLCK = 37,
    ENOTEMPTY = 39,
    ELOOP = 40,
    ENODATA = 61,
    EREMOTE = 66,
    EOPNOTSUPP = 95,
    EINPROGRESS = 115,
    ESTALE = 116,
    EDQUOT = 122,
}

impl Error {
    /// Returns the errno for this error. This is the only mapping from errors to numbers.
    pub fn errno(&self) -> Errno {
        match self {
            Error::NotFound => Errno::ENOENT,
            Error::Stale => Errno::ESTALE,
            Error::Exists => Errno::EEXIST,
            Error::NotDirectory => Errno::ENOTDIR,
            Error::IsDirectory => Errno::EISDIR,
            Error::NotEmpty => Errno::ENOTEMPTY,
            Error::Invalid => Errno::EINVAL,
            Error::NameTooLong | Error::TooLong => Errno::ENAMETOOLONG,
            Error::FileTooLarge => Errno::EFBIG,
            Error::TooManyLinks => Errno::EMLINK,
            Error::Busy => Errno::EBUSY,
            Error::Remote => Errno::EREMOTE,
            Error::CrossZone => Errno::EXDEV,
            Error::NoAttribute => Errno::ENODATA,
            Error::LinkLoop => Errno::ELOOP,
            Error::Range => Errno::ERANGE,
            Error::NotPermitted => Errno::EPERM,
            Error::AccessDenied => Errno::EACCES,
            Error::ReadOnly => Errno::EROFS,
            Error::NoSpace => Errno::ENOSPC,
            Error::QuotaExceeded => Errno::EDQUOT,
            Error::NoSuchOffset | Error::NoDevice => Errno::ENXIO,
            Error::NotSupported => Errno::EOPNOTSUPP,
            Error::NoStore => Errno::ENODEV,
            Error::Corrupt(_)
            | Error::Io(_)
            | Error::Unavailable(_)
            | Error::NoQuorum(_)
            | Error::UnknownVersion(_) => Errno::EIO,
            Error::Conflict => Errno::EAGAIN,
            Error::Interrupted => Errno::EINTR,
            Error::Paused => Errno::EINPROGRESS,
            Error::Deadlock => Errno::EDEADLK,
            Error::BadHandle => Errno::EBADF,
            Error::NoLocks => Errno::ENOLCK,
            Error::LockLost => Errno::EIO,
        }
    }

    /// Returns whether a change that failed with this error may have been applied anyway.
    pub fn is_indeterminate(&self) -> bool {
        matches!(self, Error::Io(_) | Error::Unavailable(_) | Error::NoQuorum(_))
    }

    /// Converts an I/O error, with `what` describing the operation. "Disk full" and "quota exceeded" keep their own
    /// variants.
    pub fn from_io(what: impl fmt::Display, error: &std::io::Error) -> Error {
        match error.raw_os_error() {
            Some(28) => Error::NoSpace,
            Some(122) => Error::QuotaExceeded,
            _ => Error::Io(format!("{what}: {error}")),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Error::NotFound => "no such file or directory",
            Error::Stale => "the file no longer exists",
            Error::Exists => "the name already exists",
            Error::NotDirectory => "not a directory",
            Error::IsDirectory => "is a directory",
            Error::NotEmpty => "directory not empty",
            Error::Invalid => "invalid argument",
            Error::NameTooLong => "the name is longer than 255 bytes",
            Error::TooLong => "the symlink target or attribute is too long",
            Error::FileTooLarge => "the file would grow beyond 2^63-1 bytes",
            Error::TooManyLinks => "too many links",
            Error::Busy => "another zone is mounted there",
            Error::Remote => "it is on other nodes, and this one is offline or has not joined the zone there",
            Error::CrossZone => "source and target are in different zones",
            Error::NoAttribute => "no such attribute",
            Error::LinkLoop => "too many levels of symbolic links",
            Error::Range => "the buffer is too small",
            Error::NotPermitted => "operation not permitted",
            Error::AccessDenied => "permission denied",
            Error::ReadOnly => "read-only file system",
            Error::NoSpace => "no space left",
            Error::QuotaExceeded => "disk quota exceeded",
            Error::NoSuchOffset => "no data at or after this offset",
            Error::NotSupported => "operation not supported",
            Error::NoStore => "no object store is configured for file data",
            Error::NoDevice => "no such device or address",
            Error::Corrupt(text)
            | Error::Io(text)
            | Error::Unavailable(text)
            | Error::NoQuorum(text)
            | Error::UnknownVersion(text) => text,
            Error::Conflict => "conflict with a concurrent change or lock; try again",
            Error::Interrupted => "interrupted",
            Error::Paused => "the zone is paused while one of its directories is being shared; try again",
            Error::Deadlock => "deadlock: the lock's holder is waiting for a lock that this process holds",
            Error::BadHandle => "the file is not open for this operation",
            Error::NoLocks => "too many file locks or lock waiters",
            Error::LockLost => {
                "the lock was lost because this node was disconnected from the zone's other members; reopen the file"
            }
        };
        f.write_str(text)
    }
}

impl std::error::Error for Error {}
