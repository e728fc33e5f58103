//! [`RemoteFs`] as a [`FileSystem`].

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::command::{NewKind, RangeOp, RenameMode};
use nexus_kernel::error::Errno;
use nexus_kernel::fs::{Attr, DirEntry, FsStats, LockFound, LockRequest, Seek, XattrFlags};
use nexus_kernel::model::{Inode, InodeFlags, MAX_FILE_BYTES, Protection};
use nexus_kernel::vfs::{Barrier, CacheControl, CachePolicy, DirSink, Handle, OpenFlags, Opened, Position, SetAttr};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result};

use super::cache::DIRECTORY_TTL;
use super::caller::{retries_lookups, thread_of};
use super::disk_cache::BLOCK_BYTES;
use super::prefetch::{Chunk, Prefetcher};
use super::state::Audience;
use super::{Reader, RemoteFs, request};
use crate::wire::{self, MAX_DATA_BYTES, Operation, pb};

const NONE: Handle = Handle::NONE;
const EMPTY: pb::Empty = pb::Empty {};
/// Longer names, link targets and attribute values are invalid, and might not fit into a message.
const MAX_ARGUMENT_BYTES: usize = 128 << 10;
/// How many batches of small files a read waits for. Those of other readers may lack its file.
const MAX_AWAITED_BATCHES: usize = 3;

fn bytes(argument: &[u8]) -> Result<Bytes> {
    (argument.len() <= MAX_ARGUMENT_BYTES).then(|| Bytes::copy_from_slice(argument)).ok_or(Error::TooLong)
}

fn attr_of(reply: &pb::Reply) -> Result<Attr> {
    wire::attr_from_wire(reply.attr.as_ref())
}

impl RemoteFs {
    fn write_pieces(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        at: Position,
        data: &[u8],
    ) -> Result<usize> {
        for (piece, skipped) in data.chunks(MAX_DATA_BYTES).zip((0..).step_by(MAX_DATA_BYTES)) {
            let offset = if let Position::At(offset) = at { Some(offset.saturating_add(skipped)) } else { None };
            if self.write_locally(ctx, file, handle, offset.map_or(Position::End, Position::At), piece)?.is_some() {
                continue;
            }
            let mut state = self.link.state_for_writing(ctx)?;
            state.handles.check_write(handle.0)?;
            let fits = offset.is_none_or(|offset| offset.saturating_add(piece.len() as u64) <= MAX_FILE_BYTES);
            if state.expected_attr(file).is_none() || !fits {
                drop(state);
                self.call(ctx, (file, handle), Operation::Write(pb::Write { offset, data: piece.to_vec().into() }))?;
                continue;
            }
            let request = request(&state, ctx, file, handle);
            if state.write(request, offset.map_or(Position::End, Position::At), piece) {
                self.link.schedule_batch();
            }
        }
        Ok(data.len())
    }

    fn new_handle(&self) -> Handle {
        Handle(self.next_handle.fetch_add(1, Ordering::Relaxed))
    }

    fn opened(&self, handle: Handle, reply: &pb::Reply, prefetcher: Prefetcher) -> Opened {
        self.readers.lock().insert(handle, Reader::File(prefetcher));
        Opened { handle, version: reply.opened.and_then(|opened| opened.version) }
    }

    /// Records a file that was opened without the server.
    fn opened_locally(&self, opened: Opened) -> Opened {
        self.readers.lock().insert(opened.handle, Reader::File(Prefetcher::new(self.prefetched_bytes.clone())));
        opened
    }

    fn open_on_server(&self, ctx: &RequestContext, dir: FileId) -> Result<Handle> {
        let handle = self.new_handle();
        let page = self.link.wait(ctx, &self.submit(ctx, (dir, handle), Operation::Opendir(EMPTY)))?;
        self.readers.lock().insert(handle, Reader::Directory { cookie: 0, page, is_used: false });
        Ok(handle)
    }

