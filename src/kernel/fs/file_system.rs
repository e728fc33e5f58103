//! [`NexusFs`] as a [`FileSystem`]: each call composed from the operations in `ops`, with the checks, syncs and
//! notifications that make it a complete system call.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::ops::xattr::XATTR_CAPABILITY;
use super::watch::WriteStep;
use super::{
    Attr, Caller, DirEntry, FsStats, LockFound, LockRequest, LockTicket, NexusFs, OpenOptions, Seek, SyncPolicy,
    XattrFlags,
};
use crate::command::{AttrChange, NewKind, RangeOp, RenameMode};
use crate::error::{Errno, Error, Result};
use crate::ids::{FileId, ZoneIndex};
use crate::model::{Acl, Inode, MAX_FILE_BYTES, Protection, XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT};
use crate::ports::clock::Timestamp;
use crate::ports::owners::{IdKind, Owners};
use crate::ports::saves::SaveStep;
use crate::ports::subtree_locks::Access;
use crate::vfs::{
    Barrier, CacheControl, CachePolicy, DirSink, FileSystem, Handle, Invalidation, OpenFlags, Opened, Position,
    RequestContext, SetAttr, SetTime,
};

const WHOLE_FILE: Range<u64> = 0..MAX_FILE_BYTES;

/// A handle is the open's sequence number, with the lowest bit saying whether it can write.
fn to_handle(number: u64, can_write: bool) -> Handle {
    Handle(number << 1 | u64::from(can_write))
}

pub(super) fn number(handle: Handle) -> u64 {
    handle.0 >> 1
}

fn can_write(handle: Handle) -> bool {
    handle.0 & 1 == 1
}

/// Every change of content sets ctime.
fn version(inode: &Inode) -> u64 {
    let Inode { ctime, mtime, size, .. } = *inode;
    BuildHasherDefault::<DefaultHasher>::default().hash_one((ctime.sec, ctime.nsec, mtime.sec, mtime.nsec, size))
}

fn shown(owners: Option<&Owners>, attr: Attr) -> Attr {
    owners.map_or(attr, |owners| Attr { inode: owners.show(attr.inode), ..attr })
}

fn is_acl(name: &[u8]) -> bool {
    name == XATTR_ACL_ACCESS || name == XATTR_ACL_DEFAULT
}

impl NexusFs {
    /// The mapping of owners that applies to `file`. The inherent methods work with stored ids, and the trait's
    /// methods with those of this machine.
    fn owners(&self, file: FileId) -> Result<Option<Owners>> {
        if file.zone() == ZoneIndex(0) { Ok(None) } else { self.router.zone(file.zone())?.owners() }
    }

    fn show(&self, attr: Attr) -> Result<Attr> {
        Ok(shown(self.owners(attr.node)?.as_ref(), attr))
    }

    /// The stored owner and mode of a new file.
    fn new_file(
        &self,
        ctx: &RequestContext,
        owners: Option<&Owners>,
        mode: u32,
        is_dir: bool,
    ) -> Result<(Caller, u32)> {
        let Some(owners) = owners.filter(|_| !self.is_read_only()) else { return Ok((ctx.caller(), mode)) };
        let (uid, gid) = (owners.creator(IdKind::User, ctx.uid)?, owners.creator(IdKind::Group, ctx.gid)?);
        Ok((Caller { uid, gid, ..ctx.caller() }, Owners::safe_mode(mode, is_dir)))
    }

    /// Translates a change of attributes to stored ids.
    fn stored_change(&self, owners: Option<&Owners>, file: FileId, set: &SetAttr) -> Result<SetAttr> {
        let Some(owners) = owners.filter(|_| set.uid.or(set.gid).or(set.mode).is_some()) else { return Ok(*set) };
        self.writable()?;
        let inode = self.getattr(file)?.inode;
        Ok(SetAttr {
            uid: owners.chown(IdKind::User, inode.uid, set.uid)?,
            gid: owners.chown(IdKind::Group, inode.gid, set.gid)?,
            mode: set.mode.map(|mode| Owners::safe_mode(mode, inode.is_dir())),
            ..*set
        })
    }

