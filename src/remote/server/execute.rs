//! [`Execution`]: validates one request, calls the file system, and collects the reply and its grants.

use std::ops::ControlFlow;

use bytes::Bytes;
use nexus_kernel::command::NewKind;
use nexus_kernel::fs::{Attr, DirEntry, LockRequest, LockTicket, Seek, XattrFlags};
use nexus_kernel::model::mode::{S_ISGID, S_ISUID, S_ISVTX};
use nexus_kernel::model::{FileKind, Inode, LAST_BYTE, MAX_FILE_BYTES, Protection, XATTR_ACL_ACCESS};
use nexus_kernel::vfs::{Barrier, CachePolicy, Groups, Handle, OpenFlags, Opened, Position, Resolved, is_attached};
use nexus_kernel::{Clock, Error, FileId, FileSystem, RequestContext, Result, SystemClock};

use super::files::{Files, Open};
use super::outbox::{Offer, Since};
use super::prefetch::prefetch;
use crate::wire::{self, Code, MAX_DATA_BYTES, Operation, pb};

/// How much content the reply to a read-only open has.
const INLINE_BYTES: usize = 128 << 10;
/// The most entries in one reply.
const PAGE_ENTRIES: usize = 512;
/// The most that one copy moves, so that it occupies a thread only briefly.
const MAX_COPY_BYTES: u64 = 1 << 30;

/// The most memory that the reply to a request takes.
pub(super) fn reply_bytes(request: &pb::Request) -> usize {
    match &request.operation {
        Some(Operation::Read(range)) => range.length.min(MAX_DATA_BYTES as u64) as usize,
        Some(Operation::Opendir(_) | Operation::Readdir(_)) => PAGE_ENTRIES << 10,
        Some(Operation::Describe(describe)) if describe.budget > 0 => 4 << 20,
        Some(Operation::Prefetch(_)) => MAX_DATA_BYTES + (wire::MAX_PREFETCHED_FILES << 8),
        Some(Operation::Open(_)) if request.skips_content => 4096,
        Some(Operation::Open(_) | Operation::Getxattr(_) | Operation::Listxattr(_) | Operation::Reserve(_)) => {
            INLINE_BYTES
        }
        _ => 4096,
    }
}

pub(crate) struct Execution<'a> {
    files: &'a Files,
    request: &'a pb::Request,
    is_admin: bool,
    /// From before the call.
    start: Since,
    is_path_stale: bool,
    reply: pb::Reply,
    offers: Vec<Offer>,
}

/// Runs a request. Returns its reply, and the arguments for [`Outbox::reply`](super::outbox::Outbox::reply).
pub(super) fn execute(
    files: &Files,
    request: &pb::Request,
    is_admin: bool,
    cancel: &LockTicket,
) -> (pb::Reply, (Vec<Offer>, Since)) {
    let (start, reply) = (files.outbox.lock().now(), pb::Reply::default());
    let mut execution = Execution { files, request, is_admin, start, is_path_stale: false, reply, offers: Vec::new() };
    let nobody = pb::Caller::default();
    let caller = request.caller.as_ref().unwrap_or(&nobody);
    let mut ctx = RequestContext::new(caller.uid, caller.gid).with_umask(caller.umask & 0o777).with_cancel(cancel);
    (ctx.groups, ctx.drops_privileges) = (Groups::List(&caller.groups), caller.drops_privileges);
    if let Err(error) = request.operation.as_ref().ok_or(Error::NotSupported).and_then(|op| execution.start(ctx, op)) {
        if matches!(error, Error::Io(_) | Error::Corrupt(_) | Error::UnknownVersion(_) | Error::NoQuorum(_)) {
            tracing::error!("a client's request failed: {error}");
        }
        let mut error = wire::error_to_wire(&error);
        if execution.is_path_stale {
            error.set_code(Code::StalePath);
        }
        execution.reply = pb::Reply { error: Some(error), ..pb::Reply::default() };
    }
    (pb::Reply { ticket: request.ticket, ..execution.reply }, (execution.offers, start))
}

