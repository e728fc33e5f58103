//! The translation of each FUSE request into a call, and of its result into a reply.

use bytes::Bytes;
use nexus_fuse_transport::abi::fopen;
use nexus_fuse_transport::{CopyRange, Entry, Errno, FsStat, Header, LockRequest, Opened, Operation, Reply};
use nexus_kernel::command::NewKind;
use nexus_kernel::fs::{Attr, XattrFlags};
use nexus_kernel::model::mode::{S_ISGID, S_ISUID};
use nexus_kernel::model::{FileKind, MAX_FILE_BYTES, XATTR_ACL_ACCESS};
use nexus_kernel::vfs::{self, Access, Barrier, CachePolicy, Handle, OpenFlags, Position, check_access};
use nexus_kernel::{Clock, Error, FileId, Name, RequestContext, Result, SystemClock};

use super::caching::leads_on;
use super::watchers::is_wake_up;
use super::writeback_cache::is_touch;
use super::{FuseHandler, cached_listings};
use crate::adapter::coherence::{Since, seek_past_dirty_pages};
use crate::adapter::covered;
use crate::adapter::translate::{self, LockKind, XattrAnswer, context};
use crate::adapter::view::BLOCK_BYTES;

/// A lock owner that Linux does not use.
const NO_LOCK_OWNER: u64 = 0;

