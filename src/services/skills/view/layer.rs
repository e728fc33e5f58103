//! The layer that serves `.agents/skills`, and passes all other calls on.
//!
//! While the agent has skills, the layer *covers* two names: `.agents` at the top, and `skills` in that. Neither can be
//! changed, and the second always leads to the approved skills, whatever real file has that name.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use nexus_kernel::command::{NewKind, RangeOp, RenameMode};
use nexus_kernel::fs::{Attr, DirEntry, FsStats, LockFound, LockRequest, Seek, XattrFlags};
use nexus_kernel::model::{FileKind, Inode, InodeFlags, Protection};
use nexus_kernel::vfs::{
    Barrier, CacheControl, CachePolicy, DirSink, Handle, Layer, OpenFlags, Opened, Position, SetAttr, Stage,
    is_attached,
};
use nexus_kernel::{Error, FileId, FileSystem, Ino, RequestContext, Result, forward};
use parking_lot::Mutex;

use super::Source;
use super::nodes::{AGENTS, FIRST_ID, SKILLS, Version, is_ours};

const AGENTS_NAME: &[u8] = b".agents";
const SKILLS_NAME: &[u8] = b"skills";
/// The position of a covered name in a real directory: after `.` and `..`, and before all stored entries.
const COVER_COOKIE: u64 = 255;

pub(crate) struct SkillLayer {
    pub(super) source: Arc<Source>,
    pub top: FileId,
}

impl Layer for SkillLayer {
    fn stage(&self) -> Stage {
        Stage::Skills
    }

    fn wrap(&self, inner: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        let (source, top) = (self.source.clone(), self.top);
        Arc::new(SkillFs { inner, source, top, open: Mutex::default(), next_handle: AtomicU64::new(FIRST_ID) })
    }
}

struct SkillFs {
    inner: Arc<dyn FileSystem>,
    source: Arc<Source>,
    top: FileId,
    open: Mutex<HashMap<Handle, Open>>,
    next_handle: AtomicU64,
}

/// What a handle keeps as it was, whatever is approved or removed later.
struct Open {
    version: Option<Arc<Version>>,
    entries: Arc<[DirEntry]>,
}

impl SkillFs {
    /// Returns the version that a file belongs to, if that is current or open. The two outer directories have none.
    fn version(&self, file: FileId) -> Result<Option<Arc<Version>>> {
        let current = self.source.current()?;
        if file == AGENTS || file == SKILLS {
            return Ok(None);
        }
        let open =
            || self.open.lock().values().filter_map(|open| open.version.as_ref()).find(|it| it.has(file)).cloned();
        current.values().find(|version| version.has(file)).cloned().or_else(open).map(Some).ok_or(Error::Stale)
    }

    fn attr(&self, file: FileId) -> Result<Attr> {
        let (version, top) = (self.version(file)?, self.inner.cache().peek(self.top).ok_or(Error::Stale)?);
        let node =
            version.as_ref().filter(|version| version.top != file).map(|version| version.node(file)).transpose()?;
        let (time, size) =
            (version.as_ref().map_or(top.btime, |it| it.time), node.map_or(0, |it| it.content.len() as u64));
        let inode = Inode {
            kind: node.map_or(FileKind::Directory, |node| node.kind),
            mode: if node.is_none_or(|node| node.is_executable) { 0o555 } else { 0o444 },
            nlink: 1,
            size,
            allocated: size,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            parent: Ino(0),
            flags: InodeFlags::default(),
            ..top
        };
        Ok(Attr { node: file, inode })
    }

    /// The real directory `.agents`, whether or not the agent may see it.
    fn real_agents(&self) -> Option<FileId> {
        self.source
            .session
            .tree
            .child(self.top, AGENTS_NAME)
            .ok()
            .filter(|attr| attr.inode.is_dir())
            .map(|attr| attr.node)
    }

