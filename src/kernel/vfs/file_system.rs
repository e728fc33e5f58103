//! The [`FileSystem`] trait and the types of its arguments.

use std::ops::ControlFlow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{CacheControl, RequestContext};
use crate::command::{NewKind, RangeOp, RenameMode};
use crate::error::{Errno, Error, Result};
use crate::fs::{Attr, DirEntry, FsStats, LockFound, LockRequest, Seek, XattrFlags};
use crate::ids::FileId;
use crate::model::{FileKind, Protection};
use crate::ports::clock::Timestamp;

/// How often [`open_or_create`] retries while others keep creating and removing the name.
const CREATE_ATTEMPTS: usize = 64;

/// An open file or directory. File systems use the low 48 bits; the mount table uses the rest.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Handle(pub u64);

impl Handle {
    /// For a front end that does not report opens, which only [`CachePolicy::Local`](super::CachePolicy) files allow.
    pub const NONE: Handle = Handle(0);
}

/// The flags of open(2) that concern a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OpenFlags {
    /// The handle can read.
    pub read: bool,
    /// The handle can write.
    pub write: bool,
    /// `O_APPEND`.
    pub append: bool,
    /// `O_TRUNC`.
    pub truncate: bool,
    /// `O_EXCL`: no other machine may create the same name.
    pub exclusive: bool,
    /// The caller has just resolved the name, not taken it from a cache. The open then succeeds even if another node
    /// has removed the name since, instead of failing with [`Error::Stale`].
    pub just_resolved: bool,
}

impl OpenFlags {
    /// `O_RDONLY`.
    pub const READ: OpenFlags =
        OpenFlags { read: true, write: false, append: false, truncate: false, exclusive: false, just_resolved: false };
    /// `O_WRONLY`.
    pub const WRITE: OpenFlags = OpenFlags { read: false, write: true, ..OpenFlags::READ };
    /// `O_RDWR`.
    pub const READ_WRITE: OpenFlags = OpenFlags { write: true, ..OpenFlags::READ };
}

/// A file that has been opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opened {
    /// Valid until [`FileSystem::release`].
    pub handle: Handle,
    /// Identifies the content that was opened: pages cached under the same version are still valid. `None` if the
    /// file system cannot tell.
    pub version: Option<u64>,
}

/// Where a write goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Position {
    /// At this offset.
    At(u64),
    /// At the end of the file, atomically.
    End,
}

/// A new value for atime or mtime.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SetTime {
    /// The current time.
    Now,
    /// This time.
    At(Timestamp),
}

/// The attributes to change. `None` leaves one as it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[allow(missing_docs, reason = "the names are those of struct stat")]
pub struct SetAttr {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<SetTime>,
    pub mtime: Option<SetTime>,
}

impl SetAttr {
    /// What touch(1) asks for.
    pub const TOUCH: SetAttr =
        SetAttr { mode: None, uid: None, gid: None, size: None, atime: Some(SetTime::Now), mtime: Some(SetTime::Now) };
}

/// Receives the entries of a listing. `Break` rejects the entry and ends the call.
pub type DirSink<'a> = dyn FnMut(DirEntry) -> ControlFlow<()> + 'a;

/// A tree of files, addressed by id. The root is [`FileId::ROOT`].
///
/// Implementors guarantee the following, which `conformance::file_system` checks:
/// - Any number of threads may call at once, and calls may block.
/// - A call behaves like the system call of the same name. One that the file system cannot support fails with
///   [`Error::NotSupported`] or [`Error::NotPermitted`] and changes nothing.
/// - Modes and ACLs are **not** checked. That is the job of Linux, or of [`PermissionCheck`](super::PermissionCheck).
/// - `lookup`, `mknod`, `link`, `create`, `tmpfile` and each accepted `readdir` entry with attributes take one
///   *reference* to the file. Its id stays valid until [`FileSystem::forget`] has returned all of them and its handles
///   are released. After that a call fails with [`Error::Stale`] or still reaches the same file, never another.
///
/// There are no default methods, so a wrapper cannot miss one. [`forward!`](crate::forward) writes those that it
/// passes through.
pub trait FileSystem: Send + Sync {
    /// Resolves one name. `..` is the parent, and `.` is `dir` itself, which may then be a file of any kind.
    fn lookup(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr>;

    /// Returns `count` references to `file`.
    fn forget(&self, file: FileId, count: u64);

    /// Returns a file's attributes. With a handle, they describe the content that the handle reads.
    fn getattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>) -> Result<Attr>;

