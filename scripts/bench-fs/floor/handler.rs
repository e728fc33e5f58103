//! The floor's FUSE handler. It negotiates the same settings as Nexus's adapter, so that only the file system differs.

use std::time::Duration;

use bytes::Bytes;
use nexus_fuse_transport::abi::{fopen, init};
use nexus_fuse_transport::{
    Bulk, Entry, Errno, Forget, FsStat, Handler, Header, Listing, ListingEntry, Opened, Operation, Reply, Settings,
};
use std::sync::atomic::Ordering;

use crate::fs::{FloorFs, NewInode, Result};
use crate::node::{DIRECTORY, Inode, LINK, REGULAR};

/// The maximum size of one `copy_file_range` request, in bytes.
const MAX_COPY_BYTES: u64 = 1 << 20;
const ENODATA: Errno = Errno::new(61);
const O_TRUNC: u32 = rustix::fs::OFlags::TRUNC.bits();

/// The tunable FUSE behaviour. The command line's defaults match Nexus.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// Enable Linux's writeback cache.
    pub writeback: bool,
    /// How long Linux may cache entries, negative entries and attributes.
    pub ttl: Duration,
    /// Handle OPEN, CREATE and RELEASE.
    pub open: bool,
    /// Handle FLUSH.
    pub flush: bool,
    /// Handle OPENDIR. Without it, Linux caches listings.
    pub opendir: bool,
    /// The maximum number of background requests in flight.
    pub max_background: u16,
    /// Allow only root, and skip Linux's permission checks.
    pub root_only: bool,
}

/// Serves a [`FloorFs`] over FUSE.
#[derive(Debug)]
pub struct FloorHandler {
    fs: FloorFs,
    profile: Profile,
}

impl FloorHandler {
    /// Creates a handler with an empty file system.
    pub fn new(profile: Profile) -> FloorHandler {
        FloorHandler { fs: FloorFs::new(), profile }
    }

    /// The settings to negotiate, the same as those of Nexus's adapter.
    pub fn settings(&self) -> Settings {
        let wanted = init::ASYNC_READ
            | init::EXPORT_SUPPORT
            | init::PARALLEL_DIROPS
            | init::DO_READDIRPLUS
            | init::READDIRPLUS_AUTO
            | init::DONT_MASK
            | init::HANDLE_KILLPRIV_V2
            | init::CACHE_SYMLINKS
            | init::ASYNC_DIO
            | init::NO_OPENDIR_SUPPORT
            | init::CREATE_SUPP_GROUP
            | init::HAS_EXPIRE_ONLY;
        let writeback = if self.profile.writeback { init::WRITEBACK_CACHE } else { 0 };
        // `POSIX_ACL` makes Linux check permissions regardless of the mount options.
        let checked = if self.profile.root_only { 0 } else { init::POSIX_ACL };
        Settings {
            wanted: wanted | writeback | checked,
            max_background: self.profile.max_background,
            ..Settings::default()
        }
    }

    fn entry(&self, node: &Inode) -> Entry {
        Entry { node: node.ino, attr: node.attr(), ttl: self.profile.ttl }
    }

    fn opened(&self) -> Opened {
        Opened { handle: 0, flags: fopen::KEEP_CACHE }
    }