    /// The directory that the agent finds as `.agents`. A real symbolic link or bucket could lead to other skills.
    fn agents(&self, ctx: &RequestContext) -> Result<FileId> {
        let Some(real) = self.real_agents() else { return Ok(AGENTS) };
        match self.inner.lookup(ctx, self.top, AGENTS_NAME) {
            Ok(found) if found.node == real => return Ok(real),
            Ok(found) => self.inner.forget(found.node, 1),
            Err(Error::NotFound) => {}
            Err(error) => return Err(error),
        }
        Ok(AGENTS)
    }

    /// The name that is covered in a real directory, if any.
    fn covered_in(&self, dir: FileId) -> Result<Option<&'static [u8]>> {
        Ok(match self.source.current()?.is_empty() {
            true => None,
            false if dir == self.top => Some(AGENTS_NAME),
            false => (self.real_agents() == Some(dir)).then_some(SKILLS_NAME),
        })
    }

    fn covers(&self, dir: FileId, name: &[u8]) -> Result<bool> {
        Ok((name == AGENTS_NAME || name == SKILLS_NAME) && self.covered_in(dir)? == Some(name))
    }

    /// The directory that a covered name leads to.
    fn cover(&self, ctx: &RequestContext, dir: FileId) -> Result<FileId> {
        if dir == self.top { self.agents(ctx) } else { Ok(SKILLS) }
    }

    fn refuse<T>(&self) -> Result<T> {
        self.source.session.record_denial(None, "change .agents/skills");
        Err(Error::ReadOnly)
    }

    /// Fails if a name cannot be added, replaced or removed.
    fn check_name(&self, dir: FileId, name: &[u8]) -> Result<()> {
        if is_ours(dir) || self.covers(dir, name)? { self.refuse() } else { Ok(()) }
    }

    /// Lists one of the layer's own directories.
    fn entries(&self, ctx: &RequestContext, dir: FileId) -> Result<Vec<DirEntry>> {
        let directory = |name: &[u8], id| (Bytes::copy_from_slice(name), id, FileKind::Directory);
        let (parent, children): (_, Vec<_>) = match self.version(dir)? {
            None if dir == AGENTS => (self.top, vec![directory(SKILLS_NAME, SKILLS)]),
            None => {
                (self.agents(ctx)?, self.source.current()?.iter().map(|(name, it)| directory(name, it.top)).collect())
            }
            Some(version) if version.node(dir)?.kind != FileKind::Directory => return Err(Error::NotDirectory),
            Some(version) => {
                let children = version.nodes()?.iter().filter(|node| node.parent == dir);
                (version.node(dir)?.parent, children.map(|node| (node.name.clone(), node.id, node.kind)).collect())
            }
        };
        let all = [directory(b".", dir), directory(b"..", parent)].into_iter().chain(children);
        Ok((1..)
            .zip(all)
            .map(|(cookie, (name, node, kind))| DirEntry { cookie, node, kind, name, attr: None })
            .collect())
    }

    fn track(&self, file: FileId, entries: Vec<DirEntry>) -> Result<Handle> {
        let open = Open { version: self.version(file)?, entries: entries.into() };
        let handle = Handle(self.next_handle.fetch_add(1, Ordering::Relaxed));
        self.open.lock().insert(handle, open);
        Ok(handle)
    }

    fn untrack(&self, handle: Handle) -> Result<()> {
        self.open.lock().remove(&handle).map(drop).ok_or(Error::BadHandle)
    }

    fn open_own(&self, file: FileId, flags: OpenFlags) -> Result<Opened> {
        if flags.write || flags.truncate {
            return self.refuse();
        }
        if self.attr(file)?.inode.is_dir() {
            return Err(Error::IsDirectory);
        }
        self.source.skills.opens.fetch_add(1, Ordering::Relaxed);
        // An id never has other content.
        Ok(Opened { handle: self.track(file, Vec::new())?, version: Some(0) })
    }

    fn read_own(&self, file: FileId, offset: u64, out: &mut [u8]) -> Result<usize> {
        let version = self.version(file)?.ok_or(Error::IsDirectory)?;
        let mut rest = version.node(file)?.content.get(offset.try_into().unwrap_or(usize::MAX)..).unwrap_or_default();
        std::io::Read::read(&mut rest, out).map_err(|error| Error::from_io("read a skill", &error))
    }

    fn seek_own(&self, file: FileId, offset: u64, what: Seek) -> Result<u64> {
        let size = self.attr(file)?.inode.size;
        (offset < size).then_some(if what == Seek::Data { offset } else { size }).ok_or(Error::NoSuchOffset)
    }
}