impl Execution<'_> {
    /// Runs an operation, with what the client has predicted of it.
    fn start(&mut self, ctx: RequestContext<'_>, operation: &Operation) -> Result<()> {
        let files = self.files;
        let delegation = || files.delegation.as_ref().ok_or(Error::NotSupported);
        let sequence = self.request.ticket.map_or(0, |ticket| ticket.sequence);
        match (operation, self.request.prediction) {
            (Operation::Delegate(_), _) => self.reply.delegation = Some(delegation()?.grant(files.max_handles)),
            (Operation::Undelegate(_), _) => delegation()?.take_back(),
            (Operation::Reserve(count), _) => self.reply = delegation()?.reserve(files, sequence, *count)?,
            (Operation::Finish(lost), _) => delegation()?.finish(lost)?,
            (Operation::Describe(describe), _) => self.reply = delegation()?.describe(files, describe)?,
            (Operation::Prefetch(wanted), _) => self.reply.prefetched = prefetch(files, delegation()?, wanted)?,
            (_, Some(pb::Prediction { time, ino })) if wire::is_change(operation) => {
                let ino = Some(ino).filter(|ino| *ino != 0);
                delegation()?
                    .host()
                    .apply(sequence, wire::time_from_wire(time)?, ino, &mut || self.observe(ctx, operation))?;
            }
            _ => match &files.delegation {
                Some(delegation) if wire::is_change(operation) => {
                    delegation.host().apply_awaited(&mut || self.observe(ctx, operation))?;
                }
                _ => self.observe(ctx, operation)?,
            },
        }
        Ok(())
    }

    /// Runs an operation, and tells the session's observer.
    fn observe(&mut self, ctx: RequestContext<'_>, operation: &Operation) -> Result<()> {
        let files = self.files;
        let Some(observer) = &files.observer else { return self.run(ctx, operation) };
        if self.request.was_killed {
            observer.interrupted(self.request.handle);
        }
        let opens_for_writing = match operation {
            Operation::Open(pb::Open { flags, .. }) | Operation::Create(pb::Create { flags, .. }) => {
                wire::flags_from_wire(*flags)?.write
            }
            operation => matches!(operation, Operation::Tmpfile(_)),
        };
        if opens_for_writing {
            let number = self.request.handle;
            let mut opened = Err(Error::Invalid);
            observer.open(number, &mut || {
                opened = self.run(ctx, operation).and_then(|()| files.handle(number));
                opened.as_ref().ok().map(|open| open.file)
            });
            opened?;
        } else if let Err(error) = self.run(ctx, operation) {
            // After any other failure of a copy, its program falls back to writing.
            let lacks_room = matches!(error, Error::NoSpace | Error::QuotaExceeded);
            if matches!(operation, Operation::Write(_)) || lacks_room && matches!(operation, Operation::Copy(_)) {
                observer.interrupted(self.request.handle);
            }
            return Err(error);
        }
        let has_emptied = match operation {
            Operation::Open(open) => wire::flags_from_wire(open.flags)?.truncate,
            Operation::Setattr(change) => wire::set_attr_from_wire(change)?.size == Some(0),
            _ => false,
        };
        if has_emptied {
            observer.emptied(files.zones.to_server(self.request.file)?);
        }
        if creates_file(operation) {
            observer.created_as(ctx.uid, ctx.gid);
        }
        Ok(())
    }

    fn run(&mut self, mut ctx: RequestContext<'_>, operation: &Operation) -> Result<()> {
        use Operation as Op;
        match operation {
            Op::Release(_) => self.files.release(self.request.handle),
            Op::Read(_) | Op::Write(_) | Op::Flush(_) | Op::Fallocate(_) | Op::Seek(_) | Op::Copy(_) | Op::Lock(_) => {
                self.on_handle(ctx, self.files.handle(self.request.handle)?, operation)
            }
            _ => {
                let file = self.files.resolve(self.request.file);
                // Another file may be at the path by now, which is what the client wants.
                if matches!(file, Err(Error::Stale)) && self.request.resolved_at.is_some() {
                    self.is_path_stale = true;
                }
                let file = file?;
                if creates_file(operation)
                    && self.files.is_of_live_run()
                    && let Some(dir) = self.files.fs().cache().peek(file)
                    && dir.mode & S_ISVTX == 0
                {
                    ctx.uid = dir.uid;
                    ctx.gid = dir.gid;
                }
                self.on_file(&ctx, file, operation)
            }
        }
    }

    fn on_file(&mut self, ctx: &RequestContext<'_>, file: FileId, operation: &Operation) -> Result<()> {
        let (files, fs, number) = (self.files, self.files.fs(), self.request.handle);
        let open = || files.handle(number).ok().filter(|open| open.file == file).ok_or(Error::BadHandle);
        let handle = || (number != 0).then(|| open().map(|open| open.handle)).transpose();
        if !matches!(operation, Operation::Lookup(_)) {
            self.check_path(file)?;
        }
        match operation {
            Operation::Lookup(name) => self.lookup(ctx, file, name)?,
            Operation::Getattr(_) => {
                let attr = fs.getattr(ctx, file, handle()?)?;
                self.answer(&attr, 0)?;
                // In a bucket, a handle keeps the version that it has opened.
                if number == 0 || !is_attached(file) {
                    self.offer(&attr, None, self.start);
                }
            }
            Operation::Setattr(change) => {
                let mut change = wire::set_attr_from_wire(change)?;
                let is_dir = fs.cache().peek(file).is_some_and(|inode| inode.is_dir());
                change.mode = change.mode.map(|mode| self.allowed_mode(mode, is_dir));
                let ctx = if change.size.is_some() { self.writing(ctx) } else { *ctx };
                let attr = self.change(&[file], || fs.setattr(&ctx, file, handle()?, &change))?;
                self.answer(&attr, 0)?;
            }
            Operation::SetProtection(pb::Protection { immutable, append_only }) => {
                self.require_admin(true)?;
                let protection = Protection { immutable: *immutable, append_only: *append_only };
                self.change(&[file], || fs.set_protection(ctx, file, protection))?;
            }
            Operation::Readlink(_) => self.reply.data = fs.readlink(ctx, file)?,
            Operation::Mknod(mknod) => {
                let kind = wire::new_kind_from_wire(mknod)?;
                // The character device 0:0 is the whiteout of overlayfs, which anybody may create.
                self.require_admin(matches!(kind, NewKind::BlockDevice(_) | NewKind::CharDevice(1..)))?;
                let mode = self.allowed_mode(mknod.mode, kind == NewKind::Directory);
                let attr = self.change(&[file], || fs.mknod(ctx, file, &mknod.name, kind, mode))?;
                self.named(&attr, &mknod.name)?;
            }
            Operation::Link(to) => {
                let dir = files.resolve(to.dir)?;
                let attr = self.change(&[file, dir], || fs.link(ctx, file, dir, &to.name))?;
                self.answer(&attr, 1)?;
            }
            Operation::Unlink(name) => self.remove(&[(file, name)], || fs.unlink(ctx, file, name))?,
            Operation::Rmdir(name) => self.remove(&[(file, name)], || fs.rmdir(ctx, file, name))?,
            Operation::Rename(rename) => {
                let (to, mode) = (rename.to.as_ref().ok_or(Error::Invalid)?, wire::rename_from_wire(rename.mode)?);
                let (from, to) = ((file, &*rename.name), (files.resolve(to.dir)?, &*to.name));
                self.remove(&[from, to], || fs.rename(ctx, from, to, mode, rename.whiteout))?;
            }
            Operation::Open(open) => self.open(ctx, file, open)?,
            Operation::Create(create) => {
                files.check_new_handle(number)?;
                let (mode, flags) = (self.allowed_mode(create.mode, false), wire::flags_from_wire(create.flags)?);
                let (attr, opened) = self.change(&[file], || fs.create(ctx, file, &create.name, mode, flags))?;
                self.opened(attr.node, opened, flags);
                self.named(&attr, &create.name)?;
            }
            Operation::Tmpfile(mode) => {
                files.check_new_handle(number)?;
                let (attr, opened) = fs.tmpfile(ctx, file, self.allowed_mode(*mode, false))?;
                self.opened(attr.node, opened, OpenFlags::READ_WRITE);
                self.answer(&attr, 1)?;
            }
            Operation::Fsync(data_only) => match handle()? {
                Some(handle) if open()?.flags.is_none() => fs.fsyncdir(ctx, file, handle)?,
                handle => fs.fsync(ctx, file, handle.unwrap_or(Handle::NONE), *data_only)?,
            },
            Operation::Opendir(_) => {
                files.check_new_handle(number)?;
                let handle = fs.opendir(ctx, file)?;
                files.insert(number, Open { file, handle, flags: None });
                self.list(ctx, (file, handle), 0).inspect_err(|_| drop(files.release(number)))?;
            }
            Operation::Readdir(cookie) => self.list(ctx, (file, open()?.handle), *cookie)?,
            Operation::Statfs(_) => self.reply.stats = Some(wire::stats_to_wire(fs.statfs(ctx, file)?)),
            Operation::Getxattr(name) if !self.may_see(name) => return Err(Error::NoAttribute),
            Operation::Getxattr(name) => self.reply.data = fs.getxattr(ctx, file, name)?,
            Operation::Listxattr(_) => {
                let all = fs.listxattr(ctx, file)?;
                let shown = all.split_inclusive(|byte| *byte == 0).filter(|name| self.may_see(name));
                self.reply.data = shown.flatten().copied().collect();
            }
            Operation::Setxattr(set) => {
                // An ACL changes who may execute a file.
                let is_set_id = |inode: Inode| !inode.is_dir() && inode.mode & (S_ISUID | S_ISGID) != 0;
                let opens_up = set.name == XATTR_ACL_ACCESS && fs.cache().peek(file).is_some_and(is_set_id);
                self.require_admin(is_privileged(&set.name) || opens_up)?;
                let flags = XattrFlags { mode: wire::xattr_from_wire(set.mode)?, kill_setgid: set.kill_setgid };
                self.change(&[file], || fs.setxattr(ctx, file, &set.name, &set.value, flags))?;
            }
            Operation::Removexattr(name) => {
                self.require_admin(is_privileged(name) && name != "security.capability")?;
                self.change(&[file], || fs.removexattr(ctx, file, name))?;
            }
            Operation::TestLock(lock) => {
                let found = fs.test_lock(ctx, file, &self.lock(lock)?)?.map(|found| found.lock);
                self.reply.conflict = found.map(|found| pb::Lock {
                    exclusive: found.exclusive,
                    start: found.start,
                    end: found.end,
                    ..pb::Lock::default()
                });
            }
            Operation::Unlock(lock) => fs.unlock(ctx, file, &self.lock(lock)?)?,
            _ => return Err(Error::NotSupported),
        }
        Ok(())
    }

    fn on_handle(&mut self, ctx: RequestContext<'_>, open: Open, operation: &Operation) -> Result<()> {
        let (fs, Open { file, handle, flags }) = (self.files.fs(), open);
        let (flags, ctx) = (flags.ok_or(Error::BadHandle)?, &self.writing(&ctx));
        if wire::is_change(operation) && !flags.write {
            return Err(Error::BadHandle);
        }
        match operation {
            Operation::Read(_) if !flags.read => return Err(Error::BadHandle),
            Operation::Read(range) => {
                let length = usize::try_from(range.length).ok().filter(|length| *length <= MAX_DATA_BYTES);
                self.files.outbox.lock().watch(file);
                self.reply.data = self.read(ctx, open, range.offset, length.ok_or(Error::Invalid)?)?;
            }
            Operation::Write(write) => {
                self.reply.number = self.change(&[file], || write_all(fs, ctx, open, write.offset, &write.data))?;
            }
            Operation::Flush(owner) => {
                let flush = || fs.flush(ctx, file, handle, self.files.lock_owner(*owner));
                // Closing a file in a bucket uploads it, which changes its attributes.
                if flags.write && is_attached(file) { self.change(&[file], flush)? } else { flush()? }
            }
            Operation::Fallocate(fallocate) => {
                let pb::Range { offset, length } = fallocate.range.ok_or(Error::Invalid)?;
                let op = wire::range_op_from_wire(fallocate.mode)?;
                self.change(&[file], || fs.fallocate(ctx, file, handle, op, (offset, length)))?;
            }
            Operation::Seek(seek) => {
                let what = if seek.hole { Seek::Hole } else { Seek::Data };
                self.reply.number = fs.seek(ctx, file, handle, seek.offset, what)?;
            }
            Operation::Copy(copy) => {
                let (source, range) = (self.files.handle(copy.source_handle)?, copy.source.ok_or(Error::Invalid)?);
                source.flags.filter(|flags| flags.read).ok_or(Error::BadHandle)?;
                let (from, to) = ((source.file, source.handle, range.offset), (file, handle, copy.offset));
                let length = range.length.min(MAX_COPY_BYTES);
                self.reply.number = if self.request.prediction.is_some() {
                    self.change(&[file], || copy_all(fs, ctx, source, range, open, copy.offset))?
                } else {
                    self.change(&[file], || fs.copy_file_range(ctx, from, to, length))?
                };
            }
            Operation::Lock(lock) => {
                fs.lock(ctx, file, handle, &self.lock(lock)?, lock.wait)?;
                // If the handle was released during the wait, nothing would ever release the lock.
                if !self.files.handle(self.request.handle).is_ok_and(|now| now.handle == handle) {
                    return fs.unlock(ctx, file, &self.lock(lock)?).and(Err(Error::BadHandle));
                }
            }
            _ => return Err(Error::NotSupported),
        }
        Ok(())
    }

    /// Fails if the client has reached `file` by a cached name that another one has moved since.
    fn check_path(&mut self, file: FileId) -> Result<()> {
        let Some(resolved_at) = self.request.resolved_at else { return Ok(()) };
        self.files.fs().cache().catch_up(file, Barrier::Renames)?;
        self.is_path_stale = self.files.outbox.lock().has_moved(file, resolved_at);
        if self.is_path_stale { Err(Error::Stale) } else { Ok(()) }
    }

    fn lookup(&mut self, ctx: &RequestContext<'_>, dir: FileId, name: &[u8]) -> Result<()> {
        let name = if dir == self.files.export.root && name == b".." { b"." } else { name };
        // A path that is found is checked by the call that uses it.
        let attr = match self.files.fs().lookup(ctx, dir, name) {
            Err(error @ (Error::NotFound | Error::Stale)) => return self.check_path(dir).and(Err(error)),
            found => found?,
        };
        self.answer(&attr, 1)?;
        self.offer(&attr, Some(name), self.start);
        Ok(())
    }

    fn open(&mut self, ctx: &RequestContext<'_>, file: FileId, open: &pb::Open) -> Result<()> {
        let (files, flags) = (self.files, wire::flags_from_wire(open.flags)?);
        files.check_new_handle(self.request.handle)?;
        let writing = self.writing(ctx);
        let call = || files.fs().open(&writing, file, flags);
        let opened = if flags.truncate { self.change(&[file], call)? } else { call()? };
        self.opened(file, opened, flags);
        // The open has waited for the changes of other nodes.
        if !flags.truncate {
            self.check_path(file).inspect_err(|_| drop(files.release(self.request.handle)))?;
        }
        let is_cached =
            self.request.skips_content || open.cached_version.is_some() && open.cached_version == opened.version;
        if flags.read && !flags.write && !is_cached {
            let since = files.outbox.lock().now();
            let data = self.read(ctx, Open { file, handle: opened.handle, flags: Some(flags) }, 0, INLINE_BYTES);
            self.reply.is_complete = data.as_ref().is_ok_and(|data| data.len() < INLINE_BYTES);
            self.reply.data = data.unwrap_or_default();
            // The client keeps the content only if this is granted.
            self.refresh(file, None, since);
        } else {
            let since = files.outbox.lock().now();
            self.refresh(file, None, since);
        }
        Ok(())
    }

    fn opened(&mut self, file: FileId, opened: Opened, flags: OpenFlags) {
        self.files.insert(self.request.handle, Open { file, handle: opened.handle, flags: Some(flags) });
        let writes_through = self.files.fs().cache().policy(file) == CachePolicy::Local;
        self.reply.opened = Some(pb::Opened { version: opened.version, writes_through });
    }

    fn read(&mut self, ctx: &RequestContext<'_>, open: Open, offset: u64, length: usize) -> Result<Bytes> {
        let fs = self.files.fs();
        let is_reader = open.flags.is_some_and(|flags| !flags.write) && !is_attached(open.file);
        // While the clock is behind a file's ctime, a further change could leave that as it is.
        let before = is_reader.then(|| fs.cache().peek(open.file)).flatten().filter(|it| it.ctime < SystemClock.now());
        let mut data = vec![0; length];
        let read = fs.read(ctx, open.file, open.handle, offset.min(MAX_FILE_BYTES), &mut data)?;
        data.truncate(read);
        let after =
            before.filter(|before| fs.cache().peek(open.file).is_some_and(|now| wire::is_same_version(before, &now)));
        let id = self.files.zones.to_client(open.file)?;
        self.reply.content_of = after.map(|inode| wire::attr_to_wire(id, &inode));
        Ok(data.into())
    }

    fn list(&mut self, ctx: &RequestContext<'_>, (dir, handle): (FileId, Handle), mut cookie: u64) -> Result<()> {
        let (files, mut entries) = (self.files, Vec::<DirEntry>::new());
        let since = files.outbox.lock().now();
        while !self.reply.is_complete && entries.len() < PAGE_ENTRIES {
            let before = entries.len();
            let listed = files.fs().readdir(ctx, dir, handle, cookie, true, &mut |entry| {
                if entries.len() == PAGE_ENTRIES {
                    return ControlFlow::Break(());
                }
                entries.push(entry);
                ControlFlow::Continue(())
            });
            match listed {
                // The next request meets the error again.
                Err(_) if !entries.is_empty() => break,
                listed => listed?,
            }
            self.reply.is_complete = entries.len() == before;
            cookie = entries.last().map_or(cookie, |entry| entry.cookie);
        }
        for DirEntry { cookie, node, kind, name, attr } in entries {
            let id = if attr.is_some() { files.hold(node, 1) } else { files.zones.to_client(node) };
            let file = id.ok().filter(|_| dir != files.export.root || name != "..").unwrap_or(FileId::ROOT.0);
            attr.inspect(|attr| self.offer(attr, Some(&name), self.start));
            self.reply.entries.push(pb::DirEntry { cookie, file, kind: kind.mode_bits(), name });
        }
        self.refresh(dir, None, since);
        Ok(())
    }

    /// Runs a change, and replaces the client's attributes of `files`. The volume tells only other sessions.
    fn change<T>(&mut self, files: &[FileId], change: impl FnOnce() -> Result<T>) -> Result<T> {
        let result = change();
        let since = {
            let mut outbox = self.files.outbox.lock();
            files.iter().for_each(|file| outbox.changed(*file));
            outbox.now()
        };
        files.iter().for_each(|file| self.refresh(*file, None, since));
        result
    }

    /// Runs a change that may remove or replace these names.
    fn remove(&mut self, entries: &[(FileId, &[u8])], change: impl FnOnce() -> Result<()>) -> Result<()> {
        let files = self.files;
        // Below the view, which would record a denial for a hidden name.
        let find = |&(dir, name): &(FileId, &[u8])| match is_attached(dir) {
            true => Resolved::lookup(files.fs(), &RequestContext::ROOT, dir, name).ok().map(|found| found.id()),
            false => files.export.volume.lookup(dir, name).ok().map(|attr| attr.node),
        };
        let previous: Vec<_> = entries.iter().filter_map(find).collect();
        let dirs: Vec<_> = entries.iter().map(|(dir, _)| *dir).collect();
        self.change(&dirs, || {
            let result = change();
            if result.as_ref().is_ok() || result.as_ref().is_err_and(Error::is_indeterminate) {
                entries.iter().for_each(|(dir, name)| files.outbox.lock().entry_changed(*dir, name, true));
                for file in previous {
                    files.outbox.lock().unnamed(file, true);
                    // Frees a file that nobody holds.
                    files.fs().forget(file, 0);
                }
            }
            result
        })
    }

    /// Puts attributes into the reply, for which the call has taken `references`.
    fn answer(&mut self, attr: &Attr, references: u64) -> Result<()> {
        self.reply.attr = Some(wire::attr_to_wire(self.files.hold(attr.node, references)?, &attr.inode));
        Ok(())
    }

    /// Answers with a file that was just created. Its attributes are read again, because a zone reports the creation too.
    fn named(&mut self, attr: &Attr, name: &[u8]) -> Result<()> {
        self.answer(attr, 1)?;
        let since = self.files.outbox.lock().now();
        self.refresh(attr.node, Some(name), since);
        Ok(())
    }

    fn refresh(&mut self, file: FileId, name: Option<&[u8]>, since: Since) {
        if self.request.prediction.is_none()
            && let Ok(attr) = self.files.fs().getattr(&RequestContext::ROOT, file, None)
        {
            self.offer(&attr, name, since);
        }
    }

    /// Offers to let the client cache attributes, and the file's name in the request's directory.
    fn offer(&mut self, attr: &Attr, name: Option<&[u8]>, since: Since) {
        let ttl_ms = match self.files.fs().cache().policy(attr.node) {
            CachePolicy::Local | CachePolicy::Replicated { strict: false } => 0,
            CachePolicy::Expires { ttl, .. } if ttl.as_millis() > 0 => ttl.as_millis().min(u32::MAX.into()) as u32,
            _ => return,
        };
        let Ok(id) = self.files.zones.to_client(attr.node) else { return };
        // The name of a snapshot goes without notice.
        let router = self.files.export.volume.router();
        let is_branch = matches!(router.view(attr.node.zone()), Some(nexus_kernel::router::View::Branch(_)));
        let is_snapshot = router.is_view(attr.node.zone()) && !is_branch;
        let name = name.filter(|name| !matches!(*name, b"." | b"..") && !is_snapshot).unwrap_or_default();
        let (wire_attr, name) = (Some(wire::attr_to_wire(id, &attr.inode)), Bytes::copy_from_slice(name));
        let grant = pb::Grant { attr: wire_attr, dir: self.request.file, name, ttl_ms };
        let leads_on = matches!(attr.inode.kind, FileKind::Directory | FileKind::Symlink);
        let Ok(dir) = self.files.zones.to_server(self.request.file) else { return };
        self.offers.push(Offer { file: attr.node, dir, grant, since, leads_on });
    }

    fn lock(&self, lock: &pb::Lock) -> Result<LockRequest> {
        let pb::Lock { owner, flock, exclusive, start, end, .. } = *lock;
        let (owner, end) = (self.files.lock_owner(owner), end.min(LAST_BYTE));
        // The client's process id would name another process here.
        (start <= end).then_some(LockRequest { owner, flock, pid: 0, exclusive, start, end }).ok_or(Error::Invalid)
    }

    fn require_admin(&self, is_needed: bool) -> Result<()> {
        if is_needed && !self.is_admin { Err(Error::NotPermitted) } else { Ok(()) }
    }

    fn may_see(&self, xattr: &[u8]) -> bool {
        self.is_admin || !xattr.starts_with(b"trusted.")
    }

    /// A client can claim any user id, so a program that it writes must not run with that user's rights.
    fn allowed_mode(&self, mode: u32, is_dir: bool) -> u32 {
        mode & 0o7777 & if is_dir || self.is_admin && !self.files.is_of_live_run() { !0 } else { !(S_ISUID | S_ISGID) }
    }

    /// The context for a change of content.
    fn writing<'c>(&self, ctx: &RequestContext<'c>) -> RequestContext<'c> {
        ctx.with_drops_privileges(ctx.drops_privileges || !self.is_admin)
    }
}

