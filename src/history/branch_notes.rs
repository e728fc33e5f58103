//! What a node remembers about its branches besides their files: who has created one, when it expires, and which clients
//! have changes in progress.
//!
//! The notes are small files in the data directory, in a folder for each branch. A release without them ignores them, and a
//! volume that is restored from a backup has none, so that its branches stay until they are removed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use nexus_kernel::BranchId;
use nexus_kernel::util::state_file;

use crate::catalog::Catalog;
use crate::clients::BranchClients;
use crate::clients::note::write_note;
use crate::error::Result;
use crate::manager::SnapshotManager;

pub(crate) const NOTES_DIR: &str = "branch-notes";
/// Has the creator's lineage, a principal on each line.
const CREATOR: &str = "creator";
/// Has the time in seconds since 1970.
const EXPIRES: &str = "expires";
/// Has the time at which an expired branch was last seen in use.
pub(crate) const USED: &str = "used";

/// The notes about a branch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BranchNotes {
    /// The user or agent that has created it, followed by those above that one. It is empty for the volume's owner.
    pub lineage: Vec<String>,
    /// When it expires, in seconds since 1970.
    pub expires: Option<i64>,
    /// If it has expired: when it will be removed, in seconds since 1970.
    pub kept_until: Option<i64>,
    /// Why it may lack changes that a client has reported as done. It cannot be merged then.
    pub incomplete: Option<String>,
    /// Whether a client did not send its changes for the last diff, merge or snapshot.
    pub is_behind_client: bool,
}

impl Catalog {
    pub(crate) fn notes_dir(&self, branch: BranchId) -> PathBuf {
        self.engine.dir.path().join(NOTES_DIR).join(format!("{:016x}", branch.0))
    }

    pub(crate) fn clients_of(&self, branch: BranchId) -> Arc<BranchClients> {
        let load = || Arc::new(BranchClients::load(&self.notes_dir(branch)));
        self.clients.lock().entry(branch).or_insert_with(load).clone()
    }

    pub(crate) fn remove_notes(&self, branch: BranchId) {
        self.clients.lock().remove(&branch);
        self.behind_clients.lock().remove(&branch);
        match fs::remove_dir_all(self.notes_dir(branch)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!("cannot remove the notes of a removed branch: {error}");
            }
            _ => {}
        }
    }
}

/// Reads a note that has a time. The end of time counts as none.
pub(crate) fn read_time(path: &Path) -> io::Result<Option<i64>> {
    Ok(state_file::read_text(path, |text| text.parse().ok())?.filter(|time| *time != i64::MAX))
}

/// A branch whose note cannot be read does not expire. [`Notes::unreadable`] reports it.
pub(crate) fn expiry(dir: &Path) -> Option<i64> {
    read_time(&dir.join(EXPIRES)).ok()?
}

fn read_lineage(dir: &Path) -> io::Result<Vec<String>> {
    let parse = |text: &str| Some(text.lines().map(str::to_owned).collect());
    Ok(state_file::read_text(&dir.join(CREATOR), parse)?.unwrap_or_default())
}

/// Reads and writes the notes of a volume's branches, from [`SnapshotManager::notes`].
pub struct Notes<'a>(pub(crate) &'a SnapshotManager);

impl Notes<'_> {
    /// Returns the notes about the branch with this id, from [`SnapshotManager::branch_ids`].
    pub fn branch_notes(&self, id: u64) -> BranchNotes {
        let dir = self.0.catalog.notes_dir(BranchId(id));
        BranchNotes {
            // Without its creator, only the volume's owner can use it.
            lineage: read_lineage(&dir).unwrap_or_default(),
            expires: expiry(&dir),
            kept_until: self.kept_until(id),
            incomplete: self.0.catalog.incompleteness(BranchId(id)),
            is_behind_client: self.0.catalog.behind_clients.lock().contains(&BranchId(id)),
        }
    }

    /// Returns an error for each branch whose creator or expiry cannot be read.
    pub fn unreadable(&self) -> Vec<io::Error> {
        let all = self.0.catalog.engine.dir.path().join(NOTES_DIR);
        let check =
            |dir: PathBuf| read_lineage(&dir).and(read_time(&dir.join(EXPIRES))).and(read_time(&dir.join(USED)));
        match state_file::list(&all) {
            Ok(names) => names.iter().filter_map(|name| check(all.join(name)).err()).collect(),
            Err(error) => vec![error],
        }
    }

    /// Returns only [`BranchNotes::expires`].
    pub(crate) fn branch_expiry(&self, id: u64) -> Option<i64> {
        expiry(&self.0.catalog.notes_dir(BranchId(id)))
    }

    /// Records who has created a branch, as [`BranchNotes::lineage`].
    pub fn set_branch_creator(&self, name: &str, lineage: &[String]) -> Result<()> {
        self.set_note(name, CREATOR, &lineage.join("\n"))
    }

    /// Has a branch expire at a time, in seconds since 1970, or with `i64::MAX` never. It is removed three days after that
    /// and after its last use, with all changes that have not been merged. Until then, a later time brings it back.
    pub fn set_branch_expiry(&self, name: &str, expires: i64) -> Result<()> {
        let _not_being_removed = self.0.catalog.expiring.lock();
        self.set_note(name, EXPIRES, &expires.to_string())
    }

    fn set_note(&self, name: &str, note: &str, text: &str) -> Result<()> {
        self.0.catalog.engine.check_writable()?;
        let path = self.0.catalog.notes_dir(self.0.record_named(name)?.id).join(note);
        write_note(&path, text, true).map(drop).map_err(|error| self.0.catalog.error("describe the branch", error))
    }
}
