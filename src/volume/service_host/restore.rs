//! Shows the guards of hooks what a restore would change.

use std::path::{Path, PathBuf};

use nexus_errors::error;
use nexus_history::{ChangeStatus, DiffRequest, PathChange, PathFilter, Selector};
use nexus_kernel::model::FileKind;
use nexus_services::{Caller, Error, Restored, Result};

use super::refused;
use crate::volume::Volume;

impl Volume {
    /// Fails if a guard vetoes any change that `caller` would make by restoring a snapshot, or one path of it.
    /// [`SnapshotManager::restore`](crate::snapshots::SnapshotManager::restore) itself asks no guard.
    pub fn check_restore(&self, caller: &Caller, snapshot: &Selector, path: Option<&Path>) -> Result<()> {
        self.service_manager().check_restore(caller, &|| self.plan_restore(snapshot, path))
    }

    fn plan_restore(&self, snapshot: &Selector, path: Option<&Path>) -> Result<Restored> {
        let filter = PathFilter { paths: Vec::from_iter(path.map(Path::to_owned)), all: true, ..PathFilter::default() };
        let diff = self.snapshots().diff(&DiffRequest { from: snapshot.clone(), to: None, filter }).map_err(refused)?;
        let mut named = self.snapshots().list(false).map_err(refused)?;
        named.retain(|one| one.name == snapshot.name);
        let is_meant = |zone| named.len() == 1 || snapshot.dir.is_some_and(|dir| dir.zone() == zone);
        let place = named.iter().map(|one| &one.place).find(|place| is_meant(place.zone));
        let place =
            place.ok_or_else(|| Error::Refused(error!(NotFound, "there is no snapshot {:?}", snapshot.name)))?;
        // Collecting the components drops the `.` that stands for the top.
        let at = |path: &Path| Some(Path::new("/").join(&place.path).join(path).components().collect::<PathBuf>());
        let mut files = Vec::from_iter(place.dir.is_none().then(|| (None, at(Path::new("")), FileKind::Directory)));
        for PathChange { status, path, old_path, kind, .. } in &diff.changes {
            let (removal, addition) = ((at(path), None, *kind), (None, at(path), *kind));
            match status {
                ChangeStatus::Added => files.push(removal),
                ChangeStatus::Deleted => files.push(addition),
                ChangeStatus::TypeChanged => files.extend([removal, addition]),
                ChangeStatus::Modified | ChangeStatus::Renamed => {
                    files.push((at(path), at(old_path.as_ref().unwrap_or(path)), *kind));
                }
            }
        }
        Ok(Restored { zone: place.zone, files })
    }
}
