//! The [`FileSystem`] implementation of [`BucketFs`].

use bytes::Bytes;
use nexus_kernel::command::{NewKind, RangeOp, RenameMode};
use nexus_kernel::error::Errno;
use nexus_kernel::fs::{Attr, FsStats, LockFound, LockRequest, Seek, XattrFlags};
use nexus_kernel::model::{Inode, Protection};
use nexus_kernel::util::interrupt::run_detached;
use nexus_kernel::vfs::{
    Barrier, CacheControl, CachePolicy, DirSink, FileSystem, Groups, Handle, OpenFlags, Opened, Position,
    RequestContext, SetAttr,
};
use nexus_kernel::{Error, FileId, Result};

use crate::BucketFs;
use crate::inodes::Target;
use crate::opener::Opener;
use crate::state::State;

/// The extended attribute that holds an object's ETag.
const XATTR_ETAG: &[u8] = b"user.nexus.etag";
/// The extended attribute that holds the number of bytes not uploaded yet, as on the volume's own files.
const XATTR_PENDING: &[u8] = b"nexus.pending";
/// The number of free blocks and inodes that statfs(2) reports. A bucket has no limit.
const UNLIMITED: u64 = 1 << 40;

type NameChange<T> = fn(&State, u64, &[u8]) -> Result<T>;

/// Whether a call comes through Linux, which has looked the name up already and flushes on every close(2).
fn is_from_mount(ctx: &RequestContext) -> bool {
    ctx.pid != 0 || matches!(ctx.groups, Groups::OfProcess)
}

impl BucketFs {
    /// Makes a change that runs to its end even if the caller is killed.
    fn detached<T: Send + 'static>(&self, change: impl FnOnce(&State) -> Result<T> + Send + 'static) -> Result<T> {
        let state = self.state.clone();
        run_detached(move || change(&state)).unwrap_or(Err(Error::Interrupted))
    }

    /// Changes a directory entry, and runs to the end even if the caller is killed.
    fn detached_at<T: Send + 'static>(&self, dir: FileId, name: &[u8], change: NameChange<T>) -> Result<T> {
        let name = name.to_vec();
        self.detached(move |state| change(state, dir.0, &name))
    }

    /// Claims a name with an empty object. Returns the inode, with one reference.
    fn claim(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<u64> {
        self.state.writable()?;
        // The conditional PUT does not notice a directory of that name.
        if !is_from_mount(ctx) && self.state.resolve(&self.state.child(dir.0, name)?)?.is_some() {
            return Err(Error::Exists);
        }
        self.detached_at(dir, name, State::create_new)
    }

    /// Uploads a file's changes. If that fails, queues the file for a retry before returning the error.
    fn upload(&self, FileId(id): FileId) -> Result<()> {
        if !self.state.is_dirty(id) {
            return Ok(());
        }
        self.detached(move |state| state.commit(id)).or_else(|error| self.state.keep(id, &error).and(Err(error)))
    }

    /// The ETag of a file that has no changes to upload.
    fn etag(&self, FileId(id): FileId) -> Result<Option<String>> {
        self.state.getattr(id)?;
        Ok(match self.state.inode(id)?.found {
            Target::File(object) if !self.state.is_dirty(id) => object.etag,
            _ => None,
        })
    }

    fn opened(&self, id: u64, handle: u64) -> Opened {
        Opened { handle: Handle(handle), version: self.state.version(id, handle) }
    }
}

impl FileSystem for BucketFs {
    fn lookup(&self, _: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr> {
        match name {
            b"." => self.state.lookup_self(dir.0),
            b".." => self.state.lookup_parent(dir.0),
            _ => self.state.lookup(dir.0, name)?.map(|(_, attr)| attr).ok_or(Error::NotFound),
        }
    }

    fn forget(&self, file: FileId, count: u64) {
        self.state.inodes.lock().forget(file.0, count);
    }

    fn getattr(&self, _: &RequestContext, file: FileId, handle: Option<Handle>) -> Result<Attr> {
        // A handle reads the version that it opened, whatever the bucket has now.
        if handle.is_some() { self.state.attr(file.0) } else { self.state.getattr(file.0) }
    }

    fn setattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>, change: &SetAttr) -> Result<Attr> {
        let change = *change;
        let apply = || self.detached(move |state| state.setattr(file.0, &change));
        match handle.filter(|_| change.size.is_some()) {
            Some(handle) => self.state.change(handle.0, ctx.pid, change.size, apply),
            None => apply(),
        }
    }