impl FuseHandler {
    pub(super) fn dispatch(&self, header: &Header, operation: Operation<'_>) -> Result<Reply> {
        let (fs, file, ctx) = (&*self.fs, self.view.node(header.node), &context(header));
        let since = self.invalidator.now();
        let masking = |umask| ctx.with_umask(umask);
        let dropping = |drops_privileges| ctx.with_drops_privileges(drops_privileges);
        let entry = |attr: Attr| Reply::Entry(self.entry(&attr, since));
        let attributes = |attr: Attr| Reply::Attr(self.shown(&attr), self.ttl(&attr, since, true));
        let done = |()| Reply::Done;
        match operation {
            Operation::Lookup { .. } if covered::is_closed(file) => Ok(Errno::new(nix::libc::ENOTCONN).into()),
            Operation::Lookup { name } => self.lookup(header, name, since),
            Operation::Getattr { handle } => fs.getattr(ctx, file, handle.map(Handle)).map(attributes),
            Operation::Statx { .. } => {
                fs.getattr(ctx, file, None).map(|attr| Reply::Statx(self.shown(&attr), self.ttl(&attr, since, true)))
            }
            Operation::Setattr(set) if is_wake_up(self, &set) => {
                fs.getattr(ctx, file, None).map(|attr| Reply::Attr(self.shown(&attr), Default::default()))
            }
            Operation::Setattr(set) if self.bypasses_writeback_cache(file) && is_touch(&set, SystemClock.now().sec) => {
                fs.setattr(ctx, file, None, &vfs::SetAttr::TOUCH).map(attributes)
            }
            Operation::Setattr(mut set) => {
                // Init containers give a volume to the pod's user, who will be its owner anyway.
                if self.shared_group.get().is_some() {
                    set.uid = None;
                    set.gid = None;
                }
                let mut change = translate::set_attr(&set, self.view.owner)?;
                if self.options.drops_set_id && !fs.cache().peek(file).is_some_and(|inode| inode.is_dir()) {
                    change.mode = change.mode.map(|mode| self.file_mode(mode));
                }
                fs.setattr(&dropping(set.kill_privileges), file, set.handle.map(Handle), &change).map(attributes)
            }
            Operation::Readlink => fs.readlink(ctx, file).map(Reply::Data),
            Operation::Symlink { name, target, .. } => {
                fs.mknod(ctx, file, name, NewKind::Symlink(target.to_vec()), 0o777).map(entry)
            }
            Operation::Mknod { name, mode, rdev, umask, .. } => fs
                .mknod(&masking(umask), file, name, translate::node_kind(mode, rdev)?, self.file_mode(mode))
                .map(entry),
            Operation::Mkdir { name, mode, umask, .. } => {
                fs.mknod(&masking(umask), file, name, NewKind::Directory, mode & 0o7777).map(entry)
            }
            Operation::Unlink { name } => fs.unlink(ctx, file, name).map(done),
            Operation::Rmdir { name } => fs.rmdir(ctx, file, name).map(done),
            Operation::Rename { name, new_parent, new_name, flags } => {
                let (mode, whiteout) = translate::rename_mode(flags)?;
                fs.rename(ctx, (file, name), (self.view.node(new_parent), new_name), mode, whiteout).map(done)
            }
            Operation::Link { node, name } => fs.link(ctx, self.view.node(node), file, name).map(entry),

            // ENOSYS is permanent. Linux then creates files with MKNOD, opens them by itself and keeps locks itself.
            // FLUSH has nothing to add, as each write reports its own result. Listings stay in the page cache.
            Operation::Create { .. } | Operation::Open { .. } if self.kind.skips_open() => Ok(Errno::ENOSYS.into()),
            Operation::Opendir { .. } | Operation::Flush { .. } | Operation::Getlk(_) | Operation::Setlk { .. }
                if self.kind.is_plain() =>
            {
                Ok(Errno::ENOSYS.into())
            }

            Operation::Opendir { .. } if self.view_cache.listings().is_some() => Ok(Errno::ENOSYS.into()),
            Operation::Fsyncdir { .. } if self.view_cache.listings().is_some() => {
                cached_listings::sync(self, ctx, file).map(done)
            }

            Operation::Create { name, mode, umask, flags, kill_privileges, .. } => {
                let (ctx, flags) =
                    (masking(umask).with_drops_privileges(kill_privileges), translate::open_flags(flags));
                let (attr, opened) = self.view.create(fs, &ctx, (file, name), self.file_mode(mode), flags)?;
                let opened = self.track(attr.node, flags, opened)?;
                Ok(Reply::Created(self.entry(&attr, since), opened))
            }
            Operation::Tmpfile { mode, umask, .. } => {
                let (attr, opened) = fs.tmpfile(&masking(umask), file, self.file_mode(mode))?;
                let entry = self.entry(&attr, since);
                if !self.kind.skips_open() {
                    return Ok(Reply::Created(entry, self.track(attr.node, OpenFlags::READ_WRITE, opened)?));
                }
                // No RELEASE will come. The lookup keeps the file until its FORGET.
                fs.release(ctx, attr.node, opened.handle)?;
                Ok(Reply::Created(entry, Opened { handle: opened.handle.0, flags: fopen::KEEP_CACHE }))
            }
            Operation::Open { flags, kill_privileges } => {
                let flags = translate::open_flags(flags);
                let opened = self.open(header, &dropping(kill_privileges), flags)?;
                self.track(file, flags, opened).map(Reply::Opened)
            }
            Operation::Write { handle, offset, data, append, kill_privileges } => {
                // Linux names no process in the requests that it makes by itself.
                let _page_write =
                    (self.kind.skips_open() && header.pid == 0).then(|| self.dirty_pages.begin_page_write());
                // The write-back of a mapping never asks for it.
                let mut ctx = dropping(kill_privileges || self.options.drops_set_id);
                ctx.is_writeback = header.is_writeback;
                self.write(&ctx, file, Handle(handle), (offset, append), data).map(Reply::Written)
            }
            Operation::Flush { handle, owner } => fs.flush(ctx, file, Handle(handle), owner).map(done),
            // The root may have been opened under a daemon that crashed, and its handle be another file's now.
            Operation::Releasedir { handle }
                if self.open_files.get(Handle(handle)).is_some_and(|open| open.file != file) =>
            {
                Ok(Reply::Done)
            }
            Operation::Release { handle, .. } | Operation::Releasedir { handle } => {
                self.release(ctx, Handle(handle)).map(done)
            }
            Operation::Fsync { handle, data_only } => fs.fsync(ctx, file, Handle(handle), data_only).map(done),
            Operation::Fsyncdir { handle, .. } => fs.fsyncdir(ctx, file, Handle(handle)).map(done),
            Operation::Syncfs => fs.fsync(ctx, file, Handle::NONE, false).map(done),
            Operation::Fallocate(request) => {
                let (op, range) = (translate::range_op(request.mode)?, (request.offset, request.length));
                let ctx = &dropping(!ctx.is_root());
                let allocate = || fs.fallocate(ctx, file, Handle(request.handle), op, range);
                self.change_content(file, ctx.drops_privileges, allocate).map(done)
            }
            Operation::Lseek { handle, offset, whence } => {
                let (what, size) = (translate::seek(whence)?, self.current_size(ctx, file, Handle(handle))?);
                let seek = |from, what| fs.seek(ctx, file, Handle(handle), from, what);
                // A writable mapping keeps its file open, which shows only if Linux reports opens.
                let may_be_mapped = self.kind.skips_open() || self.open_files.is_open_for_writing(file);
                let write_back = |range| !may_be_mapped || self.dirty_pages.write_back(header.node, range);
                seek_past_dirty_pages((offset, what), size, seek, write_back).map(Reply::Offset)
            }
            Operation::CopyFileRange(copy) => self.copy(&dropping(!ctx.is_root()), file, &copy),
            Operation::Opendir { .. } => {
                let handle = fs.opendir(ctx, file)?;
                self.open_files.add_directory(fs, ctx, file, handle)?;
                Ok(Reply::Opened(Opened { handle: handle.0, flags: self.opendir_flags(file, handle) }))
            }
            Operation::Statfs => self.statfs(ctx, file),

            // An ACL changes who may execute a file.
            Operation::Setxattr(set) if set.name == XATTR_ACL_ACCESS && self.has_forbidden_mode(file) => {
                Err(Error::NotPermitted)
            }
            Operation::Setxattr(set) => {
                let flags = XattrFlags { mode: translate::xattr_mode(set.flags)?, kill_setgid: set.kill_setgid };
                fs.setxattr(ctx, file, set.name, set.value, flags).map(|()| self.xattr_changed(file, set.name))
            }
            Operation::Removexattr { name } => fs.removexattr(ctx, file, name).map(|()| self.xattr_changed(file, name)),
            // Every sandbox asks at its start, which must not wait for a server.
            Operation::Getxattr { name: nexus_sandbox::replay::BEGIN, .. } => Err(Error::NoAttribute),
            Operation::Getxattr { name: nexus_sandbox::replay::CATCH_UP, .. } => {
                if let Some(listings) = self.view_cache.listings() {
                    listings.catch_up();
                }
                Err(Error::NoAttribute)
            }
            Operation::Getxattr { name, size } => fit(fs.getxattr(ctx, file, name)?, size),
            Operation::Listxattr { size } => fit(fs.listxattr(ctx, file)?.into(), size),
            Operation::GetFileAttr(_) | Operation::SetFileAttr(_) if self.kind.is_bucket() => Ok(Errno::ENOTTY.into()),
            Operation::GetFileAttr(format) => self.get_file_attr(ctx, file, format),
            Operation::SetFileAttr(attr) => self.set_file_attr(ctx, file, attr),
            Operation::Ioctl { .. } => Ok(Errno::ENOTTY.into()),

            Operation::Getlk(request) => {
                let LockKind::Take { exclusive } = translate::lock_kind(request.lock.kind)? else {
                    return Err(Error::Invalid);
                };
                let found = fs.test_lock(ctx, file, &translate::lock_request(&request, exclusive))?;
                Ok(Reply::Lock(translate::lock_answer(&request.lock, found)))
            }
            Operation::Setlk { request, wait } => match self.set_lock(header, &request, wait) {
                Err(Error::Interrupted) if wait && self.interrupts.take_postponed(header) => Ok(Reply::Silence),
                result => result.map(done),
            },
            Operation::Access { mask } if Access(mask & 2) == Access::WRITE && self.snapshot_view(file).is_some() => {
                Err(Error::ReadOnly)
            }
            Operation::Access { mask } if self.options.root_only => {
                check_access(fs, &RequestContext::ROOT, &fs.getattr(ctx, file, None)?, Access(mask & 7)).map(done)
            }
            // Linux sends it for block devices only; see `ended`.
            Operation::Destroy => Ok(Reply::Done),
            Operation::Access { .. } | Operation::Unknown => Ok(Errno::ENOSYS.into()),
        }
    }

