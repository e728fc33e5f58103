//! What the server needs from a front end that mounts the volume. The default methods are those of a server without one.

use std::any::Any;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_control::{MountStatus, OperationCounters, Parts, Reply, Request};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_kernel::{FileId, FileSystem, NexusFs, ZoneIndex};
use nexus_services::Caller;
use nexus_services::api::hooks::OwnerMount;

use crate::exports::{Exports, Location};
use crate::mountinfo::Entry;

/// How to unmount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unmount {
    /// Fail if the mount is in use.
    WhenIdle,
    /// Detach the mount now, and serve it until its last file is closed.
    Lazy,
}

/// One mount of Linux. Dropping it detaches it.
pub trait LinuxMount: Any + Send + Sync {
    /// The mount point.
    fn target(&self) -> &Path;
    /// Its device number.
    fn device(&self) -> (u32, u32);
    /// The file for which `stat` reports this inode number.
    fn node(&self, inode: u64) -> FileId;
    /// Whether it is still mounted and served.
    fn is_served(&self) -> bool;
    /// Whether it is still mounted although its connection has ended.
    fn is_dead(&self) -> bool;
    /// Updates the mount point from `table`, after a rename below `root`. Returns whether it has moved.
    fn follow(&mut self, table: &[Entry], root: &Path) -> bool;
    /// Unmounts it. The code is `Busy` if it is in use.
    fn unmount(&self, how: Unmount) -> CodedResult<()>;
}

/// A bucket to mount inside the plain mount.
pub struct BucketMount<'a> {
    /// What /proc/mounts is to show as the source.
    pub url: &'a str,
    /// The mount point.
    pub target: &'a Path,
    /// Whether changes are rejected.
    pub read_only: bool,
    /// The tree that has the bucket.
    pub tree: Arc<dyn FileSystem>,
    /// The bucket's root in that tree.
    pub root: FileId,
}

/// Who owns the files of attached buckets, which record no owner. The default is the daemon's user and group.
#[derive(Clone, Copy, Default)]
pub struct BucketOwner {
    /// The user id.
    pub uid: Option<u32>,
    /// The group id.
    pub gid: Option<u32>,
}

/// The mounts of the volume, as zones, buckets and clients concern them.
pub trait Mounts: Send + Sync {
    /// What the mounts share with clients.
    fn exports(&self) -> &Arc<Exports>;

    /// Whether the daemon only serves clients, so that its paths start at the volume's root.
    fn is_mountless(&self) -> bool {
        true
    }

    /// The locations of all mounts, oldest first. A mountless daemon has the root location instead.
    fn locations(&self) -> Vec<Location> {
        vec![self.exports().root_location()]
    }

    /// Whether a command is running under `nexus-fuse run`.
    fn has_runs(&self) -> bool {
        false
    }

    /// Whether programs use a zone or attached bucket through a mount table.
    fn is_in_use(&self, zone: ZoneIndex) -> bool {
        self.exports().is_in_use(zone, || false)
    }

    /// Has caches look a directory up again, because a zone or bucket was mounted on it or unmounted from it.
    fn invalidate_mount_point(&self, _dir: FileId) {
        self.exports().invalidate_sessions();
    }

    /// Gives a session's handle to the volume the settings of the first mount.
    fn configure(&self, _fs: &NexusFs) {}

    /// Keeps the mounts coherent with a session of `dir` until the result is dropped.
    fn add_session(&self, _dir: &Path) -> CodedResult<Box<dyn Send + Sync>> {
        Ok(Box::new(()))
    }

    /// Who owns the files of attached buckets.
    fn bucket_owner(&self) -> BucketOwner {
        BucketOwner::default()
    }

    /// Mounts a zone inside the plain mount, whose handle to the volume is `fs`.
    fn mount_zone(&self, _target: &Path, _fs: Arc<NexusFs>, _zone: ZoneIndex) -> CodedResult<Box<dyn LinuxMount>> {
        Err(cannot_mount())
    }

    /// Mounts a bucket inside the plain mount.
    fn mount_bucket(&self, _bucket: BucketMount<'_>) -> CodedResult<Box<dyn LinuxMount>> {
        Err(cannot_mount())
    }
}

/// The mounts of the volume and of its branches, as snapshots and merges concern them.
pub trait HistoryMounts: Send + Sync {
    /// The file with these numbers from stat(2), if the device is a mount of the volume or of a branch.
    fn file_on(&self, _device: (u32, u32), _inode: u64) -> Option<FileId> {
        None
    }

