//! Refuses mounts that would contain the volume's own data directory or stores.

use std::path::{Path, PathBuf};

use nexus::Volume;

use crate::daemon::failure::Failure;
use crate::mounting;

/// Refuses a mount point that contains the data directory or a store of an open volume.
pub(super) fn check_mount_point(volume: &Volume, target: &Path) -> Result<(), Failure> {
    check_not_hidden(volume.path(), target)?;
    check_outside(&volume.store_manager().directories(), Some(target))
}

/// Refuses a mount point that contains the data directory, which need not exist yet.
pub(in crate::daemon) fn check_not_hidden(data: &Path, target: &Path) -> Result<(), Failure> {
    match data.ancestors().find_map(|part| part.canonicalize().ok()) {
        Some(existing) if existing.starts_with(target) => {
            Err(Failure::Hidden { data: data.to_owned(), target: target.to_owned() })
        }
        _ => Ok(()),
    }
}

/// Rejects store directories inside a Nexus mount, or inside the one about to be made at `target`. They could deadlock.
pub(in crate::daemon) fn check_outside(folders: &[PathBuf], target: Option<&Path>) -> Result<(), Failure> {
    for folder in folders {
        if let Some(mount) = mounting::table::mount_around(folder, target) {
            return Err(Failure::InMount { folder: folder.clone(), mount });
        }
    }
    Ok(())
}
