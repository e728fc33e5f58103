//! [`PermissionCheck`]: the layer that applies Linux's permission rules to every call.

use std::sync::Arc;

use bytes::Bytes;

use super::{Access, check_access};
use crate::command::{NewKind, RangeOp, RenameMode};
use crate::error::{Error, Result};
use crate::fs::{Attr, LockRequest, Seek, XattrFlags};
use crate::ids::FileId;
use crate::model::mode::{S_ISGID, S_ISUID, S_ISVTX, S_IXGRP};
use crate::model::{FileKind, Inode, Protection, XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT};
use crate::vfs::{
    DirSink, FileSystem, Handle, HandleTable, Layer, OpenFile, OpenFlags, Opened, Position, RequestContext, Resolved,
    SetAttr, SetTime, Stage,
};

/// Checks modes, ACLs, ownership and the sticky bit, and that a handle was opened for what it is used for.
///
/// Each wrapped file system is one session: it accepts only its own handles, and releases them when it is dropped.
/// Hard links follow the rule of `fs.protected_hardlinks=1`.
pub struct PermissionCheck;

impl Layer for PermissionCheck {
    fn stage(&self) -> Stage {
        Stage::Permissions
    }

    fn wrap(&self, inner: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        Arc::new(Checked { inner, handles: HandleTable::default() })
    }
}

struct Checked {
    inner: Arc<dyn FileSystem>,
    handles: HandleTable,
}

impl Drop for Checked {
    fn drop(&mut self) {
        self.handles.close_all(&*self.inner);
    }
}

fn permit(is_permitted: bool) -> Result<()> {
    if is_permitted { Ok(()) } else { Err(Error::NotPermitted) }
}

fn owns(ctx: &RequestContext, inode: &Inode) -> bool {
    ctx.is_root() || ctx.uid == inode.uid
}

fn may_use_group(ctx: &RequestContext, gid: u32) -> bool {
    ctx.is_root() || ctx.in_group(gid) == Some(true)
}

impl Checked {
    fn require(&self, ctx: &RequestContext, file: FileId, access: Access) -> Result<Inode> {
        let attr = self.inner.getattr(ctx, file, None)?;
        check_access(&*self.inner, ctx, &attr, access).map(|()| attr.inode)
    }

    fn require_dir(&self, ctx: &RequestContext, dir: FileId, access: Access) -> Result<Inode> {
        let attr = self.inner.getattr(ctx, dir, None)?;
        if !attr.inode.is_dir() {
            return Err(Error::NotDirectory);
        }
        check_access(&*self.inner, ctx, &attr, access).map(|()| attr.inode)
    }

    /// Returns how the handle was opened, if it belongs to this session and to `file`, and allows `access`.
    fn require_handle(&self, file: FileId, handle: Handle, access: Access) -> Result<OpenFlags> {
        let open = self.handles.get(handle).filter(|open| open.file == file).ok_or(Error::BadHandle)?;
        let granted = Access::to_open(OpenFlags { truncate: false, ..open.flags });
        if access.is_within(granted.0) { Ok(open.flags) } else { Err(Error::BadHandle) }
    }

    fn track(&self, handle: Handle, file: FileId, flags: OpenFlags, is_dir: bool) {
        // The table closes only when this layer is dropped.
        let _ = self.handles.insert(handle, OpenFile { file, flags, is_dir });
    }

    fn untrack(&self, handle: Handle, file: FileId, is_dir: bool) -> Result<()> {
        let is_valid = self.handles.get(handle).is_some_and(|open| (open.file, open.is_dir) == (file, is_dir));
        if is_valid && self.handles.remove(handle).is_some() { Ok(()) } else { Err(Error::BadHandle) }
    }

