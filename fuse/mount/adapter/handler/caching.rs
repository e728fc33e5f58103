//! What Linux may cache of each reply, and for how long.

use std::time::Duration;

use nexus_fuse_transport::abi::fopen;
use nexus_fuse_transport::{Attr, Entry};
use nexus_kernel::model::{FileKind, SNAPSHOTS_NAME};
use nexus_kernel::vfs::{CachePolicy, Handle, OpenFlags, Opened};
use nexus_kernel::{FileId, fs, router};

use super::{FuseHandler, names, nodes, owners, tracked};
use crate::adapter::coherence::{CACHED_TTL, Since};
use crate::adapter::readdir32::SUBSTITUTE_INOS;
use crate::adapter::view::{FILE_TTL, LONG_TTL, NAME_TTL, View};

impl FuseHandler {
    /// Whether Linux caches the names and pages of local files until they are invalidated.
    pub(super) fn caches_local_files(&self) -> bool {
        self.options.first_mount_root.is_none()
    }

    /// The inode number that programs see.
    pub(super) fn shown_ino(&self, file: FileId) -> u64 {
        let ino = View { root: self.options.first_mount_root.unwrap_or(self.view.root), ..*self.view }.fuse_id(file);
        let is_in_branch = self.options.is_branch && file.zone() == self.view.root.zone();
        match self.options.readdir32 {
            _ if self.kind.is_tracked() => self.fs.cache().inode_number(file).unwrap_or(ino),
            // A bucket that has a device to itself needs no index in its numbers.
            _ if self.kind.is_bucket() => file.ino().0,
            // Nor does a branch. Its files keep the numbers of the originals, which git compares with its index.
            true if is_in_branch => SUBSTITUTE_INOS.narrow(file.ino().0),
            false if is_in_branch => file.ino().0,
            true if self.snapshot_view(file).is_some() => self.narrowing.snapshot_ino(file),
            true => SUBSTITUTE_INOS.narrow(ino),
            false => match self.view.identity(file) {
                Some(identity) if !matches!(self.snapshot_view(file), None | Some(router::View::Branch(_))) => {
                    nodes::snapshot_ino(identity, file)
                }
                _ => ino,
            },
        }
    }

    /// The attributes that programs see.
    pub(super) fn shown(&self, attr: &fs::Attr) -> Attr {
        let mut shown = Attr { ino: self.shown_ino(attr.node), ..self.view.attr(attr) };
        if let Some(group) = self.shared_group.get() {
            group.present(&mut shown);
        }
        owners::present(self, attr, shown)
    }

    /// Counts a lookup and builds its reply. `since` is from before `attr` was read.
    pub(super) fn entry(&self, attr: &fs::Attr, since: Option<Since>) -> Entry {
        let node = self.view.fuse_id(attr.node);
        // Counted first: a change from now on finds the count, and invalidates.
        self.lookups.add(node);
        Entry { node, attr: self.shown(attr), ttl: self.ttl(attr, since, true) }
    }

    /// How long Linux may cache attributes that were read after `since`, and the name that led to them. `is_sent` is
    /// false for a listed entry, which may not fit into the reply.
    pub(super) fn ttl(&self, attr: &fs::Attr, since: Option<Since>, is_sent: bool) -> Duration {
        let (file, node) = (attr.node, self.view.fuse_id(attr.node));
        if self.shared_group.get().is_some_and(|group| !group.may_cache(file == self.view.root)) {
            return Duration::ZERO;
        }
        let is_current = || self.invalidator.may_keep(node, since, is_sent);
        match self.policy(file) {
            CachePolicy::Expires { ttl, .. } if self.kind.is_tracked() => tracked::ttl(self, attr, ttl, is_current),
            CachePolicy::Expires { ttl, .. } => ttl,
            CachePolicy::Local if self.is_in_snapshot(file) => LONG_TTL,
            CachePolicy::Local if self.patches.may_have_changed(since) => Duration::ZERO,
            CachePolicy::Local if self.view_cache.names().is_overdue(node) => Duration::ZERO,
            CachePolicy::Local if names::may_cache(self, attr) => {
                if is_current() {
                    CACHED_TTL
                } else {
                    Duration::ZERO
                }
            }
            CachePolicy::Local if !self.caches_local_files() => {
                // Granted first: a change from now on either finds the lease, or is found here.
                let lease = if is_sent && attr.inode.is_dir() { self.view_cache.grant_lease(node) } else { None };
                lease.filter(|_| is_current()).unwrap_or_default()
            }
            CachePolicy::Local if !self.sinks.has_other_mounts() => LONG_TTL,
            CachePolicy::Local if is_current() => FILE_TTL,
            CachePolicy::Local => Duration::ZERO,
            // Writes through another mount of this node count at once, but are reported only when they are committed.
            CachePolicy::Replicated { strict } if self.sink(file.zone()).is_shared() || strict || !is_current() => {
                Duration::ZERO
            }
            // Linux cannot be made to drop these names, nor that of an open file. It also cannot tell whether a listed
            // entry was invalidated while the listing was in flight.
            CachePolicy::Replicated { .. } if leads_on(attr) || !is_sent || !self.invalidator.can_prune() => NAME_TTL,
            CachePolicy::Replicated { .. } if self.open_files.is_open(file) => NAME_TTL,
            CachePolicy::Replicated { .. } => FILE_TTL,
        }
    }

