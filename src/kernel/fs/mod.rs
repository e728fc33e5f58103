//! [`NexusFs`]: the file operations on zones.
//!
//! Each operation finds its zone and translates the call into reads and commands. [`crate::machine`] defines what
//! commands do, and [`crate::ports::content`] stores the data. The operations are in `ops` and `locks`.

mod author;
mod detached;
mod extents;
mod file_system;
mod handles;
mod handover;
mod invalidation;
mod locks;
mod ops;
mod options;
mod outages;
mod prefetch;
mod privileges;
mod quota;
mod reaper;
mod snapshots;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod types;
mod watch;
mod writeback_errors;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, RwLock};

use crate::command::{Outcome, ReadSet};
use crate::error::{Errno, Error, Result};
use crate::ids::{BranchId, FileId, Ino, ZoneIndex};
use crate::model::{Author, FileKind, Inode, InodeFlags};
use crate::ports::clock::SystemClock;
use crate::ports::content::{ContentStore, NoContent};
use crate::ports::direct_zone::DirectZone;
use crate::ports::metastore::Metastore;
use crate::ports::saves::SaveStep;
use crate::ports::zone::Zone;
use crate::router::{VfsRouter, View};
use crate::vfs::LocalLocks;

use author::Authorship;
use handles::OpenCounts;
use invalidation::InvalidationSinks;
use locks::HeldLocks;
use options::MountSettings;
use outages::Outages;
use prefetch::Prefetcher;
use reaper::{Holder, Reaper};
use watch::WriteWatch;
use writeback_errors::WritebackErrors;

pub use handles::KeptOpen;
use handover::Handover;
pub use handover::{Leases, SavedFs, SavedMount};
pub use invalidation::{ChangeEvent, InvalidationSink};
pub use locks::{LockFound, LockRequest, LockTicket};
pub use options::{AtimePolicy, Consistency, FsOptions, SyncPolicy};
pub use snapshots::{SnapshotZone, finish_interrupted_patches, flush_if_behind};
pub use types::{Attr, Caller, DirEntry, FsStats, OpenOptions, Seek, XattrFlags};
pub use watch::{WriteStep, WriteWatcher};

/// The number of orphans from an earlier run that are queued at once.
const STALE_ORPHAN_PAGE: usize = 65_536;
/// The maximum number of orphans from an earlier run that are queued when a read-only file system becomes writable. The
/// rest wait for the next start.
const STALE_ORPHAN_LIMIT: usize = 1 << 20;

/// A callback that backs up the volume's current metadata to storage that survives the loss of this machine.
pub type Backup = Box<dyn Fn() -> Result<()> + Send + Sync>;

/// The file system: all file operations, over a set of zones and one content store.
///
/// Any number of threads may call it concurrently, and no lock is held while data is read or written. Acknowledged
/// changes are as durable as the zone and the content store guarantee. The caller checks mode bits and ACLs, as Linux
/// does under FUSE's `default_permissions`.
///
/// Front ends call it through [`FileSystem`](crate::FileSystem), which has the complete POSIX semantics. The inherent
/// methods of the same names are its building blocks: they do not apply the mount's [`SyncPolicy`], notify other mounts,
/// or check everything that the system call would.
///
/// A value is one mount's handle to the volume; [`NexusFs::new_mount`] makes another.
pub struct NexusFs {
    // Declared first, so that its thread stops before the other fields are dropped.
    reaper: Arc<Reaper>,
    router: Arc<VfsRouter>,
    content: Arc<dyn ContentStore>,
    handles: Arc<OpenCounts>,
    next_handle: Arc<AtomicU64>,
    held: Arc<HeldLocks>,
    local_locks: Arc<LocalLocks>,
    sinks: Arc<InvalidationSinks>,
    watch: Arc<WriteWatch>,
    writeback_errors: Arc<WritebackErrors>,
    prefetcher: Arc<Prefetcher>,
    read_only: Arc<AtomicBool>,
    /// Zones whose orphans from an earlier run have not been queued yet.
    unswept: Arc<Mutex<Vec<ZoneIndex>>>,
    mount: MountSettings,
    authorship: Authorship,
    caching_client: bool,
    /// The last step of an fsync that waits for a remote store.
    backup: Arc<OnceLock<Backup>>,
    outages: Arc<Outages>,
    /// Without a caching client, opens (read lock) and unlinks (write lock) exclude each other. An inode is then either
    /// seen as open and kept, or freed before it can be opened.
    open_gate: Arc<RwLock<()>>,
}

