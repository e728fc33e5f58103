//! [`MountTable`]: one tree made of the volume, its zones and the file systems attached to it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::RwLock;

use super::{
    Barrier, CacheControl, CachePolicy, DirSink, FileSystem, Handle, OpenFlags, Opened, Position, RequestContext,
    Resolved, SetAttr,
};
use crate::command::{NewKind, RangeOp, RenameMode};
use crate::error::{Errno, Error, Result};
use crate::fs::{Attr, DirEntry, FsStats, LockFound, LockRequest, NexusFs, Seek, XattrFlags};
use crate::ids::{FileId, Ino, ZoneIndex};
use crate::model::{Inode, InodeFlags, Protection};

/// Attached file systems take the indexes from here up, and zones those below.
const FIRST_ATTACHED: u16 = 0xC000;

/// Bounds a walk to the root, which concurrent renames could make endless.
const MAX_DEPTH: usize = 4096;

/// Whether an id of a [`MountTable`] belongs to an attached file system.
pub fn is_attached(file: FileId) -> bool {
    file.zone().0 >= FIRST_ATTACHED
}

/// Keeps a directory in its place until it is dropped; see [`AttachedFileSystems::pin`].
pub struct PinnedDir(#[allow(dead_code, reason = "only keeps the weak reference alive")] Arc<FileId>);

/// The file systems that are attached to directories of a volume. All its mount tables share them.
#[derive(Default)]
pub struct AttachedFileSystems(RwLock<Attached>);

#[derive(Default)]
struct Attached {
    /// By index. An index is never reused, so an old id cannot reach another file system.
    slots: Vec<Option<Arc<dyn FileSystem>>>,
    by_mount_point: HashMap<FileId, ZoneIndex>,
    pins: Vec<Weak<FileId>>,
}

impl AttachedFileSystems {
    /// Covers the directory `mount_point` with `fs`. Returns the id of its root.
    pub fn attach(&self, mount_point: FileId, fs: Arc<dyn FileSystem>) -> Result<FileId> {
        let mut attached = self.0.write();
        if attached.by_mount_point.contains_key(&mount_point) {
            return Err(Error::Busy);
        }
        let index = u16::try_from(usize::from(FIRST_ATTACHED) + attached.slots.len()).map_err(|_| Error::NoSpace)?;
        attached.slots.push(Some(fs));
        attached.by_mount_point.insert(mount_point, ZoneIndex(index));
        Ok(FileId::new(ZoneIndex(index), Ino::ROOT))
    }

    /// The number of file systems that were ever attached.
    pub fn count(&self) -> usize {
        self.0.read().slots.len()
    }

    /// Goes on after an earlier process, in which [`AttachedFileSystems::count`] had reached `count`.
    pub fn continue_after(&self, count: usize) {
        let slots = &mut self.0.write().slots;
        slots.resize(count.max(slots.len()), None);
    }

    /// Attaches `fs` under the id that its root had in that process.
    pub fn attach_again(&self, mount_point: FileId, root: FileId, fs: Arc<dyn FileSystem>) -> Result<()> {
        let mut attached = self.0.write();
        let slot = root.zone().0.checked_sub(FIRST_ATTACHED).ok_or(Error::Invalid)?;
        *attached.slots.get_mut(usize::from(slot)).ok_or(Error::Invalid)? = Some(fs);
        attached.by_mount_point.insert(mount_point, root.zone());
        Ok(())
    }

    /// Uncovers a directory. The ids and handles of the file system that covered it are stale from now on.
    pub fn detach(&self, mount_point: FileId) -> Option<Arc<dyn FileSystem>> {
        let mut attached = self.0.write();
        let index = attached.by_mount_point.remove(&mount_point)?;
        attached.slots.get_mut(usize::from(index.0.checked_sub(FIRST_ATTACHED)?))?.take()
    }

    /// Shows a zone on a directory that it is about to replace, until [`AttachedFileSystems::detach`]. There is then
    /// no moment at which a lookup finds neither.
    pub fn cover_with_zone(&self, dir: FileId, zone: ZoneIndex) {
        self.0.write().by_mount_point.entry(dir).or_insert(zone);
    }

    /// Makes mount tables refuse to rename the ancestors of `dir`, because Linux has something mounted on it. Linux
    /// detaches a mount whose path has changed behind its back.
    pub fn pin(&self, dir: FileId) -> PinnedDir {
        let (pin, mut attached) = (Arc::new(dir), self.0.write());
        attached.pins.retain(|pin| pin.strong_count() > 0);
        attached.pins.push(Arc::downgrade(&pin));
        PinnedDir(pin)
    }

    fn covering(&self, dir: FileId) -> Option<ZoneIndex> {
        self.0.read().by_mount_point.get(&dir).copied()
    }
}

/// A [`FileSystem`] in which a lookup of a mount point returns the root of the zone or file system mounted there.
///
/// An id's high 16 bits say where it belongs, so each file keeps one id. Renames and hard links do not cross. A zone
/// that this node has not joined shows as a directory that cannot be entered.
pub struct MountTable {
    volume: Arc<NexusFs>,
    attached: Arc<AttachedFileSystems>,
    /// For `..`: the directory from which each root was last entered. A zone can be mounted in several places.
    parents: RwLock<HashMap<ZoneIndex, FileId>>,
}

/// The file system that owns an id, and the translation to and from its own ids.
struct Route<'a> {
    volume: &'a NexusFs,
    attached: Option<Arc<dyn FileSystem>>,
    /// The high bits that the file system does not know about.
    tag: u64,
}