    /// The part of `mode` that a file other than a directory can get.
    fn file_mode(&self, mode: u32) -> u32 {
        mode & 0o7777 & if self.options.drops_set_id { !(S_ISUID | S_ISGID) } else { !0 }
    }

    fn has_forbidden_mode(&self, file: FileId) -> bool {
        let inode = self.options.drops_set_id.then(|| self.fs.cache().peek(file)).flatten();
        inode.is_some_and(|inode| !inode.is_dir() && self.file_mode(inode.mode) != inode.mode & 0o7777)
    }

    fn lookup(&self, header: &Header, name: &[u8], since: Option<Since>) -> Result<Reply> {
        let (dir, ctx) = (self.view.node(header.node), &context(header));
        if let Some(file) = self.aliased(header, name) {
            return Ok(Reply::Entry(Entry {
                ttl: Default::default(),
                ..self.entry(&self.fs.lookup(ctx, file, b".")?, None)
            }));
        }
        let is_retry = self.removed_names.must_catch_up(header);
        if is_retry {
            self.fs.cache().catch_up(dir, Barrier::All)?;
        }
        let found = self.view.lookup(&*self.fs, ctx, dir, name)?;
        self.removed_names.looked_up(header, found.as_ref().map(leads_on));
        if let Some(found) = found.as_ref().filter(|found| found.inode.is_dir() && self.is_replicated(header.node)) {
            self.removed_names.confirm_directory(self.view.fuse_id(found.node));
        }
        let negative_ttl = found.is_none().then(|| self.negative_ttl(dir, name, since)).flatten();
        match (found, negative_ttl) {
            // The name of a snapshot can go at any time, unlike what is below it.
            (Some(attr), _) if attr.node.zone() != dir.zone() && self.is_in_snapshot(attr.node) => {
                Ok(Reply::Entry(Entry { ttl: Default::default(), ..self.entry(&attr, since) }))
            }
            // The result of a retry holds for this call alone.
            (Some(attr), _) => Ok(Reply::Entry(self.entry(&attr, since.filter(|_| !is_retry)))),
            (None, Some(ttl)) => Ok(Reply::Entry(Entry { ttl, ..Entry::default() })),
            (None, None) if self.is_in_stale_tree(header) => Err(Error::Stale),
            (None, None) => Err(Error::NotFound),
        }
    }

