//! [`FuseHandler`]: serves one FUSE connection from a [`FileSystem`].
//!
//! The handler combines parts that own their state, most of which are in `state/`. The other modules each answer one kind
//! of request, or pass one kind of change on to Linux.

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
mod state;
mod tracked;
pub(super) mod watchers;
mod writeback_cache;
mod zones;

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock, Weak};

use nexus_fuse_transport::abi::ROOT_ID;
use nexus_fuse_transport::{Bulk, Errno, Forget, Handler, Header, Notifier, Operation, Reply, Settings};
use nexus_kernel::vfs::{CachePolicy, Handle, is_attached};
use nexus_kernel::{Error, FileId, FileSystem, NexusFs, Result, ZoneIndex, router};

use super::coherence::{Invalidator, LookupCounts, Patches};
use super::translate::context;
use super::view::View;
pub(crate) use appends::AppendGate;
pub(crate) use cached_listings::cache_listings;
pub(crate) use dirty_pages::{WriteBackError, has_unseen_opens, write_back_pages, written_files};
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
pub(crate) use sink::BlockingInvalidator;
use state::{
    Aliases, ConnectionKind, DirtyPages, Helpers, Interrupts, Narrowing, OpenFiles, RemovedNames, Sinks, ViewCache,
};
pub(crate) use tracked::{edit_listener_for_tracked, listener_for_overlay, listener_for_tracked};
use watchers::Watchers;
pub(crate) use watchers::directories::{ANNOUNCE_BEGIN, ANNOUNCE_END, ANNOUNCE_REPLY};
pub(crate) use watchers::{HeldEvents, WAKE_TIME, wake_watchers};

/// The options of a mount that concern its handler.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct HandlerOptions {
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
pub(crate) struct FuseHandler {
    fs: Arc<dyn FileSystem>,
    view: Nodes,
    options: HandlerOptions,
    kind: ConnectionKind,
    aliases: Aliases,

    // How files are shown.
    owners: Owners,
    shared_group: OnceLock<SharedGroup>,
    narrowing: Narrowing,

    // What programs are doing.
    open_files: OpenFiles,
    interrupts: Interrupts,
    /// Set if the mount belongs to a [`MountSet`](crate::mounting::MountSet).
    appends: OnceLock<Arc<AppendGate>>,

    // What Linux has cached.
    lookups: Arc<LookupCounts>,
    invalidator: Invalidator,
    view_cache: ViewCache,
    dirty_pages: DirtyPages,
    removed_names: RemovedNames,

    // The changes that are made elsewhere.
    /// Set for a mount of the owner.
    watchers: OnceLock<Watchers>,
    replay: Replay,
    patches: Patches,
    this: Weak<FuseHandler>,
    /// Where sinks are registered.
    volume: Option<Arc<NexusFs>>,
    sinks: Sinks,
    helpers: Helpers,
}

impl FuseHandler {
    /// Serves `fs`. `volume` is the mount's handle to the volume below `fs`, which reports changes made elsewhere.
    pub(crate) fn new(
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
        let mut kind = ConnectionKind::new(&*fs, volume.as_deref(), &view, &options);
        if let Some(previous) = previous {
            kind = kind.with_skips_open(previous.skips_open);
        }
        let router = volume.as_ref().filter(|_| !kind.is_tracked()).map(|volume| volume.router().clone());
        let nodes = match previous {
            Some(previous) => Nodes::new(view, previous.node_salt, previous.node_key, router),
            None => Nodes::new(view, 0, RandomState::new().hash_one(()) | 1, router),
        };
        let handler = Arc::new_cyclic(|this| FuseHandler {
            aliases: previous.map_or_else(Aliases::random, |previous| Aliases::with_prefix(&previous.alias_prefix)),
            owners: Owners::default(),
            shared_group: OnceLock::new(),
            narrowing: Narrowing::new(options.readdir32),
            open_files: OpenFiles::default(),
            interrupts: Interrupts::new(kind.answers_early()),
            appends: OnceLock::new(),
            invalidator: Invalidator::new(lookups.clone()),
            lookups,
            view_cache: ViewCache::new(options.is_view),
            dirty_pages: DirtyPages::new(options.writeback),
            removed_names: RemovedNames::default(),
            watchers: OnceLock::new(),
            replay: Replay::default(),
            patches: Patches::default(),
            this: this.clone(),
            sinks: Sinks::default(),
            helpers: Helpers::default(),
            fs,
            volume,
            view: nodes,
            options,
            kind,
        });
        handler.sink(view.root.zone());
        handler
    }

    /// Sets the channel for invalidations, once the session has started.
    pub(crate) fn connect(&self, notifier: Notifier) {
        self.interrupts.connect(notifier.clone());
        self.dirty_pages.connect(notifier.clone());
        self.invalidator.set_notifier(notifier);
    }

