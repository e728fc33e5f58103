//! [`FuseHandler`]: serves one FUSE connection from a [`FileSystem`].

mod appends;
mod cached_listings;
mod caching;
mod chattr;
mod dirty_pages;
mod listing;
mod names;
mod nodes;
mod owners;
mod paths;
pub(super) mod replay;
mod requests;
mod saved;
mod shared_group;
mod sink;
mod tracked;
pub(super) mod watchers;
mod writeback_cache;
mod zones;

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use nexus_fuse_transport::abi::{ROOT_ID, init};
use nexus_fuse_transport::{Bulk, Errno, Forget, Handler, Header, Notifier, Operation, Reply, Settings};
use nexus_kernel::util::interrupt::Requests;
use nexus_kernel::vfs::{CachePolicy, Handle, HandleTable, is_attached};
use nexus_kernel::{Error, FileId, FileSystem, NexusFs, Result, ZoneIndex, router};
use parking_lot::{Mutex, RwLock};

use super::cancel::Callers;
use super::coherence::{
    DirectoryLeases, InFlight, Invalidator, LookupCounts, NameCache, NameLeases, Pages, Patches, StaleNames,
    StalePaths, Writeback,
};
use super::lock_waits::LockWaits;
use super::patch::Progress;
use super::readdir32::{Cookies, NarrowInos};
use super::translate::context;
use super::view::{Coherence, View};
pub(crate) use appends::AppendGate;
use cached_listings::CachedListings;
pub(crate) use cached_listings::cache_listings;
use dirty_pages::PageWrites;
pub(crate) use dirty_pages::{WriteBackError, has_unseen_opens, write_back_pages, written_files};
use names::Caching;
pub(crate) use names::cache_names;
pub(super) use nodes::file_of;
use nodes::{Nodes, is_disowned};
pub(crate) use nodes::{disown_old_nodes, drop_old_names, snapshot_file};
use owners::Owners;
pub(crate) use owners::map_owners;
use replay::Replay;
pub(crate) use replay::offer_replay;
pub(crate) use saved::SavedHandler;
use shared_group::SharedGroup;
pub(crate) use shared_group::share_with_group;
pub use sink::BlockingInvalidator;
use sink::{HelperFactory, ZoneSink};
pub(crate) use tracked::{edit_listener_for_tracked, listener_for_overlay, listener_for_tracked};
use watchers::Watchers;
pub(crate) use watchers::directories::{ANNOUNCE_BEGIN, ANNOUNCE_END, ANNOUNCE_REPLY};
pub(crate) use watchers::{HeldEvents, WAKE_TIME, wake_watchers};
use writeback_cache::WritebackCache;

/// The options of a mount that concern its handler.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct HandlerOptions {
    /// Pages are dropped at each open, so that reads reach the daemon (`strictatime`).
    pub note_every_read: bool,
    /// Only root can use the mount, and Linux checks no permissions (`root_only`).
    pub root_only: bool,
    /// Directory cookies and inode numbers fit 32-bit programs (`readdir32`).
    pub readdir32: bool,
    /// For a further mount of a volume: the root of the first mount, whose inode numbers this one shows too.
    ///
    /// Changes wait as long as it takes only for the invalidations of the first mount. Invalidating a name takes the
    /// directory's lock, so two such mounts could deadlock.
    pub first_mount_root: Option<FileId>,
    /// The mount's root is that of a branch.
    pub is_branch: bool,
    /// The mount is the view of a user or agent.
    pub is_view: bool,
    /// The files are those of a server. Its client's calls notice by themselves when their caller is killed.
    pub is_remote: bool,
    /// Files cannot get the setuid and setgid bits, because their apparent owner may not be the stored one.
    pub drops_set_id: bool,
    /// Linux caches writes (`writeback`). Nothing else may change the files.
    pub writeback: bool,
}