/// Writes all of `data`, since the client has told its caller that it is written. Without an offset, it appends.
fn write_all(fs: &dyn FileSystem, ctx: &RequestContext<'_>, to: Open, offset: Option<u64>, data: &[u8]) -> Result<u64> {
    let mut done = 0;
    while let Some(rest) = data.get(done..).filter(|rest| !rest.is_empty()) {
        let at = offset.map(|offset| Position::At(offset.saturating_add(done as u64)));
        match fs.write(ctx, to.file, to.handle, at.unwrap_or(Position::End), rest)? {
            0 => return Err(Error::NoSpace),
            written => done += written,
        }
    }
    Ok(done as u64)
}

/// Makes a predicted copy. Its program cannot fall back to reading and writing any more, so that is done here.
fn copy_all(
    fs: &dyn FileSystem,
    ctx: &RequestContext<'_>,
    from: Open,
    range: pb::Range,
    to: Open,
    offset: u64,
) -> Result<u64> {
    if range.length > MAX_DATA_BYTES as u64 || range.offset > MAX_FILE_BYTES {
        return Err(Error::Invalid);
    }
    match fs.copy_file_range(ctx, (from.file, from.handle, range.offset), (to.file, to.handle, offset), range.length) {
        Ok(copied) if copied == range.length => return Ok(copied),
        // Files in different stores cannot share content.
        Ok(_) | Err(Error::CrossZone) => {}
        Err(error) => return Err(error),
    }
    let mut data = vec![0; range.length as usize];
    if fs.read(ctx, from.file, from.handle, range.offset, &mut data)? != data.len() {
        return Err(Error::Stale);
    }
    write_all(fs, ctx, to, Some(offset), &data)
}

fn creates_file(operation: &Operation) -> bool {
    matches!(operation, Operation::Create(_) | Operation::Mknod(_) | Operation::Tmpfile(_))
}

fn is_privileged(xattr: &[u8]) -> bool {
    xattr.starts_with(b"security.") || xattr.starts_with(b"trusted.")
}