    /// Sets how the process that sends the notifications for write-backs is started.
    pub(crate) fn set_writeback_helper(
        &self,
        start: impl Fn() -> Option<Arc<dyn super::WritebackSender>> + Send + Sync + 'static,
    ) {
        self.dirty_pages.use_helper(start);
    }

    /// Orders this mount's appends with those of the other mounts that use `gate`.
    pub(crate) fn share_appends(&self, gate: &Arc<AppendGate>) {
        self.appends.get_or_init(|| gate.clone());
    }

    /// The capabilities to ask Linux for. Left out on purpose:
    /// - `ATOMIC_O_TRUNC`: Linux would have a running program truncated before it returns ETXTBSY.
    /// - The writeback cache, unless the mount asks for it: an acknowledged write must survive SIGKILL.
    /// - Locks, on a plain mount: it sees no RELEASE, so it could not free them.
    pub(crate) fn settings(&self) -> Settings {
        self.kind.settings(&self.options)
    }

    /// A name in the mount's root that consists of this prefix and a [`FileId`] resolves to that regular file. It lets
    /// a helper process open a file whose path it does not know.
    pub(crate) fn alias_prefix(&self) -> &str {
        self.aliases.prefix()
    }

    /// Whether a file or directory of a zone or attached bucket is open through this connection.
    pub(crate) fn has_open_files_in(&self, index: ZoneIndex) -> bool {
        self.open_files.has_any_in(index)
    }

    /// Whether a thread waits inside Linux for requests of this connection.
    pub(crate) fn is_forcing_writeback(&self) -> bool {
        self.dirty_pages.is_writing_back()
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
        self.open_files.is_closed()
    }

    /// Whether Linux caches writes.
    pub(crate) fn has_writeback_cache(&self) -> bool {
        self.options.writeback
    }

    /// Whether Linux may have opened a file without asking.
    pub(crate) fn may_be_open_unseen(&self, file: FileId) -> bool {
        self.kind.skips_open() && file.zone() == self.view.root.zone() && self.lookups.has(self.view.fuse_id(file))
    }

    fn policy(&self, file: FileId) -> CachePolicy {
        let is_own = self.kind.is_plain() && file.zone() == self.view.root.zone();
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
        if let Some(listings) = self.view_cache.listings()
            && let Bulk::Readdir { offset, .. } | Bulk::Readdirplus { offset, .. } = bulk
        {
            let with_attr = matches!(bulk, Bulk::Readdirplus { .. });
            return listings.read(self, header, |handle| self.list(header, handle, offset, with_attr, out));
        }
        let (Bulk::Read { handle, .. } | Bulk::Readdir { handle, .. } | Bulk::Readdirplus { handle, .. }) = bulk;
        let handle = Handle(handle);
        if !self.kind.is_plain() {
            self.open_files.note_read(header.node, handle);
        }
        let listings = self.view_cache.listings_version();
        let listed = match bulk {
            Bulk::Read { offset, .. } => {
                return self.fs.read(&context(header), self.view.node(header.node), handle, offset, out);
            }
            Bulk::Readdir { offset, .. } => self.list(header, handle, offset, false, out),
            Bulk::Readdirplus { offset, .. } => {
                let _call = self.is_replicated(header.node).then(|| self.sinks.begin_inode_reply());
                self.list(header, handle, offset, true, out)
            }
        };
        // Linux may store this reply in the cache of a later open.
        if self.view_cache.listings_version() != listings {
            self.open_files.distrust_pages(header.node);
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
        let _request = self.interrupts.enter(header);
        let member = shared_group::note_member(self, header, &operation);
        let mut reply = owners::dispatch(self, header, operation, |operation| {
            if self.is_replicated(header.node) {
                self.dispatch_in_zone(header, operation)
            } else if self.view_cache.caches_names() {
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
        let _request = self.interrupts.enter(header);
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
            if let Some(listings) = self.view_cache.listings()
                && !self.lookups.has(forget.node)
            {
                listings.take(forget.node);
            }
        }
    }

    fn interrupt(&self, unique: u64) {
        self.interrupts.interrupt(unique);
    }

    fn set_paused(&self, is_paused: bool) {
        self.interrupts.set_paused(is_paused);
    }

    fn ended(&self) {
        self.interrupts.end();
        if let Some(listings) = self.view_cache.listings() {
            listings.close(self);
        }
        // Linux sends no FORGET for what it held at the end. That matters only if the daemon goes on.
        let goes_on = !self.kind.is_plain() || self.sinks.has_other_mounts() || self.options.is_branch;
        self.lookups.drain(|node, count| {
            if goes_on && node != ROOT_ID {
                self.fs.forget(self.view.node(node), count);
            }
        });
        // Closing a bucket's file waits for its upload, which must not hold up the unmount.
        let this = self.this.upgrade().filter(|_| self.kind.is_bucket());
        let spawn = |this: Arc<Self>| std::thread::Builder::new().spawn(move || this.open_files.close_all(&*this.fs));
        if this.is_none_or(|this| spawn(this).is_err()) {
            self.open_files.close_all(&*self.fs);
        }
    }
}