/// The [`Handler`] of every Nexus mount.
pub struct FuseHandler {
    fs: Arc<dyn FileSystem>,
    view: Nodes,
    options: HandlerOptions,
    /// Linux opens files without asking, and keeps their pages. A file is then in use until its FORGET.
    skips_open: bool,
    /// The connection serves an attached bucket alone.
    is_bucket: bool,
    /// The connection serves a tracked directory of the host.
    is_tracked: bool,
    owners: Owners,
    shared_group: OnceLock<SharedGroup>,
    handles: HandleTable,
    requests: Requests,
    lock_waits: LockWaits,
    callers: Arc<Callers>,
    /// Present with `readdir32`.
    cookies32: Option<Cookies>,
    /// Used with `readdir32`.
    snapshot_inos: NarrowInos,

    lookups: Arc<LookupCounts>,
    in_flight: InFlight,
    pages: Mutex<Pages>,
    invalidator: Invalidator,
    /// Present in a view.
    leases: Option<DirectoryLeases>,
    /// Set if a view or further mount caches names.
    caching: OnceLock<Caching>,
    names: Arc<NameCache>,
    /// Set if Linux opens the directories of a tracked directory without asking.
    listings: OnceLock<CachedListings>,
    /// A reader has taken an fcntl(2) lock, so later ones flush when they close.
    readers_lock: AtomicBool,
    /// Set for a mount of the owner.
    watchers: OnceLock<Watchers>,
    replay: Replay,
    patches: Patches,
    writeback: Writeback,
    page_writes: PageWrites,
    /// Present with the mount option `writeback`.
    writeback_cache: Option<WritebackCache>,
    name_leases: NameLeases,
    stale_names: StaleNames,
    stale_paths: StalePaths,

    this: Weak<FuseHandler>,
    /// Where sinks are registered.
    volume: Option<Arc<NexusFs>>,
    /// One for each zone that Linux has seen through this connection.
    sinks: RwLock<Vec<Arc<ZoneSink>>>,
    /// Another mount can change the local files.
    has_other_mounts: AtomicBool,
    blocking: RwLock<Option<Arc<dyn BlockingInvalidator>>>,
    /// Starts a helper process for the invalidations of a merge or restore.
    helper_factory: OnceLock<HelperFactory>,
    /// The page invalidations of the latest merge or restore in a replicated zone.
    dropping_pages: Mutex<Option<Progress>>,
    /// Set if the mount belongs to a [`MountSet`](crate::mounting::MountSet).
    appends: OnceLock<Arc<AppendGate>>,
    /// Unguessable, so that only the daemon's own helper can use [`FuseHandler::alias_prefix`].
    alias_prefix: String,
}

impl FuseHandler {
    /// Serves `fs`. `volume` is the mount's handle to the volume below `fs`, which reports changes made elsewhere.
    pub fn new(
        fs: Arc<dyn FileSystem>,
        volume: Option<Arc<NexusFs>>,
        view: View,
        options: HandlerOptions,
    ) -> Arc<FuseHandler> {
        FuseHandler::succeeding(fs, volume, view, options, None)
    }