impl NexusFs {
    /// Starts a file system without content, and formats the metastore if it is empty.
    pub fn with_metastore(metastore: Arc<dyn Metastore>) -> Result<NexusFs> {
        let content: Arc<dyn ContentStore> = Arc::new(NoContent);
        let zone = DirectZone::open_or_format(metastore, content.clone(), Arc::new(SystemClock), (0, 0))?;
        NexusFs::with_zone(Arc::new(zone), content, FsOptions::default())
    }

    /// Starts a file system on an open root zone.
    pub fn with_zone(root: Arc<dyn Zone>, content: Arc<dyn ContentStore>, options: FsOptions) -> Result<NexusFs> {
        NexusFs::resume(root, content, options, None)
    }

    /// Like [`NexusFs::with_zone`], or with `saved` for a file system that takes over the clients of another process.
    /// Their ids and handles stay valid. [`NexusFs::handover`] has the further steps.
    pub fn resume(
        root: Arc<dyn Zone>,
        content: Arc<dyn ContentStore>,
        options: FsOptions,
        saved: Option<&SavedFs>,
    ) -> Result<NexusFs> {
        let router = Arc::new(VfsRouter::new(root));
        let handles = Arc::new(OpenCounts::new());
        let read_only = Arc::new(AtomicBool::new(options.read_only));
        let fs = NexusFs {
            reaper: Arc::new(Reaper::start(router.clone(), handles.clone(), read_only.clone())?),
            router,
            content,
            handles,
            next_handle: Arc::new(AtomicU64::new(1)),
            held: Arc::default(),
            local_locks: Arc::default(),
            sinks: Arc::default(),
            watch: WriteWatch::new(),
            writeback_errors: Arc::default(),
            prefetcher: Arc::default(),
            read_only,
            unswept: Arc::default(),
            mount: MountSettings::new(0, options.atime),
            authorship: Authorship::default(),
            caching_client: options.caching_client,
            backup: Arc::default(),
            outages: Arc::default(),
            open_gate: Arc::default(),
        };
        if let Some(saved) = saved {
            fs.next_handle.store(saved.next_handle, Ordering::Relaxed);
            fs.router.reserve(&saved.views);
            fs.reaper.resume(&saved.orphans);
        }
        fs.sweep(ZoneIndex(0))?;
        Ok(fs)
    }

