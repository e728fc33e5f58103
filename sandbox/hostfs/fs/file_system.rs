//! The file operations of [`HostFs`].

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_history::rules::path::is_within;
use nexus_kernel::command::{NewKind, RangeOp, RenameMode, XattrMode};
use nexus_kernel::error::Errno;
use nexus_kernel::fs::{Attr, DirEntry, FsStats, LockFound, LockRequest, Seek, XattrFlags};
use nexus_kernel::model::mode::{S_ISGID, S_ISUID, S_IXGRP};
use nexus_kernel::model::{FileKind, Inode, Protection, XATTR_ACL_ACCESS};
use nexus_kernel::vfs::{CacheControl, DirSink, Handle, OpenFlags, Opened, Position, SetAttr, SetTime};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result};
use rustix::fs::{AtFlags, CWD, FallocateFlags, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::ReadWriteFlags;

use super::cookies::with_cookies;
use super::nodes::Link;
use super::{HostFs, LastSeen, ListedName, Listing, Open, Resolved};
use crate::disk::{Location, Memo, OrError, Status};
use crate::recorder::NewFile;

/// The most that Linux stores in one extended attribute, and in the list of their names.
const MAX_XATTR_BYTES: usize = 64 << 10;
/// For how long the attributes in a listing count as current.
const LISTING_LIFETIME: Duration = Duration::from_millis(100);
/// The most that one call copies, since other changes wait meanwhile.
const MAX_COPY_BYTES: u64 = 64 << 20;

fn descriptor_path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

fn access(flags: OpenFlags) -> OFlags {
    match (flags.read, flags.write || flags.truncate) {
        (true, true) => OFlags::RDWR,
        (false, true) => OFlags::WRONLY,
        (_, false) => OFlags::RDONLY,
    }
}

/// The mode of a new file. A default ACL replaces the umask, and then Linux decides.
fn masked(ctx: &RequestContext, new: &Location<'_>, mode: u32) -> Option<u32> {
    let dir = format!("/proc/self/fd/{}", new.dir.as_raw_fd());
    rustix::fs::getxattr(dir, "system.posix_acl_default", &mut [0u8; 0]).is_err().then_some(mode & !ctx.umask)
}

/// Gives a new file the caller as its owner, and a mode that this process's own umask has no part in. Returns whether
/// that has changed it.
fn adopt(ctx: &RequestContext, new: &Location<'_>, mode: Option<u32>, inode: Inode) -> Result<bool> {
    let is_given = (inode.uid != ctx.uid || inode.gid != ctx.gid) && rustix::process::geteuid().is_root();
    if is_given {
        let inherits_group = Status::of(&new.dir)?.inode.mode & S_ISGID != 0;
        new.set_owner(Some(ctx.uid), (!inherits_group).then_some(ctx.gid))?;
    }
    let wanted = inode.mode & !0o777 | mode.unwrap_or(inode.mode) & 0o777;
    let has_lost_bits = wanted != inode.mode || is_given && wanted & (S_ISUID | S_ISGID) != 0;
    if has_lost_bits && inode.kind != FileKind::Symlink { new.set_mode(wanted).map(|()| true) } else { Ok(is_given) }
}

fn create_regular(ctx: &RequestContext, new: &Location<'_>, mode: u32) -> Result<NewFile> {
    // Asking for the default ACL takes a path through /proc, so that is done only where it decides the mode.
    let is_masked = mode & ctx.umask != 0;
    let mut wanted = if is_masked { masked(ctx, new, mode) } else { Some(mode) };
    let file = new.open(OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, wanted.unwrap_or(mode))?;
    let mut status = Status::of(&file)?;
    if !is_masked && status.inode.mode & 0o777 != mode & 0o777 {
        wanted = masked(ctx, new, mode);
    }
    if adopt(ctx, new, wanted, status.inode)? {
        status = Status::of(&file)?;
    }
    let has_inherited_acl =
        wanted.is_none() || !is_masked && rustix::fs::fgetxattr(&file, XATTR_ACL_ACCESS, &mut [0u8; 0]).is_ok();
    Ok(NewFile { file, status, has_inherited_acl })
}

/// Clears setuid and setgid as Linux would. It does not when a privileged daemon makes the change.
pub(super) fn drop_privileges(ctx: &RequestContext, file: &File) -> Result<()> {
    if !ctx.drops_privileges {
        return Ok(());
    }
    let mode = Status::of(file)?.inode.mode;
    let kept = mode & !S_ISUID & if mode & S_IXGRP != 0 { !S_ISGID } else { !0 };
    if kept == mode { Ok(()) } else { rustix::fs::fchmod(file, Mode::from_raw_mode(kept)).or_error() }
}

fn timestamps(change: &SetAttr) -> Timestamps {
    let time = |time| match time {
        None => Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        Some(SetTime::Now) => Timespec { tv_sec: 0, tv_nsec: UTIME_NOW },
        Some(SetTime::At(at)) => Timespec { tv_sec: at.sec, tv_nsec: at.nsec.into() },
    };
    Timestamps { last_access: time(change.atime), last_modification: time(change.mtime) }
}

impl HostFs {
    /// Keeps the run's own content of a file, since emptying it is how most programs begin to replace it.
    fn keep_before_emptying(&self, file: FileId) {
        let _paths = self.use_paths();
        if let Ok(Resolved { path, status, .. }) = self.resolve(file)
            && status.is_regular()
            && status.inode.size > 0
        {
            self.recorder.lock().keep_superseded(&path, &status);
        }
    }

    fn attr(&self, file: FileId, handle: Option<Handle>) -> Result<Attr> {
        let of_open = |open: Arc<File>| Status::of(&open).map(|status| status.inode);
        let is_removed = self.nodes.lock().get(file).filter(|node| node.is_removed).map(|node| node.status.inode);
        let inode = match self.resolve(file) {
            Ok(resolved) => resolved.status.inode,
            Err(Error::Stale) => {
                match handle.and_then(|handle| self.file_of(handle).ok()).or_else(|| self.any_open(file)) {
                    // The link in the store is none of the file's names.
                    Some(open) if is_removed.is_some() => Inode { nlink: 0, ..of_open(open)? },
                    Some(open) => of_open(open)?,
                    None => is_removed.ok_or(Error::Stale)?,
                }
            }
            Err(error) => return Err(error),
        };
        Ok(Attr { node: file, inode })
    }

    /// Changes a file's attributes by its name, or through a descriptor if it has none.
    fn set_attributes(
        &self,
        file: FileId,
        by_name: impl FnOnce(&Location<'_>) -> Result<()>,
        by_descriptor: impl FnOnce(&File) -> Result<()>,
    ) -> Result<()> {
        let _copy = self.copy_ahead(file);
        let _paths = self.use_paths();
        match self.for_change(file) {
            Ok(path) => self.recorder.lock().set_attributes(&path, by_name)?,
            Err(Error::Stale) => {
                let open = self.any_open(file).ok_or(Error::Stale)?;
                // It may be the host's file below a branch, or have names outside the directory.
                if Status::of(&open)?.inode.nlink > 0
                    && !rustix::fs::fcntl_getfl(&open).or_error()?.intersects(OFlags::ACCMODE)
                {
                    return Err(Error::Stale);
                }
                return self.recorder.lock().write(None, &open, || by_descriptor(&open)).map(drop);
            }
            Err(error) => return Err(error),
        }
        self.resolve(file).map(|resolved| self.update(file, resolved.status)).or(Ok(()))
    }

    /// Reads through a descriptor of a file if it is open, and otherwise through its path, which must not be followed.
    fn reading<T>(
        &self,
        file: FileId,
        by_name: impl FnOnce(&Location<'_>) -> rustix::io::Result<T>,
        by_descriptor: impl FnOnce(&File) -> rustix::io::Result<T>,
    ) -> Result<T> {
        if let Some(open) = self.any_open(file) {
            return by_descriptor(&open).or_error();
        }
        let _paths = self.use_paths();
        by_name(&self.tree().locate(&self.resolve(file)?.path)?).or_error()
    }

    fn remove(&self, dir: FileId, name: &[u8], is_dir: bool) -> Result<()> {
        self.save_before_removal(dir, name);
        let _paths = self.use_paths();
        self.recorder.lock().remove(&self.child(dir, name)?, is_dir)?;
        self.nodes.lock().remove(&Link::new(dir, name));
        Ok(())
    }

    /// Returns the listing of an open directory, which is read anew at its start.
    fn listing(&self, dir: FileId, handle: Handle, is_start: bool) -> Result<Arc<Listing>> {
        let Some(Open::Directory(old)) = self.open_of(handle) else { return Err(Error::BadHandle) };
        if let Some(old) = old
            && !is_start
        {
            return Ok(old);
        }
        let _paths = self.use_paths();
        let listed = match self.enter(dir) {
            Err(Error::NotFound) => Vec::new(),
            path => self.tree().list(&path?)?,
        };
        let listed = with_cookies(listed, |entry| &entry.name);
        let mut nodes = self.nodes.lock();
        let mut entries = Vec::with_capacity(listed.len());
        for (cookie, entry) in listed {
            let file = nodes.enter(Some(Link { dir, name: entry.name.clone() }), entry.status);
            entries.push(ListedName { cookie, name: entry.name, file });
        }
        drop(nodes);
        let listing = Arc::new(Listing { entries, made: Instant::now() });
        for entry in &listing.entries {
            self.watch_if_directory(entry.file);
        }
        let replaced = self.handles.lock().insert(handle, Open::Directory(Some(listing.clone())));
        if let Some(Open::Directory(Some(old))) = replaced {
            old.entries.iter().for_each(|entry| self.forget(entry.file, 1));
        }
        Ok(listing)
    }

    /// Opens a regular file for reading where it was last seen, and checks afterwards that it is the same.
    fn open_by_last_name(&self, file: FileId, flags: OpenFlags) -> Option<Opened> {
        let _paths = self.paths.read();
        let LastSeen { path, status } = self.last_seen(file).filter(|seen| seen.status.is_regular())?;
        let (open, now) = self.tree().open_directly(&path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY).ok()?;
        let mut nodes = self.nodes.lock();
        let node = nodes.get_mut(file)?;
        // A branch's copy has the identity of its original.
        if now.identity != status.identity || now.number != node.status.number {
            return None;
        }
        node.status = now;
        drop(nodes);
        self.report_unless(file, Some(now.stamp()));
        Some(self.add_file(file, open, flags, &now))
    }

    fn parent(&self, dir: FileId) -> FileId {
        self.nodes.lock().get(dir).and_then(|node| node.links.first()).map_or(dir, |link| link.dir)
    }
}

impl FileSystem for HostFs {
    fn lookup(&self, _: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr> {
        let _paths = self.use_paths();
        match name {
            b"." => self.attr(dir, None),
            b".." => self.attr(self.parent(dir), None),
            _ => return self.find(dir, name),
        }
        .inspect(|attr| self.nodes.lock().hold(attr.node))
    }

    fn forget(&self, file: FileId, count: u64) {
        self.nodes.lock().release(file, count);
    }

    fn getattr(&self, _: &RequestContext, file: FileId, handle: Option<Handle>) -> Result<Attr> {
        let _paths = self.use_paths();
        self.attr(file, handle)
    }

    fn setattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>, change: &SetAttr) -> Result<Attr> {
        if let Some(size) = change.size {
            if size == 0 {
                self.keep_before_emptying(file);
            }
            let writer = handle.filter(|handle| {
                matches!(self.open_of(*handle), Some(Open::File { flags: OpenFlags { write: true, .. }, .. }))
            });
            let through =
                writer.map_or_else(|| self.open(ctx, file, OpenFlags::WRITE).map(|opened| opened.handle), Ok)?;
            let truncate = |open: &File| rustix::fs::ftruncate(open, size).or_error();
            let truncated = self.change_content(ctx, file, through, truncate);
            truncated.and(if writer.is_none() { self.release(ctx, file, through) } else { Ok(()) })?;
        }
        let SetAttr { mode, uid, gid, .. } = *change;
        // A truncation has set the time, and needs no ownership for that.
        let is_implied = change.size.is_some() && change.mtime == Some(SetTime::Now) && change.atime.is_none();
        let has_times = change.atime.or(change.mtime).is_some() && !is_implied;
        // chown(2) without ids still clears setuid.
        let has_owner = uid.or(gid).is_some() || *change == SetAttr::default();
        let by_name = |file: &Location<'_>| -> Result<()> {
            if has_owner {
                file.set_owner(uid, gid)?;
            }
            if let Some(mode) = mode {
                file.set_mode(mode)?;
            }
            if has_times {
                rustix::fs::utimensat(&file.dir, file.name, &timestamps(change), AtFlags::SYMLINK_NOFOLLOW)
                    .or_error()?;
            }
            Ok(())
        };
        let by_descriptor = |open: &File| -> Result<()> {
            if has_owner {
                std::os::unix::fs::fchown(open, uid, gid).or_error()?;
            }
            if let Some(mode) = mode {
                rustix::fs::fchmod(open, Mode::from_raw_mode(mode)).or_error()?;
            }
            if has_times {
                rustix::fs::futimens(open, &timestamps(change)).or_error()?;
            }
            Ok(())
        };
        if has_owner || has_times || mode.is_some() {
            if let Some(open) = self.any_open(file)
                && let Some(changed) = self.change_new_file(file, &open, |_| by_descriptor(&open))
            {
                changed?;
                return Ok(Attr { node: file, inode: self.peek(file).ok_or(Error::Stale)? });
            }
            self.set_attributes(file, by_name, by_descriptor)?;
        }
        self.getattr(ctx, file, handle)
    }

    /// An immutable file could not be undone.
    fn set_protection(&self, _: &RequestContext, _: FileId, _: Protection) -> Result<()> {
        Err(Error::NotPermitted)
    }

    fn readlink(&self, _: &RequestContext, file: FileId) -> Result<Bytes> {
        let _paths = self.use_paths();
        self.tree().locate(&self.resolve(file)?.path)?.read_link().map(Bytes::from)
    }

    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        let _paths = self.use_paths();
        self.recorder.lock().create(&self.child(dir, name)?, |new| {
            let masked = masked(ctx, new, mode);
            let mode = Mode::from_raw_mode(masked.unwrap_or(mode));
            let node = |kind, device: u32| rustix::fs::mknodat(&new.dir, new.name, kind, mode, device.into());
            let made = match &kind {
                NewKind::Directory => rustix::fs::mkdirat(&new.dir, new.name, mode),
                NewKind::Symlink(target) => rustix::fs::symlinkat(&**target, &new.dir, new.name),
                NewKind::Regular => node(FileType::RegularFile, 0),
                NewKind::Fifo => node(FileType::Fifo, 0),
                NewKind::Socket => node(FileType::Socket, 0),
                NewKind::CharDevice(device) => node(FileType::CharacterDevice, *device),
                NewKind::BlockDevice(device) => node(FileType::BlockDevice, *device),
            };
            made.or_error().and_then(|()| adopt(ctx, new, masked, new.status()?.inode))
        })?;
        self.find(dir, name).inspect(|attr| self.nodes.lock().note_own(attr.node))
    }

    fn link(&self, _: &RequestContext, file: FileId, dir: FileId, name: &[u8]) -> Result<Attr> {
        let _paths = self.use_paths();
        let path = self.child(dir, name)?;
        match self.for_change(file) {
            Ok(source) => {
                self.check_boundary(&source, &path)?;
                let link = |new: &Location<'_>| self.tree().for_change(&source)?.link_to(new);
                self.recorder.lock().link(Some(&source), &path, link)?;
            }
            Err(Error::Stale) => {
                let open = self.any_open(file).ok_or(Error::NotFound)?;
                // Only a file that has never had a name can get one.
                Some(Status::of(&open)?).filter(|status| status.inode.nlink == 0).ok_or(Error::NotFound)?;
                self.recorder.lock().link(None, &path, |new| {
                    rustix::fs::linkat(CWD, descriptor_path(&open), &new.dir, new.name, AtFlags::SYMLINK_FOLLOW)
                        .or_error()
                })?;
            }
            Err(error) => return Err(error),
        }
        self.nodes.lock().note_linked(file);
        self.find(dir, name).inspect(|attr| self.nodes.lock().note_own(attr.node))
    }

    fn unlink(&self, _: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.remove(dir, name, false)
    }

    fn rmdir(&self, _: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.remove(dir, name, true)
    }

    fn rename(
        &self,
        _: &RequestContext,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        if mode == RenameMode::Replace {
            self.save_before_removal(to.0, to.1);
        }
        let moved = self.nodes.lock().at(&Link::new(from.0, from.1));
        let _copy = moved.and_then(|file| self.copy_ahead(file));
        let _paths = self.paths.write();
        let _memo = Memo::begin();
        let old = self.child(from.0, from.1)?;
        let new = self.child(to.0, to.1)?;
        let source = self.tree().status(&old)?.ok_or(Error::NotFound)?;
        let target = self.tree().status(&new)?;
        if target.is_some_and(|target| target.identity == source.identity) {
            return if mode == RenameMode::NoReplace { Err(Error::Exists) } else { Ok(()) };
        }
        if whiteout || is_within(&new, &old) {
            return Err(Error::Invalid);
        }
        self.check_boundary(&old, &new)?;
        self.recorder.lock().rename(&old, &new, mode)?;
        let [from, to] = [from, to].map(|(dir, name)| Link::new(dir, name));
        let renamed = self.tree().status(&new).ok().flatten();
        let mut nodes = self.nodes.lock();
        let moved = nodes.unname(&from);
        nodes.recent.note_own(from.clone(), None);
        if mode == RenameMode::Exchange
            && let Some(other) = nodes.unname(&to)
        {
            nodes.name(from, other);
        }
        nodes.remove(&to);
        nodes.take_absent(&to);
        nodes.recent.note_own(to.clone(), renamed);
        if let Some(moved) = moved {
            nodes.name(to, moved);
        }
        Ok(())
    }

    fn open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<Opened> {
        let write = flags.write || flags.truncate;
        if !write && let Some(opened) = self.open_by_last_name(file, flags) {
            return Ok(opened);
        }
        let copy = if write { self.copy_ahead(file) } else { None };
        let paths = self.use_paths();
        let Resolved { mut path, status, .. } = self.resolve(file)?;
        match status.inode.kind {
            FileKind::Regular => {}
            FileKind::Directory => return Err(Error::IsDirectory),
            _ => return Err(Error::NoDevice),
        }
        if write {
            path = self.for_change(file)?;
        }
        let open = self.tree().locate(&path).and_then(|location| location.open(access(flags), 0));
        let open = open
            .map_err(|error| if matches!(error, Error::NotFound | Error::LinkLoop) { Error::Stale } else { error })?;
        let now = Status::of(&open)?;
        if self.nodes.lock().get(file).is_none_or(|node| node.status.number != now.number) || !now.is_regular() {
            return Err(Error::Stale);
        }
        self.report_unless(file, Some(now.stamp()));
        let opened = self.add_file(file, open, OpenFlags { write, ..flags }, &now);
        drop((paths, copy));
        if flags.truncate {
            let empty = SetAttr { size: Some(0), ..SetAttr::default() };
            self.setattr(ctx, file, Some(opened.handle), &empty)
                .inspect_err(|_| drop(self.release(ctx, file, opened.handle)))?;
            return Ok(Opened { version: None, ..opened });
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
        let _paths = self.use_paths();
        let NewFile { file: open, status, .. } =
            self.recorder.create_file(&self.child(dir, name)?, |new| create_regular(ctx, new, mode))?;
        let node = self.nodes.lock().enter(Some(Link::new(dir, name)), status);
        self.nodes.lock().note_own(node);
        Ok((
            Attr { node, inode: status.inode },
            self.add_file(node, open, OpenFlags { exclusive: true, ..flags }, &status),
        ))
    }

    fn tmpfile(&self, ctx: &RequestContext, dir: FileId, mode: u32) -> Result<(Attr, Opened)> {
        let _paths = self.use_paths();
        let path = if self.tree().branch.is_some() { Arc::default() } else { self.enter(dir)? };
        let dir = self.tree().writable().directory(&path, OFlags::PATH)?;
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let open = File::from(rustix::fs::openat(dir, ".", flags, Mode::empty()).or_error()?);
        rustix::process::geteuid().is_root().then(|| std::os::unix::fs::fchown(&open, Some(ctx.uid), Some(ctx.gid)));
        rustix::fs::fchmod(&open, Mode::from_raw_mode(mode & !ctx.umask)).or_error()?;
        let status = Status::of(&open)?;
        let node = self.nodes.lock().enter(None, status);
        Ok((Attr { node, inode: status.inode }, self.add_file(node, open, OpenFlags::READ_WRITE, &status)))
    }

    fn read(&self, _: &RequestContext, _: FileId, handle: Handle, offset: u64, out: &mut [u8]) -> Result<usize> {
        self.follow_pins();
        let file = self.file_of(handle)?;
        let mut filled = 0;
        while let Some(rest) = out.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            match file.read_at(rest, offset + filled as u64).or_error()? {
                0 => break,
                read => filled += read,
            }
        }
        Ok(filled)
    }

    fn write(&self, ctx: &RequestContext, file: FileId, handle: Handle, at: Position, data: &[u8]) -> Result<usize> {
        self.change_content(ctx, file, handle, |open| match at {
            Position::At(offset) => open.write_at(data, offset).or_error(),
            Position::End => {
                rustix::io::pwritev2(open, &[std::io::IoSlice::new(data)], 0, ReadWriteFlags::APPEND).or_error()
            }
        })
    }

    fn flush(&self, _: &RequestContext, file: FileId, handle: Handle, lock_owner: u64) -> Result<()> {
        self.locks.flush(file, handle, lock_owner);
        self.finish_writes(file, handle)
    }

    fn release(&self, _: &RequestContext, file: FileId, handle: Handle) -> Result<()> {
        self.locks.release(file, handle);
        self.finish_writes(file, handle).and(self.remove_handle(file, handle))
    }

    fn fsync(&self, _: &RequestContext, _: FileId, handle: Handle, data_only: bool) -> Result<()> {
        if handle == Handle::NONE {
            return self.tree().writable().sync_all();
        }
        let file = self.file_of(handle)?;
        if data_only { file.sync_data() } else { file.sync_all() }.or_error()
    }

    fn fallocate(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        op: RangeOp,
        range: (u64, u64),
    ) -> Result<()> {
        let flags = match op {
            RangeOp::Allocate => FallocateFlags::empty(),
            RangeOp::AllocateKeepSize => FallocateFlags::KEEP_SIZE,
            RangeOp::PunchHole => FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            RangeOp::ZeroRange => FallocateFlags::ZERO_RANGE,
            RangeOp::ZeroRangeKeepSize => FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE,
            RangeOp::Collapse => FallocateFlags::COLLAPSE_RANGE,
            RangeOp::Insert => FallocateFlags::INSERT_RANGE,
        };
        self.change_content(ctx, file, handle, |open| rustix::fs::fallocate(open, flags, range.0, range.1).or_error())
    }

    fn seek(&self, _: &RequestContext, _: FileId, handle: Handle, offset: u64, what: Seek) -> Result<u64> {
        let from =
            if what == Seek::Data { rustix::fs::SeekFrom::Data(offset) } else { rustix::fs::SeekFrom::Hole(offset) };
        rustix::fs::seek(self.file_of(handle)?, from).or_error()
    }

    fn copy_file_range(
        &self,
        ctx: &RequestContext,
        from: (FileId, Handle, u64),
        to: (FileId, Handle, u64),
        len: u64,
    ) -> Result<u64> {
        let source = self.file_of(from.1)?;
        let [mut read_at, mut write_at] = [from.2, to.2];
        let copied = self.change_content(ctx, to.0, to.1, |open| {
            rustix::fs::copy_file_range(
                &source,
                Some(&mut read_at),
                open,
                Some(&mut write_at),
                len.min(MAX_COPY_BYTES) as usize,
            )
            .or_error()
        });
        copied.map(|copied| copied as u64)
    }

    fn opendir(&self, _: &RequestContext, dir: FileId) -> Result<Handle> {
        let _paths = self.use_paths();
        if !self.attr(dir, None)?.inode.is_dir() {
            return Err(Error::NotDirectory);
        }
        Ok(self.add_handle(dir, Open::Directory(None)))
    }

    fn readdir(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        handle: Handle,
        cookie: u64,
        with_attr: bool,
        sink: &mut DirSink<'_>,
    ) -> Result<()> {
        let listing = self.listing(dir, handle, cookie == 0)?;
        let dots = [
            ListedName { cookie: 1, name: Bytes::from_static(b"."), file: dir },
            ListedName { cookie: 2, name: Bytes::from_static(b".."), file: self.parent(dir) },
        ];
        let passed = listing.entries.partition_point(|entry| entry.cookie <= cookie);
        let rest = dots.iter().filter(|dot| dot.cookie > cookie).chain(listing.entries.iter().skip(passed));
        for ListedName { cookie, name, file } in rest {
            let is_dot = *cookie <= dots.len() as u64;
            if with_attr && !is_dot && listing.made.elapsed() > LISTING_LIFETIME {
                let _ = self.getattr(ctx, *file, None);
            }
            let is_named =
                |node: &&super::Node| is_dot || node.links.iter().any(|link| link.dir == dir && link.name == name);
            let Some(inode) = self.nodes.lock().get(*file).filter(is_named).map(|node| node.status.inode) else {
                continue;
            };
            let attr = (with_attr && !is_dot).then_some(Attr { node: *file, inode });
            // The sink may return the reference before this call could take it.
            attr.inspect(|_| self.nodes.lock().hold(*file));
            if sink(DirEntry { cookie: *cookie, node: *file, kind: inode.kind, name: name.clone(), attr }).is_break() {
                attr.inspect(|_| self.forget(*file, 1));
                break;
            }
        }
        Ok(())
    }

    fn releasedir(&self, _: &RequestContext, dir: FileId, handle: Handle) -> Result<()> {
        self.remove_handle(dir, handle)
    }

    fn fsyncdir(&self, _: &RequestContext, dir: FileId, _: Handle) -> Result<()> {
        let path = {
            let _paths = self.use_paths();
            self.resolve(dir)?.path
        };
        let open = crate::disk::unless_absent(self.tree().writable().directory(&path, OFlags::RDONLY))?;
        open.map_or(Ok(()), |open| rustix::fs::fsync(open).or_error())
    }

    fn statfs(&self, _: &RequestContext, _: FileId) -> Result<FsStats> {
        let stats = rustix::fs::fstatvfs(self.tree().writable().directory(b"", OFlags::PATH)?).or_error()?;
        Ok(FsStats {
            total_bytes: stats.f_blocks * stats.f_frsize,
            free_bytes: stats.f_bfree * stats.f_frsize,
            available_bytes: stats.f_bavail * stats.f_frsize,
            used_inodes: stats.f_files.saturating_sub(stats.f_ffree),
            free_inodes: stats.f_ffree,
        })
    }

    fn getxattr(&self, _: &RequestContext, file: FileId, name: &[u8]) -> Result<Bytes> {
        let read = |get: &dyn Fn(&mut [u8]) -> rustix::io::Result<usize>| read_xattr_bytes(get).map(Bytes::from);
        let found = self.reading(
            file,
            |file| read(&|out| rustix::fs::lgetxattr(file.as_path(), name, out)),
            |open| read(&|out| rustix::fs::fgetxattr(open, name, out)),
        );
        // Linux would stop asking for any file of the mount.
        found.map_err(|error| if error == Error::NotSupported { Error::NoAttribute } else { error })
    }

    fn setxattr(&self, _: &RequestContext, file: FileId, name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()> {
        // Capabilities and labels would take effect on the host.
        if name.starts_with(b"security.") {
            return Err(Error::NotPermitted);
        }
        let flags = match flags.mode {
            XattrMode::Set => rustix::fs::XattrFlags::empty(),
            XattrMode::Create => rustix::fs::XattrFlags::CREATE,
            XattrMode::Replace => rustix::fs::XattrFlags::REPLACE,
        };
        self.set_attributes(
            file,
            |file| rustix::fs::lsetxattr(file.as_path(), name, value, flags).or_error(),
            |open| rustix::fs::fsetxattr(open, name, value, flags).or_error(),
        )
    }

    fn listxattr(&self, _: &RequestContext, file: FileId) -> Result<Vec<u8>> {
        self.reading(
            file,
            |file| read_xattr_bytes(&|out| rustix::fs::llistxattr(file.as_path(), out)),
            |open| read_xattr_bytes(&|out| rustix::fs::flistxattr(open, out)),
        )
    }

    fn removexattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<()> {
        // Programs remove ACLs that are not there, which must not count as a change.
        self.getxattr(ctx, file, name)?;
        self.set_attributes(
            file,
            |file| rustix::fs::lremovexattr(file.as_path(), name).or_error(),
            |open| rustix::fs::fremovexattr(open, name).or_error(),
        )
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

/// Reads an attribute or their list. Most are missing or short, so a small buffer is tried first.
fn read_xattr_bytes(get: &dyn Fn(&mut [u8]) -> rustix::io::Result<usize>) -> rustix::io::Result<Vec<u8>> {
    let read = |size_bytes: usize| {
        let mut bytes = vec![0; size_bytes];
        get(&mut bytes).map(|len| bytes.truncate(len)).map(|()| bytes)
    };
    read(256).or_else(|errno| if errno == rustix::io::Errno::RANGE { read(MAX_XATTR_BYTES) } else { Err(errno) })
}
