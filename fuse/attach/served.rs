//! Serves a [`BucketFs`] on a FUSE connection of its own.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nexus::bucketfs::BucketFs;
use nexus_fuse_transport::abi::{fopen, init};
use nexus_fuse_transport::{
    Bulk, Entry, Errno, Forget, FsStat, Handler, Header, Listing, ListingEntry, Opened, Operation, Reply, Settings,
};
use nexus_kernel::command::{NewKind, RenameMode};
use nexus_kernel::fs::Attr;
use nexus_kernel::util::interrupt::Requests;
use nexus_kernel::vfs::{self, CachePolicy, FileSystem, Groups, Handle, OpenFlags, Position, RequestContext};
use nexus_kernel::{Error, FileId, Result};
use parking_lot::Mutex;

use crate::compat::attach::{attr_change, fuse_attr};

const O_EXCL: u32 = 0o200;
const O_TRUNC: u32 = 0o1000;
const O_WRONLY: u32 = 1;
const O_ACCMODE: u32 = 3;
const S_IFMT: u32 = 0o170_000;
const S_IFREG: u32 = 0o100_000;

/// The FUSE handler of an attached bucket.
pub struct Served {
    fs: Arc<BucketFs>,
    requests: Requests,
    /// The version of each file that Linux may have pages of.
    pages: Mutex<HashMap<u64, Option<u64>>>,
}

/// The FUSE features to request.
pub fn settings() -> Settings {
    let listings = init::PARALLEL_DIROPS | init::DO_READDIRPLUS | init::READDIRPLUS_AUTO;
    Settings { wanted: init::ASYNC_READ | init::AUTO_INVAL_DATA | listings, ..Settings::default() }
}

fn context(header: &Header) -> RequestContext<'static> {
    let mut ctx = RequestContext::new(header.uid, header.gid);
    (ctx.pid, ctx.groups) = (header.pid, Groups::OfProcess);
    ctx
}

fn open_flags(flags: u32) -> OpenFlags {
    let (read, write) = (flags & O_ACCMODE != O_WRONLY, flags & O_ACCMODE != 0);
    OpenFlags { read, write, truncate: flags & O_TRUNC != 0, exclusive: flags & O_EXCL != 0, ..OpenFlags::READ }
}

impl Served {
    /// Creates a handler for one connection.
    pub fn new(fs: Arc<BucketFs>) -> Served {
        Served { fs, requests: Requests::default(), pages: Mutex::default() }
    }

    /// How long a file, and the absence of a name in it, may be cached.
    fn ttls(&self, file: FileId) -> (Duration, Duration) {
        match self.fs.cache().policy(file) {
            CachePolicy::Expires { ttl, negative_ttl } => (ttl, negative_ttl),
            _ => Default::default(),
        }
    }

    fn entry(&self, attr: Attr) -> Entry {
        Entry { node: attr.node.0, attr: fuse_attr(attr), ttl: self.ttls(attr.node).0 }
    }