impl Route<'_> {
    fn fs(&self) -> &dyn FileSystem {
        self.attached.as_deref().unwrap_or(self.volume)
    }

    /// Adds or removes the tag.
    fn id(&self, file: FileId) -> FileId {
        FileId(file.0 ^ self.tag)
    }

    /// Adds or removes the tag.
    fn handle(&self, handle: Handle) -> Handle {
        Handle(handle.0 ^ self.tag)
    }

    fn attr(&self, attr: Attr) -> Attr {
        Attr { node: self.id(attr.node), ..attr }
    }

    fn opened(&self, opened: Opened) -> Opened {
        Opened { handle: self.handle(opened.handle), ..opened }
    }
}

impl MountTable {
    /// A table over one mount's handle to the volume.
    pub fn new(volume: Arc<NexusFs>, attached: Arc<AttachedFileSystems>) -> MountTable {
        MountTable { volume, attached, parents: RwLock::default() }
    }

    fn route(&self, file: FileId) -> Result<Route<'_>> {
        let Some(slot) = file.zone().0.checked_sub(FIRST_ATTACHED) else {
            return Ok(Route { volume: &self.volume, attached: None, tag: 0 });
        };
        let fs = self.attached.0.read().slots.get(usize::from(slot)).cloned().flatten().ok_or(Error::Stale)?;
        Ok(Route { volume: &self.volume, attached: Some(fs), tag: FileId::new(file.zone(), Ino(0)).0 })
    }

    /// The route for a change. `NexusFs` enforces a read-only mount itself; attached file systems do not know of it.
    fn route_change(&self, file: FileId) -> Result<Route<'_>> {
        let route = self.route(file)?;
        if route.attached.is_some() && self.volume.is_read_only() { Err(Error::ReadOnly) } else { Ok(route) }
    }

    /// The route for a change that involves two files.
    fn route_both(&self, source: FileId, target: FileId) -> Result<Route<'_>> {
        let route = self.route_change(target)?;
        if self.route(source)?.tag == route.tag { Ok(route) } else { Err(Error::CrossZone) }
    }

    /// The zone or file system that is mounted on `dir`, if this node can show it.
    fn mounted_on(&self, dir: &Attr) -> Result<Option<ZoneIndex>> {
        if !dir.inode.flags.has(InodeFlags::MOUNT) {
            return Ok(dir.inode.is_dir().then(|| self.attached.covering(dir.node)).flatten());
        }
        let Some(target) = self.volume.mounted_at(dir.node)? else { return Ok(None) };
        let mut zones = self.volume.router().zones().into_iter();
        Ok(zones.find(|(_, zone)| zone.info().id == target.zone).map(|(index, _)| index))
    }

    /// Refuses to remove or rename a directory that a file system is attached to, and with `moves` the ancestors of
    /// a pinned one. Zones protect their own mount points.
    fn check_uncovered(&self, ctx: &RequestContext, (dir, name): (FileId, &[u8]), moves: bool) -> Result<()> {
        let attached = self.attached.0.read();
        let pins: Vec<FileId> =
            attached.pins.iter().filter(|_| moves).filter_map(|pin| Some(*pin.upgrade()?)).collect();
        if is_attached(dir) || attached.by_mount_point.is_empty() && pins.is_empty() {
            return Ok(());
        }
        drop(attached);
        let found = Resolved::lookup(&*self.volume, ctx, dir, name).ok().filter(|found| found.attr.inode.is_dir());
        let Some(found) = found else { return Ok(()) };
        let is_busy =
            self.attached.covering(found.id()).is_some() || pins.iter().any(|pin| self.is_within(*pin, found.id()));
        if is_busy { Err(Error::Busy) } else { Ok(()) }
    }

    /// Whether the directory `dir` is `ancestor` or below it, in the same zone.
    pub fn is_within(&self, dir: FileId, ancestor: FileId) -> bool {
        let parent = |dir: &FileId| self.volume.parent_of(*dir).ok().filter(|parent| parent != dir);
        std::iter::successors(Some(dir), parent).take(MAX_DEPTH).any(|dir| dir == ancestor)
    }

    fn parent_of_root(&self, dir: FileId) -> Option<FileId> {
        (dir.ino() == Ino::ROOT).then(|| self.parents.read().get(&dir.zone()).copied()).flatten()
    }
}

