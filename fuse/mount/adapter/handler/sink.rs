//! Receives the changes that other nodes and other mounts make, and invalidates what Linux has cached of them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use nexus_fuse_transport::abi::ROOT_ID;
use nexus_kernel::fs::{ChangeEvent, InvalidationSink};
use nexus_kernel::model::MAX_FILE_BYTES;
use nexus_kernel::vfs::{CachePolicy, Invalidation};
use nexus_kernel::{FileId, Ino, ZoneIndex};

use super::paths::entry_path;
use super::state::HelperFactory;
use super::{FuseHandler, names, replay, watchers};
use crate::adapter::coherence::{CachedName, Outdated, PatchChanges};
use crate::adapter::patch::{self, Progress};

/// Sends the invalidations that wait for a lock inside Linux.
///
/// A thread that waits there cannot be killed, and the lock's holder may be waiting for the daemon. A killed daemon
/// would then never exit, so another process should send them. Each call returns once Linux has dropped its cache.
pub(crate) trait BlockingInvalidator: Send + Sync {
    /// Drops a range of a node's pages. A directory's pages hold its listing.
    fn pages(&self, node: u64, range: Range<u64>);

    /// Drops a name and the listing of its directory. `expire_only` keeps the dentry until it is next used, and with it
    /// whatever is mounted below.
    fn entry(&self, dir: u64, name: &[u8], expire_only: bool);

    /// Drops many things, however long that takes.
    fn all(&self, batch: &[Outdated]) {
        for outdated in batch {
            match outdated {
                Outdated::Name(dir, name, expire_only) => self.entry(*dir, name, *expire_only),
                Outdated::Pages(node) => self.pages(*node, 0..MAX_FILE_BYTES),
            }
        }
    }

    /// Has Linux look up paths below the mount point.
    fn look_up(&self, _paths: &[PathBuf]) {}

    /// Has Linux report a change of the files at paths below the mount point to inotify.
    fn touch(&self, _paths: &[PathBuf]) {}

    /// Has Linux report the directories at paths below the mount point to inotify as new.
    fn announce(&self, _paths: &[PathBuf]) {}
}

/// The [`InvalidationSink`] of one zone in one connection.
pub(crate) struct ZoneSink {
    handler: Weak<FuseHandler>,
    pub(super) zone: ZoneIndex,
    is_local: bool,
    is_shared: AtomicBool,
}

impl ZoneSink {
    /// Whether another connection of this node serves the zone too.
    pub(super) fn is_shared(&self) -> bool {
        self.is_shared.load(Ordering::SeqCst)
    }

    fn with(&self, action: impl FnOnce(&FuseHandler)) {
        if let Some(handler) = self.handler.upgrade() {
            action(&handler);
        }
    }

    fn set_shared(&self, is_shared: bool) {
        self.is_shared.store(is_shared, Ordering::SeqCst);
        if self.is_local {
            self.with(|handler| handler.sinks.set_has_other_mounts(is_shared));
        }
    }
}

impl FuseHandler {
    /// Returns the sink of a zone, and registers it on first use.
    pub(crate) fn sink(&self, zone: ZoneIndex) -> Arc<ZoneSink> {
        self.sinks.get_or_register(zone, || {
            let is_local = self.policy(FileId::new(zone, Ino::ROOT)) == CachePolicy::Local;
            let sink = Arc::new(ZoneSink { handler: self.this.clone(), zone, is_local, is_shared: false.into() });
            if let Some(volume) = &self.volume {
                volume.add_invalidation_sink(Arc::downgrade(&sink) as _);
            }
            sink
        })
    }

    /// Sets who sends blocking invalidations. Without one, the thread that made the change does.
    pub(crate) fn set_blocking_invalidator(&self, invalidator: Option<Arc<dyn BlockingInvalidator>>) {
        self.helpers.set_standing(invalidator);
    }

    /// Drops a cached name, because a zone or bucket was mounted on it or unmounted from it.
    pub(crate) fn invalidate_mount_point(&self, dir: FileId, name: &[u8]) {
        self.invalidator.unnamed(self.view.fuse_id(dir), name);
    }

