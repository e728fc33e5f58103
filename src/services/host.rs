//! What the services need from the volume and its front end.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use nexus_kernel::model::Attempt;
use nexus_kernel::ports::cache_store::CacheStore;
use nexus_kernel::ports::record_store::RecordStore;
use nexus_kernel::query::journal::Touched;
use nexus_kernel::util::text::printable;
use nexus_kernel::{Clock, FileId, Ino, MetaRead, NexusFs, ZoneIndex};

use crate::api::RawPath;
use crate::error::{Result, invalid};
use crate::merge_guard::MergeGuard;
use crate::steps::{PickText, Revert};
use crate::undo_types::{LoggedChange, UndoChange, UndoNote};

/// The open volume, as the services see it. It checks no rights.
pub trait Host: Send + Sync {
    /// The volume's id.
    fn node(&self) -> String;
    /// The file system.
    fn fs(&self) -> &Arc<NexusFs>;
    /// The source of wall time. It must be the clock of the zones, since the services compare it with their timestamps.
    fn clock(&self) -> &dyn Clock;
    /// The record store, which is opened on first use.
    fn records(&self) -> nexus_kernel::Result<Arc<dyn RecordStore>>;
    /// Whether the record store may have anything: services have been loaded, or it is a server.
    fn has_records(&self) -> bool;
    /// The cache store.
    fn cache(&self) -> Arc<dyn CacheStore>;
    /// Whether the record store and the cache store are both servers, so that nodes can share cached records.
    fn shares_cache(&self) -> bool;
    /// The directory for the services' own files, if they can have any.
    fn state_dir(&self) -> Option<PathBuf>;
    /// Durably notes the services to load at the next start.
    fn remember(&self, services: &[String]) -> Result<()>;
    /// Starts the journal of a zone or branch, after building the name index if necessary.
    fn start_journal(&self, zone: ZoneIndex, capacity: u64) -> Result<()>;