    /// Like [`FuseHandler::new`], optionally for the connection of a `previous` handler.
    pub(crate) fn succeeding(
        fs: Arc<dyn FileSystem>,
        volume: Option<Arc<NexusFs>>,
        view: View,
        options: HandlerOptions,
        previous: Option<&SavedHandler>,
    ) -> Arc<FuseHandler> {
        let lookups = Arc::new(LookupCounts::new());
        // Linux holds the root without a lookup.
        lookups.add(ROOT_ID);
        let random = || RandomState::new().hash_one(());
        let can_skip_open = view.coherence == Coherence::Sole && !options.note_every_read && !options.writeback;
        let is_tracked = fs.cache().inode_number(view.root).is_some();
        let router = volume.as_ref().filter(|_| !is_tracked).map(|volume| volume.router().clone());
        let nodes = match previous {
            Some(previous) => Nodes::new(view, previous.node_salt, previous.node_key, router),
            None => Nodes::new(view, 0, random() | 1, router),
        };
        let handler = Arc::new_cyclic(|this| FuseHandler {
            skips_open: previous.map_or(can_skip_open, |previous| previous.skips_open),
            is_bucket: matches!(fs.cache().policy(view.root), CachePolicy::Expires { .. })
                && volume.is_none()
                && !options.is_remote,
            is_tracked,
            owners: Owners::default(),
            shared_group: OnceLock::new(),
            handles: HandleTable::default(),
            requests: Requests::default(),
            lock_waits: LockWaits::default(),
            callers: Arc::default(),
            cookies32: options.readdir32.then(Cookies::default),
            snapshot_inos: NarrowInos::default(),
            invalidator: Invalidator::new(lookups.clone()),
            lookups,
            in_flight: InFlight::default(),
            pages: Mutex::default(),
            leases: options.is_view.then(DirectoryLeases::default),
            caching: OnceLock::new(),
            names: Arc::default(),
            listings: OnceLock::new(),
            readers_lock: AtomicBool::new(false),
            watchers: OnceLock::new(),
            replay: Replay::default(),
            patches: Patches::default(),
            writeback: Writeback::default(),
            page_writes: PageWrites::default(),
            writeback_cache: options.writeback.then(WritebackCache::default),
            name_leases: NameLeases::default(),
            stale_names: StaleNames::default(),
            stale_paths: StalePaths::default(),
            this: this.clone(),
            sinks: RwLock::default(),
            has_other_mounts: AtomicBool::new(false),
            blocking: RwLock::default(),
            helper_factory: OnceLock::new(),
            dropping_pages: Mutex::default(),
            appends: OnceLock::new(),
            alias_prefix: previous
                .map(|previous| previous.alias_prefix.clone())
                .unwrap_or_else(|| format!(".nexus-{:016x}{:016x}-", random(), random())),
            fs,
            volume,
            view: nodes,
            options,
        });
        handler.sink(view.root.zone());
        handler
    }

    /// Sets the channel for invalidations, once the session has started.
    pub fn connect(&self, notifier: Notifier) {
        self.callers.set_notifier(notifier.clone());
        self.writeback.connect(notifier.clone());
        self.invalidator.set_notifier(notifier);
    }

    /// Sets how the process that sends the notifications for write-backs is started.
    pub(crate) fn set_writeback_helper(
        &self,
        start: impl Fn() -> Option<Arc<dyn super::WritebackSender>> + Send + Sync + 'static,
    ) {
        self.writeback.use_helper(Box::new(start));
    }

    /// Orders this mount's appends with those of the other mounts that use `gate`.
    pub(crate) fn share_appends(&self, gate: &Arc<AppendGate>) {
        self.appends.get_or_init(|| gate.clone());
    }

    /// The capabilities to ask Linux for. Left out on purpose:
    /// - `ATOMIC_O_TRUNC`: Linux would have a running program truncated before it returns ETXTBSY.
    /// - The writeback cache, unless the mount asks for it: an acknowledged write must survive SIGKILL.
    /// - Locks, on a plain mount: it sees no RELEASE, so it could not free them.
    pub fn settings(&self) -> Settings {
        let mut wanted = init::ASYNC_READ | init::PARALLEL_DIROPS | init::DO_READDIRPLUS | init::READDIRPLUS_AUTO;
        if !self.is_plain() {
            wanted |= init::AUTO_INVAL_DATA | init::POSIX_LOCKS | init::FLOCK_LOCKS | init::DIRECT_IO_ALLOW_MMAP;
        }
        if self.is_bucket {
            return Settings { wanted, ..Settings::default() };
        }
        wanted |= init::EXPORT_SUPPORT
            | init::DONT_MASK
            | init::HANDLE_KILLPRIV_V2
            | init::CACHE_SYMLINKS
            | init::ASYNC_DIO
            | init::NO_OPENDIR_SUPPORT
            | init::CREATE_SUPP_GROUP
            | init::HAS_EXPIRE_ONLY;
        if self.options.writeback {
            wanted |= init::WRITEBACK_CACHE | init::DIRECT_IO_ALLOW_MMAP;
        }
        // This makes Linux check permissions whatever the mount options say. ACLs are stored either way.
        if !self.options.root_only {
            wanted |= init::POSIX_ACL;
        }
        Settings { wanted, answers_early: self.answers_early(), ..Settings::default() }
    }