    /// Has a view or further mount look a name up again, although the name has not changed.
    pub(crate) fn invalidate_cached_name(&self, dir: FileId, name: &[u8]) {
        if self.view_cache.caches_names() {
            self.invalidator.changed_all(|_| false);
            names::changed(self, dir, name, None);
            names::invalidate(self, Vec::from_iter(self.known(dir).map(|dir| CachedName { dir, name: name.into() })));
        }
    }

    /// Returns once a view shows nothing that it has cached before a change of rights.
    pub(crate) fn follow_rights(&self) {
        names::confirm_rights(self);
        self.await_leases();
    }

    /// Waits until a view has dropped the directories that it has cached.
    pub(crate) fn await_leases(&self) {
        self.view_cache.await_leases();
    }

    /// Whether Linux has seen files of a zone or branch through this connection.
    pub(crate) fn serves(&self, zone: ZoneIndex) -> bool {
        self.sinks.has(zone)
    }

    /// Collects the changes that the calling thread reports from now on, instead of invalidating them one by one.
    pub(in crate::adapter) fn begin_patch(&self) {
        self.patches.begin();
    }

    /// Returns the changes since [`FuseHandler::begin_patch`].
    pub(in crate::adapter) fn end_patch(&self) -> PatchChanges {
        self.patches.end(|| self.invalidator.advance())
    }

    /// Invalidates the attributes that a patch has changed, and returns what else Linux may have cached of its changes.
    pub(in crate::adapter) fn outdated_by(&self, changes: &PatchChanges) -> Vec<Outdated> {
        self.invalidator.changed(changes.attributes.iter().map(|file| self.view.fuse_id(*file)), false);
        if !self.caches_local_files() {
            // An unlinked file takes space until Linux drops its dentry.
            let is_unlinked = |file: &FileId| self.fs.cache().peek(*file).is_some_and(|inode| inode.nlink == 0);
            let known = changes
                .entries
                .iter()
                .filter_map(|(_, _, previous)| previous.filter(|file| self.known(*file).is_some()));
            self.invalidator.changed(known.filter(is_unlinked).map(|file| self.view.fuse_id(file)), true);
        }
        self.invalidator.deliver(ROOT_ID);
        let cached =
            changes.entries.iter().filter_map(|(dir, name, previous)| names::changed(self, *dir, name, *previous));
        names::invalidate(self, cached.collect());
        self.await_leases();
        let mut outdated = self.outdated_names(changes, false);
        outdated.extend(changes.contents.iter().filter_map(|file| self.known(*file)).map(Outdated::Pages));
        outdated
    }

    /// The names and listings that a patch has changed, as far as Linux may have cached them.
    pub(in crate::adapter) fn outdated_names(&self, changes: &PatchChanges, expire_only: bool) -> Vec<Outdated> {
        let (mut outdated, mut dirs) = (Vec::new(), BTreeSet::new());
        for (dir, name, previous) in changes.entries.iter().filter(|_| self.caches_local_files()) {
            if expire_only && self.detached_directory(*dir, name).is_some() {
                continue;
            }
            let Some(dir) = self.known(*dir) else { continue };
            outdated.push(Outdated::Name(dir, name.clone(), expire_only || self.may_lead_to_directory(*previous)));
            dirs.insert(dir);
        }
        outdated.extend(dirs.into_iter().map(Outdated::Pages));
        outdated
    }

    /// The paths that Linux must look up after the invalidations of a patch. See [`FuseHandler::detached_directory`].
    pub(in crate::adapter) fn detached_by(&self, changes: &PatchChanges) -> Vec<PathBuf> {
        changes.entries.iter().filter_map(|(dir, name, _)| self.detached_directory(*dir, name)).collect()
    }