    fn reply(&self, header: &Header, operation: Operation<'_>) -> Result<Reply> {
        let (fs, ctx, file) = (&*self.fs, &context(header), FileId(header.node));
        let done = |()| Reply::Done;
        let entry = |attr| Reply::Entry(self.entry(attr));
        let attr = |attr| Reply::Attr(fuse_attr(attr), self.ttls(file).0);
        match operation {
            Operation::Lookup { name } => match fs.lookup(ctx, file, name) {
                Err(Error::NotFound) => Ok(Reply::Entry(Entry { ttl: self.ttls(file).1, ..Entry::default() })),
                found => found.map(entry),
            },
            Operation::Getattr { handle } => fs.getattr(ctx, file, handle.map(Handle)).map(attr),
            Operation::Statx { .. } => Ok(Reply::Statx(fuse_attr(fs.getattr(ctx, file, None)?), self.ttls(file).0)),
            Operation::Setattr(set) => fs.setattr(ctx, file, set.handle.map(Handle), &attr_change(&set)).map(attr),
            Operation::Mknod { mode, .. } if mode & S_IFMT != S_IFREG => Err(Error::NotPermitted),
            Operation::Mknod { name, mode, .. } => fs.mknod(ctx, file, name, NewKind::Regular, mode).map(entry),
            Operation::Mkdir { name, mode, .. } => fs.mknod(ctx, file, name, NewKind::Directory, mode).map(entry),
            Operation::Create { name, mode, flags, .. } => {
                let (attr, opened) = vfs::open_or_create(fs, ctx, (file, name), mode, open_flags(flags), &|_| true)?;
                Ok(Reply::Created(self.entry(attr), Opened { handle: opened.handle.0, flags: 0 }))
            }
            Operation::Unlink { name } => fs.unlink(ctx, file, name).map(done),
            Operation::Rmdir { name } => fs.rmdir(ctx, file, name).map(done),
            Operation::Rename { name, new_parent, new_name, flags: flags @ (0 | 1) } => {
                let mode = if flags == 0 { RenameMode::Replace } else { RenameMode::NoReplace };
                fs.rename(ctx, (file, name), (FileId(new_parent), new_name), mode, false).map(done)
            }
            Operation::Open { flags, .. } => {
                let vfs::Opened { handle, version } = fs.open(ctx, file, open_flags(flags))?;
                let is_cached = self.pages.lock().insert(file.0, version) == Some(version) && version.is_some();
                Ok(Reply::Opened(Opened { handle: handle.0, flags: if is_cached { fopen::KEEP_CACHE } else { 0 } }))
            }
            Operation::Write { handle, offset, data, .. } => {
                fs.write(ctx, file, Handle(handle), Position::At(offset), data).map(|len| Reply::Written(len as u32))
            }
            Operation::Flush { handle, .. } => fs.flush(ctx, file, Handle(handle), 0).map(done),
            Operation::Fsync { handle, .. } => fs.fsync(ctx, file, Handle(handle), false).map(done),
            Operation::Release { handle, .. } => fs.release(ctx, file, Handle(handle)).map(done),
            Operation::Opendir { .. } => Ok(Reply::Opened(Opened { handle: fs.opendir(ctx, file)?.0, flags: 0 })),
            Operation::Releasedir { handle } => fs.releasedir(ctx, file, Handle(handle)).map(done),
            Operation::Fsyncdir { .. } | Operation::Syncfs | Operation::Destroy => Ok(Reply::Done),
            Operation::Statfs => {
                let stats = fs.statfs(ctx, file)?;
                let (blocks, files) = (stats.total_bytes / 4096, stats.free_inodes);
                let (bfree, bavail, ffree) = (blocks, blocks, files);
                Ok(Reply::Statfs(FsStat { blocks, bfree, bavail, files, ffree, bsize: 4096, namelen: 255 }))
            }
            Operation::Getxattr { name, size } => fit(fs.getxattr(ctx, file, name)?, size),
            Operation::Listxattr { size } => fit(fs.listxattr(ctx, file)?.into(), size),
            Operation::Symlink { .. } | Operation::Link { .. } => Err(Error::NotPermitted),
            Operation::Readlink | Operation::Rename { .. } => Err(Error::Invalid),
            Operation::Tmpfile { .. }
            | Operation::Setxattr(_)
            | Operation::Removexattr { .. }
            | Operation::Fallocate(_)
            | Operation::CopyFileRange(_) => Err(Error::NotSupported),
            Operation::Ioctl { .. } | Operation::GetFileAttr(_) | Operation::SetFileAttr(_) => {
                Ok(Reply::Error(Errno::ENOTTY))
            }
            // After ENOSYS, Linux handles these itself.
            Operation::Lseek { .. }
            | Operation::Access { .. }
            | Operation::Getlk(_)
            | Operation::Setlk { .. }
            | Operation::Unknown => Ok(Reply::Error(Errno::ENOSYS)),
        }
    }

    fn list(&self, header: &Header, handle: u64, offset: u64, plus: bool, out: &mut [u8]) -> Result<usize> {
        let mut reply = Listing::new(out);
        self.fs.readdir(&context(header), FileId(header.node), Handle(handle), offset, plus, &mut |entry| {
            let (ino, mode) = (entry.node.0, entry.kind.mode_bits());
            let row = ListingEntry { name: &entry.name, ino, next: entry.cookie, mode };
            let added = match entry.attr {
                _ if !plus => reply.add(&row),
                Some(attr) => reply.add_plus(&row, &self.entry(attr)),
                None => reply.add_plus(&row, &Entry::unknown(ino, mode)),
            };
            if added { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(reply.len())
    }
}

impl Handler for Served {
    fn call(&self, header: &Header, operation: Operation<'_>) -> Reply {
        let _entered = self.requests.enter(header.unique, header.pid);
        self.reply(header, operation).unwrap_or_else(|error| Reply::Error(failed(header, &error)))
    }

    fn fill(&self, header: &Header, bulk: Bulk, out: &mut [u8]) -> std::result::Result<usize, Errno> {
        let _entered = self.requests.enter(header.unique, header.pid);
        let filled = match bulk {
            Bulk::Read { handle, offset, .. } => {
                self.fs.read(&context(header), FileId(header.node), Handle(handle), offset, out)
            }
            Bulk::Readdir { handle, offset, .. } => self.list(header, handle, offset, false, out),
            Bulk::Readdirplus { handle, offset, .. } => self.list(header, handle, offset, true, out),
        };
        filled.map_err(|error| failed(header, &error))
    }

    fn forget(&self, forgotten: &[Forget]) {
        for forget in forgotten {
            self.pages.lock().remove(&forget.node);
            self.fs.forget(FileId(forget.node), forget.lookups);
        }
    }

    fn interrupt(&self, unique: u64) {
        self.requests.interrupt(unique);
    }
}

fn failed(header: &Header, error: &Error) -> Errno {
    if matches!(error, Error::Io(_) | Error::Unavailable(_) | Error::Corrupt(_)) {
        tracing::warn!("{} in an attached bucket failed: {error}", header.name());
    }
    Errno::new(error.errno() as i32)
}

/// Fits an attribute's value to the caller's buffer.
fn fit(value: Bytes, size: u32) -> Result<Reply> {
    match size as usize {
        0 => Ok(Reply::XattrSize(value.len() as u32)),
        size if value.len() <= size => Ok(Reply::Data(value)),
        _ => Err(Error::Range),
    }
}