    /// Takes a snapshot that expires, and returns its name.
    fn take_snapshot(&self, dir: FileId, prefix: &str, keep: Duration) -> Result<String>;
    /// Whether the name of any snapshot starts with `prefix`.
    fn has_snapshots(&self, prefix: &str) -> Result<bool>;
    /// Removes a snapshot.
    fn remove_snapshot(&self, zone: ZoneIndex, name: &str) -> Result<()>;
    /// The live directories of the snapshots that have this name: at most one per zone.
    fn snapshot_dirs(&self, name: &str) -> Result<Vec<FileId>>;
    /// When the snapshot that a branch starts from was taken.
    fn branch_point(&self, branch: &str) -> Result<nexus_kernel::Timestamp>;
    /// Writes a patch as `diff` does.
    fn write_patch(&self, request: &PatchRequest<'_>, out: &mut dyn std::io::Write) -> Result<()>;
    /// The directories of a zone that an attached bucket or a mounted branch covers.
    fn covered(&self, zone: ZoneIndex) -> Vec<FileId>;
    /// The directories that an attached bucket covers, unless that is read-only.
    fn writable_buckets(&self) -> Vec<FileId>;
    /// Those of a zone's files that another member has open. Members that do not respond have none.
    fn open_elsewhere(&self, zone: ZoneIndex, files: &[Ino]) -> BTreeSet<Ino>;
    /// The members of a replicated zone, without its witnesses. A build without zones has none.
    fn zone_members(&self, _zone: ZoneIndex) -> Vec<ZoneMember> {
        Vec::new()
    }
    /// The name of the member that has made an entry of a replicated zone's journal, if it is known.
    fn journal_member(&self, _state: &dyn MetaRead, _entry: u64) -> nexus_kernel::Result<Option<String>> {
        Ok(None)
    }
    /// The paths in the content of a git index, or `None` if it does not tell them all.
    fn tracked_paths(&self, index: &[u8]) -> Option<Vec<Vec<u8>>>;
    /// Has a zone keep the version of each file below a run's snapshot when it changes hands.
    fn keep_versions(&self, zone: ZoneIndex, snapshot: &str) -> Result<()>;
    /// Keeps a run's snapshot, if it still exists, until this time in seconds since 1970.
    fn renew_snapshot(&self, zone: ZoneIndex, snapshot: &str, expires_sec: i64) -> Result<()>;
    /// Reverts what only the run has changed in one zone, or a part of that. Returns `None` if its snapshot is gone.
    fn undo_run(&self, request: &RunUndoRequest<'_>) -> Result<Option<Undone>>;
    /// Takes back a part of a run in one zone. `pick` gets paths from the zone's root.
    fn revert(&self, request: &RunUndoRequest<'_>, part: &Revert<'_>, pick: Option<PickText<'_>>) -> Result<Undone>;

    /// Creates a branch of a directory, or of one of its snapshots.
    fn create_branch(&self, dir: FileId, name: &str, snapshot: Option<&str>) -> Result<()>;
    /// The names and ids of this node's branches.
    fn branch_ids(&self) -> Result<Vec<(String, u64)>>;
    /// Removes a branch.
    fn remove_branch(&self, name: &str) -> Result<()>;
    /// Opens a branch.
    fn open_branch(&self, name: &str) -> Result<OpenedBranch>;
    /// Makes the unsent changes of a branch's absent clients fail. The branch does that by itself at another's change.
    fn fence_clients(&self, branch: &str) -> Result<()>;
    /// The directory that a branch was made of. Unlike opening the branch, this recalls no delegation.
    fn branch_directory(&self, name: &str) -> Result<FileId>;
    /// The name of the branch at an index, and the path of the directory that it was made of, in its zone.
    fn describe_branch(&self, index: ZoneIndex) -> Option<(String, PathBuf)>;

    /// Sets what approves merges.
    fn guard_merges(&self, guard: Weak<dyn MergeGuard>);
    /// Sets what keeps the grants of replaced files.
    fn keep_grants(&self, keeper: Weak<dyn crate::GrantKeeper>);
    /// Durably merges the whole branch of a job, given by its number, and marks the attempt as merged in the same change.
    /// `may_continue` can end the wait for its hooks.
    fn merge_job(
        &self,
        branch: &str,
        principal: Option<&str>,
        job: (u64, Attempt),
        may_continue: &dyn Fn() -> bool,
    ) -> Result<Merged>;
    /// Durably raises the mark of a job. Fails with `Exists` if an attempt has merged, and with `Conflict` if the mark is
    /// higher.
    fn set_attempt(&self, zone: ZoneIndex, attempt: Attempt) -> nexus_kernel::Result<()>;
    /// Deletes the marks of jobs.
    fn forget_jobs(&self, zone: ZoneIndex, jobs: Vec<u64>) -> nexus_kernel::Result<()>;
}

/// A member of a replicated zone.
pub struct ZoneMember {
    pub name: String,
    /// Whether it is this node.
    pub is_here: bool,
    /// The `sys` key at which it announces its record store.
    pub record_store_key: String,
}

/// The result of [`Host::merge_job`].
pub struct Merged {
    /// The number of paths that the branch changed.
    pub changes: u64,
    /// If there are any, nothing was changed.
    pub conflicts: Vec<PathBuf>,
}

/// The arguments of [`Host::write_patch`].
pub struct PatchRequest<'a> {
    /// A snapshot, and the path of a directory in it. That counts as empty if it is missing.
    pub old: (ZoneIndex, &'a str, &'a Path),
    /// A branch of the same zone, and the path of a directory in the snapshot that it starts from.
    pub new: (&'a str, &'a Path),
    /// Says whether a file that is no directory takes part. Its path starts at those directories.
    pub shows: Arc<ShowsFile>,
}

type ShowsFile = dyn Fn(Ino, &[u8]) -> nexus_kernel::Result<bool> + Send + Sync;

/// A branch that is in use.
pub struct OpenedBranch {
    /// The directory that it was made of.
    pub home: FileId,
    /// Its own top directory.
    pub root: FileId,
    /// Keeps it open.
    pub guard: Box<dyn Send + Sync>,
}

/// Passes the changes since a run began to a visitor, in order.
type ReadLog<'a> = &'a dyn Fn(&mut dyn FnMut(LoggedChange)) -> Result<()>;

/// The arguments of [`Host::undo_run`].
pub struct RunUndoRequest<'a> {
    /// The zone.
    pub zone: ZoneIndex,
    /// The run's snapshot in it.
    pub snapshot: &'a str,
    /// What goes into the journal.
    pub reason: &'a str,
    /// Only report what would happen.
    pub dry_run: bool,
    /// Where a change conflicts with those of others, take what the run found.
    pub force: bool,
    /// The paths to undo, from the zone's root. `None` for all.
    pub paths: Option<&'a [PathBuf]>,
    /// Whether they are what an earlier undo of the run has left.
    pub is_remainder: bool,
    /// The paths that an earlier undo of a part of the run has finished.
    pub finished: &'a [PathBuf],
    /// Returns the agent's changes and those of all others.
    pub changes: &'a dyn Fn() -> Result<(Touched, Touched)>,
    /// Reads the same changes one by one. `None` unless [`Host::keep_versions`] succeeded for the run.
    pub read_log: Option<ReadLog<'a>>,
}

/// The result of [`Host::undo_run`], with paths from the zone's root.
#[derive(Default)]
pub struct Undone {
    /// What was reverted.
    pub restored: Vec<PathBuf>,
    /// What both parties had changed.
    pub kept: Vec<PathBuf>,
    /// The inodes that are gone for good, each with the one that has its file now.
    pub successors: Vec<(Ino, Ino)>,
    /// The snapshot of the state before, if anything changed.
    pub snapshot: Option<String>,
    /// What happened to each path.
    pub changes: Vec<UndoChange>,
    /// What else the user should know.
    pub notes: Vec<UndoNote>,
}

/// Translates between the paths that a caller sees and paths from the volume's root.
#[derive(Clone, Debug)]
pub struct MountMap {
    mounts: Vec<(PathBuf, PathBuf)>,
    /// For a server's client: the server's own mounts, through which the absolute paths in files lead.
    pub(crate) of_server: Option<Box<MountMap>>,
}

impl MountMap {
    /// Takes mount points, each with the directory that it shows, relative to the volume's root. Paths are reported
    /// below the first that shows them.
    pub fn new(mounts: impl IntoIterator<Item = (PathBuf, PathBuf)>) -> MountMap {
        let mounts = mounts.into_iter().map(|(point, dir)| (point, Path::new("/").join(dir))).collect();
        MountMap { mounts, of_server: None }
    }