    /// The file that a name with [`FuseHandler::alias_prefix`] stands for.
    fn aliased(&self, header: &Header, name: &[u8]) -> Option<FileId> {
        let file = self.aliases.resolve(header, name)?;
        (self.fs.cache().peek(file)?.kind == FileKind::Regular).then_some(file)
    }

    /// Records an open file, which stays open until its RELEASE or the end of the mount.
    pub(super) fn track(&self, file: FileId, flags: OpenFlags, opened: vfs::Opened) -> Result<Opened> {
        self.open_files.add_file(&*self.fs, file, opened.handle, flags)?;
        if self.bypasses_writeback_cache(file) {
            return Ok(Opened { handle: opened.handle.0, flags: fopen::DIRECT_IO });
        }
        if flags.write {
            self.dirty_pages.add_writer(opened.handle, || self.view.fuse_id(file));
        }
        Ok(Opened { handle: opened.handle.0, flags: self.open_flags(file, flags, opened) })
    }

    /// Whether a file is append-only on a mount with the writeback cache, which would rewrite its last page.
    fn bypasses_writeback_cache(&self, file: FileId) -> bool {
        let inode = self.options.writeback.then(|| self.fs.cache().peek(file)).flatten();
        inode.is_some_and(|inode| inode.kind == FileKind::Regular && inode.protection().append_only)
    }

    /// The size of a file, after Linux has written back the cached writes that extend it.
    fn current_size(&self, ctx: &RequestContext, file: FileId, handle: Handle) -> Result<u64> {
        let size = || self.fs.getattr(ctx, file, Some(handle)).map(|attr| attr.size());
        let may_be_dirty = self.options.writeback && self.open_files.is_open_for_writing(file);
        if may_be_dirty && !self.dirty_pages.write_back(self.view.fuse_id(file), size()?..MAX_FILE_BYTES) {
            return Err(Error::Busy);
        }
        size()
    }

    pub(super) fn release(&self, ctx: &RequestContext, handle: Handle) -> Result<()> {
        self.dirty_pages.release(handle);
        self.open_files.release(&*self.fs, ctx, handle)
    }

