//! The file operations of [`HoldingFs`].

use bytes::Bytes;
use nexus_kernel::command::{NewKind, RangeOp, RenameMode};
use nexus_kernel::fs::{Attr, FsStats, LockFound, LockRequest, Seek, XattrFlags};
use nexus_kernel::model::Protection;
use nexus_kernel::vfs::{CacheControl, DirSink, Handle, OpenFlags, Opened, Position, SetAttr};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result, forward};
use nexus_services::holding::Effect;

use super::{Descriptor, HoldingFs};
use crate::overlay::is_held_file;
use crate::path_fs::is_dot;

impl HoldingFs {
    /// Whether a change leaves a protected real directory as it is, but for its times. tar(1) and cp(1) make such changes.
    fn is_idle_change(&self, file: FileId, change: &SetAttr) -> bool {
        let Some(inode) = self.peek(file).filter(|inode| inode.is_dir() && !is_held_file(file)) else { return false };
        change.mode.is_none_or(|mode| mode & 0o777 == inode.mode & 0o777)
            && change.uid.is_none_or(|uid| uid == inode.uid)
            && change.gid.is_none_or(|gid| gid == inode.gid)
            && self.guard().below(file, b"").is_ok_and(|rules| rules.on_write() == Effect::Held)
    }

    fn sync_claims(&self, file: FileId) -> Result<()> {
        if is_held_file(file)
            && let Some(path) = self.overlay.path_of(file)
        {
            self.overlay.claims.read().sync(&path)?;
        }
        Ok(())
    }
}

impl FileSystem for HoldingFs {
    forward!(view: errno);

    fn lookup(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr> {
        let side = self.side(dir)?;
        if is_held_file(side.file) && name == b".." {
            // The directory of the slots is no part of the view.
            return Err(Error::Stale);
        }
        if is_held_file(side.file) || is_dot(name) {
            return side.fs.lookup(ctx, side.file, name);
        }
        self.find(ctx, &self.name(ctx, side.file, name)?)
    }

    fn forget(&self, file: FileId, count: u64) {
        self.fs_of(file).forget(file, count);
    }

    fn getattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>) -> Result<Attr> {
        let side = self.side(file)?;
        let handle = handle.filter(|handle| self.owner(file, *handle) == side.file);
        Ok(Attr { node: file, ..side.fs.getattr(ctx, side.file, handle)? })
    }