    /// Translates the value of an extended attribute to stored ids. `None` leaves it as it is.
    fn stored_xattr(&self, file: FileId, name: &[u8], value: &[u8]) -> Result<Option<Vec<u8>>> {
        let Some(owners) = self.owners(file)? else { return Ok(None) };
        self.writable()?;
        if name == XATTR_CAPABILITY {
            return Err(Error::NotPermitted);
        }
        let wanted = if is_acl(name) && !value.is_empty() { Acl::parse(value)? } else { None };
        let Some(wanted) = wanted else { return Ok(None) };
        let old = match self.getxattr(file, name) {
            Err(Error::NoAttribute) => None,
            old => Acl::parse(&old?)?,
        };
        Ok(Some(owners.store_acl(&wanted, old.as_ref())?.to_bytes()))
    }

    pub(super) fn is_replicated(&self, file: FileId) -> bool {
        self.router.zone(file.zone()).is_ok_and(|zone| zone.is_replicated())
    }

    fn syncs(&self, policy: SyncPolicy) -> bool {
        self.mount.sync.load(Ordering::Relaxed) >= policy as u8
    }

    fn notify(&self, file: FileId, change: &Invalidation<'_>) {
        self.other_mounts(file).iter().for_each(|sink| sink.invalidate(change));
    }

    /// Completes a change of a file's attributes, and of `content` if there is any.
    fn changed(&self, file: FileId, content: Option<Range<u64>>) -> Result<()> {
        if content.is_some() {
            self.report(WriteStep::Written(file));
        }
        self.notify(file, &content.map_or(Invalidation::Attributes(file), |range| Invalidation::Content(file, range)));
        if self.syncs(SyncPolicy::Metadata) { self.fsync(file, false) } else { Ok(()) }
    }

    /// Runs a change of directory entries in one zone, then notifies other mounts and syncs.
    fn change_entries<T>(&self, entries: &[(FileId, &[u8])], change: impl FnOnce() -> Result<T>) -> Result<T> {
        let Some(&(last_dir, _)) = entries.last() else { return change() };
        entries.iter().try_for_each(|(dir, _)| self.await_patch(*dir, Access::Entries))?;
        let others = self.other_mounts(last_dir);
        let previous = |&(dir, name): &(FileId, &[u8])| self.lookup(dir, name).ok().map(|attr| attr.node);
        let previous: Vec<_> = entries.iter().filter(|_| !others.is_empty()).map(previous).collect();
        let result = change()?;
        for (&(dir, name), previous) in entries.iter().zip(previous) {
            others.iter().for_each(|sink| sink.invalidate(&Invalidation::Entry { dir, name, previous }));
        }
        if self.syncs(SyncPolicy::Names) {
            self.fsyncdir(last_dir, false)?;
        }
        Ok(result)
    }

    fn record_write(&self, file: FileId, handle: u64) -> Result<()> {
        if self.is_read_only() || self.authorship.is_owner() {
            return Ok(());
        }
        self.in_save(file, SaveStep::Write, || self.authorship.record_write(&self.router, file, handle))
    }

    /// The step of a save that a write at an offset is.
    fn write_step(&self, ctx: &RequestContext, file: FileId) -> SaveStep<'static> {
        if ctx.is_writeback || self.has_locks(file) { SaveStep::Write } else { SaveStep::Overwrite }
    }

    fn timestamp(&self, file: FileId, time: Option<SetTime>) -> Result<Option<Timestamp>> {
        Ok(match time {
            None => None,
            Some(SetTime::At(time)) => Some(time),
            Some(SetTime::Now) => Some(self.router.zone(file.zone())?.now()),
        })
    }

    fn opened(&self, file: FileId, number: u64, flags: OpenFlags) -> Opened {
        if flags.write {
            self.watch.writers.open(file);
            if let Ok(zone) = self.router.zone(file.zone())
                && let Some(behind) = zone.write_behind()
            {
                behind.opened(file.ino(), number);
            }
        }
        Opened { handle: to_handle(number, flags.write), version: self.peek(file).as_ref().map(version) }
    }
}