    /// Saves or restores what is only in memory, for a change of process.
    pub fn handover(&self) -> Handover<'_> {
        Handover(self)
    }

    /// Returns another handle to the same volume, with default settings for read-only, atime, consistency and syncing.
    /// Changes made through one handle are reported to the [`InvalidationSink`]s of the others.
    pub fn new_mount(&self) -> NexusFs {
        NexusFs {
            reaper: self.reaper.clone(),
            router: self.router.clone(),
            content: self.content.clone(),
            handles: self.handles.clone(),
            next_handle: self.next_handle.clone(),
            held: self.held.clone(),
            local_locks: self.local_locks.clone(),
            sinks: self.sinks.clone(),
            watch: self.watch.clone(),
            writeback_errors: self.writeback_errors.clone(),
            prefetcher: self.prefetcher.clone(),
            read_only: self.read_only.clone(),
            unswept: self.unswept.clone(),
            mount: MountSettings::new(self.next_handle.fetch_add(1, Ordering::Relaxed), AtimePolicy::default()),
            authorship: Authorship::default(),
            caching_client: self.caching_client,
            backup: self.backup.clone(),
            outages: self.outages.clone(),
            open_gate: self.open_gate.clone(),
        }
    }

    /// Like [`NexusFs::new_mount`], for a handle whose changes are recorded as those of `author`. They fail in a zone
    /// whose journal has never been started, and do not use write-behind, which would lose the author.
    pub fn new_mount_as(&self, author: Author) -> NexusFs {
        NexusFs { authorship: Authorship::of(author), ..self.new_mount() }
    }

    /// Returns the lock table of the files that are not in a replicated zone.
    pub fn local_locks(&self) -> &LocalLocks {
        &self.local_locks
    }

    /// Makes every fsync that waits for a remote store also wait for a metadata backup. Only the first call has an
    /// effect.
    pub fn back_up_with(&self, backup: Backup) {
        let _ = self.backup.set(backup);
    }

    /// Sets whether reads and syncs on all mounts wait through an outage. It also applies to those that are waiting.
    pub fn set_hard(&self, is_hard: bool) {
        self.outages.set_hard(is_hard);
    }

    /// Adds a local zone and frees its orphans from an earlier run.
    #[cfg(test)]
    pub(crate) fn attach(&self, zone: Arc<dyn Zone>) -> Result<ZoneIndex> {
        let index = self.router.attach(zone)?;
        self.sweep(index)?;
        Ok(index)
    }

    /// Adds a branch that is not attached, and frees the orphans that it was left with.
    pub fn attach_branch(&self, id: BranchId, branch: Arc<dyn Zone>) -> Result<ZoneIndex> {
        // No snapshot's name has a slash.
        let index = self.router.attach_identified_view(View::Branch(id), b"/branch", &id.0.to_be_bytes(), || branch)?;
        self.sweep(index).inspect_err(|_| self.detach_branch(index))?;
        Ok(index)
    }

    /// Frees all orphans of a branch whose last client has gone without forgetting its files.
    pub fn sweep_branch(&self, index: ZoneIndex) -> Result<()> {
        if self.reaper.is_resuming() {
            return Ok(());
        }
        self.reaper.detached(index);
        self.sweep(index)
    }

    /// Removes a branch, which makes its file ids stale.
    pub fn detach_branch(&self, index: ZoneIndex) {
        self.unswept.lock().retain(|other| *other != index);
        self.router.detach_view(index);
        self.reaper.detached(index);
    }

    /// Adds a replicated zone at a given index. The zone reaps its own orphans, because other nodes may be using them.
    pub fn attach_at(&self, index: ZoneIndex, zone: Arc<dyn Zone>) -> Result<()> {
        self.router.attach_at(index, zone)
    }

    /// Returns whether a file has an open handle.
    pub fn is_open(&self, file: FileId) -> bool {
        self.handles.is_open(file)
    }

    /// Counts a file as open until the result is dropped, so that it is not freed if it has no name.
    pub fn keep_open(&self, file: FileId) -> KeptOpen {
        KeptOpen::new(self.handles.clone(), file)
    }

    /// Returns the table of zones.
    pub fn router(&self) -> &Arc<VfsRouter> {
        &self.router
    }

    /// Sets or removes the volume's one watcher.
    pub fn watch_writes(&self, watcher: Option<Weak<dyn WriteWatcher>>) {
        self.watch.set(watcher);
    }

    /// Returns whether a file has a writable handle. A client that opens files without asking has no handles.
    pub fn has_writers(&self, file: FileId) -> bool {
        self.watch.writers.is_open(file)
    }

    fn report(&self, step: WriteStep<'_>) {
        if let Some(watcher) = self.watch.watcher() {
            watcher.observe(step, self.authorship.author());
        }
    }

    /// Returns whether changes through this handle are rejected.
    pub fn is_read_only(&self) -> bool {
        self.read_only.load(Ordering::Acquire) || self.mount.read_only.load(Ordering::Acquire)
    }

    /// Makes this handle alone read-only or writable.
    pub fn set_mount_read_only(&self, read_only: bool) {
        self.mount.read_only.store(read_only, Ordering::Release);
    }

    /// Sets which changes are durable before they return.
    pub fn set_sync_policy(&self, policy: SyncPolicy) {
        self.mount.sync.store(policy as u8, Ordering::Relaxed);
    }

    /// Switches the whole volume between read-only and writable. Calls in flight complete normally.
    pub fn set_read_only(&self, read_only: bool) -> Result<()> {
        let mut stale_orphans = Vec::new();
        if !read_only {
            let mut unswept = self.unswept.lock();
            for &index in unswept.iter() {
                let zone = self.router.zone(index)?;
                let remaining = STALE_ORPHAN_LIMIT.saturating_sub(stale_orphans.len());
                stale_orphans.extend(self.reaper.stale_orphans(index, &*zone, Ino(0), remaining)?);
            }
            unswept.clear();
        }
        self.read_only.store(read_only, Ordering::Release);
        self.reaper.enqueue_all(stale_orphans);
        self.reaper.read_only_changed();
        Ok(())
    }

    /// Sets when reads update atime.
    pub fn set_atime_policy(&self, policy: AtimePolicy) {
        self.mount.atime.store(policy as u8, Ordering::Relaxed);
    }

    /// Sets the consistency level for reads in replicated zones.
    pub fn set_consistency(&self, consistency: Consistency) {
        if self.mount.consistency.swap(consistency as u8, Ordering::Relaxed) != consistency as u8 {
            // Clients cached their state under the previous level.
            self.sinks.replaced(None);
        }
    }

    /// Makes `NexusFs::errno` return EROFS instead of EIO when a zone has no quorum.
    pub fn set_no_quorum_read_only(&self, read_only: bool) {
        self.mount.no_majority_is_read_only.store(read_only, Ordering::Relaxed);
    }

    /// Returns the errno for an error, honouring [`NexusFs::set_no_quorum_read_only`].
    pub(crate) fn errno(&self, error: &Error) -> Errno {
        match error {
            Error::NoQuorum(_) if self.mount.no_majority_is_read_only.load(Ordering::Relaxed) => Errno::EROFS,
            error => error.errno(),
        }
    }

    fn consistency(&self) -> Consistency {
        Consistency::from_byte(self.mount.consistency.load(Ordering::Relaxed))
    }

    /// Runs the read barrier that the consistency level requires for opens and negative lookups. Returns whether the
    /// state may have changed as a result.
    fn revalidate(&self, zone: &dyn Zone, read_set: ReadSet<'_>) -> Result<bool> {
        match self.consistency() {
            Consistency::CloseToOpen => zone.try_read_barrier(read_set),
            Consistency::Strict => zone.read_barrier(read_set).map(|()| zone.is_replicated()),
            Consistency::Relaxed => Ok(false),
        }
    }

    /// Runs a read barrier under strict consistency only. Used before returning an existing name or attributes.
    fn revalidate_if_strict(&self, zone: &dyn Zone, read_set: ReadSet<'_>) -> Result<bool> {
        if self.is_strict() && zone.is_replicated() { self.revalidate(zone, read_set) } else { Ok(false) }
    }

    /// Runs a read barrier for the whole zone of `file`, as far as the consistency level requires.
    fn catch_up(&self, file: FileId) -> Result<()> {
        self.revalidate(&*self.router.zone(file.zone())?, ReadSet::Anything).map(drop)
    }

    /// Runs a read barrier only if a rename has been received but not applied, because it may change the path to
    /// `file`.
    fn await_renames(&self, file: FileId) -> Result<()> {
        let (zone, ino) = self.router.resolve(file)?;
        if zone.is_renaming(None) { self.revalidate(&*zone, ReadSet::Inode(ino)).map(drop) } else { Ok(()) }
    }

    /// Returns whether every read sees all changes that any node acknowledged before it.
    fn is_strict(&self) -> bool {
        self.consistency() == Consistency::Strict
    }

    /// Frees all unused orphans before returning. Otherwise a background thread frees them shortly.
    pub fn reap_now(&self) -> Result<()> {
        self.reaper.reap_now()
    }

    /// Reports that the client has dropped all its references to these files.
    pub fn forget(&self, files: &[FileId]) {
        // For a client that opens files without an OPEN request, this is the only sign that they are closed.
        for file in files {
            self.content.closed(self.content_ino(*file));
        }
        self.reaper.forgotten(files);
    }

    /// Queues a zone's orphans from an earlier run. If the file system is read-only, defers that until it is writable.
    fn sweep(&self, index: ZoneIndex) -> Result<()> {
        if self.read_only.load(Ordering::Acquire) {
            self.unswept.lock().push(index);
            return Ok(());
        }
        let zone = self.router.zone(index)?;
        let mut after = Ino(0);
        loop {
            let page = self.reaper.stale_orphans(index, &*zone, after, STALE_ORPHAN_PAGE)?;
            let Some(last) = page.last() else { return Ok(()) };
            after = last.ino();
            self.reaper.enqueue_all(page);
        }
    }

    /// Makes a call that can be part of a save, under the watch of the file's zone.
    fn in_save<T>(&self, file: FileId, step: SaveStep<'_>, mut call: impl FnMut() -> Result<T>) -> Result<T> {
        // The root zone is never replicated.
        let zone = if file.zone() == ZoneIndex(0) { None } else { self.router.zone(file.zone()).ok() };
        let Some(saves) = zone.as_deref().and_then(|zone| zone.saves()) else { return call() };
        let mut value = None;
        saves.run(file.ino(), step, &mut || call().map(|result| value = Some(result)))?;
        value.ok_or(Error::Invalid)
    }

    /// Fails if the file system is read-only.
    fn writable(&self) -> Result<()> {
        if self.is_read_only() { Err(Error::ReadOnly) } else { Ok(()) }
    }

    /// Hands an inode to the reaper if a command proposed with `keep` orphaned it.
    fn after_removal(&self, index: ZoneIndex, zone: &dyn Zone, outcome: &Outcome) {
        if let Some(removed) = outcome.removed
            && removed.orphaned
            && !zone.is_replicated()
        {
            let holder = if self.caching_client { Holder::Client } else { Holder::Handles };
            self.reaper.orphaned(FileId::new(index, removed.ino), holder);
        }
    }

    /// Updates atime if the policy requires it. A failure here never fails the read.
    fn touch(&self, zone: &dyn Zone, ino: Ino, inode: &Inode) {
        let policy = AtimePolicy::from_byte(self.mount.atime.load(Ordering::Relaxed));
        // In a replicated zone, each update would cost a consensus round.
        if policy == AtimePolicy::Never || self.is_read_only() || zone.is_replicated() || zone.is_read_only() {
            return;
        }
        let now = zone.now();
        if policy.is_due(inode, now)
            && let Err(error) = zone.propose(&crate::Command::SetAtime { ino, atime: now })
        {
            tracing::debug!("cannot update the atime of inode {ino}: {error}");
        }
    }
}

