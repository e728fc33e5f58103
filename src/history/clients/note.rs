//! Writes one of a branch's notes.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use nexus_kernel::Error as KernelError;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};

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