    /// Checks that a name may be added. As in Linux, an existing name is reported before a missing permission.
    fn may_add(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<Inode> {
        self.require_dir(ctx, dir, Access::EXECUTE)?;
        self.require(ctx, dir, Access::CHANGE_ENTRIES)
            .map_err(|error| if Resolved::lookup(&*self.inner, ctx, dir, name).is_ok() { Error::Exists } else { error })
    }

    /// Checks that a name may be removed or replaced, and returns its file.
    fn may_remove(&self, ctx: &RequestContext, (dir, name): (FileId, &[u8])) -> Result<Resolved<'_>> {
        self.require_dir(ctx, dir, Access::EXECUTE)?;
        let file = Resolved::lookup(&*self.inner, ctx, dir, name)?;
        let dir = self.require(ctx, dir, Access::CHANGE_ENTRIES)?;
        permit(dir.mode & S_ISVTX == 0 || owns(ctx, &dir) || owns(ctx, &file.attr.inode))?;
        Ok(file)
    }

    /// Checks a change of an extended attribute, and returns the file's inode.
    fn may_change_xattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<Inode> {
        if name.starts_with(b"user.") {
            let inode = self.require(ctx, file, Access::WRITE)?;
            return permit(!inode.is_dir() || inode.mode & S_ISVTX == 0 || owns(ctx, &inode)).map(|()| inode);
        }
        let inode = self.inner.getattr(ctx, file, None)?.inode;
        let is_acl = name == XATTR_ACL_ACCESS || name == XATTR_ACL_DEFAULT;
        permit(if is_acl { owns(ctx, &inode) } else { ctx.is_root() }).map(|()| inode)
    }
}

/// A setgid directory must not let an outsider create a setgid executable of its group.
fn new_file_mode(ctx: &RequestContext, dir: &Inode, mode: u32) -> u32 {
    let would_escalate = mode & S_IXGRP != 0 && dir.mode & S_ISGID != 0 && !may_use_group(ctx, dir.gid);
    if would_escalate { mode & !S_ISGID } else { mode }
}

impl FileSystem for Checked {
    crate::forward!(inner: forget, readlink, statfs, listxattr, test_lock, unlock, errno, cache);

    fn lookup(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr> {
        match self.require_dir(ctx, dir, Access::EXECUTE) {
            Err(Error::NotDirectory) if name == b"." => {}
            result => drop(result?),
        }
        self.inner.lookup(ctx, dir, name)
    }

    fn getattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>) -> Result<Attr> {
        handle.map(|handle| self.require_handle(file, handle, Access(0))).transpose()?;
        self.inner.getattr(ctx, file, handle)
    }