/// Implements methods that give an answer of their own for the layer's files, and pass the others on.
macro_rules! split {
    ($this:ident, $ctx:ident, $file:ident: $($method:ident($($arg:ident: $ty:ty),*) -> $result:ty = $own:expr;)+) => {$(
        fn $method(&$this, $ctx: &RequestContext, $file: FileId, $($arg: $ty),*) -> Result<$result> {
            if is_ours($file) { $own } else { $this.inner.$method($ctx, $file, $($arg),*) }
        }
    )+};
}

/// Implements methods that add or remove one name.
macro_rules! checking_name {
    ($($method:ident($($arg:ident: $ty:ty),*) -> $result:ty;)+) => {$(
        fn $method(&self, ctx: &RequestContext, dir: FileId, name: &[u8], $($arg: $ty),*) -> Result<$result> {
            self.check_name(dir, name).and_then(|()| self.inner.$method(ctx, dir, name, $($arg),*))
        }
    )+};
}

impl FileSystem for SkillFs {
    forward!(inner: errno);

    split! { self, ctx, file:
        getattr(handle: Option<Handle>) -> Attr = self.attr(file);
        readlink() -> Bytes = Err(Error::Invalid);
        open(flags: OpenFlags) -> Opened = self.open_own(file, flags);
        read(handle: Handle, offset: u64, out: &mut [u8]) -> usize = self.read_own(file, offset, out);
        seek(handle: Handle, offset: u64, what: Seek) -> u64 = self.seek_own(file, offset, what);
        flush(handle: Handle, lock_owner: u64) -> () = Ok(());
        fsync(handle: Handle, data_only: bool) -> () = Ok(());
        release(handle: Handle) -> () = self.untrack(handle);
        opendir() -> Handle = self.track(file, self.entries(ctx, file)?);
        fsyncdir(handle: Handle) -> () = Ok(());
        releasedir(handle: Handle) -> () = self.untrack(handle);
        statfs() -> FsStats = self.inner.statfs(ctx, self.top);
        getxattr(name: &[u8]) -> Bytes = Err(Error::NoAttribute);
        listxattr() -> Vec<u8> = Ok(Vec::new());

        // Nobody gets an exclusive lock, so shared ones need no record.
        test_lock(lock: &LockRequest) -> Option<LockFound> = Ok(None);
        lock(handle: Handle, lock: &LockRequest, wait: bool) -> () = if lock.exclusive { self.refuse() } else { Ok(()) };
        unlock(lock: &LockRequest) -> () = Ok(());

        setattr(handle: Option<Handle>, change: &SetAttr) -> Attr = self.refuse();
        set_protection(protection: Protection) -> () = self.refuse();
        tmpfile(mode: u32) -> (Attr, Opened) = self.refuse();
        write(handle: Handle, at: Position, data: &[u8]) -> usize = self.refuse();
        fallocate(handle: Handle, op: RangeOp, range: (u64, u64)) -> () = self.refuse();
        setxattr(name: &[u8], value: &[u8], flags: XattrFlags) -> () = self.refuse();
        removexattr(name: &[u8]) -> () = self.refuse();
    }

    checking_name! {
        mknod(kind: NewKind, mode: u32) -> Attr;
        create(mode: u32, flags: OpenFlags) -> (Attr, Opened);
        unlink() -> ();
        rmdir() -> ();
    }

