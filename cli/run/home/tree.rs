//! Lists, measures and removes trees that a command has written. No link is followed.

use std::collections::BTreeMap;
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The paths in a directory, and none if it cannot be read.
pub(super) fn children(dir: &Path) -> Vec<PathBuf> {
    dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

pub(super) fn is_dir(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

/// All entries by their relative paths, so that parents come first. No command may have the tree meanwhile.
///
/// It gives the owner full access to each directory: Go, for one, leaves read-only ones.
pub(super) fn list(top: &Path) -> io::Result<BTreeMap<PathBuf, Metadata>> {
    let mut entries = BTreeMap::new();
    let mut dirs = Vec::from_iter(is_dir(top).then(PathBuf::new));
    while let Some(relative) = dirs.pop() {
        let dir = top.join(&relative);
        let mode = dir.symlink_metadata()?.mode();
        if mode & 0o700 != 0o700 {
            fs::set_permissions(&dir, Permissions::from_mode(mode | 0o700))?;
        }
        for entry in dir.read_dir()? {
            let entry = entry?;
            let path = relative.join(entry.file_name());
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                dirs.push(path.clone());
            }
            entries.insert(path, metadata);
        }
    }
    Ok(entries)
}

/// Removes whatever is at a path, if anything is.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path).or_else(|_| {
            list(path)?;
            fs::remove_dir_all(path)
        }),
        _ => fs::remove_file(path),
    }
}

#[derive(Default)]
pub(crate) struct Measure {
    pub size_bytes: u64,
    /// When a file was last read or changed, since the epoch.
    pub used_sec: i64,
}

/// Measures the files that can be reached. It changes nothing, so a command may have the tree meanwhile.
pub(super) fn measure(top: &Path) -> Measure {
    let mut total = Measure::default();
    let mut paths = vec![top.to_owned()];
    while let Some(path) = paths.pop() {
        let Ok(metadata) = path.symlink_metadata() else { continue };
        if metadata.is_dir() {
            paths.extend(children(&path));
        } else {
            total.size_bytes += metadata.blocks() * 512;
            total.used_sec = total.used_sec.max(metadata.atime()).max(metadata.ctime());
        }
    }
    total
}