    fn setattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>, change: &SetAttr) -> Result<Attr> {
        if self.is_idle_change(self.follow(file), change) {
            return self.getattr(ctx, file, None);
        }
        let side = self.for_change(ctx, file, "setattr")?;
        self.check_hole(side.file, change.size.unwrap_or(0))?;
        let handle = handle.filter(|handle| self.owner(file, *handle) == side.file);
        Ok(Attr { node: file, ..side.fs.setattr(ctx, side.file, handle, change)? })
    }

    fn set_protection(&self, ctx: &RequestContext, file: FileId, protection: Protection) -> Result<()> {
        let side = self.for_reading(file)?;
        side.fs.set_protection(ctx, side.file, protection)
    }

    fn readlink(&self, ctx: &RequestContext, file: FileId) -> Result<Bytes> {
        let side = self.side(file)?;
        side.fs.readlink(ctx, side.file)
    }

    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        let at = self.name(ctx, dir, name)?;
        let effect = if matches!(kind, NewKind::Symlink(_)) { at.rules.on_symlink() } else { at.rules.on_write() };
        if self.is_real(&at, effect)? {
            return self.view.mknod(ctx, at.dir, name, kind, mode);
        }
        let _turn = self.overlay.enter()?;
        if kind == NewKind::Directory && self.uncover_directory(&at)? {
            return self.find(ctx, &at);
        }
        self.add(&at, "create", |dir, name| self.overlay.counted.mknod(ctx, dir, name, kind, mode))
    }

    fn link(&self, ctx: &RequestContext, file: FileId, dir: FileId, name: &[u8]) -> Result<Attr> {
        let at = self.name(ctx, dir, name)?;
        let side = self.for_reading(file)?;
        if self.is_real(&at, at.rules.on_write())? == is_held_file(side.file) {
            return Err(Error::CrossZone);
        }
        if is_held_file(side.file) {
            let side = self.for_change(ctx, file, "link")?;
            return self.add(&at, "link", |dir, name| side.fs.link(ctx, side.file, dir, name));
        }
        let linked = self.view.link(ctx, side.file, at.dir, name)?;
        if at.rules.is_inspected() {
            self.overlay.note_written(side.file);
        }
        Ok(linked)
    }

    fn unlink(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.remove_file(ctx, &self.name(ctx, dir, name)?)
    }

    fn rmdir(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.remove_directory(ctx, &self.name(ctx, dir, name)?)
    }

    fn rename(
        &self,
        ctx: &RequestContext,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        if whiteout {
            return Err(Error::Invalid);
        }
        // Another rename would change the paths.
        let _turn = self.overlay.lock();
        self.move_name(ctx, &self.name(ctx, from.0, from.1)?, &self.name(ctx, to.0, to.1)?, mode, 0)
    }

    fn open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<Opened> {
        if ctx.reopens.is_some() {
            return self.view.open(ctx, file, flags);
        }
        let writes = flags.write || flags.truncate;
        let side = if writes { self.for_change(ctx, file, "write")? } else { self.for_reading(file)? };
        let index = if writes || is_held_file(side.file) { None } else { self.unflagged_index(side.file)? };
        let mut opened = side.fs.open(ctx, side.file, flags)?;
        if let Some(index) = index {
            // What Linux has cached may have other flags.
            opened.version = None;
            self.indexes.write().insert(Descriptor { file, handle: opened.handle }, index);
        }
        self.note_open(file, side.file, opened.handle);
        if writes && is_held_file(side.file) {
            self.overlay.writers.lock().insert(opened.handle);
        } else if writes && self.overlay.inspected_name(side.file).is_some() {
            self.overlay.secrets.lock().writing.insert(opened.handle, side.file);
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
        let at = self.name(ctx, dir, name)?;
        if self.is_real(&at, at.rules.on_write())? {
            let _flags = self.wait_for_flags(name);
            let (attr, opened) = self.view.create(ctx, at.dir, name, mode, flags)?;
            if at.rules.is_inspected() {
                self.overlay.secrets.lock().writing.insert(opened.handle, attr.node);
            }
            return Ok((attr, opened));
        }
        self.add(&at, "create", |dir, name| {
            let (attr, opened) = self.overlay.counted.create(ctx, dir, name, mode, flags)?;
            self.overlay.writers.lock().insert(opened.handle);
            Ok((attr, opened))
        })
    }

    fn tmpfile(&self, ctx: &RequestContext, dir: FileId, mode: u32) -> Result<(Attr, Opened)> {
        let side = self.side(dir)?;
        let is_held = is_held_file(side.file)
            || self
                .guard()
                .below(side.file, b"")
                .is_ok_and(|rules| rules.on_write() == Effect::Held || rules.leads_to_guarded());
        // Programs then use a temporary name, which can be renamed into the overlay.
        if is_held { Err(Error::NotSupported) } else { self.view.tmpfile(ctx, side.file, mode) }
    }

    fn read(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, out: &mut [u8]) -> Result<usize> {
        let open = Descriptor { file, handle };
        // The view checks and logs the read of an index too.
        let len = self.through(open, OpenFlags::READ, |fs, file, handle| fs.read(ctx, file, handle, offset, out))?;
        if let Some(index) = self.indexes.read().get(&open) {
            for (byte, unflagged) in out.iter_mut().zip(index.get(offset as usize..).unwrap_or_default()) {
                *byte = *unflagged;
            }
        }
        Ok(len)
    }

    fn write(&self, ctx: &RequestContext, file: FileId, handle: Handle, at: Position, data: &[u8]) -> Result<usize> {
        self.through(Descriptor { file, handle }, OpenFlags::WRITE, |fs, file, handle| {
            if let Position::At(offset) = at {
                self.check_hole(file, offset)?;
            }
            fs.write(ctx, file, handle, at, data)
        })
    }

    fn flush(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock_owner: u64) -> Result<()> {
        let owner = self.owner(file, handle);

        self.fs_of(owner).flush(ctx, owner, handle, lock_owner)
    }

    fn release(&self, ctx: &RequestContext, file: FileId, handle: Handle) -> Result<()> {
        let owner = self.note_close(file, handle);
        self.indexes.write().remove(&Descriptor { file, handle });
        if is_held_file(owner) {
            self.overlay.writers.lock().remove(&handle);
            self.overlay.closed.notify_all();
        } else if self.overlay.secrets.lock().writing.contains_key(&handle) {
            self.overlay.note_written(owner);
            self.overlay.secrets.lock().writing.remove(&handle);
        }
        self.fs_of(owner).release(ctx, owner, handle)
    }

    fn fsync(&self, ctx: &RequestContext, file: FileId, handle: Handle, data_only: bool) -> Result<()> {
        self.through(Descriptor { file, handle }, OpenFlags::READ, |fs, file, handle| {
            fs.fsync(ctx, file, handle, data_only).and_then(|()| self.sync_claims(file))
        })
    }

    fn fallocate(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        op: RangeOp,
        range: (u64, u64),
    ) -> Result<()> {
        self.through(Descriptor { file, handle }, OpenFlags::WRITE, |fs, file, handle| {
            self.check_hole(file, range.0.saturating_add(range.1))?;
            fs.fallocate(ctx, file, handle, op, range)
        })
    }

    fn seek(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, what: Seek) -> Result<u64> {
        self.through(Descriptor { file, handle }, OpenFlags::READ, |fs, file, handle| {
            fs.seek(ctx, file, handle, offset, what)
        })
    }

    fn copy_file_range(
        &self,
        ctx: &RequestContext,
        from: (FileId, Handle, u64),
        to: (FileId, Handle, u64),
        len: u64,
    ) -> Result<u64> {
        let is_real = |file: FileId| !is_held_file(file) && self.follow(file) == file;
        // Linux then copies by reading and writing.
        if is_real(from.0) && is_real(to.0) {
            self.view.copy_file_range(ctx, from, to, len)
        } else {
            Err(Error::CrossZone)
        }
    }

    fn opendir(&self, ctx: &RequestContext, dir: FileId) -> Result<Handle> {
        let side = self.side(dir)?;
        side.fs.opendir(ctx, side.file).inspect(|handle| self.note_open(dir, side.file, *handle))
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
        let file = self.owner(dir, handle);
        if !is_held_file(file) {
            return self.list_real(ctx, Descriptor { file, handle }, cookie, with_attr, sink);
        }
        let _turn = self.overlay.enter()?;
        self.overlay.counted.readdir(ctx, file, handle, cookie, false, sink)
    }

    fn releasedir(&self, ctx: &RequestContext, dir: FileId, handle: Handle) -> Result<()> {
        let file = self.note_close(dir, handle);
        self.listings.lock().remove(&Descriptor { file, handle });
        self.fs_of(file).releasedir(ctx, file, handle)
    }

    fn fsyncdir(&self, ctx: &RequestContext, dir: FileId, handle: Handle) -> Result<()> {
        let owner = self.owner(dir, handle);
        if !is_held_file(owner)
            && let Ok(rules) = self.guard().below(owner, b"")
        {
            let claims = self.overlay.claims.read();
            claims
                .in_directory(&rules.path())
                .iter()
                .try_for_each(|claim| claims.sync(crate::change::bytes(&claim.path)))?;
        }
        self.fs_of(owner).fsyncdir(ctx, owner, handle).and_then(|()| self.sync_claims(owner))
    }

    fn statfs(&self, ctx: &RequestContext, file: FileId) -> Result<FsStats> {
        self.fs_of(file).statfs(ctx, file)
    }

    fn getxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<Bytes> {
        let file = self.follow(file);
        if is_held_file(file) { Err(Error::NoAttribute) } else { self.view.getxattr(ctx, file, name) }
    }

    /// Extended attributes are not held, and programs know this error.
    fn setxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()> {
        let side = self.for_change(ctx, file, "setxattr")?;
        if is_held_file(side.file) || self.is_idle_change(side.file, &SetAttr::default()) {
            return Err(Error::NotSupported);
        }
        self.view.setxattr(ctx, side.file, name, value, flags)
    }

    fn listxattr(&self, ctx: &RequestContext, file: FileId) -> Result<Vec<u8>> {
        let file = self.follow(file);
        if is_held_file(file) { Ok(Vec::new()) } else { self.view.listxattr(ctx, file) }
    }

    fn removexattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<()> {
        let side = self.for_reading(file)?;
        if is_held_file(side.file) || self.is_idle_change(side.file, &SetAttr::default()) {
            return Err(Error::NoAttribute);
        }
        self.view.removexattr(ctx, side.file, name)
    }

    fn test_lock(&self, ctx: &RequestContext, file: FileId, lock: &LockRequest) -> Result<Option<LockFound>> {
        let file = self.follow(file);
        self.fs_of(file).test_lock(ctx, file, lock)
    }

    /// It may wait, so it goes without the overlay's lock.
    fn lock(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock: &LockRequest, wait: bool) -> Result<()> {
        let owner = self.owner(file, handle);
        self.fs_of(owner).lock(ctx, owner, handle, lock, wait)
    }

    fn unlock(&self, ctx: &RequestContext, file: FileId, lock: &LockRequest) -> Result<()> {
        let moved = self.follow(file);
        if moved != file {
            self.fs_of(moved).unlock(ctx, moved, lock)?;
        }
        self.fs_of(file).unlock(ctx, file, lock)
    }

    fn cache(&self) -> &dyn CacheControl {
        self
    }
}
