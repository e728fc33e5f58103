//! The arguments and results of [`SnapshotManager`](super::SnapshotManager) for snapshots and branches.

use std::path::PathBuf;
use std::time::Duration;

use nexus_kernel::model::SnapshotKind;
use nexus_kernel::{FileId, Timestamp, ZoneIndex};

/// Names a snapshot or branch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Selector {
    /// The name.
    pub name: String,
    /// A file in the zone or branch that has the snapshot. It is needed only if two zones use the name.
    pub dir: Option<FileId>,
}

impl From<&str> for Selector {
    fn from(name: &str) -> Selector {
        Selector { name: name.to_owned(), dir: None }
    }
}

/// The directory that a snapshot, schedule or branch belongs to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    /// The zone or branch that has the directory.
    pub zone: ZoneIndex,
    /// The name of that branch.
    pub branch: Option<String>,
    /// The directory, or `None` if it has been removed and there is no other at its path.
    pub dir: Option<FileId>,
    /// Its path from the root of the zone or branch.
    pub path: PathBuf,
}

/// A snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotInfo {
    /// Its name.
    pub name: String,
    /// Why it was taken.
    pub kind: SnapshotKind,
    /// When it was taken.
    pub created: Timestamp,
    /// When it will be removed, unless a branch depends on it.
    pub expires: Option<Timestamp>,
    /// Its directory.
    pub place: Place,
    /// The bytes of content that no file and no other snapshot has. `None` if that was not asked for, or is not known
    /// before the name index has been built.
    pub exclusive_bytes: Option<u64>,
    /// The number of branches that depend on it, on any node.
    pub branches: usize,
}

/// When a directory's automatic snapshots are taken and removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Schedule {
    /// The interval between two snapshots.
    pub every: Duration,
    /// How long each is kept.
    pub keep: Duration,
}

/// The space that all snapshots of a volume hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct SnapshotSpace {
    /// The number of snapshots, without the internal ones.
    pub snapshots: usize,
    /// The number of internal snapshots: the bases of branches and of offline work.
    pub bases: usize,
    /// The content that they have and no live file does.
    pub held_bytes: u64,
    /// Whether `held_bytes` is only a lower bound, because time ran out or the name index is still being built.
    pub is_partial: bool,
    /// By how much the zones' content counters are too high, because they count bytes again for snapshots and branches.
    /// It is a lower bound if time ran out.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub recounted_bytes: u64,
    /// The age of the sizes, if they come from an earlier measurement and the files have changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measured_seconds_ago: Option<u64>,
}

fn is_zero(bytes: &u64) -> bool {
    *bytes == 0
}

/// A branch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BranchInfo {
    /// Its name.
    pub name: String,
    /// When it was created.
    pub created: Timestamp,
    /// The directory that it merges into, or `None` if its zone is not open.
    pub parent: Option<Place>,
    /// The named snapshot that it started from, if any.
    pub from: Option<String>,
    /// 1 for a branch of a zone, 2 for a branch of that, and so on.
    pub depth: u32,
    /// Where it was last mounted.
    pub mount_point: Option<PathBuf>,
    /// Whether it is open.
    pub in_use: bool,
}

/// What merges and restores need to know about the program that serves the volume.
pub trait FrontEnd: Send + Sync {
    /// Returns the directories of a zone that are covered by an attached bucket.
    fn covered(&self, zone: ZoneIndex) -> Vec<FileId> {
        let _ = zone;
        Vec::new()
    }

    /// Returns the files that programs are known to have open without a handle, as Linux does on the plain mount.
    fn open_files(&self) -> Vec<FileId> {
        Vec::new()
    }

    /// Returns the files of a branch that are open for writing in its mounts and runs.
    fn written_files(&self, branch: ZoneIndex) -> Vec<FileId> {
        let _ = branch;
        Vec::new()
    }

    /// Returns whether a command is running under `nexus-fuse run`.
    fn has_runs(&self) -> bool {
        false
    }

    /// Returns the directories that are covered by an attached bucket that is not read-only.
    fn writable_buckets(&self) -> Vec<FileId> {
        Vec::new()
    }

    /// Passes on the changes to a zone or branch that the front end has cached, such as the pages that programs have
    /// changed through shared mappings. It is called before the files are compared or a snapshot is taken.
    fn write_back(&self, zone: ZoneIndex) -> nexus_kernel::Result<()> {
        let _ = zone;
        Ok(())
    }

    /// Has the clients that hold a delegation of a branch send their changes. Returns whether all have.
    fn collect_changes(&self, branch: ZoneIndex) -> bool {
        let _ = branch;
        true
    }

    /// Whether a client of a branch is connected, and may have changes that it has not sent yet.
    fn expects_changes(&self, branch: ZoneIndex) -> bool {
        let _ = branch;
        false
    }

    /// Takes the delegation of a branch back, because somebody else is about to use it.
    fn recall_delegation(&self, branch: ZoneIndex) {
        let _ = branch;
    }

    /// Calls `commit` once. It changes many files of a zone or branch, and then sends invalidations for them.
    fn apply(&self, zone: ZoneIndex, commit: &mut dyn FnMut() -> nexus_kernel::Result<()>) -> nexus_kernel::Result<()> {
        let _ = zone;
        commit()
    }
}

/// The front end of a volume that is used as a library.
pub(super) struct NoFrontEnd;

impl FrontEnd for NoFrontEnd {}