    fn handle(&self, header: &Header, operation: Operation<'_>) -> Result<Reply> {
        let (fs, node, ttl) = (&self.fs, header.node, self.profile.ttl);
        let new = |mode, rdev| NewInode { mode, uid: header.uid, gid: header.gid, rdev };
        match operation {
            Operation::Lookup { name } => Ok(Reply::Entry(match fs.lookup(node, name)? {
                Some(node) => self.entry(&node),
                // A negative entry, which Linux also caches.
                None => Entry { ttl, ..Entry::default() },
            })),
            Operation::Getattr { .. } => Ok(Reply::Attr(fs.node(node)?.attr(), ttl)),
            Operation::Statx { .. } => Ok(Reply::Statx(fs.node(node)?.attr(), ttl)),
            Operation::Setattr(set) => Ok(Reply::Attr(fs.setattr(node, &set)?, ttl)),
            Operation::Readlink => Ok(Reply::Data(fs.readlink(node)?)),
            Operation::Symlink { name, target, .. } => {
                let created = fs.create(node, name, new(LINK | 0o777, 0), Some(target))?;
                Ok(Reply::Entry(self.entry(&created)))
            }
            Operation::Mknod { name, mode, rdev, umask, .. } => {
                let created = fs.create(node, name, new(mode & !umask, rdev), None)?;
                Ok(Reply::Entry(self.entry(&created)))
            }
            Operation::Mkdir { name, mode, umask, .. } => {
                let created = fs.create(node, name, new(DIRECTORY | mode & 0o7777 & !umask, 0), None)?;
                Ok(Reply::Entry(self.entry(&created)))
            }
            // Linux then falls back to MKNOD, and opens files without a request.
            Operation::Create { .. } | Operation::Open { .. } if !self.profile.open => Err(Errno::ENOSYS),
            Operation::Create { name, mode, umask, .. } => {
                let created = fs.create(node, name, new(REGULAR | mode & 0o7777 & !umask, 0), None)?;
                Ok(Reply::Created(self.entry(&created), self.opened()))
            }
            Operation::Unlink { name } => fs.remove(node, name, false).map(|()| Reply::Done),
            Operation::Rmdir { name } => fs.remove(node, name, true).map(|()| Reply::Done),
            Operation::Rename { name, new_parent, new_name, flags } => {
                fs.rename((node, name), (new_parent, new_name), flags).map(|()| Reply::Done)
            }
            Operation::Link { node: file, name } => Ok(Reply::Entry(self.entry(&*fs.link(file, node, name)?))),
            Operation::Open { flags, .. } => {
                if flags & O_TRUNC != 0 {
                    fs.truncate(node)?;
                }
                Ok(Reply::Opened(self.opened()))
            }
            Operation::Write { offset, data, .. } => fs.write(node, offset, data).map(Reply::Written),
            Operation::Flush { .. } if self.profile.flush => Ok(Reply::Done),
            Operation::Opendir { .. } if self.profile.opendir => Ok(Reply::Opened(Opened::default())),
            Operation::Release { .. }
            | Operation::Releasedir { .. }
            | Operation::Fsync { .. }
            | Operation::Fsyncdir { .. }
            | Operation::Syncfs
            | Operation::Destroy => Ok(Reply::Done),
            Operation::Statfs => Ok(Reply::Statfs(SPACE)),
            // Xattrs are supported but never set, so that Linux sends the requests that a real file system gets.
            Operation::Getxattr { .. } => Err(ENODATA),
            Operation::Listxattr { size: 0 } => Ok(Reply::XattrSize(0)),
            Operation::Listxattr { .. } => Ok(Reply::Data(Bytes::new())),
            Operation::Lseek { offset, whence, .. } => fs.seek(node, offset, whence).map(Reply::Offset),
            Operation::CopyFileRange(copy) => {
                let copied = fs.copy(node, &copy, MAX_COPY_BYTES)?;
                Ok(if copy.wide { Reply::Copied(copied) } else { Reply::Written(copied as u32) })
            }
            Operation::Ioctl { .. } => Err(Errno::ENOTTY),
            Operation::Flush { .. }
            | Operation::Opendir { .. }
            | Operation::Tmpfile { .. }
            | Operation::Setxattr(_)
            | Operation::Removexattr { .. }
            | Operation::Access { .. }
            | Operation::Fallocate(_)
            | Operation::Getlk(_)
            | Operation::Setlk { .. }
            | Operation::GetFileAttr(_)
            | Operation::SetFileAttr(_)
            | Operation::Unknown => Err(Errno::ENOSYS),
        }
    }

    fn list(&self, ino: u64, cookie: u64, with_attr: bool, out: &mut [u8]) -> Result<usize> {
        let mut listing = Listing::new(out);
        self.fs.list(ino, cookie, |name, ino, next, node| {
            let line = ListingEntry { name, ino, next, mode: node.kind };
            if !with_attr {
                return listing.add(&line);
            }
            // Linux does not count a lookup for `.` and `..`.
            let counts = !matches!(name, b"." | b"..");
            let entry = if counts { self.entry(node) } else { Entry::unknown(ino, node.kind) };
            // Count the lookup first: FORGET cannot arrive before the reply, but an unlink may read the count.
            if counts {
                node.looked_up();
            }
            let added = listing.add_plus(&line, &entry);
            if counts && !added {
                node.lookups.fetch_sub(1, Ordering::Relaxed);
            }
            added
        })?;
        Ok(listing.len())
    }
}

const SPACE: FsStat = FsStat {
    blocks: 1 << 28,
    bfree: 1 << 27,
    bavail: 1 << 27,
    files: 1 << 30,
    ffree: 1 << 29,
    bsize: 4096,
    namelen: 255,
};

impl Handler for FloorHandler {
    fn call(&self, header: &Header, operation: Operation<'_>) -> Reply {
        self.handle(header, operation).unwrap_or_else(Reply::Error)
    }

    fn fill(&self, header: &Header, bulk: Bulk, out: &mut [u8]) -> Result<usize> {
        match bulk {
            Bulk::Read { offset, .. } => self.fs.read(header.node, offset, out),
            Bulk::Readdir { offset, .. } => self.list(header.node, offset, false, out),
            Bulk::Readdirplus { offset, .. } => self.list(header.node, offset, true, out),
        }
    }

    fn forget(&self, forgotten: &[Forget]) {
        for forget in forgotten {
            self.fs.forget(forget);
        }
    }
}