    /// A name in the mount's root that consists of this prefix and a [`FileId`] resolves to that regular file. It lets
    /// a helper process open a file whose path it does not know.
    pub fn alias_prefix(&self) -> &str {
        &self.alias_prefix
    }

    /// Whether a file or directory of a zone or attached bucket is open through this connection.
    pub fn has_open_files_in(&self, index: ZoneIndex) -> bool {
        self.handles.has_any_in(index)
    }

    /// Whether a thread waits inside Linux for requests of this connection.
    pub(crate) fn is_forcing_writeback(&self) -> bool {
        self.writeback.is_in_flight()
    }

    /// Whether the root can be opened. That of a closed view cannot.
    pub(crate) fn can_list_root(&self) -> bool {
        let (ctx, root) = (&nexus_kernel::RequestContext::ROOT, self.view.root);
        self.fs.opendir(ctx, root).and_then(|handle| self.fs.releasedir(ctx, root, handle)).is_ok()
    }

    /// Whether its files are those of a volume that is open in this process.
    pub(crate) fn serves_volume(&self) -> bool {
        self.volume.is_some()
    }

    /// Whether the connection has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.handles.is_closed()
    }

    /// Whether Linux caches writes.
    pub(crate) fn has_writeback_cache(&self) -> bool {
        self.options.writeback
    }

    /// Whether Linux may have opened a file without asking.
    pub(crate) fn may_be_open_unseen(&self, file: FileId) -> bool {
        self.skips_open && file.zone() == self.view.root.zone() && self.lookups.has(self.view.fuse_id(file))
    }

    /// Whether this is the fast kind of connection, which serves local files only and leaves locks to Linux.
    fn is_plain(&self) -> bool {
        self.view.coherence == Coherence::Sole
    }

    /// Whether the connection can serve replicated zones, whose killed callers get an early reply.
    fn answers_early(&self) -> bool {
        !self.is_plain() && !self.is_bucket && !self.options.is_remote
    }

    fn policy(&self, file: FileId) -> CachePolicy {
        let is_own = self.is_plain() && file.zone() == self.view.root.zone();
        if is_own { CachePolicy::Local } else { self.fs.cache().policy(file) }
    }

    /// The snapshot or the `.snapshots` directories that `file` belongs to, if any.
    fn snapshot_view(&self, file: FileId) -> Option<router::View> {
        let volume = self.volume.as_ref().filter(|_| !self.options.is_branch || file.zone() != self.view.root.zone());
        volume?.router().view(file.zone())
    }

    /// Whether `file` is in a snapshot, and so never changes.
    fn is_in_snapshot(&self, file: FileId) -> bool {
        matches!(self.snapshot_view(file), Some(router::View::Snapshot(..)))
    }

    fn is_replicated(&self, node: u64) -> bool {
        matches!(self.policy(self.view.node(node)), CachePolicy::Replicated { .. })
    }

    fn errno(&self, header: &Header, error: &Error) -> Errno {
        if error.is_indeterminate() || matches!(error, Error::Corrupt(_) | Error::UnknownVersion(_)) {
            let (request, file) = (header.name(), self.view.node(header.node));
            match self.policy(file) {
                _ if self.options.is_remote => tracing::warn!("{request} of inode {} failed: {error}", header.node),
                // An outage of somebody else's bucket is no fault of the volume.
                CachePolicy::Expires { .. } if is_attached(file) => {
                    tracing::warn!("{request} in an attached bucket failed: {error}")
                }
                _ => tracing::error!("{request} of inode {} failed: {error}", header.node),
            }
        }
        Errno::new(self.fs.errno(error) as i32)
    }

    fn bulk(&self, header: &Header, bulk: Bulk, out: &mut [u8]) -> Result<usize> {
        if let Some(listings) = self.listings.get()
            && let Bulk::Readdir { offset, .. } | Bulk::Readdirplus { offset, .. } = bulk
        {
            let with_attr = matches!(bulk, Bulk::Readdirplus { .. });
            return listings.read(self, header, |handle| self.list(header, handle, offset, with_attr, out));
        }
        let (Bulk::Read { handle, .. } | Bulk::Readdir { handle, .. } | Bulk::Readdirplus { handle, .. }) = bulk;
        if !self.is_plain() {
            self.pages.lock().read(header.node, handle);
        }
        let (handle, listings) = (Handle(handle), names::listings_version(self));
        let listed = match bulk {
            Bulk::Read { offset, .. } => {
                return self.fs.read(&context(header), self.view.node(header.node), handle, offset, out);
            }
            Bulk::Readdir { offset, .. } => self.list(header, handle, offset, false, out),
            Bulk::Readdirplus { offset, .. } => {
                let _call = self.is_replicated(header.node).then(|| self.in_flight.begin());
                self.list(header, handle, offset, true, out)
            }
        };
        // Linux may store this reply in the cache of a later open.
        if names::listings_version(self) != listings {
            self.pages.lock().forget(header.node);
        }
        listed
    }
}

