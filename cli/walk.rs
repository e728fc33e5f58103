//! Walks a directory tree on a mount, and yields its inode numbers in batches that fit in one control request.

use std::fs;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};

use nexus_errors::{CodedError, CodedResult};
use nexus_kernel::{FileId, Ino};

/// Inodes per batch. A control request is limited to 1 MiB.
const BATCH: usize = 1024;

/// The type of the inodes in a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Directories.
    Directories,
    /// Regular files.
    Files,
}

/// Receives a batch of inode numbers.
pub(crate) type Visit<'a> = dyn FnMut(&[u64], Kind) -> CodedResult<()> + 'a;

/// Visits `path` and everything below it on the same mount. A directory is visited before its entries.
pub(crate) fn walk(path: &Path, visit: &mut Visit<'_>) -> CodedResult<()> {
    let top = path.symlink_metadata().map_err(|error| failed(path, error))?;
    if !top.is_dir() {
        return visit(&[top.ino()], Kind::Files);
    }
    visit(&[top.ino()], Kind::Directories)?;
    let mut pending: Vec<PathBuf> = vec![path.to_owned()];
    while let Some(dir) = pending.pop() {
        let entries = match fs::read_dir(&dir) {
            // Removed during the walk.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            other => other.map_err(|error| failed(&dir, error))?,
        };
        let (mut files, mut directories) = (Vec::new(), Vec::new());
        for entry in entries {
            let entry = entry.map_err(|error| failed(&dir, error))?;
            let kind = entry.file_type().map_err(|error| failed(&entry.path(), error))?;
            if kind.is_file() {
                files.push(entry.ino());
            } else if kind.is_dir() && is_in_same_zone(&entry.path(), &top) {
                directories.push(entry.ino());
                pending.push(entry.path());
            }
            for (batch, kind) in [(&mut files, Kind::Files), (&mut directories, Kind::Directories)] {
                if batch.len() >= BATCH {
                    visit(batch, kind)?;
                    batch.clear();
                }
            }
        }
        for (batch, kind) in [(directories, Kind::Directories), (files, Kind::Files)] {
            if !batch.is_empty() {
                visit(&batch, kind)?;
            }
        }
    }
    Ok(())
}

/// A zone or bucket is either another device or, in a mount with a mount table, starts at a root inode. The zones of the
/// inode numbers cannot be compared, because the root of every mount shows as inode 1.
fn is_in_same_zone(path: &Path, top: &fs::Metadata) -> bool {
    path.symlink_metadata().is_ok_and(|dir| dir.dev() == top.dev() && FileId(dir.ino()).ino() != Ino::ROOT)
}

/// Visits the regular files at or below `path`.
pub(crate) fn walk_files(path: &Path, mut visit: impl FnMut(&[u64]) -> CodedResult<()>) -> CodedResult<()> {
    walk(path, &mut |inodes, kind| if kind == Kind::Files { visit(inodes) } else { Ok(()) })
}

fn failed(path: &Path, error: std::io::Error) -> CodedError {
    CodedError::from(error).context(format!("cannot read {}", path.display()))
}
