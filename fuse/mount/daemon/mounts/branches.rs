//! [`BranchMounts`]: mounts and unmounts a daemon's branches.
//!
//! A branch is mounted in one place at a time. All its changes therefore pass through one connection, which can be a
//! plain mount, as fast as the volume's first one.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus::Volume;
use nexus::snapshots::OpenBranch;
use nexus_errors::{CodedResult, Context, error};
use nexus_fuse_transport::{Choice, Transport};
use nexus_kernel::fs::SavedMount;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::PinnedDir;
use nexus_kernel::{FileId, FileSystem, NexusFs, ZoneIndex};
use nexus_server::front_end::{BranchMounter, UnmountedBranch};
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::overlap::check_mount_point;
use crate::adapter::{Coherence, FuseHandler};
use crate::mounting::link;
use crate::mounting::table::{self, Entry};
use crate::mounting::{
    self, BRANCH_TYPE, Connection, MountError, MountOptions, MountSet, MountSpec, Mounted, SavedConnection, Unmount,
};
use crate::restart::recovery::Shown;

/// How long a connection may take to end after its unmount.
const END_TIMEOUT: Duration = Duration::from_secs(5);
/// The most io_uring queues of all branch mounts. Each mount needs one per CPU, with up to three idle threads, so
/// further mounts use the device.
const MAX_RING_QUEUES: usize = 128;

/// The mounted branches of a daemon.
pub(crate) struct BranchMounts {
    volume: Arc<Volume>,
    set: Arc<MountSet>,
    source: String,
    /// What branches inherit from the volume's first mount.
    options: Mutex<MountOptions>,
    /// Held while branches are mounted, unmounted or removed.
    changing: Mutex<()>,
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Default)]
struct State {
    /// By the branch's name. A mount stays until its connection has ended and the branch is closed.
    mounts: BTreeMap<String, Arc<BranchMount>>,
    /// The daemon is exiting.
    is_closed: bool,
}

struct BranchMount {
    mounted: Mounted,
    fs: Arc<NexusFs>,
    root: FileId,
    /// The directory of the volume that it is mounted on, if any.
    covered: Option<(FileId, PinnedDir)>,
}

/// The paused mount of a branch.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedBranch {
    pub connection: SavedConnection,
    name: String,
    covered: Option<FileId>,
    settings: SavedMount,
}

/// The right to mount and unmount branches. Only one exists at a time.
pub(crate) struct Changing<'a> {
    branches: &'a Arc<BranchMounts>,
    _guard: MutexGuard<'a, ()>,
}

impl BranchMounts {
    /// For the volume whose first mount has `source` and `options`.
    pub(super) fn new(
        volume: Arc<Volume>,
        set: Arc<MountSet>,
        source: &str,
        options: &MountOptions,
    ) -> Arc<BranchMounts> {
        let MountOptions { root_only, max_read, transport, .. } = *options;
        Arc::new(BranchMounts {
            volume,
            set,
            source: source.to_owned(),
            options: Mutex::new(MountOptions { root_only, max_read, transport, ..options.within() }),
            changing: Mutex::default(),
            state: Mutex::default(),
            ended: Condvar::new(),
        })
    }

