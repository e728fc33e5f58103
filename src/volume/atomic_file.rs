//! Replaces a small file, or creates a directory, in the data directory in one durable step.

use std::path::Path;

use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::{Error, Result};

/// Writes a file atomically and durably.
pub(super) fn write_atomically(path: &Path, bytes: &[u8]) -> Result<()> {
    let written = AtomicFile::new(path).write(bytes, SyncScope::Full);
    written.map(drop).map_err(|error| Error::from_io(format!("write {}", path.display()), &error))
}

/// Durably creates a directory with mode 0700, unless it exists.
#[cfg(any(feature = "cloud", feature = "services"))]
pub(super) fn create_private_dir(path: &Path) -> std::io::Result<()> {
    use std::fs::{self, File};
    use std::os::unix::fs::DirBuilderExt;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_differ_only_in_their_extension_can_be_written_at_once() {
        let dir = tempfile::tempdir().unwrap();
        std::thread::scope(|scope| {
            for name in ["backup.last", "backup.zones"] {
                let path = dir.path().join(name);
                scope.spawn(move || {
                    for _ in 0..50 {
                        write_atomically(&path, name.as_bytes()).unwrap();
                        assert_eq!(std::fs::read_to_string(&path).unwrap(), name);
                    }
                });
            }
        });
    }
}
