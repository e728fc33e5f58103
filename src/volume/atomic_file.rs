//! Replaces a small file in the data directory in one step.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use nexus_kernel::{Error, Result};

/// Writes a file atomically and durably.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> Result<()> {
    let temporary = path.with_extension("tmp");
    let write = || -> std::io::Result<()> {
        let mut file = File::create(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        File::open(path.parent().unwrap_or(path))?.sync_all()
    };
    write().map_err(|error| Error::from_io(format!("write {}", path.display()), &error))
}
