//! [`RunQuota`]: limits the bytes that one run adds, across all directories, zones and buckets of its view.
//!
//! A run gets back only what it has added itself. The files that it started with stay in its snapshot.

use std::collections::HashMap;
use std::sync::Arc;

use nexus_kernel::command::{NewKind, RangeOp, RenameMode};
use nexus_kernel::fs::{Attr, FsStats};
use nexus_kernel::model::Inode;
use nexus_kernel::vfs::{
    FileSystem, Handle, Layer, OpenFlags, Opened, Position, RequestContext, SetAttr, Stage, is_attached,
};
use nexus_kernel::{Error, FileId, Result, forward};
use parking_lot::Mutex;

/// The least that a new or grown file costs. It stops a flood of empty files, and bounds the size of the ledger.
const MIN_FILE_BYTES: u64 = 4096;
const FILE_LOCKS: usize = 64;

pub(super) struct QuotaLayer {
    pub limit_bytes: u64,
    pub ledger: Arc<Mutex<Ledger>>,
}

impl Layer for QuotaLayer {
    fn stage(&self) -> Stage {
        Stage::Quota
    }

    fn wrap(&self, inner: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        Arc::new(RunQuota { ledger: self.ledger.clone(), ..RunQuota::new(inner, self.limit_bytes) })
    }
}

type Limit = Arc<dyn Fn() -> u64 + Send + Sync>;

/// Limits files that lie outside the volume to the room that one of its directories has left.
pub struct Room {
    limit_bytes: Limit,
    ledger: Arc<Mutex<Ledger>>,
}

impl Room {
    pub fn of(fs: Arc<dyn FileSystem>, dir: FileId) -> Room {
        let available = move || fs.statfs(&RequestContext::ROOT, dir).map_or(0, |stats| stats.available_bytes);
        Room { limit_bytes: Arc::new(available), ledger: Arc::default() }
    }

    /// Has what is added to `fs` count.
    pub fn wrap(&self, fs: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        let limit_bytes = self.limit_bytes.clone();
        Arc::new(RunQuota { limit_bytes, ledger: self.ledger.clone(), ..RunQuota::new(fs, 0) })
    }

    /// Starts to count anew. No call may be in flight.
    pub fn reset(&self, used_bytes: u64) {
        *self.ledger.lock() = Ledger { used_bytes, ..Ledger::default() };
    }

    pub fn available_bytes(&self) -> u64 {
        (self.limit_bytes)().saturating_sub(self.ledger.lock().used_bytes)
    }
}

/// A file system that fails with EDQUOT when a call could take the run beyond its limit.
pub(super) struct RunQuota {
    inner: Arc<dyn FileSystem>,
    limit_bytes: Limit,
    ledger: Arc<Mutex<Ledger>>,
    /// Growth is measured around a call, so calls on one file must not overlap.
    file_locks: [Mutex<()>; FILE_LOCKS],
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The bytes that the run has added to each file.
    added: HashMap<FileId, u64>,
    /// The cost of those files, and what the calls in flight have reserved.
    used_bytes: u64,
}

impl Ledger {
    pub(super) fn entries(&self) -> Vec<(FileId, u64)> {
        self.added.clone().into_iter().collect()
    }

    pub(super) fn set(&mut self, file: FileId, added: Option<u64>) {
        let old = match added {
            Some(bytes) => self.added.insert(file, bytes),
            None => self.added.remove(&file),
        };
        self.used_bytes = self.used_bytes.saturating_add(cost(added)).saturating_sub(cost(old));
    }
}

fn cost(added: Option<u64>) -> u64 {
    added.map_or(0, |bytes| bytes.max(MIN_FILE_BYTES))
}

/// Room that is set aside for a call in flight.
struct Reservation<'a>(&'a Mutex<Ledger>, u64);

impl Reservation<'_> {
    /// Replaces the reservation with what the call has really added to a file.
    fn commit(mut self, file: FileId, added: Option<u64>) {
        let mut ledger = self.0.lock();
        ledger.used_bytes -= std::mem::take(&mut self.1);
        ledger.set(file, added);
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.lock().used_bytes -= self.1;
    }
}

impl RunQuota {
    fn new(inner: Arc<dyn FileSystem>, limit_bytes: u64) -> RunQuota {
        let limit_bytes = Arc::new(move || limit_bytes);
        RunQuota { inner, limit_bytes, ledger: Arc::default(), file_locks: [const { Mutex::new(()) }; FILE_LOCKS] }
    }