    fn set_protection(&self, _: &RequestContext, _: FileId, _: Protection) -> Result<()> {
        Err(Error::NotSupported)
    }

    fn readlink(&self, _: &RequestContext, _: FileId) -> Result<Bytes> {
        Err(Error::Invalid)
    }

    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, _mode: u32) -> Result<Attr> {
        let id = match kind {
            NewKind::Regular => self.claim(ctx, dir, name)?,
            NewKind::Directory => self.detached_at(dir, name, State::mkdir)?,
            _ => return Err(Error::NotPermitted),
        };
        self.state.attr(id)
    }

    fn link(&self, _: &RequestContext, _: FileId, _: FileId, _: &[u8]) -> Result<Attr> {
        Err(Error::NotPermitted)
    }

    fn unlink(&self, _: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.detached_at(dir, name, State::unlink)
    }

    fn rmdir(&self, _: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.detached_at(dir, name, State::rmdir)
    }

    fn rename(
        &self,
        _: &RequestContext,
        (from_dir, from): (FileId, &[u8]),
        (to_dir, to): (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        // renameat2(2) reports a flag that the file system lacks as EINVAL.
        if whiteout {
            return Err(Error::Invalid);
        }
        let (from, to) = (from.to_vec(), to.to_vec());
        self.detached(move |state| state.rename(from_dir.0, &from, to_dir.0, &to, mode))
    }

    fn open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<Opened> {
        let (state, id) = (&self.state, file.0);
        if let Some(handle) = ctx.reopens {
            // It is restored with the whole state. The mount table has added to its number.
            let handle = FileId(handle.0).ino().0;
            return state.handle(handle).map(|_| self.opened(id, handle)).ok_or(Error::Stale);
        }
        if flags.truncate && !flags.write {
            self.setattr(ctx, file, None, &SetAttr { size: Some(0), ..SetAttr::default() })?;
        }
        let handle = state.open(id, flags.write)?;
        if flags.write {
            if flags.truncate {
                state.truncate(id, 0).inspect_err(|_| state.release(id, handle))?;
            }
            state.note_opener(handle, Opener::of(ctx.pid), !flags.read, flags.truncate);
        }
        Ok(self.opened(id, handle))
    }

    fn create(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        name: &[u8],
        _mode: u32,
        flags: OpenFlags,
    ) -> Result<(Attr, Opened)> {
        let (state, opener) = (&self.state, Opener::of(ctx.pid));
        // O_EXCL claims the name with an empty object, which only a lock file needs.
        let (id, handle) = if flags.exclusive && !opener.is_copy_tool {
            let id = self.claim(ctx, dir, name)?;
            (id, state.new_handle(id, true).inspect_err(|_| self.forget(FileId(id), 1))?)
        } else {
            state.create(dir.0, name)?
        };
        state.note_opener(handle, opener, !flags.read, state.is_dirty(id));
        Ok((state.attr(id)?, self.opened(id, handle)))
    }

    fn tmpfile(&self, _: &RequestContext, _: FileId, _: u32) -> Result<(Attr, Opened)> {
        Err(Error::NotSupported)
    }

    fn read(&self, _: &RequestContext, file: FileId, handle: Handle, offset: u64, out: &mut [u8]) -> Result<usize> {
        self.state.read(file.0, handle.0, offset, out)
    }

    fn write(&self, ctx: &RequestContext, file: FileId, handle: Handle, at: Position, data: &[u8]) -> Result<usize> {
        self.state.change(handle.0, ctx.pid, None, || self.state.write(file.0, at, data))
    }

    fn flush(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock_owner: u64) -> Result<()> {
        let is_due = match is_from_mount(ctx) {
            true => self.state.ends_writing(file.0, handle.0, ctx.pid),
            false => self.state.handle(handle.0).is_some_and(|open| open.has_written()),
        };
        let uploaded = if is_due { self.upload(file) } else { Ok(()) };
        self.locks.flush(file, handle, lock_owner);
        uploaded
    }

    fn release(&self, _: &RequestContext, file: FileId, handle: Handle) -> Result<()> {
        // close(2) has returned, so the locks must not wait for the upload.
        self.locks.release(file, handle);
        self.state.release(file.0, handle.0);
        Ok(())
    }

    fn fsync(&self, _: &RequestContext, file: FileId, _: Handle, _data_only: bool) -> Result<()> {
        self.upload(file)
    }

    fn fallocate(&self, _: &RequestContext, _: FileId, _: Handle, _: RangeOp, _: (u64, u64)) -> Result<()> {
        Err(Error::NotSupported)
    }

    fn seek(&self, _: &RequestContext, file: FileId, _: Handle, offset: u64, what: Seek) -> Result<u64> {
        let size = self.state.attr(file.0)?.inode.size;
        match what {
            _ if offset >= size => Err(Error::NoSuchOffset),
            Seek::Data => Ok(offset),
            Seek::Hole => Ok(size),
        }
    }

    fn copy_file_range(
        &self,
        _: &RequestContext,
        _: (FileId, Handle, u64),
        _: (FileId, Handle, u64),
        _: u64,
    ) -> Result<u64> {
        Err(Error::NotSupported)
    }

    fn opendir(&self, _: &RequestContext, dir: FileId) -> Result<Handle> {
        self.state.opendir(dir.0).map(Handle)
    }

    fn readdir(
        &self,
        _: &RequestContext,
        dir: FileId,
        handle: Handle,
        cookie: u64,
        with_attr: bool,
        sink: &mut DirSink<'_>,
    ) -> Result<()> {
        self.state.readdir(dir.0, handle.0, cookie, with_attr, sink)
    }

    fn releasedir(&self, _: &RequestContext, _: FileId, handle: Handle) -> Result<()> {
        self.state.listings.lock().remove(&handle.0);
        Ok(())
    }

    fn fsyncdir(&self, _: &RequestContext, _: FileId, _: Handle) -> Result<()> {
        Ok(())
    }

    fn statfs(&self, _: &RequestContext, _: FileId) -> Result<FsStats> {
        let bytes = UNLIMITED * Attr::BLOCK_BYTES;
        Ok(FsStats {
            total_bytes: bytes,
            free_bytes: bytes,
            available_bytes: bytes,
            used_inodes: 0,
            free_inodes: UNLIMITED,
        })
    }

    fn getxattr(&self, _: &RequestContext, file: FileId, name: &[u8]) -> Result<Bytes> {
        match name {
            XATTR_ETAG => self.etag(file)?.map(Bytes::from).ok_or(Error::NoAttribute),
            XATTR_PENDING => {
                let bytes = if self.state.is_dirty(file.0) { self.state.attr(file.0)?.inode.size } else { 0 };
                Ok(bytes.to_string().into())
            }
            _ => Err(Error::NoAttribute),
        }
    }

    fn setxattr(&self, _: &RequestContext, _: FileId, _: &[u8], _: &[u8], _: XattrFlags) -> Result<()> {
        Err(Error::NotSupported)
    }

    fn listxattr(&self, _: &RequestContext, file: FileId) -> Result<Vec<u8>> {
        Ok(self.etag(file)?.map(|_| [XATTR_ETAG, b"\0"].concat()).unwrap_or_default())
    }

    fn removexattr(&self, _: &RequestContext, _: FileId, _: &[u8]) -> Result<()> {
        Err(Error::NotSupported)
    }

    fn test_lock(&self, _: &RequestContext, file: FileId, lock: &LockRequest) -> Result<Option<LockFound>> {
        self.locks.test(file, lock)
    }

    fn lock(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock: &LockRequest, wait: bool) -> Result<()> {
        self.locks.lock(ctx, file, handle, lock, wait)
    }

    fn unlock(&self, _: &RequestContext, file: FileId, lock: &LockRequest) -> Result<()> {
        self.locks.unlock(file, lock);
        Ok(())
    }

    fn errno(&self, error: &Error) -> Errno {
        error.errno()
    }

    fn cache(&self) -> &dyn CacheControl {
        self
    }
}

impl CacheControl for BucketFs {
    fn policy(&self, file: FileId) -> CachePolicy {
        CachePolicy::Expires { ttl: self.state.ttl(file.0), negative_ttl: self.state.config.refresh }
    }

    fn peek(&self, file: FileId) -> Option<Inode> {
        self.state.attr(file.0).ok().map(|attr| attr.inode)
    }

    fn catch_up(&self, _: FileId, _: Barrier) -> Result<()> {
        Ok(())
    }

    fn has_replicated_locks(&self, _: FileId) -> bool {
        false
    }
}