    /// Reads all entries of a directory from the server.
    pub(super) fn list_on_server(&self, ctx: &RequestContext, dir: FileId) -> Result<Vec<DirEntry>> {
        let handle = self.open_on_server(ctx, dir)?;
        let mut entries = Vec::<DirEntry>::new();
        let listed = loop {
            let before = entries.len();
            let cookie = entries.last().map_or(0, |entry| entry.cookie);
            let page = self.readdir(ctx, dir, handle, cookie, false, &mut |entry| {
                entries.push(entry);
                ControlFlow::Continue(())
            });
            if page.is_err() || entries.len() == before {
                break page;
            }
        };
        self.releasedir(ctx, dir, handle).and(listed).map(|()| entries)
    }

    fn is_local_directory(&self, handle: Handle) -> bool {
        matches!(self.readers.lock().get(&handle), Some(Reader::LocalDirectory(_)))
    }

    /// Reads what the client has in memory or on its disk. The handle shows that the server, or its delegation, has
    /// allowed that.
    fn read_cached(&self, file: FileId, handle: Handle, offset: u64, out: &mut [u8]) -> Option<usize> {
        if !self.wants_delegation && self.disk_cache.is_none() {
            return None;
        }
        let mut state = Some(self.link.state()).filter(|state| state.handles.can_read(handle.0))?;
        if let Some(length) = state.read_kept(file, offset, out) {
            return Some(length);
        }
        let content = state.current_content(file)?;
        drop(state);
        self.disk_cache.as_ref()?.read(&content, offset, out)
    }

    fn create_with(&self, ctx: &RequestContext, dir: FileId, operation: Operation) -> Result<(Attr, Opened)> {
        let handle = self.new_handle();
        let reply = self.call(ctx, (dir, handle), operation)?;
        Ok((attr_of(&reply)?, self.opened(handle, &reply, Prefetcher::new(self.prefetched_bytes.clone()))))
    }

    /// Does not wait for the server, since nobody learns the result of a release.
    fn close_handle(&self, ctx: &RequestContext, file: FileId, handle: Handle) -> Result<()> {
        let mut state = self.link.state();
        if let Reader::LocalDirectory(_) = self.readers.lock().remove(&handle).ok_or(Error::BadHandle)? {
            return Ok(());
        }
        state.send_batch(file);
        let operation = Some(Operation::Release(EMPTY));
        let request = pb::Request { ordered: true, operation, ..request(&state, ctx, file, handle) };
        state.submit(request, Audience::Nobody);
        Ok(())
    }

    /// Has the close of a handle tell the server of a failure that a lost connection or session has caused.
    fn note_failed_write(&self, handle: Handle, error: &Error) {
        if matches!(error, Error::AccessDenied | Error::Unavailable(_) | Error::LockLost | Error::Io(_)) {
            self.link.state().handles.mark_interrupted(handle.0);
        }
    }

    /// Whether the cached attributes show that a file has no extended attributes.
    fn lacks_xattrs(&self, file: FileId) -> bool {
        let any = [InodeFlags::XATTR, InodeFlags::ACL_ACCESS, InodeFlags::ACL_DEFAULT, InodeFlags::CAPABILITY];
        self.peek(file).is_some_and(|inode| !any.into_iter().any(|flag| inode.flags.has(flag)))
    }

