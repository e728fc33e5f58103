//! What a node remembers about its branches besides their files: who has created one, when it expires, and which clients
//! have changes in progress.
//!
//! The notes are small files in the data directory, in a folder for each branch. A release without them ignores them, and a
//! volume that is restored from a backup has none, so that its branches stay until they are removed.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::{BranchId, Error as KernelError};

use crate::catalog::Catalog;
use crate::error::Result;
use crate::manager::SnapshotManager;

const NOTES_DIR: &str = "branch-notes";
/// Has the creator's lineage, a principal on each line.
const CREATOR: &str = "creator";
/// Has the time in seconds since 1970.
const EXPIRES: &str = "expires";

/// The notes about a branch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct BranchNotes {
    /// The user or agent that has created it, followed by those above that one. It is empty for the volume's owner.
    pub lineage: Vec<String>,
    /// When it is removed, in seconds since 1970.
    pub expires: Option<i64>,
    /// Why it may lack changes that a client has reported as done. It cannot be merged then.
    pub incomplete: Option<String>,
    /// Whether a client did not send its changes for the last diff, merge or snapshot.
    pub is_behind_client: bool,
}

impl Catalog {
    pub(crate) fn notes_dir(&self, branch: BranchId) -> PathBuf {
        self.engine.dir.path().join(NOTES_DIR).join(format!("{:016x}", branch.0))
    }

    pub(crate) fn remove_notes(&self, branch: BranchId) {
        self.behind_clients.lock().remove(&branch);
        match fs::remove_dir_all(self.notes_dir(branch)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!("cannot remove the notes of a removed branch: {error}");
            }
            _ => {}
        }
    }
}

/// Replaces a note in one step. Returns its open file.
pub(crate) fn write_note(path: &Path, text: &str, is_durable: bool) -> nexus_kernel::Result<File> {
    let dir = path.parent().unwrap_or(path);
    let write = || -> io::Result<File> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        // The directory of the branch's notes, and that of all notes, may be new.
        let sync = if is_durable { SyncScope::Ancestors(3) } else { SyncScope::Unsynced };
        AtomicFile::new(path).write(text.as_bytes(), sync)
    };
    write().map_err(|error| KernelError::from_io(format!("write {}", path.display()), &error))
}

fn expiry(dir: &Path) -> Option<i64> {
    fs::read_to_string(dir.join(EXPIRES)).ok()?.parse().ok()
}

/// Reads and writes the notes of a volume's branches, from [`SnapshotManager::notes`].
pub struct Notes<'a>(pub(crate) &'a SnapshotManager);

impl Notes<'_> {
    /// Returns the notes about the branch with this id, from [`SnapshotManager::branch_ids`].
    pub fn branch_notes(&self, id: u64) -> BranchNotes {
        let dir = self.0.catalog.notes_dir(BranchId(id));
        BranchNotes {
            lineage: fs::read_to_string(dir.join(CREATOR)).unwrap_or_default().lines().map(str::to_owned).collect(),
            expires: expiry(&dir),
            incomplete: self.0.catalog.incompleteness(BranchId(id)),
            is_behind_client: self.0.catalog.behind_clients.lock().contains(&BranchId(id)),
        }
    }

    /// Returns only [`BranchNotes::expires`].
    pub fn branch_expiry(&self, id: u64) -> Option<i64> {
        expiry(&self.0.catalog.notes_dir(BranchId(id)))
    }

    /// Records who has created a branch, as [`BranchNotes::lineage`].
    pub fn set_branch_creator(&self, name: &str, lineage: &[String]) -> Result<()> {
        self.set_note(name, CREATOR, &lineage.join("\n"))
    }

    /// Has a branch removed at a time, in seconds since 1970, with all changes that have not been merged. That waits
    /// while it is open, or another branch depends on it.
    pub fn set_branch_expiry(&self, name: &str, expires: i64) -> Result<()> {
        self.set_note(name, EXPIRES, &expires.to_string())
    }

    fn set_note(&self, name: &str, note: &str, text: &str) -> Result<()> {
        self.0.catalog.engine.check_writable()?;
        let path = self.0.catalog.notes_dir(self.0.record_named(name)?.id).join(note);
        write_note(&path, text, true).map(drop).map_err(|error| self.0.catalog.error("describe the branch", error))
    }

    /// Removes the branches that have expired and are not in use.
    pub(crate) fn remove_expired_branches(&self) {
        let Ok(dirs) = fs::read_dir(self.0.catalog.engine.dir.path().join(NOTES_DIR)) else { return };
        let now = self.0.catalog.engine.root.now().sec;
        for dir in dirs.flatten().filter(|dir| expiry(&dir.path()).is_some_and(|expires| expires <= now)) {
            let id = dir.file_name().to_str().and_then(|name| u64::from_str_radix(name, 16).ok());
            let Some((id, all)) = id.zip(self.0.branch_ids().ok()) else { continue };
            match all.into_iter().find(|(_, other)| *other == id).map(|(name, _)| (self.0.remove_branch(&name), name)) {
                Some((Ok(()), name)) => tracing::info!("removed branch {name}, which has expired"),
                Some((Err(error), _)) => tracing::debug!("an expired branch stays for now: {error}"),
                None => self.0.catalog.remove_notes(BranchId(id)),
            }
        }
    }
}