    /// Waits for the right to mount and unmount.
    pub(crate) fn change(self: &Arc<Self>) -> Changing<'_> {
        Changing { branches: self, _guard: self.changing.lock() }
    }

    /// Applies a remount of the volume's first mount to the branches that are mounted from now on.
    pub(crate) fn inherit(&self, change: &MountOptions) {
        let mut options = self.options.lock();
        *options = options.remounted(change);
    }

    /// The entries of the mounted branches in the mount table, by name. Renaming a directory moves the mounts below it,
    /// so only the table knows where they are.
    pub(crate) fn entries(&self) -> BTreeMap<String, Entry> {
        let mounts = self.state.lock().mounts.clone();
        let table = if mounts.is_empty() { Vec::new() } else { table::mounts().unwrap_or_default() };
        mounts.into_iter().filter_map(|(name, mount)| Some((name, mount.entries(&table).next()?.clone()))).collect()
    }

    /// The file with this inode number, if `device` is a branch mount.
    pub(super) fn node(&self, device: (u32, u32), inode: u64) -> Option<FileId> {
        let state = self.state.lock();
        let mount = state.mounts.values().find(|mount| mount.mounted.device() == device && mount.mounted.is_served());
        mount.map(|mount| mount.mounted.node(inode))
    }

    /// The handler of the branch at `index`, if it is mounted.
    pub(super) fn handler(&self, index: ZoneIndex) -> Option<Arc<FuseHandler>> {
        self.state.lock().mounts.values().find(|mount| mount.root.zone() == index)?.mounted.handler()
    }

    /// The directories of the volume on which branches are mounted.
    pub(super) fn covered(&self) -> Vec<FileId> {
        self.state.lock().mounts.values().filter_map(|mount| Some(mount.covered.as_ref()?.0)).collect()
    }

    pub(crate) fn connections(&self) -> Vec<Connection> {
        self.state.lock().mounts.values().filter_map(|mount| mount.mounted.connection()).collect()
    }

    /// Returns the state of the mounts, which must be paused.
    pub(crate) fn save(&self) -> Vec<SavedBranch> {
        let save = |(name, mount): (&String, &Arc<BranchMount>)| {
            let covered = mount.covered.as_ref().map(|(dir, _)| *dir);
            let settings = mount.fs.handover().save_mount();
            Some(SavedBranch { connection: mount.mounted.connection()?.save(), name: name.clone(), covered, settings })
        };
        self.state.lock().mounts.iter().filter_map(save).collect()
    }

    /// Detaches all branches, even those in use, and refuses to mount any more.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        for entry in self.entries().values().rev() {
            if let Err(error) = mounting::unmount(&entry.target, Unmount::Lazy) {
                tracing::warn!("{error}");
            }
        }
    }

    /// Waits until no branch is served any more.
    pub(super) fn wait_until_all_ended(&self) {
        self.ended.wait_while(&mut self.state.lock(), |state| !state.mounts.is_empty());
    }

    /// Whether programs may still have files of a branch open.
    pub(crate) fn is_any_served(&self) -> bool {
        !self.state.lock().mounts.is_empty()
    }

    /// Waits until a branch that is not in the mount table is closed.
    fn await_end(&self, name: &str) -> CodedResult<()> {
        let mut state = self.state.lock();
        let deadline = Instant::now() + END_TIMEOUT;
        self.ended.wait_while_until(&mut state, |state| state.mounts.contains_key(name), deadline);
        if state.mounts.contains_key(name) {
            return Err(error!(
                Busy,
                "branch {name} is in use: it was detached while files were open, or is still mounted in \
                 another mount namespace"
            ));
        }
        Ok(())
    }

    fn options(&self, read_only: bool) -> MountOptions {
        let mut options = self.options.lock().clone();
        options.read_only = Some(read_only || self.volume.fs().is_read_only());
        let uses_ring = |mount: &&Arc<BranchMount>| mount.mounted.transport() == Transport::Ring;
        let rings = self.state.lock().mounts.values().filter(uses_ring).count();
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        if rings > 0 && (rings + 1) * cpus > MAX_RING_QUEUES {
            options.transport = Some(Choice::Only(Transport::Device));
        }
        options
    }

    /// The directory of the volume that `point` is, if it is in the volume. Only the plain mount's own directories can
    /// be mounted on: elsewhere, Linux would detach the branch after changes that the daemon cannot prevent.
    fn directory_in_volume(&self, point: &Path) -> CodedResult<Option<FileId>> {
        let around = table::containing(point).context("cannot read the mount table")?;
        // A mount on `point` itself is a dead one that is about to be replaced.
        let Some(around) = around.filter(|around| around.is_ours() && around.target != point) else { return Ok(None) };
        let mount = self.set.all().into_iter().find(|mount| mount.mounted.device() == around.device);
        if mount.is_none() && around.is_nexus() {
            return Ok(None);
        }
        let plain = mount.filter(|mount| !mount.has_mount_table);
        let dir = plain.and_then(|plain| Some(plain.mounted.node(point.metadata().ok()?.ino())));
        match dir.filter(|dir| dir.zone() == ZoneIndex(0)) {
            Some(dir) => Ok(Some(dir)),
            None => Err(error!(InvalidInput, "cannot mount a branch inside {}", printable(&around.target))
                .hint("choose a directory outside that mount")),
        }
    }

    /// Waits for the end of a mount, and then closes its branch.
    fn watch(this: &Weak<Self>, name: &str, mount: Arc<BranchMount>, branch: OpenBranch) {
        let fs = mount.fs.clone();
        if let Err(error) = mount.mounted.wait() {
            tracing::error!("{error}");
        }
        link::unmounted(&mount.mounted);
        mount.mounted.clear_if_dead();
        fs.remove_invalidation_sinks();
        // Closing the branch frees its unlinked files.
        drop((mount, branch, fs));
        tracing::info!("branch {name} is unmounted");
        if let Some(this) = this.upgrade() {
            this.state.lock().mounts.remove(name);
            this.ended.notify_all();
        }
    }
}