    /// Adds the mounts of the server whose client the caller is.
    pub fn on_server(self, own: MountMap) -> MountMap {
        MountMap { of_server: Some(Box::new(own)), ..self }
    }

    /// For a caller whose paths start at the volume's root.
    pub fn identity() -> MountMap {
        MountMap::new([("/".into(), PathBuf::new())])
    }

    pub fn to_volume(&self, path: &Path) -> Result<PathBuf> {
        let inside = self.mounts.iter().filter_map(|(point, dir)| Some((dir, path.strip_prefix(point).ok()?)));
        match inside.min_by_key(|(_, rest)| rest.as_os_str().len()) {
            Some((dir, rest)) if rest.components().all(|part| matches!(part, Component::Normal(_))) => {
                Ok(dir.iter().chain(rest).collect())
            }
            Some(_) => Err(invalid!("{}: expected a path without \"..\"", printable(path))),
            None => Err(invalid!("{} is not in the volume", printable(path))),
        }
    }

    pub fn show(&self, path: &Path) -> RawPath {
        let mut below = self.mounts.iter().filter_map(|(point, dir)| Some((point, path.strip_prefix(dir).ok()?)));
        RawPath(below.next().map_or_else(|| path.to_owned(), |(point, rest)| point.iter().chain(rest).collect()))
    }

    /// The mount point by which [`MountMap::show`] reports a path, and the directory that it shows.
    pub(crate) fn mount_of(&self, path: &Path) -> Option<&(PathBuf, PathBuf)> {
        self.mounts.iter().find(|(_, dir)| path.starts_with(dir))
    }

    /// Returns a path for a message.
    pub(crate) fn text(&self, path: &Path) -> String {
        printable(&self.show(path).0).to_string()
    }
}

/// The names along a path from the root.
pub(crate) fn names(path: &Path) -> impl Iterator<Item = &[u8]> {
    path.as_os_str().as_bytes().split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

/// Appends a path that may start with a slash.
pub(crate) fn join(dir: &Path, rest: &[u8]) -> PathBuf {
    dir.iter().chain(names(Path::new(OsStr::from_bytes(rest))).map(OsStr::from_bytes)).collect()
}