    fn lookup(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr> {
        let file = match is_ours(dir) {
            true if name == b"." => dir,
            true => self.entries(ctx, dir)?.iter().find(|entry| entry.name == name).ok_or(Error::NotFound)?.node,
            false if self.covers(dir, name)? => self.cover(ctx, dir)?,
            false => return self.inner.lookup(ctx, dir, name),
        };
        if is_ours(file) { self.attr(file) } else { self.inner.lookup(ctx, file, b".") }
    }

    fn forget(&self, file: FileId, count: u64) {
        if !is_ours(file) {
            self.inner.forget(file, count);
        }
    }

    fn link(&self, ctx: &RequestContext, file: FileId, dir: FileId, name: &[u8]) -> Result<Attr> {
        self.check_name(dir, name)?;
        if is_ours(file) { Err(Error::CrossZone) } else { self.inner.link(ctx, file, dir, name) }
    }

    fn rename(
        &self,
        ctx: &RequestContext,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        self.check_name(from.0, from.1)?;
        self.check_name(to.0, to.1)?;
        self.inner.rename(ctx, from, to, mode, whiteout)
    }

    fn copy_file_range(
        &self,
        ctx: &RequestContext,
        from: (FileId, Handle, u64),
        to: (FileId, Handle, u64),
        len: u64,
    ) -> Result<u64> {
        // EXDEV makes the caller read and write instead.
        if is_ours(from.0) || is_ours(to.0) {
            Err(Error::CrossZone)
        } else {
            self.inner.copy_file_range(ctx, from, to, len)
        }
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
        if is_ours(dir) {
            self.source.current()?;
            let entries = self.open.lock().get(&handle).ok_or(Error::BadHandle)?.entries.clone();
            let _ = entries.iter().filter(|entry| entry.cookie > cookie).cloned().try_for_each(sink);
            return Ok(());
        }
        let Some(name) = self.covered_in(dir)? else {
            return self.inner.readdir(ctx, dir, handle, cookie, with_attr, sink);
        };
        // A call that passes nothing marks the end, so it must go on past a page that has only the covered name.
        loop {
            let (start, mut has_passed) = (cookie, false);
            self.inner.readdir(ctx, dir, handle, start, with_attr, &mut |entry| {
                if start < COVER_COOKIE && entry.cookie > COVER_COOKIE {
                    return ControlFlow::Break(());
                }
                cookie = entry.cookie;
                if entry.name != name {
                    has_passed = true;
                    return sink(entry);
                }
                if entry.attr.is_some() && is_attached(entry.node) {
                    self.inner.forget(entry.node, 1);
                }
                ControlFlow::Continue(())
            })?;
            if !has_passed && start < COVER_COOKIE {
                let (node, name) = (self.cover(ctx, dir)?, Bytes::from_static(name));
                let _ = sink(DirEntry { cookie: COVER_COOKIE, node, kind: FileKind::Directory, name, attr: None });
            }
            if has_passed || cookie == start {
                return Ok(());
            }
        }
    }

    fn cache(&self) -> &dyn CacheControl {
        self
    }
}

impl CacheControl for SkillFs {
    fn policy(&self, file: FileId) -> CachePolicy {
        if is_ours(file) { CachePolicy::UNCACHED } else { self.inner.cache().policy(file) }
    }

    fn peek(&self, file: FileId) -> Option<Inode> {
        if is_ours(file) { None } else { self.inner.cache().peek(file) }
    }

    fn catch_up(&self, file: FileId, barrier: Barrier) -> Result<()> {
        if is_ours(file) { Ok(()) } else { self.inner.cache().catch_up(file, barrier) }
    }

    fn has_replicated_locks(&self, file: FileId) -> bool {
        !is_ours(file) && self.inner.cache().has_replicated_locks(file)
    }

    fn inode_number(&self, file: FileId) -> Option<u64> {
        if is_ours(file) { None } else { self.inner.cache().inode_number(file) }
    }
}