    /// How long Linux may cache the absence of a name in `dir`, if at all. It was looked up after `since`.
    pub(super) fn negative_ttl(&self, dir: FileId, name: &[u8], since: Option<Since>) -> Option<Duration> {
        match self.policy(dir) {
            CachePolicy::Expires { ttl, .. } if self.kind.is_tracked() && ttl > FILE_TTL => {
                Some(names::absent_ttl(self, dir, name, since).unwrap_or_default().min(ttl))
            }
            CachePolicy::Expires { negative_ttl, .. } => Some(negative_ttl),
            CachePolicy::Local if self.is_in_snapshot(dir) => Some(LONG_TTL),
            // It appears with the directory's first snapshot.
            CachePolicy::Local if name == SNAPSHOTS_NAME => None,
            CachePolicy::Local if self.patches.may_have_changed(since) => None,
            CachePolicy::Local if !self.caches_local_files() => names::absent_ttl(self, dir, name, since),
            CachePolicy::Local if self.sinks.has_other_mounts() => Some(FILE_TTL),
            CachePolicy::Local => Some(LONG_TTL),
            CachePolicy::Replicated { .. } => None,
        }
    }

    /// The flags of the reply to OPEN or CREATE. The handle is in the table already.
    pub(super) fn open_flags(&self, file: FileId, flags: OpenFlags, opened: Opened) -> u32 {
        let is_locked = || self.volume.as_ref().is_none_or(|volume| volume.local_locks().has_locks(file));
        let flushes = self.needs_flush(file, flags) || self.open_files.must_readers_flush() || is_locked();
        self.page_flags(file, flags, opened) | if flushes { 0 } else { fopen::NOFLUSH }
    }

    /// Whether closing a handle has more to do than to release locks.
    pub(super) fn needs_flush(&self, file: FileId, flags: OpenFlags) -> bool {
        if self.kind.is_tracked() {
            // The recorder keeps an edit at its close, before others can change the file. A new file can wait for
            // RELEASE, unless it is opened as lock files and databases are.
            return flags.write && (flags.read || !flags.exclusive);
        }
        flags.write || self.policy(file) != CachePolicy::Local
    }

    /// Whether a further mount appends through the page cache. Before Linux 6.6, the file could not be mapped otherwise.
    pub(super) fn appends_to_pages(&self, file: FileId, flags: OpenFlags) -> bool {
        let maps_direct_io = || self.invalidator.notifier().is_none_or(|notifier| notifier.maps_direct_io());
        flags.append && flags.read && !maps_direct_io() && self.policy(file) == CachePolicy::Local
    }

    /// Whether a view's new file bypasses the page cache, which would split unaligned writes and be dropped at the next
    /// open. A handle that cannot read cannot be mapped.
    fn writes_directly(&self, file: FileId, flags: OpenFlags) -> bool {
        let is_local_view = self.kind.is_tracked() || self.options.is_view && self.policy(file) == CachePolicy::Local;
        is_local_view && flags.exclusive && !flags.read && !self.options.writeback
    }

    fn page_flags(&self, file: FileId, flags: OpenFlags, opened: Opened) -> u32 {
        let node = self.view.fuse_id(file);
        let may_keep = match self.policy(file) {
            CachePolicy::Local if self.is_in_snapshot(file) => return fopen::KEEP_CACHE,
            CachePolicy::Local if self.caches_local_files() => {
                return if self.options.note_every_read { 0 } else { fopen::KEEP_CACHE };
            }
            // Where others append too, Linux does not know at which offset its data ends up. And when another node
            // extends a file, a reader finds zeros in a last page that was cached before the new size arrived.
            _ if flags.append => self.appends_to_pages(file, flags).then_some(false),
            _ if self.writes_directly(file, flags) => None,
            CachePolicy::Replicated { strict: true } => None,
            CachePolicy::Replicated { .. } => Some(!self.sink(file.zone()).is_shared()),
            CachePolicy::Local | CachePolicy::Expires { .. } => Some(!self.options.note_every_read),
        };
        let version = opened.version.filter(|_| may_keep == Some(true));
        if self.open_files.keeps_pages(file, node, opened.handle, version) {
            return fopen::KEEP_CACHE;
        }
        if may_keep.is_some() { 0 } else { fopen::DIRECT_IO }
    }

    /// The flags of the reply to OPENDIR.
    pub(super) fn opendir_flags(&self, dir: FileId, handle: Handle) -> u32 {
        let version = match self.policy(dir) {
            CachePolicy::Local => self.view_cache.listings_version(),
            _ if self.kind.is_tracked() => tracked::listing_version(self, dir),
            _ => return 0,
        };
        let keeps = match version {
            _ if self.caches_local_files() || self.is_in_snapshot(dir) => true,
            Some(version) if names::may_cache_listing(self, dir) => {
                self.open_files.keeps_listing(self.view.fuse_id(dir), handle, version)
            }
            _ => return 0,
        };
        fopen::CACHE_DIR | if keeps { fopen::KEEP_CACHE } else { 0 }
    }

    /// Runs a change of content that clears the file's privileges if `drops_privileges`. Linux updates only the size and
    /// times by itself, and would go on running the file with its owner's rights while it has the mode cached.
    pub(super) fn change_content<T>(&self, file: FileId, drops_privileges: bool, change: impl FnOnce() -> T) -> T {
        let had_any = drops_privileges && self.fs.cache().peek(file).is_some_and(|inode| inode.has_privileges());
        let result = change();
        if had_any {
            self.invalidate_attributes(file);
        }
        result
    }

    /// Has Linux drop a file's attributes before the next reply.
    pub(super) fn invalidate_attributes(&self, file: FileId) {
        self.invalidator.changed(std::iter::once(self.view.fuse_id(file)), false);
    }
}

/// Whether a path can continue through the file.
pub(super) fn leads_on(attr: &fs::Attr) -> bool {
    matches!(attr.inode.kind, FileKind::Directory | FileKind::Mount | FileKind::Symlink)
}