impl FileSystem for NexusFs {
    fn lookup(&self, _: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr> {
        self.await_patch(dir, Access::Entries)?;
        self.show(if name == b"." { self.getattr(dir)? } else { self.lookup(dir, name)? })
    }

    /// References are counted by the sinks that hold them, not here: a mount can hold millions.
    fn forget(&self, file: FileId, _count: u64) {
        if !self.sinks.have(file) {
            self.forget(&[file]);
        }
    }

    fn getattr(&self, _: &RequestContext, file: FileId, _: Option<Handle>) -> Result<Attr> {
        self.await_patch(file, Access::File)?;
        self.show(self.getattr(file)?)
    }

    fn setattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>, set: &SetAttr) -> Result<Attr> {
        if let (Some(handle), Some(_)) = (handle, set.size) {
            self.check_writer(file, number(handle))?;
        }
        let owners = self.owners(file)?;
        let set = &self.stored_change(owners.as_ref(), file, set)?;
        let changes_owner = (set.uid.is_some() || set.gid.is_some()) && set.mode.is_none() && !ctx.is_root();
        if changes_owner || ctx.drops_privileges && set.size.is_some() {
            self.drop_bare_setgid(ctx, file)?;
        }
        let change = AttrChange {
            mode: set.mode,
            uid: set.uid,
            gid: set.gid,
            size: set.size,
            atime: self.timestamp(file, set.atime)?,
            mtime: self.timestamp(file, set.mtime)?,
            kill_privileges: ctx.drops_privileges,
        };
        let attr = match self.setattr(&ctx.caller(), file, &change) {
            // An append-only file allows touch(1), but no explicit times.
            Err(Error::NotPermitted) if *set == SetAttr::TOUCH => self.set_times_to_now(file)?,
            result => result?,
        };
        self.changed(file, set.size.map(|_| WHOLE_FILE)).map(|()| shown(owners.as_ref(), attr))
    }

    fn set_protection(&self, _: &RequestContext, file: FileId, protection: Protection) -> Result<()> {
        self.set_protection(file, protection)?;
        self.changed(file, None)
    }