impl BranchMounter for Changing<'_> {
    fn mount(&self, name: &str, target: &Path, read_only: bool) -> CodedResult<()> {
        let branches = self.branches;
        if branches.state.lock().mounts.contains_key(name) {
            if let Some(entry) = branches.entries().get(name) {
                return Err(error!(Busy, "branch {name} is already mounted at {}", printable(&entry.target)));
            }
            branches.await_end(name)?;
        }
        let branch = branches.volume.snapshots().open_branch(name)?;
        // Below a dead mount inside the volume, there is a directory that has to be identified.
        let prepare = if table::is_inside_ours(target) { mounting::prepare } else { mounting::reserve };
        let point = prepare(target, false).map_err(|error| match error {
            MountError::NotEmpty(path) => {
                error!(InvalidState, "{} is not empty", path.display()).hint("choose an empty directory")
            }
            error => error.into(),
        })?;
        self.serve(name, branch, &point.target, read_only, None).inspect_err(|_| {
            if point.created {
                let _ = std::fs::remove_dir(&point.target);
            }
        })?;
        tracing::info!("branch {name} is mounted at {}", printable(&point.target));
        // A read-only volume cannot record it, and the mount works without that.
        if let Err(error) = branches.volume.snapshots().set_mount_point(name, Some(&point.target)) {
            tracing::info!("cannot record the mount point of branch {name}: {error}");
        }
        Ok(())
    }

    fn unmount(&self, names: &[String], how: Unmount) -> CodedResult<Vec<UnmountedBranch>> {
        let mut unmounted = Vec::new();
        let result: CodedResult<()> = names.iter().try_for_each(|name| {
            unmounted.extend(self.unmount_one(name, how)?.map(|entry| UnmountedBranch { name: name.clone(), entry }));
            Ok(())
        });
        result.inspect_err(|_| self.mount_again(&unmounted)).map(|()| unmounted)
    }

    fn await_closed(&self, names: &[String]) -> CodedResult<()> {
        names.iter().try_for_each(|name| self.branches.await_end(name))
    }

    fn mount_again(&self, unmounted: &[UnmountedBranch]) {
        for UnmountedBranch { name, entry } in unmounted {
            if let Err(problem) = self.mount(name, &entry.target, entry.is_read_only()) {
                tracing::warn!("cannot mount branch {name} again: {problem}");
            }
        }
    }

    fn clear(&self, point: PathBuf) {
        if matches!(table::mount_at(&point), Ok(Some(entry)) if entry.is_branch()) {
            mounting::detach_if_dead(&point);
        }
    }
}

