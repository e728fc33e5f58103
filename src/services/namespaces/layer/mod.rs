//! The layer that enforces a view: it hides, authorizes, and records opens and denials. All three need the same walk
//! from a file to the root, so one layer does them.

mod checks;

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::command::{NewKind, RangeOp, RenameMode};
use nexus_kernel::fs::{Attr, DirEntry, LockFound, LockRequest, Seek, XattrFlags};
use nexus_kernel::model::{FileKind, InodeFlags, Protection, XATTR_ACL_ACCESS};
use nexus_kernel::util::id_map::IdMap;
use nexus_kernel::vfs::{DirSink, Handle, Layer, OpenFlags, Opened, Position, SetAttr, Stage, is_attached};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result, forward};

use super::open_files::{OpenFile, OpenHandle};
use super::place::Place;
use super::session::ViewSession;
use super::viewpoint::Viewpoint;
use crate::api::Action;
use crate::event_log::OFFLINE;
use crate::steps::{Descriptor, Through};
use checks::{Checker, Found, present};

pub(crate) struct ViewLayer {
    pub session: Arc<ViewSession>,
    /// The directory that the front end serves.
    pub root: FileId,
    /// Listings have the hidden names that allow a substitute. The layer for held changes then decides about them.
    pub lists_secrets: bool,
}

impl Layer for ViewLayer {
    fn stage(&self) -> Stage {
        Stage::Authorization
    }

    fn wrap(&self, inner: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        Arc::new(ViewFs { inner, session: self.session.clone(), root: self.root, lists_secrets: self.lists_secrets })
    }
}

struct ViewFs {
    inner: Arc<dyn FileSystem>,
    session: Arc<ViewSession>,
    root: FileId,
    lists_secrets: bool,
}

