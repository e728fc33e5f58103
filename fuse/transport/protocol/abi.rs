//! Protocol constants from `include/uapi/linux/fuse.h` of Linux 6.18 (ABI 7.45), as far as this crate supports them.

/// Major version of the protocol.
pub(crate) const VERSION: u32 = 7;
/// Newest supported minor version.
pub(super) const MINOR_NEWEST: u32 = 45;
/// Oldest supported minor version (Linux 5.2).
pub(crate) const MINOR_OLDEST: u32 = 31;
/// Node id of the mounted directory.
pub const ROOT_ID: u64 = 1;

/// Size of `fuse_in_header` in bytes.
pub const IN_HEADER: usize = 40;
/// Size of `fuse_out_header` in bytes.
pub(crate) const OUT_HEADER: usize = 16;
/// The smallest buffer that Linux accepts for reading requests.
pub(crate) const MIN_READ_BUFFER: usize = 8192;

/// `enum fuse_opcode`.
#[allow(missing_docs, reason = "the names match linux/fuse.h")]
pub mod opcode {
    pub(crate) const LOOKUP: u32 = 1;
    pub(crate) const FORGET: u32 = 2;
    pub(crate) const GETATTR: u32 = 3;
    pub(crate) const SETATTR: u32 = 4;
    pub(crate) const READLINK: u32 = 5;
    pub(crate) const SYMLINK: u32 = 6;
    pub(crate) const MKNOD: u32 = 8;
    pub(crate) const MKDIR: u32 = 9;
    pub(crate) const UNLINK: u32 = 10;
    pub(crate) const RMDIR: u32 = 11;
    pub const RENAME: u32 = 12;
    pub(crate) const LINK: u32 = 13;
    pub(crate) const OPEN: u32 = 14;
    pub(crate) const READ: u32 = 15;
    pub const WRITE: u32 = 16;
    pub(crate) const STATFS: u32 = 17;
    pub(crate) const RELEASE: u32 = 18;
    pub(crate) const FSYNC: u32 = 20;
    pub(crate) const SETXATTR: u32 = 21;
    pub(crate) const GETXATTR: u32 = 22;
    pub(crate) const LISTXATTR: u32 = 23;
    pub(crate) const REMOVEXATTR: u32 = 24;
    pub(crate) const FLUSH: u32 = 25;
    pub const INIT: u32 = 26;
    pub(crate) const OPENDIR: u32 = 27;
    pub(crate) const READDIR: u32 = 28;
    pub(crate) const RELEASEDIR: u32 = 29;
    pub(crate) const FSYNCDIR: u32 = 30;
    pub(crate) const GETLK: u32 = 31;
    pub(crate) const SETLK: u32 = 32;
    pub(crate) const SETLKW: u32 = 33;
    pub(crate) const ACCESS: u32 = 34;
    pub(crate) const CREATE: u32 = 35;
    pub(crate) const INTERRUPT: u32 = 36;
    pub(crate) const BMAP: u32 = 37;
    pub(crate) const DESTROY: u32 = 38;
    pub(crate) const IOCTL: u32 = 39;
    pub(crate) const POLL: u32 = 40;
    pub(crate) const NOTIFY_REPLY: u32 = 41;
    pub(crate) const BATCH_FORGET: u32 = 42;
    pub(crate) const FALLOCATE: u32 = 43;
    pub(crate) const READDIRPLUS: u32 = 44;
    pub const RENAME2: u32 = 45;
    pub(crate) const LSEEK: u32 = 46;
    pub(crate) const COPY_FILE_RANGE: u32 = 47;
    pub(crate) const SYNCFS: u32 = 50;
    pub(crate) const TMPFILE: u32 = 51;
    pub(crate) const STATX: u32 = 52;
    pub const COPY_FILE_RANGE_64: u32 = 53;
}

/// INIT capability flags. Bits 32 and up are sent in `flags2`.
#[allow(missing_docs, reason = "the names match linux/fuse.h")]
pub mod init {
    pub const ASYNC_READ: u64 = 1 << 0;
    pub const POSIX_LOCKS: u64 = 1 << 1;
    pub const EXPORT_SUPPORT: u64 = 1 << 4;
    pub(crate) const BIG_WRITES: u64 = 1 << 5;
    pub const DONT_MASK: u64 = 1 << 6;
    pub const FLOCK_LOCKS: u64 = 1 << 10;
    pub const AUTO_INVAL_DATA: u64 = 1 << 12;
    pub const DO_READDIRPLUS: u64 = 1 << 13;
    pub const READDIRPLUS_AUTO: u64 = 1 << 14;
    pub const ASYNC_DIO: u64 = 1 << 15;
    pub const WRITEBACK_CACHE: u64 = 1 << 16;
    pub const PARALLEL_DIROPS: u64 = 1 << 18;
    pub const POSIX_ACL: u64 = 1 << 20;
    pub(crate) const ABORT_ERROR: u64 = 1 << 21;
    pub(crate) const MAX_PAGES: u64 = 1 << 22;
    pub const CACHE_SYMLINKS: u64 = 1 << 23;
    pub const NO_OPENDIR_SUPPORT: u64 = 1 << 24;
    pub const HANDLE_KILLPRIV_V2: u64 = 1 << 28;
    pub(crate) const SETXATTR_EXT: u64 = 1 << 29;
    pub(crate) const INIT_EXT: u64 = 1 << 30;
    pub const CREATE_SUPP_GROUP: u64 = 1 << 34;
    pub const HAS_EXPIRE_ONLY: u64 = 1 << 35;
    pub const DIRECT_IO_ALLOW_MMAP: u64 = 1 << 36;
    pub(crate) const OVER_IO_URING: u64 = 1 << 41;
}