    /// Asks for what a read needs and the prefetcher does not have.
    fn plan_read(
        &self,
        ctx: &RequestContext,
        (file, handle): (FileId, Handle),
        offset: u64,
        len: u64,
    ) -> Result<Vec<Chunk>> {
        let mut state = self.link.state();
        state.handles.check(handle.0)?;
        let is_dirty = state.send_batch(file).is_some();
        let attr = state.attr(file).filter(|_| !is_dirty);
        let mut wanted = offset..offset.saturating_add(len);
        if state.handles.can_read(handle.0) && state.delegated_attr(file).is_some_and(|attr| offset >= attr.size()) {
            return Ok(Vec::new());
        }
        // The disk cache takes only whole blocks. It cannot take those of a file that is being written.
        if self.disk_cache.is_some() && state.handles.check_write(handle.0).is_err() && !wanted.is_empty() {
            let end = wanted.end.checked_next_multiple_of(BLOCK_BYTES).unwrap_or(wanted.end);
            wanted = offset - offset % BLOCK_BYTES..end;
        }
        let current = attr.map(|attr| (state.handles.generation(file), attr.size()));
        let mut readers = self.readers.lock();
        let Some(Reader::File(prefetcher)) = readers.get_mut(&handle) else { return Err(Error::BadHandle) };
        Ok(prefetcher.plan(wanted, current, |range, is_prefetch| {
            let operation = Some(Operation::Read(pb::Range { offset: range.start, length: range.end - range.start }));
            // In order, so that the server sees a sequential reader and prefetches too.
            let request =
                pb::Request { ordered: is_dirty || is_prefetch, operation, ..request(&state, ctx, file, handle) };
            state.submit(request, if is_prefetch { Audience::Nobody } else { Audience::Caller(thread_of(ctx)) })
        }))
    }

    /// Returns the entries after `cookie` from the page that has them: that page, and the index of the first.
    fn cached_page(&self, dir: FileId, handle: Handle, cookie: u64) -> Option<(Arc<pb::Reply>, usize)> {
        let state = self.link.state();
        let mut readers = self.readers.lock();
        let Some(Reader::Directory { cookie: start, page, is_used }) = readers.get_mut(&handle) else { return None };
        let index = match cookie {
            // A listing that starts must show the directory as it is now.
            0 if std::mem::replace(is_used, true) || page.generation != Some(state.handles.generation(dir)) => None,
            _ if cookie == *start => Some(0),
            _ => page.reply.entries.iter().position(|entry| entry.cookie == cookie).map(|index| index + 1),
        };
        let has_more = |index: &usize| *index < page.reply.entries.len() || page.reply.is_complete;
        index.filter(has_more).filter(|_| state.cache.has_lease()).map(|index| (page.reply.clone(), index))
    }
}

impl FileSystem for RemoteFs {
    fn lookup(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr> {
        let name = bytes(name)?;
        if let Some(attr) = self.lookup_locally(ctx, dir, &name)? {
            return Ok(attr);
        }
        let cached = self.link.state().cache.lookup(thread_of(ctx), dir, &name);
        if let Some(attr) = cached {
            return if self.drain(ctx, attr.node)? { self.getattr(ctx, attr.node, None) } else { Ok(attr) };
        }
        // Linux sends the create next, and the server refuses that if the name is taken.
        if self.is_created_exclusively(ctx, dir, &name) {
            return Err(Error::NotFound);
        }
        // The reply can be older than changes that were in flight when it was asked for.
        let dirty = self.link.state().writes.dirty_files();
        let reply = self.call(ctx, (dir, NONE), Operation::Lookup(name))?;
        // The name is missing, but the path may lead to another directory by now.
        if reply.error.is_some() && retries_lookups(ctx) {
            self.link.state().cache.refused(thread_of(ctx));
            return Err(Error::Stale);
        }
        let attr = if reply.error.is_some() { Err(Error::NotFound) } else { attr_of(&reply) }?;
        let is_outdated = dirty.contains(&attr.node) || self.link.state().delegated_attr(attr.node).is_some();
        if is_outdated { self.getattr(ctx, attr.node, None) } else { Ok(attr) }
    }

    fn forget(&self, _: FileId, _: u64) {}

    fn getattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>) -> Result<Attr> {
        self.drain(ctx, file)?;
        if let Some(attr) = self.getattr_locally(ctx, file)? {
            return Ok(attr);
        }
        let cached = {
            let cache = &self.link.state().cache;
            if handle.is_some() { cache.watched_attr(file) } else { cache.attr(file) }
        };
        let ask = || attr_of(&*self.call(ctx, (file, handle.unwrap_or(NONE)), Operation::Getattr(EMPTY))?);
        cached.map_or_else(ask, Ok)
    }