impl ViewFs {
    /// Starts the checks of one call.
    fn check(&self, op: &'static str) -> Result<Checker<'_>> {
        Checker::new(self, op)
    }

    fn track(&self, view: &Viewpoint, place: Arc<Place>, handle: Handle) {
        let mut open = self.session.open_files.lock();
        let file = open.entry(place.id).or_insert_with(|| OpenFile { place: place.clone(), handles: IdMap::default() });
        file.place = place;
        file.handles
            .insert(handle, OpenHandle { fence: view.policy.fence(), has_written: false, has_written_offline: false });
    }

    /// Counts a reference to a file of an attached bucket, and remembers its name.
    fn note_name(&self, file: FileId, dir: FileId, name: &[u8], references: u64) {
        if self.session.tree.is_in_bucket(file) && !matches!(name, b"." | b"..") {
            let link = crate::tree::Link { dir, name: Bytes::copy_from_slice(name) };
            let mut names = self.session.bucket_names.lock();
            let count = names.get(&file).map_or(0, |(_, count)| *count) + references;
            (count > 0).then(|| names.insert(file, (link, count)));
        }
    }

    /// Makes a change, and records it if no journal does: in an attached bucket, a tracked directory, or a zone that is
    /// offline.
    fn recorded<T>(
        &self,
        ctx: &RequestContext,
        op: &str,
        place: &Place,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        self.recorded_with(op, place, None, "", change)
            .inspect(|_| self.session.report_change(ctx.pid, Through::Name, place))
    }

    fn recorded_with<T>(
        &self,
        op: &str,
        place: &Place,
        target: Option<&Place>,
        detail: &str,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let was_offline = self.is_offline(place.id);
        let result = change()?;
        // A change that meets a switch may get two events, but never none.
        let detail = if was_offline || self.is_offline(place.id) { OFFLINE } else { detail };
        if (is_attached(place.id) || detail == OFFLINE)
            && let Err(error) = self.session.record(op, place, target, detail)
        {
            tracing::warn!("cannot record a change in an attached bucket or an offline zone: {error}");
        }
        Ok(result)
    }

    fn is_offline(&self, file: FileId) -> bool {
        file.zone() != FileId::ROOT.zone()
            && !is_attached(file)
            && self.session.tree.zone(file.zone()).is_ok_and(|zone| zone.is_offline())
    }

    /// Checks a change of a file's attributes, and makes it.
    fn change<T>(
        &self,
        ctx: &RequestContext,
        op: &'static str,
        file: FileId,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let place = self.check(op)?.file(file, Action::Write)?;
        let result = self.recorded_with(op, &place, None, "", change)?;
        // Linux does not say through which descriptor attributes are changed.
        let handle = self.session.open_files.lock().get(&file).and_then(|open| open.handles.keys().next().copied());
        let through = handle.map_or(Through::Name, |handle| Through::Attributes(Descriptor { file, handle }));
        self.session.report_change(ctx.pid, through, &place);
        Ok(result)
    }

    /// Checks a change of content, and makes it. Rights are checked each time, so that a revocation stops open
    /// descriptors. Only a handle's first change is recorded, and its first offline.
    fn change_content<T>(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let place = self.check("write")?.through(file, handle)?.file(file, Action::Write)?;
        self.session.report_change(ctx.pid, Through::Write(Descriptor { file, handle }), &place);
        let is_offline = self.is_offline(file);
        let is_covered = |state: &OpenHandle| if is_offline { state.has_written_offline } else { state.has_written };
        if self.session.open_files.lock().get(&file).and_then(|open| open.handles.get(&handle)).is_none_or(is_covered) {
            return change();
        }
        let result = self.recorded_with("write", &place, None, "", change)?;
        if let Some(state) =
            self.session.open_files.lock().get_mut(&file).and_then(|open| open.handles.get_mut(&handle))
        {
            state.has_written = true;
            state.has_written_offline |= is_offline;
        }
        Ok(result)
    }

    /// Looks up a name. In a branch, a zone or bucket that covers the live directory covers the branch's too.
    fn lookup_across(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr> {
        let (found, tree) = (self.inner.lookup(ctx, dir, name)?, &self.session.tree);
        let live = tree.live_mount_point(found.node).and_then(|live| tree.fs().parent_and_name(live).ok());
        let Some((parent, name)) = live else { return Ok(found) };
        let root = self.inner.lookup(ctx, parent, &name)?;
        let is_zone = root.node.zone() != parent.zone() && !tree.fs().router().is_view(root.node.zone());
        Ok(if is_attached(root.node) || is_zone { root } else { found })
    }

    fn remove(
        &self,
        op: &'static str,
        ctx: &RequestContext,
        dir: FileId,
        name: &[u8],
        remove: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let (place, _) = self.check(op)?.removable(ctx, dir, name)?;
        self.recorded(ctx, op, &place, remove)
    }

    /// Returns an entry of a listing as the view shows it, if it does.
    fn listed(
        &self,
        check: &Checker<'_>,
        ctx: &RequestContext,
        dir: &Arc<Place>,
        mut entry: DirEntry,
    ) -> Result<Option<DirEntry>> {
        if matches!(&*entry.name, b"." | b"..") {
            return Ok(Some(entry));
        }
        let is_dir = matches!(entry.kind, FileKind::Directory | FileKind::Mount);
        let is_mount_point =
            || self.inner.cache().peek(entry.node).is_some_and(|inode| inode.flags.has(InodeFlags::MOUNT));
        let tree = &self.session.tree;
        let is_replaced = || tree.shown(entry.node) != entry.node || tree.live_mount_point(entry.node).is_some();
        if is_dir && (is_replaced() || is_mount_point()) {
            let found = check.find(ctx, dir, &entry.name)?;
            return Ok(found.filter(|found| found.is_shown).map(|_| DirEntry { attr: None, ..entry }));
        }
        let place = check.decide(check.view.existing(dir, entry.name.clone(), entry.node))?;
        entry.attr = entry.attr.map(|attr| present(attr, &place));
        if self.lists_secrets && place.standing.allows_substitute() {
            return Ok(Some(entry));
        }
        Ok((place.standing.rights.read || is_dir && check.decide(check.view.shows(&place))?).then_some(entry))
    }
}

impl FileSystem for ViewFs {
    // Closing, syncing and unlocking must work for a fenced descriptor, and change nothing that was not allowed before.
    forward!(inner: flush, fsync, releasedir, fsyncdir, statfs, unlock, errno, cache);

    fn lookup(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr> {
        let check = self.check("lookup")?;
        if matches!(name, b"." | b"..") {
            let place = check.decide(check.view.locate(dir)).and_then(|place| check.shown(place))?;
            let place = place.parent.clone().filter(|_| name == b".." && dir != self.root).unwrap_or(place);
            let attr = self.inner.lookup(ctx, place.id, b".")?;
            place.parent.iter().for_each(|parent| self.note_name(attr.node, parent.id, &place.name, 1));
            return Ok(present(attr, &place));
        }
        let Found { place, attr, reference, .. } = check.named(ctx, &check.directory(dir)?, name)?;
        reference.hand_over();
        self.note_name(attr.node, dir, name, 1);
        let shown = present(attr, &place);
        if attr.inode.kind == FileKind::Regular && !self.session.tree.is_in_bucket(attr.node) {
            self.session.note_lookup(place);
        }
        Ok(shown)
    }

    fn forget(&self, file: FileId, count: u64) {
        if is_attached(file) {
            let mut names = self.session.bucket_names.lock();
            match names.get_mut(&file) {
                Some((_, left)) if *left > count => *left -= count,
                _ => drop(names.remove(&file)),
            }
        }
        self.inner.forget(file, count);
    }

    fn getattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>) -> Result<Attr> {
        if file == self.root {
            // A mount whose root fails cannot even be unmounted by its path.
            let place = self.session.viewpoint().and_then(|view| view.directory(file));
            let attr = self.inner.getattr(ctx, file, handle)?;
            return Ok(place.map_or_else(|_| checks::bare(attr), |place| present(attr, &place)));
        }
        let check = self.check("stat")?;
        let shown = check.decide(check.view.locate(file)).and_then(|place| check.shown(place));
        let attr = self.inner.getattr(ctx, file, handle)?;
        match shown {
            Ok(place) => Ok(present(attr, &place)),
            Err(Error::NotFound) if self.session.open_files.lock().contains_key(&file) => Ok(attr),
            // A removed directory can still be somebody's working directory.
            Err(Error::NotFound) if attr.inode.nlink == 0 => Ok(attr),
            Err(error) => Err(error),
        }
    }

    fn setattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>, change: &SetAttr) -> Result<Attr> {
        let op = if change.size.is_some() { "truncate" } else { "setattr" };
        if let Some(handle) = handle.filter(|_| change.size.is_some()) {
            self.check(op)?.through(file, handle)?;
        }
        self.change(ctx, op, file, || self.inner.setattr(ctx, file, handle, change))
    }

    fn set_protection(&self, ctx: &RequestContext, file: FileId, protection: Protection) -> Result<()> {
        self.change(ctx, "setattr", file, || self.inner.set_protection(ctx, file, protection))
    }

    fn readlink(&self, ctx: &RequestContext, file: FileId) -> Result<Bytes> {
        self.check("readlink")?.file(file, Action::Read)?;
        self.inner.readlink(ctx, file)
    }

    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        let op = match kind {
            NewKind::Directory => "mkdir",
            NewKind::Symlink(_) => "symlink",
            _ => "create",
        };
        let place = self.check(op)?.new_name(dir, name, None, op == "symlink")?;
        let attr = self.recorded(ctx, op, &place, || self.inner.mknod(ctx, dir, name, kind, mode))?;
        self.note_name(attr.node, dir, name, 1);
        Ok(attr)
    }