    fn setattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>, change: &SetAttr) -> Result<Attr> {
        let attr = self.getattr(ctx, file, handle)?;
        let (inode, mut change) = (&attr.inode, *change);
        let is_owner = owns(ctx, inode);
        permit(change.uid.is_none_or(|uid| ctx.is_root() || is_owner && uid == inode.uid))?;
        permit(change.gid.is_none_or(|gid| is_owner && (gid == inode.gid || may_use_group(ctx, gid))))?;
        permit(change.mode.is_none() || is_owner)?;
        if !may_use_group(ctx, change.gid.unwrap_or(inode.gid)) {
            change.mode = change.mode.map(|mode| mode & !S_ISGID);
        }
        match (change.atime, change.mtime) {
            _ if is_owner => {}
            (None, None) => {}
            (Some(SetTime::Now), Some(SetTime::Now)) => check_access(&*self.inner, ctx, &attr, Access::WRITE)?,
            _ => return Err(Error::NotPermitted),
        }
        match (change.size, handle) {
            (None, _) => {}
            (Some(_), Some(handle)) => drop(self.require_handle(file, handle, Access::WRITE)?),
            (Some(_), None) => check_access(&*self.inner, ctx, &attr, Access::WRITE)?,
        }
        let drops_privileges = ctx.drops_privileges && change.size.is_some();
        self.inner.setattr(&RequestContext { drops_privileges, ..*ctx }, file, handle, &change)
    }

    fn set_protection(&self, ctx: &RequestContext, file: FileId, protection: Protection) -> Result<()> {
        permit(ctx.is_root())?;
        self.inner.set_protection(ctx, file, protection)
    }

    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        let parent = self.may_add(ctx, dir, name)?;
        permit(ctx.is_root() || !matches!(kind, NewKind::CharDevice(_) | NewKind::BlockDevice(_)))?;
        let mode = match kind {
            NewKind::Directory => mode & !(S_ISUID | S_ISGID),
            _ => new_file_mode(ctx, &parent, mode),
        };
        self.inner.mknod(ctx, dir, name, kind, mode)
    }

    fn link(&self, ctx: &RequestContext, file: FileId, dir: FileId, name: &[u8]) -> Result<Attr> {
        let attr = self.inner.getattr(ctx, file, None)?;
        let Inode { kind, mode, .. } = attr.inode;
        let is_plain =
            kind == FileKind::Regular && mode & S_ISUID == 0 && mode & (S_ISGID | S_IXGRP) != S_ISGID | S_IXGRP;
        let may_edit = || check_access(&*self.inner, ctx, &attr, Access::to_open(OpenFlags::READ_WRITE)).is_ok();
        permit(owns(ctx, &attr.inode) || is_plain && may_edit())?;
        self.may_add(ctx, dir, name)?;
        self.inner.link(ctx, file, dir, name)
    }

    fn unlink(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        let _file = self.may_remove(ctx, (dir, name))?;
        self.inner.unlink(ctx, dir, name)
    }

    fn rmdir(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        let _file = self.may_remove(ctx, (dir, name))?;
        self.inner.rmdir(ctx, dir, name)
    }

    fn rename(
        &self,
        ctx: &RequestContext,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        let source = self.may_remove(ctx, from)?;
        let target = match self.may_remove(ctx, to) {
            Err(Error::NotFound) => self.require(ctx, to.0, Access::CHANGE_ENTRIES).map(|_| None)?,
            target => Some(target?),
        };
        // Moving a directory to another parent rewrites its `..` entry.
        for moved in [Some(&source), target.as_ref().filter(|_| mode == RenameMode::Exchange)].into_iter().flatten() {
            if from.0 != to.0 && moved.attr.inode.is_dir() {
                check_access(&*self.inner, ctx, &moved.attr, Access::WRITE)?;
            }
        }
        self.inner.rename(ctx, from, to, mode, whiteout)
    }

    fn open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<Opened> {
        self.require(ctx, file, Access::to_open(flags))?;
        self.inner.open(ctx, file, flags).inspect(|opened| self.track(opened.handle, file, flags, false))
    }

    fn create(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        name: &[u8],
        mode: u32,
        flags: OpenFlags,
    ) -> Result<(Attr, Opened)> {
        let mode = new_file_mode(ctx, &self.may_add(ctx, dir, name)?, mode);
        let (attr, opened) = self.inner.create(ctx, dir, name, mode, flags)?;
        self.track(opened.handle, attr.node, flags, false);
        Ok((attr, opened))
    }

    fn tmpfile(&self, ctx: &RequestContext, dir: FileId, mode: u32) -> Result<(Attr, Opened)> {
        let mode = new_file_mode(ctx, &self.require_dir(ctx, dir, Access::CHANGE_ENTRIES)?, mode);
        let (attr, opened) = self.inner.tmpfile(ctx, dir, mode)?;
        self.track(opened.handle, attr.node, OpenFlags::READ_WRITE, false);
        Ok((attr, opened))
    }

    fn read(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, out: &mut [u8]) -> Result<usize> {
        self.require_handle(file, handle, Access::READ)?;
        self.inner.read(ctx, file, handle, offset, out)
    }

    fn write(&self, ctx: &RequestContext, file: FileId, handle: Handle, at: Position, data: &[u8]) -> Result<usize> {
        let appends = self.require_handle(file, handle, Access::WRITE)?.append;
        self.inner.write(ctx, file, handle, if appends { Position::End } else { at }, data)
    }

    fn flush(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock_owner: u64) -> Result<()> {
        self.require_handle(file, handle, Access(0))?;
        self.inner.flush(ctx, file, handle, lock_owner)
    }

    fn release(&self, ctx: &RequestContext, file: FileId, handle: Handle) -> Result<()> {
        self.untrack(handle, file, false)?;
        self.inner.release(ctx, file, handle)
    }

    fn fsync(&self, ctx: &RequestContext, file: FileId, handle: Handle, data_only: bool) -> Result<()> {
        self.require_handle(file, handle, Access(0))?;
        self.inner.fsync(ctx, file, handle, data_only)
    }

    fn fallocate(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        op: RangeOp,
        range: (u64, u64),
    ) -> Result<()> {
        self.require_handle(file, handle, Access::WRITE)?;
        self.inner.fallocate(ctx, file, handle, op, range)
    }

    fn seek(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, what: Seek) -> Result<u64> {
        self.require_handle(file, handle, Access(0))?;
        self.inner.seek(ctx, file, handle, offset, what)
    }

    fn copy_file_range(
        &self,
        ctx: &RequestContext,
        from: (FileId, Handle, u64),
        to: (FileId, Handle, u64),
        len: u64,
    ) -> Result<u64> {
        self.require_handle(from.0, from.1, Access::READ)?;
        if self.require_handle(to.0, to.1, Access::WRITE)?.append {
            return Err(Error::BadHandle);
        }
        self.inner.copy_file_range(ctx, from, to, len)
    }

    fn opendir(&self, ctx: &RequestContext, dir: FileId) -> Result<Handle> {
        self.require_dir(ctx, dir, Access::READ)?;
        self.inner.opendir(ctx, dir).inspect(|handle| self.track(*handle, dir, OpenFlags::READ, true))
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
        self.require_handle(dir, handle, Access::READ)?;
        // Without search permission a listing shows names only.
        let with_attr = with_attr && self.require(ctx, dir, Access::EXECUTE).is_ok();
        self.inner.readdir(ctx, dir, handle, cookie, with_attr, sink)
    }

    fn releasedir(&self, ctx: &RequestContext, dir: FileId, handle: Handle) -> Result<()> {
        self.untrack(handle, dir, true)?;
        self.inner.releasedir(ctx, dir, handle)
    }

    fn fsyncdir(&self, ctx: &RequestContext, dir: FileId, handle: Handle) -> Result<()> {
        self.require_handle(dir, handle, Access(0))?;
        self.inner.fsyncdir(ctx, dir, handle)
    }

    fn getxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<Bytes> {
        if name.starts_with(b"trusted.") && !ctx.is_root() {
            return Err(Error::NoAttribute);
        }
        if !name.starts_with(b"system.") && !name.starts_with(b"security.") {
            self.require(ctx, file, Access::READ)?;
        }
        self.inner.getxattr(ctx, file, name)
    }

    fn setxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()> {
        let inode = self.may_change_xattr(ctx, file, name)?;
        let kill_setgid = name == XATTR_ACL_ACCESS && !may_use_group(ctx, inode.gid);
        self.inner.setxattr(ctx, file, name, value, XattrFlags { kill_setgid, ..flags })
    }

    fn removexattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<()> {
        self.may_change_xattr(ctx, file, name)?;
        self.inner.removexattr(ctx, file, name)
    }

    fn lock(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock: &LockRequest, wait: bool) -> Result<()> {
        let needed = match (lock.flock, lock.exclusive) {
            (true, _) => Access(0),
            (false, true) => Access::WRITE,
            (false, false) => Access::READ,
        };
        self.require_handle(file, handle, needed)?;
        self.inner.lock(ctx, file, handle, lock, wait)
    }
}