impl FileSystem for MountTable {
    fn lookup(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<Attr> {
        if name == b".."
            && let Some(parent) = self.parent_of_root(dir)
        {
            return self.lookup(ctx, parent, b".");
        }
        let route = self.route(dir)?;
        let found = route.attr(route.fs().lookup(ctx, route.id(dir), name)?);
        if matches!(name, b"." | b"..") {
            return Ok(found);
        }
        let Some(mounted) = self.mounted_on(&found).transpose() else { return Ok(found) };
        self.forget(found.node, 1);
        let index = mounted?;
        self.parents.write().insert(index, dir);
        self.lookup(ctx, FileId::new(index, Ino::ROOT), b".")
    }

    fn forget(&self, file: FileId, count: u64) {
        if let Ok(route) = self.route(file) {
            route.fs().forget(route.id(file), count);
        }
    }

    fn getattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>) -> Result<Attr> {
        let route = self.route(file)?;
        Ok(route.attr(route.fs().getattr(ctx, route.id(file), handle.map(|handle| route.handle(handle)))?))
    }

    fn setattr(&self, ctx: &RequestContext, file: FileId, handle: Option<Handle>, change: &SetAttr) -> Result<Attr> {
        let route = self.route_change(file)?;
        Ok(route.attr(route.fs().setattr(ctx, route.id(file), handle.map(|handle| route.handle(handle)), change)?))
    }

    fn set_protection(&self, ctx: &RequestContext, file: FileId, protection: Protection) -> Result<()> {
        let route = self.route_change(file)?;
        route.fs().set_protection(ctx, route.id(file), protection)
    }

    fn readlink(&self, ctx: &RequestContext, file: FileId) -> Result<Bytes> {
        let route = self.route(file)?;
        route.fs().readlink(ctx, route.id(file))
    }

    fn mknod(&self, ctx: &RequestContext, dir: FileId, name: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        let route = self.route_change(dir)?;
        Ok(route.attr(route.fs().mknod(ctx, route.id(dir), name, kind, mode)?))
    }

    fn link(&self, ctx: &RequestContext, file: FileId, dir: FileId, name: &[u8]) -> Result<Attr> {
        let route = self.route_both(file, dir)?;
        Ok(route.attr(route.fs().link(ctx, route.id(file), route.id(dir), name)?))
    }