    fn link(&self, ctx: &RequestContext, file: FileId, dir: FileId, name: &[u8]) -> Result<Attr> {
        let check = self.check("link")?;
        let source = check.file(file, Action::Read)?;
        let target = check.carry(&source, &self.inner.getattr(ctx, file, None)?, dir, name)?;
        let attr = self.recorded(ctx, "link", &target, || self.inner.link(ctx, file, dir, name))?;
        self.note_name(attr.node, dir, name, 1);
        Ok(attr)
    }

    fn unlink(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.remove("unlink", ctx, dir, name, || self.inner.unlink(ctx, dir, name))
    }

    fn rmdir(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        self.remove("rmdir", ctx, dir, name, || self.inner.rmdir(ctx, dir, name))
    }

    fn rename(
        &self,
        ctx: &RequestContext,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        let check = self.check("rename")?;
        let (source, attr) = check.removable(ctx, from.0, from.1)?;
        let target = check.carry(&source, &attr, to.0, to.1)?;
        let replaced = check.find(ctx, &check.directory(to.0)?, to.1)?;
        if let Some(Found { place, attr, .. }) = replaced.as_ref().filter(|_| mode != RenameMode::NoReplace) {
            check.require(place, Action::Write)?;
            if mode == RenameMode::Exchange {
                check.carry(place, attr, from.0, from.1)?;
            }
        }
        let op = if mode == RenameMode::Exchange { "exchange" } else { "rename" };
        let detail = if replaced.is_some() && mode != RenameMode::Exchange { "replaced" } else { "" };
        self.recorded_with(op, &source, Some(&target), detail, || self.inner.rename(ctx, from, to, mode, whiteout))?;
        self.session.report_change(ctx.pid, Through::Name, &source);
        self.session.report_change(ctx.pid, Through::Name, &target);
        self.note_name(attr.node, to.0, to.1, 0);
        Ok(())
    }

