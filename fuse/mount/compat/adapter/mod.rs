//! The released API of `adapter`, on top of [`FileSystem`] and [`FuseHandler`].
#![allow(deprecated, reason = "these are the deprecated items")]

#[cfg(test)]
mod tests;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use nexus_fuse_transport::{
    Attr, Bulk, Fallocate, FileLock, Forget, Handler, Header, LockRequest, Notifier, Operation, Reply, SetAttr,
    Settings,
};
use nexus_kernel::command::NewKind;
use nexus_kernel::error::Errno;
use nexus_kernel::fs::{self, Caller, DirEntry, FsStats, InvalidationSink, LockTicket, SyncPolicy, XattrFlags};
use nexus_kernel::model::FileKind;
use nexus_kernel::vfs::{Access, Handle, Invalidation, OpenFlags, Position, check_access};
use nexus_kernel::{Error, FileId, FileSystem, NexusFs, RequestContext, Result, ZoneIndex};

use crate::adapter::translate::*;
use crate::adapter::{Coherence, FuseHandler, HandlerOptions, View};

const ROOT: &RequestContext = &RequestContext::ROOT;

#[deprecated(note = "use `MAX_LOCK_WAITS`")]
pub const MOST_WAITS: usize = crate::adapter::MAX_LOCK_WAITS;

#[deprecated(note = "use `vfs::DirSink`")]
pub type ListingSink<'a> = dyn FnMut(&DirEntry, u64, Option<Attr>) -> ControlFlow<()> + 'a;

#[deprecated(note = "use `HandlerOptions` and `NexusFs::set_sync_policy`")]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AdapterOptions {
    pub sync_names: bool,
    pub sync_attributes: bool,
    pub note_every_read: bool,
    pub root_only: bool,
}

#[deprecated(note = "call `nexus_kernel::FileSystem`")]
pub struct Adapter {
    volume: Arc<NexusFs>,
    view: View,
    options: AdapterOptions,
}

fn of(caller: &Caller) -> RequestContext<'static> {
    RequestContext::new(caller.uid, caller.gid).with_umask(caller.umask)
}

fn changing(who: &Header, kill_privileges: bool) -> RequestContext<'static> {
    context(who).with_drops_privileges(kill_privileges)
}