impl Changing<'_> {
    /// Adds a mount of the previous daemon. It stays paused.
    pub(crate) fn adopt(&self, saved: SavedBranch) -> CodedResult<()> {
        let name = saved.name.clone();
        let point = saved.connection.target.0.clone();
        let branch = self.branches.volume.snapshots().open_branch(&name)?;
        self.serve(&name, branch, &point, false, Some(saved))
    }

    fn serve(
        &self,
        name: &str,
        branch: OpenBranch,
        point: &Path,
        read_only: bool,
        saved: Option<SavedBranch>,
    ) -> CodedResult<()> {
        let branches = self.branches;
        let covered = match &saved {
            Some(saved) => saved.covered,
            None => {
                check_mount_point(&branches.volume, point)?;
                branches.directory_in_volume(point)?
            }
        };
        let covered = covered.map(|dir| (dir, branches.set.attached().pin(dir)));
        let fs = Arc::new(branches.volume.fs().new_mount());
        let root = branch.root();
        let mut spec = MountSpec {
            options: branches.options(read_only),
            fs_type: BRANCH_TYPE,
            ..MountSpec::new(&branches.source, point)
        };
        let mut tree: Arc<dyn FileSystem> = fs.clone();
        if spec.options.supervised {
            // Over io_uring, a call that waits for a guard would hold up those behind it.
            spec.options.transport = Some(Choice::Only(Transport::Device));
            spec.coherence = Coherence::Shared;
            tree = branches.set.exports().guard(tree);
        }
        let is_new = saved.is_none();
        let mounted = match saved {
            Some(saved) => {
                fs.handover().restore_mount(&saved.settings);
                mounting::adopt(spec, (tree, fs.clone()), (root, None), saved.connection).map(|(mounted, _)| mounted)
            }
            None => mounting::serve_branch(spec, (tree, fs.clone()), root),
        };
        let mounted = mounted?;
        if is_new {
            link::mounted(&mounted, Shown::Branch(name.to_owned()), if read_only { "ro" } else { "" });
        }
        let mount = Arc::new(BranchMount { mounted, fs, root, covered });
        let mut state = branches.state.lock();
        if state.is_closed {
            return Err(nexus_server::exiting());
        }
        let this = Arc::downgrade(branches);
        let watched = mount.clone();
        let owned_name = name.to_owned();
        let watch = move || BranchMounts::watch(&this, &owned_name, watched, branch);
        let spawned = std::thread::Builder::new().name("branch-watch".into()).spawn(watch);
        spawned.context("cannot start a thread")?;
        state.mounts.insert(name.to_owned(), mount);
        Ok(())
    }

    fn unmount_one(&self, name: &str, how: Unmount) -> CodedResult<Option<Entry>> {
        let Some(mount) = self.branches.state.lock().mounts.get(name).cloned() else { return Ok(None) };
        let table = table::mounts().context("cannot read the mount table")?;
        let entries: Vec<Entry> = mount.entries(&table).cloned().collect();
        drop(mount);
        if let (Some(other), Unmount::WhenIdle) = (entries.get(1), how) {
            return Err(error!(Busy, "branch {name} is in use")
                .hint(format!("unmount its bind mount at {} first", printable(&other.target))));
        }
        let entry = entries.into_iter().next();
        match entry.as_ref().map(|entry| mounting::unmount(&entry.target, how)) {
            Some(Err(MountError::Busy(target))) => Err(error!(Busy, "branch {name} is in use")
                .hint(format!("close its open files first (`fuser -vm {}` lists the processes)", printable(&target)))),
            Some(Err(error)) => Err(error.into()),
            _ => Ok(entry),
        }
    }
}

impl BranchMount {
    /// Its entries in the mount table: the daemon's own, and then any bind mounts.
    fn entries<'a>(&'a self, table: &'a [Entry]) -> impl Iterator<Item = &'a Entry> {
        // Linux reuses the device number of a mount that is gone.
        let is_served = self.mounted.is_served();
        table.iter().filter(move |entry| is_served && entry.is_branch() && entry.device == self.mounted.device())
    }
}