    fn write(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        (offset, append): (u64, bool),
        data: &[u8],
    ) -> Result<u32> {
        // Linux computes the offset of an append from the size that it has cached, which others may have outdated.
        let policy = (append && !self.options.writeback).then(|| self.policy(file));
        let is_contended = match policy {
            Some(CachePolicy::Local) => {
                self.sinks.has_other_mounts() || !self.caches_local_files() || self.patches.may_have_changed(None)
            }
            policy => policy.is_some(),
        };
        let is_cached = || {
            self.caches_local_files()
                || self.open_files.get(handle).is_some_and(|open| self.appends_to_pages(file, open.flags))
        };
        let at = if is_contended { Position::End } else { Position::At(offset) };
        let write = || self.change_content(file, ctx.drops_privileges, || self.fs.write(ctx, file, handle, at, data));
        let written = match self.appends.get().filter(|_| is_contended && policy == Some(CachePolicy::Local)) {
            Some(gate) => gate.run(file, is_cached().then_some((offset, data.len())), write),
            None => write(),
        };
        let range = offset..offset.saturating_add(data.len() as u64);
        let is_cached_append = is_contended && policy == Some(CachePolicy::Local) && is_cached();
        // The cache must not keep data that was refused, or that went to another offset.
        if matches!(written, Err(Error::NotPermitted | Error::ReadOnly)) {
            self.dirty_pages.drop_refused(self.view.fuse_id(file), range);
        } else if is_cached_append && self.fs.cache().peek(file).is_some_and(|inode| inode.size != range.end) {
            self.dirty_pages.drop_misplaced(self.view.fuse_id(file), range);
        }
        u32::try_from(written?).map_err(|_| Error::Invalid)
    }

    fn copy(&self, ctx: &RequestContext, file: FileId, copy: &CopyRange) -> Result<Reply> {
        /// The most that a 32-bit reply can report, in whole pages of up to 64 KiB.
        const MAX_NARROW: u64 = 0xffff_0000;
        if copy.flags != 0 {
            return Err(Error::Invalid);
        }
        let len = if copy.wide { copy.len } else { copy.len.min(MAX_NARROW) };
        let from = (file, Handle(copy.handle_in), copy.offset_in);
        let to = (self.view.node(copy.node_out), Handle(copy.handle_out), copy.offset_out);
        let copied = self.change_content(to.0, ctx.drops_privileges, || self.fs.copy_file_range(ctx, from, to, len))?;
        Ok(if copy.wide { Reply::Copied(copied) } else { Reply::Written(copied as u32) })
    }

    fn statfs(&self, ctx: &RequestContext, file: FileId) -> Result<Reply> {
        let (stats, unit) = (self.fs.statfs(ctx, file)?, u64::from(BLOCK_BYTES));
        Ok(Reply::Statfs(FsStat {
            blocks: stats.total_bytes / unit,
            bfree: stats.free_bytes / unit,
            bavail: stats.available_bytes / unit,
            files: stats.used_inodes.saturating_add(stats.free_inodes),
            ffree: stats.free_inodes,
            bsize: BLOCK_BYTES,
            namelen: Name::MAX_BYTES as u32,
        }))
    }

    /// An ACL changes the mode, which Linux knows only where it checks permissions.
    fn xattr_changed(&self, file: FileId, name: &[u8]) -> Reply {
        if self.options.root_only && name == XATTR_ACL_ACCESS {
            self.invalidate_attributes(file);
        }
        Reply::Done
    }

    fn set_lock(&self, header: &Header, request: &LockRequest, wait: bool) -> Result<()> {
        let (file, ctx) = (self.view.node(header.node), &context(header));
        let unlock = || self.fs.unlock(ctx, file, &translate::lock_request(request, false));
        let LockKind::Take { exclusive } = translate::lock_kind(request.lock.kind)? else { return unlock() };
        let lock = translate::lock_request(request, exclusive);
        let take = |ctx: &RequestContext| self.fs.lock(ctx, file, Handle(request.handle), &lock, wait);
        match wait {
            true => self.interrupts.wait_for_lock(header, ctx, take)?,
            false => take(ctx)?,
        }
        // Only RELEASE will tell of this close, after it has returned. This has conflicting locks allow for that.
        if let Some(open) = self.open_files.get(Handle(request.handle))
            && (open.flags.write || !lock.flock)
            && !self.needs_flush(file, open.flags)
        {
            if !lock.flock {
                self.open_files.note_reader_lock();
            }
            self.fs.flush(ctx, file, Handle(request.handle), NO_LOCK_OWNER)?;
        }
        // The mount has ended meanwhile, so nobody would release the lock.
        if self.open_files.is_closed() { unlock() } else { Ok(()) }
    }
}

/// Fits the value of an extended attribute to the caller's buffer.
pub(super) fn fit(value: Bytes, size: u32) -> Result<Reply> {
    Ok(match translate::xattr_answer(&value, size)? {
        XattrAnswer::Size(len) => Reply::XattrSize(len),
        XattrAnswer::Data(_) => Reply::Data(value),
    })
}