impl Adapter {
    pub fn new(fs: Arc<NexusFs>, view: View, options: AdapterOptions) -> Adapter {
        if options.sync_attributes || options.sync_names {
            fs.set_sync_policy(if options.sync_attributes { SyncPolicy::Metadata } else { SyncPolicy::Names });
        }
        Adapter { volume: fs, view, options }
    }
    fn fs(&self) -> &dyn FileSystem {
        &*self.volume
    }
    fn id(&self, node: u64) -> FileId {
        self.view.node(node)
    }
    fn shown(&self, attr: Result<fs::Attr>) -> Result<Attr> {
        Ok(self.view.attr(&attr?))
    }
    pub fn view(&self) -> &View {
        &self.view
    }
    pub fn keeps_cache(&self) -> bool {
        self.view.coherence == Coherence::Sole && !self.options.note_every_read
    }
    pub fn is_for_root_only(&self) -> bool {
        self.options.root_only
    }
    pub fn access(&self, node: u64, mask: u32) -> Result<()> {
        check_access(self.fs(), ROOT, &self.fs().getattr(ROOT, self.id(node), None)?, Access(mask & 7))
    }
    pub fn errno(&self, error: &Error) -> Errno {
        self.volume.errno(error)
    }
    pub fn is_strict(&self) -> bool {
        self.volume.is_strict()
    }
    pub fn lookup(&self, parent: u64, name: &[u8]) -> Result<Option<Attr>> {
        Ok(self.view.lookup(self.fs(), ROOT, self.id(parent), name)?.map(|attr| self.view.attr(&attr)))
    }
    pub fn catch_up(&self, node: u64) -> Result<()> {
        self.volume.catch_up(self.id(node))
    }
    pub fn await_renames(&self, node: u64) -> Result<()> {
        self.volume.await_renames(self.id(node))
    }
    pub fn kind(&self, node: u64) -> Option<FileKind> {
        self.fs().cache().peek(self.id(node)).map(|inode| inode.kind)
    }
    pub fn parent(&self, dir: u64) -> Option<u64> {
        Some(self.view.fuse_id(self.volume.parent_of(self.id(dir)).ok()?)).filter(|parent| *parent != dir)
    }
    pub fn forget(&self, nodes: impl Iterator<Item = u64>) {
        self.volume.forget(&nodes.map(|node| self.id(node)).collect::<Vec<_>>());
    }
    pub fn getattr(&self, node: u64) -> Result<Attr> {
        self.shown(self.fs().getattr(ROOT, self.id(node), None))
    }
    pub fn setattr(&self, who: &Header, node: u64, set: &SetAttr) -> Result<Attr> {
        let (ctx, change) = (changing(who, set.kill_privileges), set_attr(set, self.view.owner)?);
        self.shown(self.fs().setattr(&ctx, self.id(node), set.handle.map(Handle), &change))
    }
    pub fn readlink(&self, node: u64) -> Result<Bytes> {
        self.volume.readlink(self.id(node))
    }
    pub fn mknod(&self, caller: &Caller, parent: u64, name: &[u8], mode: u32, rdev: u32) -> Result<Attr> {
        self.shown(self.fs().mknod(&of(caller), self.id(parent), name, node_kind(mode, rdev)?, mode & 0o7777))
    }
    pub fn mkdir(&self, caller: &Caller, parent: u64, name: &[u8], mode: u32) -> Result<Attr> {
        self.shown(self.fs().mknod(&of(caller), self.id(parent), name, NewKind::Directory, mode & 0o7777))
    }
    pub fn symlink(&self, caller: &Caller, parent: u64, name: &[u8], target: &[u8]) -> Result<Attr> {
        self.shown(self.fs().mknod(&of(caller), self.id(parent), name, NewKind::Symlink(target.to_vec()), 0o777))
    }
    pub fn unlink(&self, parent: u64, name: &[u8]) -> Result<()> {
        self.fs().unlink(ROOT, self.id(parent), name)
    }
    pub fn rmdir(&self, parent: u64, name: &[u8]) -> Result<()> {
        self.fs().rmdir(ROOT, self.id(parent), name)
    }
    pub fn rename(&self, parent: u64, name: &[u8], new_parent: u64, new_name: &[u8], flags: u32) -> Result<()> {
        let (mode, whiteout) = rename_mode(flags)?;
        self.fs().rename(ROOT, (self.id(parent), name), (self.id(new_parent), new_name), mode, whiteout)
    }
    pub fn link(&self, node: u64, new_parent: u64, new_name: &[u8]) -> Result<Attr> {
        self.shown(self.fs().link(ROOT, self.id(node), self.id(new_parent), new_name))
    }
    pub fn open(&self, who: &Header, node: u64, flags: u32, kill_privileges: bool, just_found: bool) -> Result<u64> {
        let flags = OpenFlags { just_resolved: just_found, ..open_flags(flags) };
        Ok(self.fs().open(&changing(who, kill_privileges), self.id(node), flags)?.handle.0)
    }
    pub fn create(
        &self,
        (caller, thread): (&Caller, u32),
        parent: u64,
        name: &[u8],
        mode: u32,
        flags: u32,
        kill_privileges: bool,
    ) -> Result<(Attr, u64)> {
        let ctx = of(caller).with_process(thread).with_drops_privileges(kill_privileges);
        let (attr, opened) = self.view.create(self.fs(), &ctx, (self.id(parent), name), mode, open_flags(flags))?;
        Ok((self.view.attr(&attr), opened.handle.0))
    }
    pub fn tmpfile(&self, caller: &Caller, parent: u64, mode: u32) -> Result<(Attr, u64)> {
        let (attr, opened) = self.fs().tmpfile(&of(caller), self.id(parent), mode & 0o7777)?;
        Ok((self.view.attr(&attr), opened.handle.0))
    }
    pub fn read(&self, node: u64, handle: u64, offset: u64, out: &mut [u8]) -> Result<usize> {
        self.fs().read(ROOT, self.id(node), Handle(handle), offset, out)
    }
    pub fn write(&self, who: &Header, node: u64, handle: u64, offset: u64, data: &[u8], kill: bool) -> Result<u32> {
        Ok(self.fs().write(&changing(who, kill), self.id(node), Handle(handle), Position::At(offset), data)? as u32)
    }
    pub fn append(&self, who: &Header, node: u64, handle: u64, data: &[u8], kill: bool) -> Result<u32> {
        Ok(self.fs().write(&changing(who, kill), self.id(node), Handle(handle), Position::End, data)? as u32)
    }
    pub fn release(&self, node: u64, handle: u64) -> Result<()> {
        self.fs().release(ROOT, self.id(node), Handle(handle))
    }
    pub fn flush(&self, node: u64, handle: u64, owner: u64, _writes: bool) -> Result<()> {
        self.fs().flush(ROOT, self.id(node), Handle(handle), owner)
    }
    pub fn has_locks(&self, node: u64) -> bool {
        self.volume.has_locks(self.id(node))
    }
    pub fn getlk(&self, node: u64, request: &LockRequest) -> Result<FileLock> {
        let LockKind::Take { exclusive } = lock_kind(request.lock.kind)? else { return Err(Error::Invalid) };
        Ok(lock_answer(&request.lock, self.fs().test_lock(ROOT, self.id(node), &lock_request(request, exclusive))?))
    }
    pub fn setlk(&self, node: u64, request: &LockRequest, wait: Option<&LockTicket>) -> Result<()> {
        let LockKind::Take { exclusive } = lock_kind(request.lock.kind)? else { return self.unlock(node, request) };
        let ctx = wait.map_or(*ROOT, |token| ROOT.with_cancel(token));
        self.fs().lock(&ctx, self.id(node), Handle(request.handle), &lock_request(request, exclusive), wait.is_some())
    }
    pub fn unlock(&self, node: u64, request: &LockRequest) -> Result<()> {
        self.fs().unlock(ROOT, self.id(node), &lock_request(request, false))
    }
    pub fn fsync(&self, node: u64, handle: u64, data_only: bool) -> Result<()> {
        self.fs().fsync(ROOT, self.id(node), Handle(handle), data_only)
    }
    pub fn fsyncdir(&self, node: u64, handle: u64, _data_only: bool) -> Result<()> {
        self.fs().fsyncdir(ROOT, self.id(node), Handle(handle))
    }
    pub fn has_privileges(&self, node: u64) -> bool {
        self.fs().cache().peek(self.id(node)).is_some_and(|inode| inode.has_privileges())
    }
    pub fn fallocate(&self, who: &Header, node: u64, ask: &Fallocate) -> Result<()> {
        let (ctx, op) = (changing(who, who.uid != 0), range_op(ask.mode)?);
        self.fs().fallocate(&ctx, self.id(node), Handle(ask.handle), op, (ask.offset, ask.length))
    }
    pub fn lseek(&self, node: u64, offset: u64, whence: u32) -> Result<u64> {
        self.fs().seek(ROOT, self.id(node), Handle::NONE, offset, seek(whence)?)
    }
    pub fn copy_file_range(
        &self,
        who: &Header,
        (from, from_offset): (u64, u64),
        (to, handle, to_offset): (u64, u64, u64),
        len: u64,
        flags: u64,
    ) -> Result<u64> {
        if flags != 0 {
            return Err(Error::Invalid);
        }
        let (from, to) = ((self.id(from), Handle::NONE, from_offset), (self.id(to), Handle(handle), to_offset));
        self.fs().copy_file_range(&changing(who, who.uid != 0), from, to, len)
    }
    pub fn list(&self, node: u64, cookie: u64, with_attr: bool, sink: &mut ListingSink<'_>) -> Result<()> {
        self.volume.readdir(self.id(node), cookie, with_attr, &mut |entry| {
            let id = self.view.fuse_id(self.view.listed(self.id(node), &entry));
            sink(&entry, id, entry.attr.map(|attr| self.view.attr(&attr)))
        })
    }
    pub fn statfs(&self, node: u64) -> Result<FsStats> {
        self.volume.statfs(self.id(node))
    }
    pub fn setxattr(&self, node: u64, name: &[u8], value: &[u8], flags: u32, kill_setgid: bool) -> Result<()> {
        self.fs().setxattr(ROOT, self.id(node), name, value, XattrFlags { mode: xattr_mode(flags)?, kill_setgid })
    }
    pub fn getxattr(&self, node: u64, name: &[u8]) -> Result<Bytes> {
        self.volume.getxattr(self.id(node), name)
    }
    pub fn listxattr(&self, caller: &Caller, node: u64) -> Result<Vec<u8>> {
        self.volume.listxattr(caller, self.id(node))
    }
    pub fn removexattr(&self, node: u64, name: &[u8]) -> Result<()> {
        self.fs().removexattr(ROOT, self.id(node), name)
    }
}

