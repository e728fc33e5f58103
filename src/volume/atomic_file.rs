//! Replaces a small file, or creates a directory, in the data directory in one durable step.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use nexus_kernel::{Error, Result};

/// Writes a file atomically and durably.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> Result<()> {
    // The whole name is kept, because files that differ only in their extension are written by different threads.
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let write = || -> std::io::Result<()> {
        let mut file = File::create(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        File::open(path.parent().unwrap_or(path))?.sync_all()
    };
    write().map_err(|error| Error::from_io(format!("write {}", path.display()), &error))
}

/// Durably creates a directory with mode 0700, unless it exists.
#[cfg(any(feature = "cloud", feature = "services"))]
pub fn create_private_dir(path: &Path) -> std::io::Result<()> {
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
                        assert_eq!(fs::read_to_string(&path).unwrap(), name);
                    }
                });
            }
        });
    }
}