    fn open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<Opened> {
        let check = self.check("open")?;
        if let Some(handle) = ctx.reopens {
            if self.session.open_files.lock().get(&file).is_some_and(|open| open.handles.contains_key(&handle)) {
                return self.inner.open(ctx, file, flags);
            }
            // A layer above may have opened the handle on another file, such as a held copy.
            let place = check.decide(check.view.locate(file))?;
            return self.inner.open(ctx, file, flags).inspect(|opened| self.track(&check.view, place, opened.handle));
        }
        let place = check.file(file, if flags.write || flags.truncate { Action::Write } else { Action::Read })?;
        let open = || self.inner.open(ctx, file, flags);
        // In a bucket, truncating is part of the write that follows.
        let is_change = flags.truncate && !is_attached(file);
        let opened = if is_change { self.recorded(ctx, "truncate", &place, open)? } else { open()? };
        if flags.truncate && !is_change {
            self.session.report_change(ctx.pid, Through::Name, &place);
        }
        let recorded = match (flags.read, flags.write) {
            (true, false) => self.session.record_read(&place, check.view.policy.fold_reads),
            (true, true) => self.session.record("open", &place, None, "read write"),
            (false, write) => self.session.record("open", &place, None, if write { "write" } else { "" }),
        };
        check.decide(recorded).inspect_err(|_| drop(self.inner.release(ctx, file, opened.handle)))?;
        self.track(&check.view, place, opened.handle);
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
        let check = self.check("create")?;
        let place = check.new_name(dir, name, None, false)?;
        let create = || self.inner.create(ctx, dir, name, mode, flags);
        let (attr, opened) = match self.recorded_with("create", &place, None, "", create) {
            // The caller would go on to open a file that it cannot find.
            Err(Error::Exists)
                if check.find(ctx, &check.directory(dir)?, name)?.is_some_and(|found| !found.is_shown) =>
            {
                return Err(check.deny(&place, Error::AccessDenied));
            }
            created => created?,
        };
        let descriptor = Descriptor { file: attr.node, handle: opened.handle };
        let through = if flags.exclusive { Through::ExclusiveCreation(descriptor) } else { Through::Name };
        self.session.report_change(ctx.pid, through, &place);
        self.note_name(attr.node, dir, name, 1);
        self.track(&check.view, Arc::new(place.of(attr.node)), opened.handle);
        Ok((attr, opened))
    }

    fn tmpfile(&self, ctx: &RequestContext, dir: FileId, mode: u32) -> Result<(Attr, Opened)> {
        let check = self.check("create")?;
        let place = check.new_name(dir, b"", None, false)?;
        let (attr, opened) = self.inner.tmpfile(ctx, dir, mode)?;
        self.track(&check.view, Arc::new(place.of(attr.node)), opened.handle);
        Ok((attr, opened))
    }

    fn read(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, out: &mut [u8]) -> Result<usize> {
        self.check("read")?.through(file, handle)?;
        self.inner.read(ctx, file, handle, offset, out)
    }