    /// The path of a directory that a program may be working in, if invalidating its name detaches it. A Linux that
    /// cannot expire names does that, and getcwd(2) then fails until the directory is looked up again.
    fn detached_directory(&self, dir: FileId, name: &[u8]) -> Option<PathBuf> {
        self.invalidator.notifier().filter(|notifier| !notifier.expires() && self.caches_local_files())?;
        let found = self.volume.as_ref()?.lookup(dir, name).ok().filter(|found| found.inode.is_dir())?;
        self.known(found.node).and_then(|_| entry_path(self, dir, name))
    }

    /// The node id of a file that Linux holds.
    pub(super) fn known(&self, file: FileId) -> Option<u64> {
        Some(self.view.fuse_id(file)).filter(|node| self.lookups.has(*node))
    }

    /// Sends the invalidations that a patch of a replicated zone has queued. Returns the progress of those that block.
    pub(in crate::adapter) fn finish_replicated_patch(&self) -> Option<Progress> {
        self.invalidator.send_queued();
        self.sinks.take_dropping_pages()
    }

    /// Sets how the sender of a patch's blocking invalidations is started.
    pub(crate) fn set_helper_factory(&self, factory: HelperFactory) {
        self.helpers.set_factory(factory);
    }

    /// Starts a sender of blocking invalidations. There is none until the connection is mounted.
    pub(in crate::adapter) fn start_helper(&self) -> Option<Arc<dyn BlockingInvalidator>> {
        self.helpers.start()
    }

    /// Whether Linux may know a directory that still exists by a name that referred to `previous`. Programs may be working
    /// in it. A name that was absent can be one that such a directory had earlier.
    fn may_lead_to_directory(&self, previous: Option<FileId>) -> bool {
        previous.is_none() || self.is_moved_directory(previous.filter(|file| self.known(*file).is_some()))
    }

    pub(super) fn is_moved_directory(&self, file: Option<FileId>) -> bool {
        file.and_then(|file| self.fs.cache().peek(file)).is_some_and(|inode| inode.is_dir() && inode.nlink > 0)
    }

    fn nodes(&self, files: &[FileId]) -> impl Iterator<Item = u64> {
        files.iter().map(|file| self.view.fuse_id(*file))
    }

    pub(super) fn invalidate_local(&self, change: &Invalidation<'_>) {
        let (file, previous) = match *change {
            Invalidation::Attributes(file) | Invalidation::Content(file, _) => (file, None),
            Invalidation::Entry { dir, previous, .. } => (dir, previous),
        };
        let node = self.view.fuse_id(file);
        if !self.caches_local_files() {
            // An unlinked file takes space until Linux drops its dentry.
            self.invalidator.changed(self.nodes(previous.as_slice()), true);
            if self.view_cache.caches_names()
                || self.view_cache.has_leases() && !matches!(change, Invalidation::Content(..))
            {
                self.invalidator.changed([node].into_iter(), false);
                self.invalidator.deliver(node);
            }
            let listing = self.view_cache.take_listing(node);
            if let Invalidation::Entry { name, .. } = change {
                let name = names::changed(self, file, name, previous);
                names::invalidate(self, listing.into_iter().chain(name).collect());
            } else if let Some(listing) = listing {
                self.view_cache.names().queue(listing);
            }
            if self.view_cache.has_leases()
                && let Some(file) = previous
                && self.fs.cache().peek(file).is_none_or(|inode| inode.is_dir())
                && let Some(dir) = self.known(file)
            {
                self.view_cache.await_lease(dir);
            }
            return;
        }
        self.invalidator.changed(self.nodes(previous.as_slice()).chain([node]), false);
        self.invalidator.deliver(node);
        let fallback = || self.invalidator.notifier().map(|notifier| Arc::new(notifier.clone()) as _);
        let Some(blocking) = self.helpers.standing().or_else(fallback) else { return };
        match change {
            Invalidation::Attributes(_) => {}
            Invalidation::Content(..) if !self.lookups.has(node) => {}
            Invalidation::Content(_, range) => {
                if let Some(gate) = self.appends.get() {
                    gate.release(file);
                }
                blocking.pages(node, range.clone());
            }
            Invalidation::Entry { name, .. } => {
                if self.lookups.has(node) {
                    blocking.entry(node, name, self.may_lead_to_directory(previous));
                }
                self.detached_directory(file, name).into_iter().for_each(|path| blocking.look_up(&[path]));
            }
        }
    }
}