    /// Has Linux send the changes to a zone or branch that it has cached.
    fn write_back(&self, _zone: ZoneIndex) -> nexus_kernel::Result<()> {
        Ok(())
    }

    /// The files of a branch that are open for writing in its mounts and runs.
    fn written_files(&self, _branch: ZoneIndex) -> Vec<FileId> {
        Vec::new()
    }

    /// Whether a branch has a mount on which opens do not reach the daemon.
    fn has_unseen_opens(&self, _branch: ZoneIndex) -> bool {
        false
    }

    /// Calls `commit`, which changes files of `zone` through no mount, and keeps Linux's caches coherent with that.
    fn apply(
        &self,
        _zone: ZoneIndex,
        commit: &mut dyn FnMut() -> nexus_kernel::Result<()>,
    ) -> nexus_kernel::Result<()> {
        commit()
    }

    /// The mounted branches, by name.
    fn branches(&self) -> BTreeMap<String, Entry> {
        BTreeMap::new()
    }

    /// The directories of the volume on which branches are mounted.
    fn covered_by_branches(&self) -> Vec<FileId> {
        Vec::new()
    }

    /// Waits for the right to mount and unmount branches. Only one exists at a time.
    fn change_branches(&self) -> Box<dyn BranchMounter + '_> {
        Box::new(NoBranchMounts)
    }
}

/// A branch that has just been unmounted.
pub struct UnmountedBranch {
    /// Its name.
    pub name: String,
    /// Where and how it was mounted.
    pub entry: Entry,
}

/// The right to mount and unmount branches.
pub trait BranchMounter {
    /// Mounts a branch, and records where.
    fn mount(&self, _name: &str, _target: &Path, _read_only: bool) -> CodedResult<()> {
        Err(cannot_mount())
    }

    /// Unmounts those of the branches that are mounted, or none if one is in use.
    fn unmount(&self, _names: &[String], _how: Unmount) -> CodedResult<Vec<UnmountedBranch>> {
        Ok(Vec::new())
    }

    /// Waits until unmounted branches are closed.
    fn await_closed(&self, _names: &[String]) -> CodedResult<()> {
        Ok(())
    }

    /// Undoes [`BranchMounter::unmount`].
    fn mount_again(&self, _unmounted: &[UnmountedBranch]) {}

    /// Detaches the mount that a killed daemon has left on the last mount point of a removed branch.
    fn clear(&self, _point: PathBuf) {}
}

/// The daemon that has the mounts, as control requests concern it.
pub trait Daemon: Send + Sync {
    /// Its first mount, which decides the inode numbers of all, even after it is gone.
    fn first_mount(&self) -> Option<&dyn LinuxMount> {
        None
    }

    /// The state of each mount of the volume.
    fn mount_statuses(&self) -> Vec<MountStatus> {
        Vec::new()
    }

    /// What the mount with a device number shows.
    fn mounted_tree(&self, _device: (u32, u32)) -> Option<nexus_control::MountedTree> {
        None
    }

    /// What is wrong with the mounts.
    fn conditions(&self) -> Vec<nexus::state::Condition> {
        Vec::new()
    }

    /// The mounts that are no views, as far as `caller` may know of them.
    fn owner_mounts(&self, _caller: &Caller) -> Vec<OwnerMount> {
        Vec::new()
    }

    /// Returns the function that reads the counters of FUSE requests.
    fn operation_counters(&self) -> fn() -> BTreeMap<String, OperationCounters> {
        BTreeMap::new
    }

    /// Prepares the mounts for a request, or refuses one that their options rule out.
    fn admit(&self, _request: &Request) -> CodedResult<()> {
        Ok(())
    }

    /// Waits until no view shows a directory that it has cached before a change of rights.
    fn await_leases(&self) {}

    /// Executes an allowed request about the mounts or the process. `fd` is the descriptor that came with it.
    fn execute(&self, _request: Request, _fd: Option<OwnedFd>, _parts: &mut Parts<'_>) -> CodedResult<Reply> {
        Err(cannot_mount())
    }
}

/// The front end of a server that mounts nothing.
pub struct NoMounts(pub Arc<Exports>);

impl Mounts for NoMounts {
    fn exports(&self) -> &Arc<Exports> {
        &self.0
    }
}

impl HistoryMounts for NoMounts {}
impl Daemon for NoMounts {}

struct NoBranchMounts;

impl BranchMounter for NoBranchMounts {}

fn cannot_mount() -> CodedError {
    error!(Unsupported, "the program that serves the volume has no FUSE").hint("serve it with `nexus-fuse`")
}