    fn write(&self, ctx: &RequestContext, file: FileId, handle: Handle, at: Position, data: &[u8]) -> Result<usize> {
        self.change_content(ctx, file, handle, || self.inner.write(ctx, file, handle, at, data))
    }

    fn release(&self, ctx: &RequestContext, file: FileId, handle: Handle) -> Result<()> {
        let mut open = self.session.open_files.lock();
        if open.get_mut(&file).is_some_and(|open| open.handles.remove(&handle).is_some() && open.handles.is_empty()) {
            open.remove(&file);
        }
        drop(open);
        self.inner.release(ctx, file, handle)
    }

    fn fallocate(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        op: RangeOp,
        range: (u64, u64),
    ) -> Result<()> {
        self.change_content(ctx, file, handle, || self.inner.fallocate(ctx, file, handle, op, range))
    }

    fn seek(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, what: Seek) -> Result<u64> {
        self.check("read")?.through(file, handle)?;
        self.inner.seek(ctx, file, handle, offset, what)
    }

    fn copy_file_range(
        &self,
        ctx: &RequestContext,
        from: (FileId, Handle, u64),
        to: (FileId, Handle, u64),
        len: u64,
    ) -> Result<u64> {
        self.check("read")?.through(from.0, from.1)?;
        self.change_content(ctx, to.0, to.1, || self.inner.copy_file_range(ctx, from, to, len))
    }

    fn opendir(&self, ctx: &RequestContext, dir: FileId) -> Result<Handle> {
        self.check("list")?.directory(dir)?;
        self.inner.opendir(ctx, dir)
    }

    fn readdir(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        handle: Handle,
        mut cookie: u64,
        with_attr: bool,
        sink: &mut DirSink<'_>,
    ) -> Result<()> {
        let check = self.check("list")?;
        let place = check.directory(dir)?;
        // A call that passes nothing marks the end, so it must go on past pages of hidden entries.
        loop {
            let (start, mut has_passed, mut failed) = (cookie, false, Ok(()));
            self.inner.readdir(ctx, dir, handle, start, with_attr, &mut |entry| {
                let (file, name, has_reference) = (entry.node, entry.name.clone(), entry.attr.is_some());
                cookie = entry.cookie;
                match self.listed(&check, ctx, &place, entry) {
                    Ok(Some(entry)) => {
                        has_passed = true;
                        sink(entry)?;
                        self.note_name(file, dir, &name, u64::from(has_reference));
                    }
                    Ok(None) if has_reference && is_attached(file) => self.inner.forget(file, 1),
                    Ok(None) => {}
                    Err(error) => {
                        failed = Err(error);
                        return ControlFlow::Break(());
                    }
                }
                ControlFlow::Continue(())
            })?;
            // After an error, the next call meets it again.
            if has_passed || failed.is_err() || cookie == start {
                return if has_passed { Ok(()) } else { failed };
            }
        }
    }

    fn getxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<Bytes> {
        // Linux needs the ACL of a bare directory to let anybody through it.
        match self.check("getxattr")?.visible(file)?.standing.rights.read || name == XATTR_ACL_ACCESS {
            true => self.inner.getxattr(ctx, file, name),
            false => Err(Error::NoAttribute),
        }
    }

    fn setxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()> {
        self.change(ctx, "setxattr", file, || self.inner.setxattr(ctx, file, name, value, flags))
    }

    fn listxattr(&self, ctx: &RequestContext, file: FileId) -> Result<Vec<u8>> {
        let is_readable = self.check("listxattr")?.visible(file)?.standing.rights.read;
        if is_readable { self.inner.listxattr(ctx, file) } else { Ok(Vec::new()) }
    }

    fn removexattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<()> {
        self.change(ctx, "removexattr", file, || self.inner.removexattr(ctx, file, name))
    }

    fn test_lock(&self, ctx: &RequestContext, file: FileId, lock: &LockRequest) -> Result<Option<LockFound>> {
        self.check("lock")?.file(file, Action::Read)?;
        self.inner.test_lock(ctx, file, lock)
    }

    fn lock(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock: &LockRequest, wait: bool) -> Result<()> {
        self.check("lock")?.through(file, handle)?.file(file, Action::Read)?;
        self.inner.lock(ctx, file, handle, lock, wait)
    }
}
