//! Path resolution for `file://` stores, whose directory may not exist yet.

use std::io;
use std::path::{Path, PathBuf};

/// Canonicalises a path whose last component need not exist.
pub fn resolve_symlinks(path: &Path) -> io::Result<PathBuf> {
    match path.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Err(error) };
            let missing = |_| {
                let text = format!("{} does not exist: mount the disk that it is on, or create it", parent.display());
                io::Error::new(io::ErrorKind::NotFound, text)
            };
            Ok(parent.canonicalize().map_err(missing)?.join(name))
        }
        other => other,
    }
}