/// `FATTR_*`: the bits of SETATTR's `valid` field.
#[allow(missing_docs, reason = "the names match linux/fuse.h")]
pub(super) mod fattr {
    pub(crate) const MODE: u32 = 1 << 0;
    pub(crate) const UID: u32 = 1 << 1;
    pub(crate) const GID: u32 = 1 << 2;
    pub(crate) const SIZE: u32 = 1 << 3;
    pub(crate) const ATIME: u32 = 1 << 4;
    pub(crate) const MTIME: u32 = 1 << 5;
    pub(crate) const FH: u32 = 1 << 6;
    pub(crate) const ATIME_NOW: u32 = 1 << 7;
    pub(crate) const MTIME_NOW: u32 = 1 << 8;
    pub(crate) const KILL_SUIDGID: u32 = 1 << 11;
}

/// `FOPEN_*`: flags in a reply to OPEN or CREATE.
#[allow(missing_docs, reason = "the names match linux/fuse.h")]
pub mod fopen {
    pub const DIRECT_IO: u32 = 1 << 0;
    pub const KEEP_CACHE: u32 = 1 << 1;
    pub const CACHE_DIR: u32 = 1 << 3;
    pub const NOFLUSH: u32 = 1 << 5;
}

/// The open(2) flag, as it appears in requests.
pub const O_APPEND: u32 = 0o2000;
/// `FUSE_WRITE_CACHE`: page cache writeback, which has no specific caller.
pub(super) const WRITE_CACHE: u32 = 1 << 0;
/// `FUSE_WRITE_KILL_SUIDGID`.
pub(super) const WRITE_KILL_SUIDGID: u32 = 1 << 2;
/// `FUSE_OPEN_KILL_SUIDGID`.
pub(super) const OPEN_KILL_SUIDGID: u32 = 1 << 0;
/// `FUSE_SETXATTR_ACL_KILL_SGID`.
pub(super) const SETXATTR_ACL_KILL_SGID: u32 = 1 << 0;
/// `FUSE_GETATTR_FH`.
pub(super) const GETATTR_FH: u32 = 1 << 0;
/// `FUSE_FSYNC_FDATASYNC`.
pub(super) const FSYNC_FDATASYNC: u32 = 1 << 0;
/// `FUSE_LK_FLOCK`: a flock(2) lock, not one of fcntl(2).
pub(super) const LK_FLOCK: u32 = 1 << 0;
/// `FUSE_RELEASE_FLOCK_UNLOCK`.
pub(super) const RELEASE_FLOCK_UNLOCK: u32 = 1 << 1;
/// `FUSE_EXPIRE_ONLY`: a flag of a dentry invalidation.
pub(crate) const EXPIRE_ONLY: u32 = 1 << 0;
/// `FUSE_EXT_GROUPS`: the extension that carries supplementary groups.
pub const EXT_GROUPS: u32 = 32;

/// `enum fuse_notify_code`.
#[allow(missing_docs, reason = "the names match linux/fuse.h")]
pub(crate) mod notify {
    pub(crate) const INVAL_INODE: i32 = 2;
    pub(crate) const INVAL_ENTRY: i32 = 3;
    pub(crate) const RETRIEVE: i32 = 5;
    pub(crate) const DELETE: i32 = 6;
    pub(crate) const PRUNE: i32 = 9;
}

/// Size of `fuse_uring_req_header` in bytes: the in or out header, the operation's arguments, and the ring entry's
/// fields.
pub const RING_HEADER: usize = 128 + 128 + 32;
/// Offset of the operation's fixed-size arguments in `fuse_uring_req_header`.
pub const RING_OP_AT: usize = 128;
/// Offset of `fuse_uring_ent_in_out` in `fuse_uring_req_header`.
pub(crate) const RING_ENTRY_AT: usize = 256;
/// `FUSE_IO_URING_CMD_REGISTER`.
pub(crate) const RING_REGISTER: u32 = 1;
/// `FUSE_IO_URING_CMD_COMMIT_AND_FETCH`.
pub(crate) const RING_COMMIT_AND_FETCH: u32 = 2;