#[deprecated(note = "use `FuseHandler`")]
pub struct Served(Arc<FuseHandler>, Arc<dyn InvalidationSink>);

impl Served {
    pub fn new(Adapter { volume, view, options }: Adapter) -> Served {
        let AdapterOptions { note_every_read, root_only, .. } = options;
        let first_mount_root = (view.coherence == Coherence::Shared).then_some(view.root);
        let options = HandlerOptions {
            note_every_read,
            root_only,
            readdir32: false,
            first_mount_root,
            is_branch: false,
            is_view: false,
            is_remote: false,
            drops_set_id: false,
            writeback: false,
        };
        let handler = FuseHandler::new(volume, None, view, options);
        Served(handler.clone(), handler.sink(view.root.zone()))
    }
    pub fn tell_by(&self, notifier: Notifier) {
        self.0.connect(notifier);
    }
    pub fn settings(&self) -> Settings {
        self.0.settings()
    }
}

impl Handler for Served {
    fn call(&self, header: &Header, operation: Operation<'_>) -> Reply {
        self.0.call(header, operation)
    }
    fn fill(
        &self,
        header: &Header,
        bulk: Bulk,
        out: &mut [u8],
    ) -> std::result::Result<usize, nexus_fuse_transport::Errno> {
        self.0.fill(header, bulk, out)
    }
    fn forget(&self, forgotten: &[Forget]) {
        self.0.forget(forgotten);
    }
    fn interrupt(&self, unique: u64) {
        self.0.interrupt(unique);
    }
    fn ended(&self) {
        self.0.ended();
    }
}