    fn setattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>, change: &SetAttr) -> Result<Attr> {
        if let Some(attr) = self.setattr_locally(ctx, file, handle.unwrap_or(NONE), change)? {
            return Ok(attr);
        }
        // While a file is open for writing, its close can report an error.
        if change.size.is_none() && change.mode.is_none_or(|mode| mode & 0o6000 == 0) {
            let mut state = self.link.state_for_writing(ctx)?;
            let attr = state.expected_attr(file).filter(|attr| !attr.inode.flags.has(InodeFlags::ACL_ACCESS));
            if let Some(attr) = attr.filter(|_| state.handles.is_being_written(file)) {
                let request = request(&state, ctx, file, NONE);
                return Ok(state.set_attr(request, change, attr));
            }
        }
        attr_of(&*self.call(ctx, (file, handle.unwrap_or(NONE)), Operation::Setattr(wire::set_attr_to_wire(change)))?)
    }

    fn set_protection(&self, ctx: &RequestContext, file: FileId, protection: Protection) -> Result<()> {
        let Protection { immutable, append_only } = protection;
        self.call(ctx, (file, NONE), Operation::SetProtection(pb::Protection { immutable, append_only })).map(drop)
    }

    fn readlink(&self, ctx: &RequestContext, file: FileId) -> Result<Bytes> {
        let ask = || Ok(self.call(ctx, (file, NONE), Operation::Readlink(EMPTY))?.data.clone());
        self.readlink_locally(ctx, file)?.map_or_else(ask, Ok)
    }

    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        let mknod = wire::mknod_to_wire(&bytes(name)?, kind, mode);
        bytes(&mknod.target)?;
        if let Some((attr, _)) = self.create_locally(ctx, dir, &mknod, NONE, None)? {
            return Ok(attr);
        }
        attr_of(&*self.call(ctx, (dir, NONE), Operation::Mknod(mknod))?)
    }

    fn link(&self, ctx: &RequestContext, file: FileId, dir: FileId, name: &[u8]) -> Result<Attr> {
        let to = pb::Entry { dir: dir.0, name: bytes(name)? };
        let local = self.link_locally(ctx, file, &to)?;
        local.map_or_else(|| attr_of(&*self.call(ctx, (file, NONE), Operation::Link(to))?), Ok)
    }

    fn unlink(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        let name = bytes(name)?;
        let local = self.remove_locally(ctx, dir, &name, false)?;
        local.map_or_else(|| self.call(ctx, (dir, NONE), Operation::Unlink(name)).map(drop), Ok)
    }

    fn rmdir(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        let name = bytes(name)?;
        let local = self.remove_locally(ctx, dir, &name, true)?;
        local.map_or_else(|| self.call(ctx, (dir, NONE), Operation::Rmdir(name)).map(drop), Ok)
    }

    fn rename(
        &self,
        ctx: &RequestContext,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        let (name, to) = (bytes(from.1)?, Some(pb::Entry { dir: to.0.0, name: bytes(to.1)? }));
        let rename = pb::Rename { name, to, mode: wire::rename_to_wire(mode), whiteout };
        let local = self.rename_locally(ctx, from.0, &rename)?;
        local.map_or_else(|| self.call(ctx, (from.0, NONE), Operation::Rename(rename)).map(drop), Ok)
    }

    fn open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<Opened> {
        if let Some(handle) = ctx.reopens {
            return Ok(self.opened_locally(Opened { handle, version: None }));
        }
        let handle = self.new_handle();
        if let Some(opened) = self.open_locally(ctx, file, handle, flags)? {
            return Ok(self.opened_locally(opened));
        }
        // Only Linux keeps content in memory from one open to the next.
        let cached_version = self.link.state().cache.version(file).filter(|_| ctx.pid != 0);
        let open = pb::Open { flags: wire::flags_to_wire(flags), cached_version };
        let pending = self.submit(ctx, (file, handle), Operation::Open(open));
        let answer = self.link.wait(ctx, &pending)?;
        let (mut prefetcher, len) = (Prefetcher::new(self.prefetched_bytes.clone()), answer.reply.data.len() as u64);
        if let Some(generation) = answer.generation {
            let end = if answer.reply.is_complete { u64::MAX } else { len };
            prefetcher.preload(Chunk { range: 0..end, pending }, len, generation);
        }
        let opened = self.opened(handle, &answer.reply, prefetcher);
        self.link.state().cache.set_version(file, opened.version);
        Ok(opened)
    }

    fn create(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        name: &[u8],
        mode: u32,
        flags: OpenFlags,
    ) -> Result<(Attr, Opened)> {
        let mknod = wire::mknod_to_wire(&bytes(name)?, NewKind::Regular, mode);
        if let Some((attr, opened)) = self.create_locally(ctx, dir, &mknod, self.new_handle(), Some(flags))? {
            return Ok((attr, self.opened_locally(opened)));
        }
        self.create_with(
            ctx,
            dir,
            Operation::Create(pb::Create { name: mknod.name, mode, flags: wire::flags_to_wire(flags) }),
        )
    }

    fn tmpfile(&self, ctx: &RequestContext, dir: FileId, mode: u32) -> Result<(Attr, Opened)> {
        self.create_with(ctx, dir, Operation::Tmpfile(mode))
    }

    fn read(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, out: &mut [u8]) -> Result<usize> {
        if let Some(length) = self.read_cached(file, handle, offset, out) {
            return Ok(length);
        }
        for _ in 0..MAX_AWAITED_BATCHES {
            if !self.wants_delegation || !self.await_prefetch(ctx, file, handle)? {
                break;
            }
            if let Some(length) = self.read_cached(file, handle, offset, out) {
                return Ok(length);
            }
        }
        let mut done = 0;
        for Chunk { range, pending } in self.plan_read(ctx, (file, handle), offset, out.len() as u64)? {
            let reply = match self.link.watch(ctx, &pending).flatten() {
                Ok(answer) => answer.reply,
                Err(error) => {
                    self.link.state().handles.changed(file);
                    return Err(error);
                }
            };
            let Some(skip) = (offset + done as u64).checked_sub(range.start) else { break };
            let skip = usize::try_from(skip).unwrap_or(usize::MAX);
            let data = reply.data.get(skip..).unwrap_or_default();
            let len = data.len().min(out.len() - done);
            if let (Some(target), Some(data)) = (out.get_mut(done..done + len), data.get(..len)) {
                target.copy_from_slice(data);
            }
            done += len;
            if reply.data.len() as u64 != range.end - range.start {
                break;
            }
        }
        Ok(done)
    }

    fn write(&self, ctx: &RequestContext, file: FileId, handle: Handle, at: Position, data: &[u8]) -> Result<usize> {
        self.write_pieces(ctx, file, handle, at, data).inspect_err(|error| {
            self.note_failed_write(handle, error);
            // The data of a mapping is lost, unless its file has no name any more.
            if ctx.is_writeback && self.wants_delegation && *error != Error::Stale {
                self.link.state().lose_changes(error.clone());
            }
        })
    }

    fn flush(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock_owner: u64) -> Result<()> {
        let mut state = self.link.state();
        if !state.handles.needs_flush(handle.0) {
            return Ok(());
        }
        if self.processes.lock().as_mut().is_some_and(|processes| processes.was_killed(ctx.pid)) {
            let operation = Some(Operation::Flush(lock_owner));
            let report =
                pb::Request { operation, ordered: true, was_killed: true, ..request(&state, ctx, file, handle) };
            state.send_batch(file);
            // The flush below follows it, so the server knows before the program is gone.
            state.submit(report, Audience::Nobody);
        } else if state.is_delegated(file) && !state.handles.has_locks(file) && !state.writes.is_dirty(file) {
            state.send_predicted_batch();
            return state.handles.close_locally(handle.0);
        }
        drop(state);
        let flushed = self.call(ctx, (file, handle), Operation::Flush(lock_owner));
        let flushed = flushed.inspect_err(|error| self.note_failed_write(handle, error));
        self.link.state().delegation.check().and(flushed).map(drop)
    }

    fn release(&self, ctx: &RequestContext, file: FileId, handle: Handle) -> Result<()> {
        self.close_handle(ctx, file, handle)
    }

    fn fsync(&self, ctx: &RequestContext, file: FileId, handle: Handle, data_only: bool) -> Result<()> {
        let synced = self.call(ctx, (file, handle), Operation::Fsync(data_only));
        let synced = synced.inspect_err(|error| self.note_failed_write(handle, error));
        self.link.state().delegation.check().and(synced).map(drop)
    }

    fn fallocate(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        op: RangeOp,
        (offset, length): (u64, u64),
    ) -> Result<()> {
        let fallocate = pb::Fallocate { mode: wire::range_op_to_wire(op), range: Some(pb::Range { offset, length }) };
        let result = self.call(ctx, (file, handle), Operation::Fallocate(fallocate));
        result.map(drop).inspect_err(|error| self.note_failed_write(handle, error))
    }

    fn seek(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, what: Seek) -> Result<u64> {
        Ok(self.call(ctx, (file, handle), Operation::Seek(pb::Seek { offset, hole: what == Seek::Hole }))?.number)
    }

    fn copy_file_range(
        &self,
        ctx: &RequestContext,
        from: (FileId, Handle, u64),
        to: (FileId, Handle, u64),
        length: u64,
    ) -> Result<u64> {
        let copy =
            pb::Copy { source_handle: from.1.0, source: Some(pb::Range { offset: from.2, length }), offset: to.2 };
        let copied = self.drain(ctx, from.0).and_then(|_| match self.copy_locally(ctx, to.0, to.1, from.0, copy)? {
            Some(copied) => Ok(copied),
            None => Ok(self.call(ctx, (to.0, to.1), Operation::Copy(copy))?.number.min(length)),
        });
        copied.inspect_err(|error| self.note_failed_write(to.1, error))
    }

    fn opendir(&self, ctx: &RequestContext, dir: FileId) -> Result<Handle> {
        if !self.lists_locally(ctx, dir)? {
            return self.open_on_server(ctx, dir);
        }
        let handle = self.new_handle();
        self.readers.lock().insert(handle, Reader::LocalDirectory(None));
        Ok(handle)
    }

    /// Without a delegation, entries have no attributes, but a lookup finds them in the cache.
    fn readdir(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        handle: Handle,
        cookie: u64,
        with_attr: bool,
        sink: &mut DirSink<'_>,
    ) -> Result<()> {
        let local = match self.readers.lock().get(&handle) {
            Some(Reader::LocalDirectory(entries)) => Some(entries.clone().filter(|_| cookie != 0)),
            _ => None,
        };
        if let Some(known) = local {
            let entries = known.map_or_else(|| self.list_whole(ctx, dir).map(Arc::new), Ok)?;
            self.readers.lock().entry(handle).and_modify(|at| *at = Reader::LocalDirectory(Some(entries.clone())));
            self.pass_entries(dir, &entries, cookie, with_attr, sink);
            return Ok(());
        }
        let (reply, first) = match self.cached_page(dir, handle, cookie) {
            Some(cached) => cached,
            None => {
                let page = self.link.wait(ctx, &self.submit(ctx, (dir, handle), Operation::Readdir(cookie)))?;
                let reply = page.reply.clone();
                self.readers
                    .lock()
                    .entry(handle)
                    .and_modify(|at| *at = Reader::Directory { cookie, page, is_used: true });
                (reply, 0)
            }
        };
        for pb::DirEntry { cookie, file, kind, name } in reply.entries.iter().skip(first).cloned() {
            if !wire::is_valid_name(&name) {
                return Err(Error::Io("the server has listed an invalid name".to_owned()));
            }
            if sink(DirEntry { cookie, node: FileId(file), kind: wire::kind_from_wire(kind)?, name, attr: None })
                .is_break()
            {
                break;
            }
        }
        Ok(())
    }

    fn releasedir(&self, ctx: &RequestContext, dir: FileId, handle: Handle) -> Result<()> {
        self.close_handle(ctx, dir, handle)
    }

    fn fsyncdir(&self, ctx: &RequestContext, dir: FileId, handle: Handle) -> Result<()> {
        self.fsync(ctx, dir, if self.is_local_directory(handle) { NONE } else { handle }, false)
    }

    fn statfs(&self, ctx: &RequestContext, file: FileId) -> Result<FsStats> {
        Ok(wire::stats_from_wire(self.call(ctx, (file, NONE), Operation::Statfs(EMPTY))?.stats.unwrap_or_default()))
    }

    fn getxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<Bytes> {
        let is_known =
            [&b"security."[..], b"system.posix_acl_", b"user."].iter().any(|prefix| name.starts_with(prefix));
        if is_known && self.lacks_xattrs(file) {
            return Err(Error::NoAttribute);
        }
        Ok(self.call(ctx, (file, NONE), Operation::Getxattr(bytes(name)?))?.data.clone())
    }

    fn setxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()> {
        let (mode, kill_setgid) = (wire::xattr_to_wire(flags.mode), flags.kill_setgid);
        let set = pb::SetXattr { name: bytes(name)?, value: bytes(value)?, mode, kill_setgid };
        self.call(ctx, (file, NONE), Operation::Setxattr(set)).map(drop)
    }

    fn listxattr(&self, ctx: &RequestContext, file: FileId) -> Result<Vec<u8>> {
        if self.lacks_xattrs(file) {
            return Ok(Vec::new());
        }
        Ok(self.call(ctx, (file, NONE), Operation::Listxattr(EMPTY))?.data.to_vec())
    }

    fn removexattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<()> {
        self.call(ctx, (file, NONE), Operation::Removexattr(bytes(name)?)).map(drop)
    }

    fn test_lock(&self, ctx: &RequestContext, file: FileId, lock: &LockRequest) -> Result<Option<LockFound>> {
        let lock = wire::lock_to_wire(lock, false);
        let reply = self.call(ctx, (file, NONE), Operation::TestLock(lock))?;
        // The server knows no process ids.
        let own = self.link.state().handles.conflict(file, &wire::lock_from_wire(&lock));
        Ok(reply
            .conflict
            .map(|found| LockFound { lock: own.unwrap_or(wire::lock_from_wire(&found)), is_here: own.is_some() }))
    }

    fn lock(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock: &LockRequest, wait: bool) -> Result<()> {
        self.call(ctx, (file, handle), Operation::Lock(wire::lock_to_wire(lock, wait))).map(drop)
    }

    fn unlock(&self, ctx: &RequestContext, file: FileId, lock: &LockRequest) -> Result<()> {
        self.call(ctx, (file, NONE), Operation::Unlock(wire::lock_to_wire(lock, false))).map(drop)
    }

    fn errno(&self, error: &Error) -> Errno {
        error.errno()
    }

    fn cache(&self) -> &dyn CacheControl {
        self
    }
}

/// Revocations need not reach Linux: it asks for every file's attributes, or under a delegation keeps them for less time
/// than a recall takes.
impl CacheControl for RemoteFs {
    fn policy(&self, file: FileId) -> CachePolicy {
        let mut state = self.link.state();
        if let Some((ttl, is_listed)) = state.delegated_ttl(file) {
            return CachePolicy::Expires { ttl, negative_ttl: if is_listed { ttl } else { Duration::ZERO } };
        }
        let ttl = if state.cache.is_stable_directory(file) { DIRECTORY_TTL } else { Duration::ZERO };
        CachePolicy::Expires { ttl, negative_ttl: Duration::ZERO }
    }

    fn peek(&self, file: FileId) -> Option<Inode> {
        self.link.state().attr(file).map(|attr| attr.inode)
    }

    fn catch_up(&self, _: FileId, _: Barrier) -> Result<()> {
        Ok(())
    }

    fn has_replicated_locks(&self, _: FileId) -> bool {
        false
    }
}