impl Handler for FuseHandler {
    fn call(&self, header: &Header, operation: Operation<'_>) -> Reply {
        // Linux then resolves the caller's path again.
        if is_disowned(self, header.node) {
            return Reply::Error(self.errno(header, &Error::Stale));
        }
        let _request = self.requests.enter(header.unique, header.pid);
        let member = shared_group::note_member(self, header, &operation);
        let mut reply = owners::dispatch(self, header, operation, |operation| {
            if self.is_replicated(header.node) {
                self.dispatch_in_zone(header, operation)
            } else if self.caching.get().is_some() {
                names::dispatch(self, header, operation)
            } else {
                self.dispatch(header, operation)
            }
        });
        if let (Ok(reply), Some(member)) = (&mut reply, member) {
            shared_group::address(reply, member);
        }
        // A caller that has waited for other nodes' changes must not find older attributes in the cache.
        self.invalidator.deliver(header.node);
        reply.unwrap_or_else(|error| Reply::Error(self.errno(header, &error)))
    }

    fn fill(&self, header: &Header, bulk: Bulk, out: &mut [u8]) -> std::result::Result<usize, Errno> {
        if is_disowned(self, header.node) {
            return Err(self.errno(header, &Error::Stale));
        }
        let _request = self.requests.enter(header.unique, header.pid);
        owners::note_caller(self, header);
        let filled = self.bulk(header, bulk, out);
        self.invalidator.deliver(header.node);
        filled.map_err(|error| self.errno(header, &error))
    }

    fn forget(&self, forgotten: &[Forget]) {
        for forget in forgotten.iter().filter(|forget| !is_disowned(self, forget.node)) {
            let lookups = self.replay.forget(forget.node, forget.lookups);
            if lookups > 0 {
                self.lookups.remove(forget.node, lookups);
                self.fs.forget(self.view.node(forget.node), lookups);
            }
            if let Some(listings) = self.listings.get()
                && !self.lookups.has(forget.node)
            {
                listings.take(forget.node);
            }
        }
    }

    fn interrupt(&self, unique: u64) {
        self.requests.interrupt(unique);
        self.lock_waits.interrupt(unique);
        if self.answers_early() {
            self.callers.interrupt(unique);
        }
    }

    fn set_paused(&self, is_paused: bool) {
        self.lock_waits.set_paused(is_paused);
    }

    fn ended(&self) {
        self.requests.end();
        self.lock_waits.end();
        if let Some(listings) = self.listings.get() {
            listings.close(self);
        }
        // Linux sends no FORGET for what it held at the end. That matters only if the daemon goes on.
        let goes_on = !self.is_plain() || self.has_other_mounts() || self.options.is_branch;
        self.lookups.drain(|node, count| {
            if goes_on && node != ROOT_ID {
                self.fs.forget(self.view.node(node), count);
            }
        });
        // Closing a bucket's file waits for its upload, which must not hold up the unmount.
        let this = self.this.upgrade().filter(|_| self.is_bucket);
        let spawn = |this: Arc<Self>| std::thread::Builder::new().spawn(move || this.handles.close_all(&*this.fs));
        if this.is_none_or(|this| spawn(this).is_err()) {
            self.handles.close_all(&*self.fs);
        }
    }
}