impl BlockingInvalidator for nexus_fuse_transport::Notifier {
    fn pages(&self, node: u64, range: Range<u64>) {
        // A length of zero means the rest of the file.
        let len = if range.end >= MAX_FILE_BYTES { 0 } else { range.end.saturating_sub(range.start).max(1) };
        if let Err(error) = self.inode_changed(node, range.start.min(MAX_FILE_BYTES) as i64, len as i64) {
            tracing::debug!("cannot invalidate the pages of inode {node}: {error}");
        }
    }

    fn entry(&self, dir: u64, name: &[u8], expire_only: bool) {
        if let Err(error) = if expire_only { self.entry_expired(dir, name) } else { self.entry_changed(dir, name) } {
            tracing::debug!("cannot invalidate an entry of directory {dir}: {error}");
        }
        self.pages(dir, 0..MAX_FILE_BYTES);
    }
}

impl InvalidationSink for ZoneSink {
    fn zone(&self) -> ZoneIndex {
        self.zone
    }

    fn has(&self, file: FileId) -> bool {
        self.handler.upgrade().is_some_and(|handler| handler.lookups.has(handler.view.fuse_id(file)))
    }

    fn drain(&self, until: Instant) -> bool {
        self.handler.upgrade().is_none_or(|handler| handler.sinks.await_inode_replies(until))
    }

    fn invalidate_attributes(&self, files: &[FileId]) {
        self.with(|handler| handler.invalidator.changed(handler.nodes(files), false));
    }

    fn renamed(&self, files: &[FileId]) {
        self.with(|handler| {
            if !self.is_local {
                // An import reports the zone's root too, but no path to a root can be stale.
                let named =
                    || files.iter().filter(|file| file.ino() != Ino::ROOT).map(|file| handler.view.fuse_id(*file));
                let cached = || named().filter(|node| *node != ROOT_ID && handler.lookups.has(*node));
                handler.removed_names.note(cached);
                if cached().next().is_some() {
                    handler.view_cache.note_move(false);
                }
            }
            handler.invalidator.changed(handler.nodes(files), true);
        });
    }

    fn invalidate_entry(&self, dir: FileId, name: &[u8]) {
        // Names in a replicated zone expire within a moment.
        if self.is_local {
            self.with(|handler| handler.invalidate_mount_point(dir, name));
        }
    }

    fn invalidate_all(&self) {
        if !self.is_local {
            self.with(|handler| {
                handler.invalidator.replaced();
                watchers::replaced(handler, self.zone);
            });
        }
    }

    fn end_exclusive_caching(&self) {
        self.set_shared(true);
        if !self.is_local {
            self.with(|handler| handler.invalidator.replaced());
        }
    }

    fn alone(&self) {
        self.set_shared(false);
    }

    fn rewritten(&self, files: &[FileId]) {
        let Some(handler) = self.handler.upgrade() else { return };
        // The next open of any other file finds a new version, and drops its pages.
        let open = files.iter().filter(|file| handler.open_files.is_open(**file));
        let pages: Vec<_> = open.map(|file| Outdated::Pages(handler.view.fuse_id(*file))).collect();
        if !pages.is_empty() {
            handler.sinks.set_dropping_pages(patch::drop_pages(handler.clone(), pages));
        }
    }

    fn named_directory(&self, dir: FileId, name: &[u8], event: &ChangeEvent<'_>) {
        self.with(|handler| watchers::named_directory(handler, (dir, name.into()), event));
    }

    fn edited(&self, files: &[FileId]) {
        self.with(|handler| {
            watchers::edited(handler, self.zone, files);
            handler.replay.record_files(files);
        });
    }

    fn invalidate(&self, change: &Invalidation<'_>) {
        self.with(|handler| {
            if !handler.patches.record(change) {
                handler.invalidate_local(change);
            }
            // Only now can the helper's touch find a new name.
            watchers::local_change(handler, change);
            replay::record_change(handler, change);
        });
    }
}
