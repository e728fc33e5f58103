//! The snapshots and branches of an [`Fs`], in this process or on a server.

mod local;
#[cfg(feature = "remote")]
pub mod messages;
#[cfg(feature = "remote")]
mod server;

use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nexus_history::{ChangeStatus, Conflict, MergeOptions, PathFilter, RestoreReport, TypedNote};

use super::Fs;

#[cfg(feature = "remote")]
pub(super) use server::ServerHistory;

/// A snapshot or a branch.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Saved {
    /// Its name.
    pub name: String,
    /// When it was created.
    pub created: SystemTime,
}

/// One changed file or directory.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Change {
    /// What happened.
    pub status: ChangeStatus,
    /// The path from the directory of the snapshot or branch. It is the new path, unless the file was deleted.
    pub path: PathBuf,
    /// The old path of a renamed file.
    pub old_path: Option<PathBuf>,
}

/// The result of a diff or merge. Every list is sorted by path.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
#[must_use = "a merge with conflicts has changed nothing"]
pub struct Changes {
    /// The changes.
    pub changes: Vec<Change>,
    /// The conflicts of a merge. If there are any, nothing was merged.
    pub conflicts: Vec<Conflict>,
    /// The changed paths that the filter left out, and the mount points of zones.
    pub left_out: Vec<PathBuf>,
    /// The files that a merge gives conflict markers.
    pub marked: Vec<PathBuf>,
    /// The snapshot of the state before a merge that has resolved or marked conflicts.
    pub undo: Option<String>,
    /// The warnings of a merge.
    pub notes: Vec<String>,
    /// The warnings with their kinds.
    pub typed_notes: Vec<TypedNote>,
}

/// Where the snapshots and branches are kept. The methods are those of [`Fs`], and `dir` is a path in `fs`.
trait History {
    fn create_snapshot(&self, fs: &Fs, dir: &Path, name: &str) -> io::Result<()>;
    fn list_snapshots(&self) -> io::Result<Vec<Saved>>;
    fn restore_snapshot(&self, name: &str) -> io::Result<RestoreReport>;
    fn remove_snapshot(&self, name: &str) -> io::Result<()>;
    fn create_branch(&self, fs: &Fs, dir: &Path, name: &str) -> io::Result<()>;
    fn list_branches(&self) -> io::Result<Vec<Saved>>;
    fn remove_branch(&self, name: &str) -> io::Result<()>;
    fn diff(&self, name: &str, filter: &PathFilter) -> io::Result<Changes>;
    fn merge(&self, branch: &str, options: &MergeOptions) -> io::Result<Changes>;
}

fn unsupported(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, problem)
}

/// Snapshots and branches, whose names are unique in a volume. On a server they need the privilege level and the rights
/// of the commands of the same names. [`Volume::snapshots`](crate::Volume::snapshots) has further operations.
impl Fs {
    fn history(&self) -> io::Result<&dyn History> {
        #[cfg(feature = "remote")]
        if let Some(server) = self.tree.origin.server.as_deref().filter(|_| !self.tree.origin.is_confined) {
            return Ok(server);
        }
        let volume = self.volume().ok_or_else(|| unsupported("a view or subtree has no snapshots or branches"))?;
        Ok(volume)
    }

    /// Durably takes a snapshot of a directory, in constant time.
    pub fn create_snapshot(&self, dir: impl AsRef<Path>, name: &str) -> io::Result<()> {
        self.history()?.create_snapshot(self, dir.as_ref(), name)
    }

    /// Lists the snapshots, oldest first.
    pub fn snapshots(&self) -> io::Result<Vec<Saved>> {
        self.history()?.list_snapshots()
    }

    /// Returns the files of a snapshot, which are read-only. On a server, that needs the right to read its directory and
    /// everything below it.
    pub fn open_snapshot(&self, name: &str) -> io::Result<Fs> {
        #[cfg(feature = "remote")]
        if let Some(opened) = self.open_on_server(nexus_remote::Workspace::Snapshot(name.to_owned())) {
            return opened;
        }
        let volume = self.volume().ok_or_else(|| unsupported("a view or subtree has no snapshots"))?;
        Ok(Fs::of(self.tree.at(volume.snapshots().open_snapshot(&name.into())?, ())))
    }

    /// Makes a snapshot's directory equal to the snapshot, all or nothing. The report names a new snapshot of the state
    /// before.
    pub fn restore_snapshot(&self, name: &str) -> io::Result<RestoreReport> {
        self.history()?.restore_snapshot(name)
    }

    /// Removes a snapshot.
    pub fn remove_snapshot(&self, name: &str) -> io::Result<()> {
        self.history()?.remove_snapshot(name)
    }

    /// Durably creates a writable copy of a directory, in constant time.
    pub fn create_branch(&self, dir: impl AsRef<Path>, name: &str) -> io::Result<()> {
        self.history()?.create_branch(self, dir.as_ref(), name)
    }

    /// Lists the branches, oldest first.
    pub fn branches(&self) -> io::Result<Vec<Saved>> {
        self.history()?.list_branches()
    }

    /// Returns the files of a branch, which cannot be removed while it is open. On a server, that needs the same right as a
    /// snapshot, and the rights of the view apply in it.
    pub fn open_branch(&self, name: &str) -> io::Result<Fs> {
        #[cfg(feature = "remote")]
        if let Some(opened) = self.open_on_server(nexus_remote::Workspace::Branch(name.to_owned())) {
            return opened;
        }
        let volume = self.volume().ok_or_else(|| unsupported("a view or subtree has no branches"))?;
        let branch = volume.snapshots().open_branch(name)?;
        Ok(Fs::of(self.tree.at(branch.root(), branch)))
    }

    /// Removes a branch with all its changes that have not been merged.
    pub fn remove_branch(&self, name: &str) -> io::Result<()> {
        self.history()?.remove_branch(name)
    }

    /// Returns what has changed since a snapshot, or what a branch has changed and not yet merged. The default filter
    /// leaves out `.git` and what `.gitignore` files ignore.
    pub fn diff(&self, name: &str, filter: &PathFilter) -> io::Result<Changes> {
        self.history()?.diff(name, filter)
    }

    /// Merges a branch into the directory that it was made from, all or nothing. Conflicts are no error: the result
    /// lists them, and nothing is changed. The branch stays.
    pub fn merge(&self, branch: &str, options: &MergeOptions) -> io::Result<Changes> {
        self.history()?.merge(branch, options)
    }
}