    fn reserve(&self, bytes: u64) -> Result<Reservation<'_>> {
        let limit_bytes = (self.limit_bytes)();
        let mut ledger = self.ledger.lock();
        if bytes > limit_bytes.saturating_sub(ledger.used_bytes) {
            return Err(Error::QuotaExceeded);
        }
        ledger.used_bytes += bytes;
        Ok(Reservation(&self.ledger, bytes))
    }

    fn creating<T>(&self, call: impl FnOnce() -> Result<(Attr, T)>) -> Result<(Attr, T)> {
        let reservation = self.reserve(MIN_FILE_BYTES)?;
        call().inspect(|(attr, _)| reservation.commit(attr.node, Some(0)))
    }

    /// Runs a call that may change a file's allocation, and is expected to add at most `growth` bytes.
    fn resizing<T>(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Option<Handle>,
        growth: impl FnOnce(&Inode) -> u64,
        call: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let _exclusive = self.file_locks.get(file.0 as usize % FILE_LOCKS).map(Mutex::lock);
        let before = self.inner.getattr(ctx, file, handle)?.inode;
        let added = self.ledger.lock().added.get(&file).copied();
        let added_at = |allocated: u64| {
            let bytes = added.unwrap_or(0).saturating_add(allocated).saturating_sub(before.allocated);
            (added.is_some() || bytes > 0).then_some(bytes)
        };
        let expected = before.allocated.saturating_add(growth(&before));
        let reservation = self.reserve(cost(added_at(expected)).saturating_sub(cost(added)))?;
        let result = call();
        let after = self.inner.getattr(ctx, file, handle).map_or(expected, |attr| attr.inode.allocated);
        reservation.commit(file, added_at(after));
        result
    }

    /// Runs a call that may remove a name, and refunds the file if that was its last.
    fn removing(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        name: &[u8],
        call: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let Ok(Attr { node, inode, .. }) = self.inner.lookup(ctx, dir, name) else { return call() };
        self.inner.forget(node, 1);
        call()?;
        if inode.is_dir() || inode.nlink <= 1 {
            self.ledger.lock().set(node, None);
        }
        Ok(())
    }
}

impl FileSystem for RunQuota {
    forward!(inner: lookup, forget, getattr, set_protection, readlink, link, read, flush, fsync, seek, opendir, readdir);
    forward!(inner: releasedir, fsyncdir, getxattr, setxattr, listxattr, removexattr, test_lock, lock, unlock, errno, cache);

    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        self.creating(|| Ok((self.inner.mknod(ctx, dir, name, kind, mode)?, ()))).map(|(attr, ())| attr)
    }

    fn create(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        name: &[u8],
        mode: u32,
        flags: OpenFlags,
    ) -> Result<(Attr, Opened)> {
        self.creating(|| self.inner.create(ctx, dir, name, mode, flags))
    }

    fn tmpfile(&self, ctx: &RequestContext, dir: FileId, mode: u32) -> Result<(Attr, Opened)> {
        self.creating(|| self.inner.tmpfile(ctx, dir, mode))
    }

    fn open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<Opened> {
        let open = || self.inner.open(ctx, file, flags);
        if flags.truncate { self.resizing(ctx, file, None, |_| 0, open) } else { open() }
    }

    fn setattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>, change: &SetAttr) -> Result<Attr> {
        let set = || self.inner.setattr(ctx, file, handle, change);
        // An object in a bucket has no holes.
        let growth = |size: u64, inode: &Inode| if is_attached(file) { size.saturating_sub(inode.size) } else { 0 };
        change.size.map_or_else(set, |size| self.resizing(ctx, file, handle, |inode| growth(size, inode), set))
    }

    fn write(&self, ctx: &RequestContext, file: FileId, handle: Handle, at: Position, data: &[u8]) -> Result<usize> {
        let len = data.len() as u64;
        // Space that is reserved beyond the end can hide holes. Once that has taken the run over its limit, no write is free.
        let is_within_limit = self.ledger.lock().used_bytes <= (self.limit_bytes)();
        let growth = |inode: &Inode| match at {
            Position::At(offset) if inode.allocated >= inode.size && is_within_limit => {
                let extension = offset.saturating_add(len).saturating_sub(inode.size);
                if is_attached(file) { extension } else { extension.min(len) }
            }
            _ => len,
        };
        self.resizing(ctx, file, Some(handle), growth, || self.inner.write(ctx, file, handle, at, data))
    }

    fn fallocate(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        op: RangeOp,
        range: (u64, u64),
    ) -> Result<()> {
        let growth = if matches!(op, RangeOp::PunchHole | RangeOp::Collapse | RangeOp::Insert) { 0 } else { range.1 };
        self.resizing(ctx, file, Some(handle), |_| growth, || self.inner.fallocate(ctx, file, handle, op, range))
    }

    fn copy_file_range(
        &self,
        ctx: &RequestContext,
        from: (FileId, Handle, u64),
        to: (FileId, Handle, u64),
        len: u64,
    ) -> Result<u64> {
        let source = self.inner.getattr(ctx, from.0, Some(from.1))?.inode;
        let growth = len.min(source.size.saturating_sub(from.2)).min(source.allocated);
        self.resizing(ctx, to.0, Some(to.1), |_| growth, || self.inner.copy_file_range(ctx, from, to, len))
    }

    fn unlink(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.removing(ctx, dir, name, || self.inner.unlink(ctx, dir, name))
    }

    fn rmdir(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.removing(ctx, dir, name, || self.inner.rmdir(ctx, dir, name))
    }

    fn rename(
        &self,
        ctx: &RequestContext,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        let rename = || self.inner.rename(ctx, from, to, mode, whiteout);
        if mode == RenameMode::Replace && from != to { self.removing(ctx, to.0, to.1, rename) } else { rename() }
    }

    fn release(&self, ctx: &RequestContext, file: FileId, handle: Handle) -> Result<()> {
        let is_charged = self.ledger.lock().added.contains_key(&file);
        if is_charged && self.inner.getattr(ctx, file, Some(handle)).is_ok_and(|attr| attr.inode.nlink == 0) {
            self.ledger.lock().set(file, None);
        }
        self.inner.release(ctx, file, handle)
    }

    fn statfs(&self, ctx: &RequestContext, file: FileId) -> Result<FsStats> {
        Ok(self.inner.statfs(ctx, file)?.limited_to((self.limit_bytes)(), self.ledger.lock().used_bytes))
    }
}