/// Returns an inode, or [`Error::Stale`] if it no longer exists.
fn existing_inode(zone: &dyn Zone, ino: Ino) -> Result<Inode> {
    zone.inode(ino)?.ok_or(Error::Stale)
}

/// Returns an inode that must be a directory with no zone mounted on it.
fn directory_inode(router: &VfsRouter, zone: &dyn Zone, ino: Ino) -> Result<Inode> {
    let inode = existing_inode(zone, ino)?;
    match inode.is_dir() {
        true if inode.flags.has(InodeFlags::MOUNT) => Err(ops::mount_points::mount_point_error(router, zone, ino)),
        true => Ok(inode),
        false => Err(Error::NotDirectory),
    }
}

/// Returns an inode that must be a regular file.
fn regular_inode(zone: &dyn Zone, ino: Ino) -> Result<Inode> {
    let inode = existing_inode(zone, ino)?;
    regular(&inode)?;
    Ok(inode)
}

/// Fails unless the inode is a regular file.
fn regular(inode: &Inode) -> Result<()> {
    match inode.kind {
        FileKind::Regular => Ok(()),
        FileKind::Directory | FileKind::Mount => Err(Error::IsDirectory),
        FileKind::Symlink | FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => {
            Err(Error::Invalid)
        }
    }
}

/// Returns the attributes of the inode in a command's outcome.
fn outcome_attr(index: ZoneIndex, outcome: &Outcome) -> Result<Attr> {
    let (ino, inode) = outcome.inode.ok_or_else(|| Error::Corrupt("a command's outcome has no inode".into()))?;
    Ok(Attr { node: FileId::new(index, ino), inode })
}