impl InvalidationSink for Served {
    fn zone(&self) -> ZoneIndex {
        self.1.zone()
    }
    fn has(&self, file: FileId) -> bool {
        self.1.has(file)
    }
    fn settle(&self, until: Instant) -> bool {
        self.1.settle(until)
    }
    fn changed(&self, files: &[FileId]) {
        self.1.changed(files);
    }
    fn renamed(&self, files: &[FileId]) {
        self.1.renamed(files);
    }
    fn unnamed(&self, dir: FileId, name: &[u8]) {
        self.1.unnamed(dir, name);
    }
    fn replaced(&self) {
        self.1.replaced();
    }
    fn accompanied(&self) {
        self.1.accompanied();
    }
    fn invalidate(&self, change: &Invalidation<'_>) {
        self.1.invalidate(change);
    }
}

pub(crate) mod translate {
    use nexus_kernel::fs::OpenOptions;
    use nexus_kernel::vfs::Access;

    use crate::adapter::translate::open_flags;

    #[deprecated(note = "use `open_flags`")]
    pub fn open_options(flags: u32, kill_privileges: bool) -> OpenOptions {
        let flags = open_flags(flags);
        OpenOptions {
            truncate: flags.truncate,
            exclusive: flags.exclusive,
            kill_privileges: flags.truncate && kill_privileges,
        }
    }

    #[deprecated(note = "use `vfs::check_access`")]
    pub fn may_open(rights: u32, flags: u32) -> bool {
        Access::to_open(open_flags(flags)).0 & !rights == 0
    }

    #[deprecated(note = "use `open_flags`")]
    pub fn may_write(flags: u32) -> bool {
        open_flags(flags).write
    }
}