    fn unlink(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        let route = self.route_change(dir)?;
        route.fs().unlink(ctx, route.id(dir), name)
    }

    fn rmdir(&self, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<()> {
        let route = self.route_change(dir)?;
        self.check_uncovered(ctx, (dir, name), false)?;
        route.fs().rmdir(ctx, route.id(dir), name)
    }

    fn rename(
        &self,
        ctx: &RequestContext,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        mode: RenameMode,
        whiteout: bool,
    ) -> Result<()> {
        let route = self.route_both(from.0, to.0)?;
        self.check_uncovered(ctx, from, true)?;
        self.check_uncovered(ctx, to, true)?;
        route.fs().rename(ctx, (route.id(from.0), from.1), (route.id(to.0), to.1), mode, whiteout)
    }

    fn open(&self, ctx: &RequestContext, file: FileId, flags: OpenFlags) -> Result<Opened> {
        let route = if flags.write || flags.truncate { self.route_change(file)? } else { self.route(file)? };
        Ok(route.opened(route.fs().open(ctx, route.id(file), flags)?))
    }

    fn create(
        &self,
        ctx: &RequestContext,
        dir: FileId,
        name: &[u8],
        mode: u32,
        flags: OpenFlags,
    ) -> Result<(Attr, Opened)> {
        let route = self.route_change(dir)?;
        let (attr, opened) = route.fs().create(ctx, route.id(dir), name, mode, flags)?;
        Ok((route.attr(attr), route.opened(opened)))
    }

    fn tmpfile(&self, ctx: &RequestContext, dir: FileId, mode: u32) -> Result<(Attr, Opened)> {
        let route = self.route_change(dir)?;
        let (attr, opened) = route.fs().tmpfile(ctx, route.id(dir), mode)?;
        Ok((route.attr(attr), route.opened(opened)))
    }

    fn read(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, out: &mut [u8]) -> Result<usize> {
        let route = self.route(file)?;
        route.fs().read(ctx, route.id(file), route.handle(handle), offset, out)
    }

    fn write(&self, ctx: &RequestContext, file: FileId, handle: Handle, at: Position, data: &[u8]) -> Result<usize> {
        let route = self.route_change(file)?;
        route.fs().write(ctx, route.id(file), route.handle(handle), at, data)
    }

    fn flush(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock_owner: u64) -> Result<()> {
        let route = self.route(file)?;
        route.fs().flush(ctx, route.id(file), route.handle(handle), lock_owner)
    }

    fn release(&self, ctx: &RequestContext, file: FileId, handle: Handle) -> Result<()> {
        let route = self.route(file)?;
        route.fs().release(ctx, route.id(file), route.handle(handle))
    }

    fn fsync(&self, ctx: &RequestContext, file: FileId, handle: Handle, data_only: bool) -> Result<()> {
        let route = self.route(file)?;
        route.fs().fsync(ctx, route.id(file), route.handle(handle), data_only)
    }

    fn fallocate(
        &self,
        ctx: &RequestContext,
        file: FileId,
        handle: Handle,
        op: RangeOp,
        range: (u64, u64),
    ) -> Result<()> {
        let route = self.route_change(file)?;
        route.fs().fallocate(ctx, route.id(file), route.handle(handle), op, range)
    }

    fn seek(&self, ctx: &RequestContext, file: FileId, handle: Handle, offset: u64, what: Seek) -> Result<u64> {
        let route = self.route(file)?;
        route.fs().seek(ctx, route.id(file), route.handle(handle), offset, what)
    }

    fn copy_file_range(
        &self,
        ctx: &RequestContext,
        from: (FileId, Handle, u64),
        to: (FileId, Handle, u64),
        len: u64,
    ) -> Result<u64> {
        let route = self.route_both(from.0, to.0)?;
        let inner = |(file, handle, offset)| (route.id(file), route.handle(handle), offset);
        route.fs().copy_file_range(ctx, inner(from), inner(to), len)
    }

    fn opendir(&self, ctx: &RequestContext, dir: FileId) -> Result<Handle> {
        let route = self.route(dir)?;
        Ok(route.handle(route.fs().opendir(ctx, route.id(dir))?))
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
        let route = self.route(dir)?;
        route.fs().readdir(ctx, route.id(dir), route.handle(handle), cookie, with_attr, &mut |entry| {
            let mut entry =
                DirEntry { node: route.id(entry.node), attr: entry.attr.map(|attr| route.attr(attr)), ..entry };
            // The attributes of a mount point are not those that a lookup returns.
            let withheld = entry.attr.take_if(|attr| self.mounted_on(attr) != Ok(None));
            let flow = sink(entry);
            if let Some(attr) = withheld.filter(|_| flow.is_continue()) {
                self.forget(attr.node, 1);
            }
            flow
        })
    }

    fn releasedir(&self, ctx: &RequestContext, dir: FileId, handle: Handle) -> Result<()> {
        let route = self.route(dir)?;
        route.fs().releasedir(ctx, route.id(dir), route.handle(handle))
    }

    fn fsyncdir(&self, ctx: &RequestContext, dir: FileId, handle: Handle) -> Result<()> {
        let route = self.route(dir)?;
        route.fs().fsyncdir(ctx, route.id(dir), route.handle(handle))
    }

    fn statfs(&self, ctx: &RequestContext, file: FileId) -> Result<FsStats> {
        let route = self.route(file)?;
        route.fs().statfs(ctx, route.id(file))
    }

    fn getxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<Bytes> {
        let route = self.route(file)?;
        route.fs().getxattr(ctx, route.id(file), name)
    }

    fn setxattr(&self, ctx: &RequestContext, file: FileId, name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()> {
        let route = self.route_change(file)?;
        route.fs().setxattr(ctx, route.id(file), name, value, flags)
    }

    fn listxattr(&self, ctx: &RequestContext, file: FileId) -> Result<Vec<u8>> {
        let route = self.route(file)?;
        route.fs().listxattr(ctx, route.id(file))
    }

    fn removexattr(&self, ctx: &RequestContext, file: FileId, name: &[u8]) -> Result<()> {
        let route = self.route_change(file)?;
        route.fs().removexattr(ctx, route.id(file), name)
    }

    fn test_lock(&self, ctx: &RequestContext, file: FileId, lock: &LockRequest) -> Result<Option<LockFound>> {
        let route = self.route(file)?;
        route.fs().test_lock(ctx, route.id(file), lock)
    }

    fn lock(&self, ctx: &RequestContext, file: FileId, handle: Handle, lock: &LockRequest, wait: bool) -> Result<()> {
        let route = self.route(file)?;
        route.fs().lock(ctx, route.id(file), route.handle(handle), lock, wait)
    }

    fn unlock(&self, ctx: &RequestContext, file: FileId, lock: &LockRequest) -> Result<()> {
        let route = self.route(file)?;
        route.fs().unlock(ctx, route.id(file), lock)
    }

    fn errno(&self, error: &Error) -> Errno {
        self.volume.errno(error)
    }

    fn cache(&self) -> &dyn CacheControl {
        self
    }
}

impl CacheControl for MountTable {
    fn policy(&self, file: FileId) -> CachePolicy {
        self.route(file).map_or(CachePolicy::UNCACHED, |route| route.fs().cache().policy(route.id(file)))
    }

    fn peek(&self, file: FileId) -> Option<Inode> {
        let route = self.route(file).ok()?;
        route.fs().cache().peek(route.id(file))
    }

    fn catch_up(&self, file: FileId, barrier: Barrier) -> Result<()> {
        let route = self.route(file)?;
        route.fs().cache().catch_up(route.id(file), barrier)
    }

    fn has_replicated_locks(&self, file: FileId) -> bool {
        self.route(file).is_ok_and(|route| route.fs().cache().has_replicated_locks(route.id(file)))
    }

    fn inode_number(&self, file: FileId) -> Option<u64> {
        let route = self.route(file).ok()?;
        route.fs().cache().inode_number(route.id(file))
    }
}