    fn readlink(&self, _: &RequestContext, file: FileId) -> Result<Bytes> {
        self.await_patch(file, Access::File)?;
        self.readlink(file)
    }

    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        let is_regular = matches!(kind, NewKind::Regular);
        let owners = self.owners(dir)?;
        if owners.is_some() {
            Owners::check_kind(&kind)?;
        }
        let (caller, mode) = self.new_file(ctx, owners.as_ref(), mode, matches!(kind, NewKind::Directory))?;
        let attr = self.change_entries(&[(dir, name)], || self.mknod(&caller, dir, name, kind, mode))?;
        if is_regular {
            self.report(WriteStep::Created(attr.node));
        }
        Ok(shown(owners.as_ref(), attr))
    }

    fn link(&self, _: &RequestContext, file: FileId, dir: FileId, name: &[u8]) -> Result<Attr> {
        let attr = self.change_entries(&[(dir, name)], || self.link(file, dir, name))?;
        self.report(WriteStep::Named(dir, name));
        self.notify(file, &Invalidation::Attributes(file));
        self.show(attr)
    }

    fn unlink(&self, _: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.change_entries(&[(dir, name)], || self.unlink(dir, name))
    }

    fn rmdir(&self, _: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.change_entries(&[(dir, name)], || self.rmdir(dir, name))
    }

    fn rename(
        &self,
        _: &RequestContext,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        self.change_entries(&[from, to], || self.rename(from.0, from.1, to.0, to.1, mode, whiteout))?;
        self.report(WriteStep::Named(to.0, to.1));
        if mode == RenameMode::Exchange {
            self.report(WriteStep::Named(from.0, from.1));
        }
        Ok(())
    }

    fn open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<Opened> {
        self.await_patch(file, Access::File)?;
        if let Some(handle) = ctx.reopens {
            self.handles.open(file);
            return Ok(self.opened(file, number(handle), flags));
        }
        let kill_privileges = flags.truncate && ctx.drops_privileges;
        if kill_privileges {
            self.drop_bare_setgid(ctx, file)?;
        }
        let options = OpenOptions { truncate: flags.truncate, exclusive: false, kill_privileges };
        // The removal of the name is reported only once, so the second attempt succeeds.
        let open = || match self.open_handle(file, options, flags.write) {
            Err(Error::Stale) if flags.just_resolved => self.open_handle(file, options, flags.write),
            opened => opened,
        };
        let number = if flags.write { self.writable().and_then(|()| self.open_to_write(file, open))? } else { open()? };
        // Checked afterwards, because opening waits for the changes of other members.
        let Protection { immutable, append_only } = self.peek(file).map(|inode| inode.protection()).unwrap_or_default();
        if flags.write && (immutable || append_only && !flags.append) {
            self.release(file, number)?;
            return Err(Error::NotPermitted);
        }
        if !flags.write {
            self.in_save(file, SaveStep::Read, || Ok(()))?;
        }
        let opened = self.opened(file, number, flags);
        if flags.truncate {
            self.report(WriteStep::Written(file));
            self.notify(file, &Invalidation::Content(file, WHOLE_FILE));
        }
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
        let options = OpenOptions { exclusive: true, ..OpenOptions::default() };
        let owners = self.owners(dir)?;
        let (caller, mode) = self.new_file(ctx, owners.as_ref(), mode, false)?;
        let (attr, number) =
            self.change_entries(&[(dir, name)], || self.create_handle(&caller, dir, name, mode, options, flags))?;
        let attr = shown(owners.as_ref(), attr);
        if flags.write {
            self.watch.writers.open(attr.node);
        }
        self.report(WriteStep::Created(attr.node));
        Ok((attr, Opened { handle: to_handle(number, flags.write), version: Some(version(&attr.inode)) }))
    }

    fn tmpfile(&self, ctx: &RequestContext, dir: FileId, mode: u32) -> Result<(Attr, Opened)> {
        let owners = self.owners(dir)?;
        let (caller, mode) = self.new_file(ctx, owners.as_ref(), mode, false)?;
        let (attr, number) = self.tmpfile(&caller, dir, mode)?;
        Ok((shown(owners.as_ref(), attr), self.opened(attr.node, number, OpenFlags::READ_WRITE)))
    }

    fn read(&self, _: &RequestContext, file: FileId, handle: Handle, offset: u64, out: &mut [u8]) -> Result<usize> {
        self.await_patch(file, Access::File)?;
        self.in_save(file, SaveStep::Read, || self.read(file, number(handle), offset, out))
    }

    fn write(&self, ctx: &RequestContext, file: FileId, handle: Handle, at: Position, data: &[u8]) -> Result<usize> {
        self.await_patch(file, Access::File)?;
        self.record_write(file, number(handle))?;
        if ctx.drops_privileges {
            self.drop_bare_setgid(ctx, file)?;
        }
        let (written, range) = match at {
            Position::At(offset) => {
                let write = || self.write(file, number(handle), offset, data, ctx.drops_privileges);
                let written = self.in_save(file, self.write_step(ctx, file), write)?;
                (written, offset..offset.saturating_add(written as u64))
            }
            Position::End => {
                let old_size = self.peek(file).map_or(0, |inode| inode.size);
                let append = || self.append(file, number(handle), data, ctx.drops_privileges);
                (self.in_save(file, SaveStep::Write, append)?, old_size..MAX_FILE_BYTES)
            }
        };
        self.report(WriteStep::Written(file));
        self.notify(file, &Invalidation::Content(file, range));
        Ok(written)
    }

    fn flush(&self, _: &RequestContext, file: FileId, handle: Handle, lock_owner: u64) -> Result<()> {
        // A reader does not wait for other processes' writes.
        let flush = || self.flush(file, number(handle));
        let flushed = if can_write(handle) { self.in_save(file, SaveStep::Commit, flush) } else { Ok(()) };
        self.local_locks.flush(file, handle, lock_owner);
        self.unlock_closed(file, lock_owner)?;
        flushed
    }

    fn release(&self, _: &RequestContext, file: FileId, handle: Handle) -> Result<()> {
        self.local_locks.release(file, handle);
        self.authorship.release(number(handle));
        if can_write(handle) && self.watch.writers.close(file) {
            self.report(WriteStep::Released(file));
        }
        let release = || self.release(file, number(handle));
        if can_write(handle) { self.in_save(file, SaveStep::Release(number(handle)), release) } else { release() }
    }

    fn fsync(&self, _: &RequestContext, file: FileId, handle: Handle, data_only: bool) -> Result<()> {
        let number = number(handle);
        self.in_save(file, SaveStep::Commit, || {
            self.check_locks(file, number)?;
            self.sync_writes(file, number)?;
            self.fsync(file, data_only)?;
            self.check_writeback_errors(file, number)
        })
    }

    fn fallocate(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        op: RangeOp,
        (offset, len): (u64, u64),
    ) -> Result<()> {
        self.await_patch(file, Access::File)?;
        self.check_writer(file, number(handle))?;
        self.record_write(file, number(handle))?;
        self.drop_privileges(ctx, file)?;
        self.in_save(file, self.write_step(ctx, file), || self.fallocate(file, op, offset, len))?;
        self.changed(file, Some(offset..MAX_FILE_BYTES))
    }

    fn seek(&self, _: &RequestContext, file: FileId, _: Handle, offset: u64, what: Seek) -> Result<u64> {
        self.await_patch(file, Access::File)?;
        if offset > MAX_FILE_BYTES { Err(Error::NoSuchOffset) } else { self.seek(file, offset, what) }
    }

    fn copy_file_range(
        &self,
        ctx: &RequestContext,
        (from, _, from_offset): (FileId, Handle, u64),
        (to, to_handle, to_offset): (FileId, Handle, u64),
        len: u64,
    ) -> Result<u64> {
        self.await_patch(from, Access::File)?;
        self.check_writer(to, number(to_handle))?;
        self.record_write(to, number(to_handle))?;
        self.drop_privileges(ctx, to)?;
        let copy = || self.copy_file_range(from, from_offset, to, to_offset, len);
        let copied = self.in_save(to, self.write_step(ctx, to), copy)?;
        self.changed(to, Some(to_offset..to_offset.saturating_add(copied))).map(|()| copied)
    }

    /// Listings go by cookie and keep no state. The barrier for other nodes' changes is in the first `readdir`.
    fn opendir(&self, _: &RequestContext, dir: FileId) -> Result<Handle> {
        let (zone, ino) = self.router.resolve(dir)?;
        super::directory_inode(&self.router, &*zone, ino)?;
        Ok(to_handle(self.next_handle.fetch_add(1, Ordering::Relaxed), false))
    }

    fn readdir(
        &self,
        _: &RequestContext,
        dir: FileId,
        _: Handle,
        cookie: u64,
        with_attr: bool,
        sink: &mut DirSink<'_>,
    ) -> Result<()> {
        self.await_patch(dir, Access::Entries)?;
        let Some(owners) = self.owners(dir)? else { return self.readdir(dir, cookie, with_attr, sink) };
        self.readdir(dir, cookie, with_attr, &mut |entry: DirEntry| {
            sink(DirEntry { attr: entry.attr.map(|attr| shown(Some(&owners), attr)), ..entry })
        })
    }

    fn releasedir(&self, _: &RequestContext, _: FileId, _: Handle) -> Result<()> {
        Ok(())
    }

    fn fsyncdir(&self, _: &RequestContext, dir: FileId, handle: Handle) -> Result<()> {
        self.fsyncdir(dir, false)?;
        self.check_writeback_errors(dir, number(handle))
    }

    fn statfs(&self, _: &RequestContext, file: FileId) -> Result<FsStats> {
        self.statfs(file)
    }

    fn getxattr(&self, _: &RequestContext, file: FileId, name: &[u8]) -> Result<Bytes> {
        self.await_patch(file, Access::File)?;
        let value = self.getxattr(file, name)?;
        match self.owners(file)? {
            Some(_) if name == XATTR_CAPABILITY => Err(Error::NoAttribute),
            Some(owners) if is_acl(name) => {
                Ok(owners.show_acl(&Acl::parse(&value)?.ok_or(Error::NoAttribute)?)?.to_bytes().into())
            }
            _ => Ok(value),
        }
    }

    fn setxattr(&self, _: &RequestContext, file: FileId, name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()> {
        let stored = self.stored_xattr(file, name, value)?;
        let value = stored.as_deref().unwrap_or(value);
        self.setxattr(file, name, value, flags).map(|()| self.notify(file, &Invalidation::Attributes(file)))
    }

    fn listxattr(&self, ctx: &RequestContext, file: FileId) -> Result<Vec<u8>> {
        self.await_patch(file, Access::File)?;
        let names = self.listxattr(&ctx.caller(), file)?;
        if self.owners(file)?.is_none() {
            return Ok(names);
        }
        let names = names.split_inclusive(|byte| *byte == 0);
        Ok(names.filter(|name| name.strip_suffix(b"\0") != Some(XATTR_CAPABILITY)).flatten().copied().collect())
    }

    fn removexattr(&self, _: &RequestContext, file: FileId, name: &[u8]) -> Result<()> {
        self.removexattr(file, name).map(|()| self.notify(file, &Invalidation::Attributes(file)))
    }

    fn test_lock(&self, _: &RequestContext, file: FileId, lock: &LockRequest) -> Result<Option<LockFound>> {
        let zone = self.router.zone(file.zone()).ok();
        match zone.filter(|zone| zone.is_replicated() && !zone.is_offline()) {
            Some(zone) => match self.test_lock(file, lock) {
                Ok(None) if zone.may_go_offline() => self.local_locks.test(file, lock),
                Err(_) if zone.is_offline() => self.local_locks.test(file, lock),
                found => found,
            },
            None => self.local_locks.test(file, lock),
        }
    }

    fn lock(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock: &LockRequest, wait: bool) -> Result<()> {
        let zone = self.router.zone(file.zone())?;
        if !zone.is_replicated() {
            return self.local_locks.lock(ctx, file, handle, lock, wait);
        }
        if zone.may_go_offline() {
            return self.offline_locks().lock(ctx, &*zone, (file, handle), lock, wait);
        }
        let never_cancelled = LockTicket::default();
        self.lock(file, number(handle), lock, wait.then(|| ctx.cancel.unwrap_or(&never_cancelled)))
    }

    fn unlock(&self, _: &RequestContext, file: FileId, lock: &LockRequest) -> Result<()> {
        self.local_locks.unlock(file, lock);
        self.unlock(file, lock)
    }

    fn errno(&self, error: &Error) -> Errno {
        self.errno(error)
    }

    fn cache(&self) -> &dyn CacheControl {
        self
    }
}

impl CacheControl for NexusFs {
    fn policy(&self, file: FileId) -> CachePolicy {
        match self.router.zone(file.zone()) {
            Ok(_) if self.listed_zone(file.zone()).is_some() => CachePolicy::UNCACHED,
            Ok(zone) if !zone.is_replicated() => CachePolicy::Local,
            Err(_) if self.router.is_view(file.zone()) => CachePolicy::UNCACHED,
            // Of the zones, only replicated ones are ever removed.
            _ => CachePolicy::Replicated { strict: self.is_strict() },
        }
    }

    fn peek(&self, file: FileId) -> Option<Inode> {
        let (zone, ino) = self.router.resolve(file).ok()?;
        zone.inode(ino).ok()?
    }

    fn catch_up(&self, file: FileId, barrier: Barrier) -> Result<()> {
        match barrier {
            Barrier::All => self.catch_up(file),
            Barrier::Renames => self.await_renames(file),
        }
    }

    fn has_replicated_locks(&self, file: FileId) -> bool {
        self.has_locks(file) || self.is_replicated(file) && self.local_locks.has_locks(file)
    }
}