    /// Changes attributes and returns the result. A handle makes a change of size an ftruncate(2).
    fn setattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>, change: &SetAttr) -> Result<Attr>;

    /// Sets the immutable and append-only attributes of chattr(1).
    fn set_protection(&self, ctx: &RequestContext, file: FileId, protection: Protection) -> Result<()>;

    /// Returns the target of a symbolic link.
    fn readlink(&self, ctx: &RequestContext, file: FileId) -> Result<Bytes>;

    /// Creates a file of any kind: mknod(2), mkdir(2) and symlink(2).
    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr>;

    /// Adds a name for `file`.
    fn link(&self, ctx: &RequestContext, file: FileId, dir: FileId, name: &[u8]) -> Result<Attr>;

    /// Removes the name of anything but a directory.
    fn unlink(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()>;

    /// Removes an empty directory.
    fn rmdir(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()>;

    /// Moves a name. `whiteout` leaves a character device 0:0 at the source.
    fn rename(
        &self,
        ctx: &RequestContext,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()>;

    /// Opens a regular file.
    fn open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<Opened>;

    /// Creates a regular file and opens it. Never opens an existing file: see [`open_or_create`]. Fails with
    /// [`Error::Conflict`] if other nodes kept creating and removing the name.
    fn create(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        name: &[u8],
        mode: u32,
        flags: OpenFlags,
    ) -> Result<(Attr, Opened)>;

    /// Creates a regular file without a name and opens it for reading and writing: `O_TMPFILE`.
    fn tmpfile(&self, ctx: &RequestContext, dir: FileId, mode: u32) -> Result<(Attr, Opened)>;

    /// Fills `out` from `offset` and returns the number of bytes, which is short only at the end of the file.
    fn read(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, out: &mut [u8]) -> Result<usize>;

    /// Writes `data` and returns the number of bytes written.
    fn write(&self, ctx: &RequestContext, file: FileId, handle: Handle, at: Position, data: &[u8]) -> Result<usize>;

    /// A descriptor is being closed. Publishes its writes, reports any that failed, and releases the fcntl(2) locks
    /// that `lock_owner` holds on the file.
    fn flush(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock_owner: u64) -> Result<()>;

    /// The last descriptor of a handle is gone. Releases the locks that were taken through it.
    fn release(&self, ctx: &RequestContext, file: FileId, handle: Handle) -> Result<()>;

    /// Makes the file durable. Fails if an earlier write, or a lock taken through the handle, was lost.
    fn fsync(&self, ctx: &RequestContext, file: FileId, handle: Handle, data_only: bool) -> Result<()>;

    /// Allocates, zeroes, removes or inserts a range, given as offset and length.
    fn fallocate(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        op: RangeOp,
        range: (u64, u64),
    ) -> Result<()>;

    /// Finds the next data or hole at or after `offset`.
    fn seek(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, what: Seek) -> Result<u64>;

    /// Copies up to `len` bytes between open files, each given with its offset. Returns the number copied.
    fn copy_file_range(
        &self,
        ctx: &RequestContext,
        from: (FileId, Handle, u64),
        to: (FileId, Handle, u64),
        len: u64,
    ) -> Result<u64>;

    /// Opens a directory for listing.
    fn opendir(&self, ctx: &RequestContext, dir: FileId) -> Result<Handle>;

    /// Passes the entries after `cookie` (0 at the start) to `sink`, beginning with `.` and `..`. A call may stop
    /// early; one that passes nothing marks the end. Even `with_attr`, an entry may lack attributes.
    fn readdir(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        handle: Handle,
        cookie: u64,
        with_attr: bool,
        sink: &mut DirSink<'_>,
    ) -> Result<()>;

    /// Closes a directory.
    fn releasedir(&self, ctx: &RequestContext, dir: FileId, handle: Handle) -> Result<()>;

    /// Makes a directory's entries durable.
    fn fsyncdir(&self, ctx: &RequestContext, dir: FileId, handle: Handle) -> Result<()>;

    /// Returns the capacity and usage of the storage that holds `file`.
    fn statfs(&self, ctx: &RequestContext, file: FileId) -> Result<FsStats>;

    /// Returns the value of an extended attribute.
    fn getxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<Bytes>;

    /// Sets an extended attribute.
    fn setxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()>;

    /// Returns the names of a file's extended attributes, each followed by NUL.
    fn listxattr(&self, ctx: &RequestContext, file: FileId) -> Result<Vec<u8>>;

    /// Removes an extended attribute.
    fn removexattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<()>;

    /// Returns a lock that conflicts with `lock`, if there is one: `F_GETLK`.
    fn test_lock(&self, ctx: &RequestContext, file: FileId, lock: &LockRequest) -> Result<Option<LockFound>>;

    /// Takes a lock. On a conflict it fails with [`Error::Conflict`], or with `wait` blocks until the lock is free or
    /// the context is cancelled.
    fn lock(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock: &LockRequest, wait: bool) -> Result<()>;

    /// Releases the owner's locks in a range.
    fn unlock(&self, ctx: &RequestContext, file: FileId, lock: &LockRequest) -> Result<()>;

    /// The errno to report for an error of this file system, which can depend on mount options.
    fn errno(&self, error: &Error) -> Errno;

    /// Queries for front ends that cache.
    fn cache(&self) -> &dyn CacheControl;
}

/// open(2) with `O_CREAT`: creates the file, or opens the existing one unless `flags.exclusive` is set.
///
/// The permission to create a file is not the permission to open somebody else's, so an existing file is opened only if
/// `may_open` accepts it. Otherwise the call fails with [`Error::Stale`], and the caller should resolve the name again.
pub fn open_or_create(
    fs: &dyn FileSystem,
    ctx: &RequestContext,
    (dir, name): (FileId, &[u8]),
    mode: u32,
    flags: OpenFlags,
    may_open: &dyn Fn(&Attr) -> bool,
) -> Result<(Attr, Opened)> {
    for _ in 0..CREATE_ATTEMPTS {
        match fs.create(ctx, dir, name, mode, flags) {
            Err(Error::Conflict) if flags.exclusive => return Err(Error::Exists),
            Err(Error::Conflict) => continue,
            Err(Error::Exists) if !flags.exclusive => {}
            created => return created,
        }
        let found = match fs.lookup(ctx, dir, name) {
            Err(Error::NotFound) => continue,
            found => found?,
        };
        match open_existing(fs, ctx, found, flags, may_open).inspect_err(|_| fs.forget(found.node, 1)) {
            Err(Error::NotFound) => {}
            opened => return opened,
        }
    }
    Err(Error::Stale)
}

fn open_existing(
    fs: &dyn FileSystem,
    ctx: &RequestContext,
    found: Attr,
    flags: OpenFlags,
    may_open: &dyn Fn(&Attr) -> bool,
) -> Result<(Attr, Opened)> {
    if found.inode.kind != FileKind::Regular || !may_open(&found) {
        return Err(Error::Stale);
    }
    let opened = fs.open(ctx, found.node, OpenFlags { just_resolved: true, ..flags })?;
    if !flags.truncate {
        return Ok((found, opened));
    }
    let truncated = fs.getattr(ctx, found.node, Some(opened.handle));
    Ok((truncated.inspect_err(|_| drop(fs.release(ctx, found.node, opened.handle)))?, opened))
}
