//! Replaces a file of the host in one step, by writing a temporary file and renaming it.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// What a replacement syncs, and so what a power cut can leave.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncScope {
    /// Nothing. A power cut may leave the file empty or incomplete.
    Unsynced,
    /// The content. A power cut leaves the old file or the new one.
    Content,
    /// The content and the file's directory. A power cut leaves the new file.
    Full,
    /// The content and this many directories, from the file's own upwards, for when they may be new themselves.
    Ancestors(usize),
}

/// A file of the host that readers never see half written.
///
/// By default, the temporary file is `<path>.tmp`, so only one writer at a time may replace a path. A failure leaves
/// that file behind, and the next attempt reuses it.
#[derive(Debug)]
#[must_use]
pub struct AtomicFile<'a> {
    path: &'a Path,
    temporary: Temporary<'a>,
    mode: u32,
}

/// How the temporary file is named.
#[derive(Debug)]
enum Temporary<'a> {
    Suffixed,
    At(&'a Path),
    Unique,
}

impl<'a> AtomicFile<'a> {
    /// Refers to the file at `path`, whose directory must exist. A symbolic link there is replaced, not followed.
    pub fn new(path: &'a Path) -> Self {
        AtomicFile { path, temporary: Temporary::Suffixed, mode: 0o666 }
    }

    /// Sets the mode with which the temporary file is created, before the umask. The default is 0666.
    pub fn mode(self, mode: u32) -> Self {
        AtomicFile { mode, ..self }
    }

    /// Sets the path of the temporary file, which must be on the same file system.
    pub fn temporary(self, path: &'a Path) -> Self {
        AtomicFile { temporary: Temporary::At(path), ..self }
    }

    /// Gives each write its own temporary file, which is removed after a failure. Threads and processes can then
    /// replace the file concurrently, and the last one wins.
    pub fn unique_temporary(self) -> Self {
        AtomicFile { temporary: Temporary::Unique, ..self }
    }

    /// Creates or replaces the file, and returns it open for writing. After an error, the old file is intact, unless
    /// only the sync of a directory has failed.
    pub fn write(&self, bytes: &[u8], sync: SyncScope) -> io::Result<File> {
        let is_unique = matches!(self.temporary, Temporary::Unique);
        let temporary = self.temporary_path();
        let mut options = File::options();
        options.write(true).create(true).truncate(true).create_new(is_unique).mode(self.mode);
        let mut file = options.open(&temporary)?;
        // The content is synced first, or the rename could reach the disk without it.
        let replaced = fill(&mut file, bytes, sync).and_then(|()| fs::rename(&temporary, self.path));
        if replaced.is_err() && is_unique {
            let _ = fs::remove_file(&temporary);
        }
        replaced?;
        for dir in directories_to_sync(self.path, sync) {
            File::open(dir)?.sync_all()?;
        }
        Ok(file)
    }

    fn temporary_path(&self) -> PathBuf {
        // The whole name is kept, because files that differ only in their extension may have different writers.
        let mut name = self.path.as_os_str().to_owned();
        match self.temporary {
            Temporary::At(path) => return path.to_owned(),
            Temporary::Suffixed => name.push(".tmp"),
            // The number is random, because process ids repeat across containers.
            Temporary::Unique => name.push(format!(".{:016x}.tmp", RandomState::new().hash_one(self.path))),
        }
        PathBuf::from(name)
    }
}

fn fill(file: &mut File, bytes: &[u8], sync: SyncScope) -> io::Result<()> {
    file.write_all(bytes)?;
    if sync != SyncScope::Unsynced {
        file.sync_all()?;
    }
    Ok(())
}

fn directories_to_sync(path: &Path, sync: SyncScope) -> Vec<&Path> {
    let count = match sync {
        SyncScope::Unsynced | SyncScope::Content => 0,
        SyncScope::Full => 1,
        SyncScope::Ancestors(count) => count,
    };
    let dirs = path.ancestors().skip(1).take(count);
    dirs.map(|dir| if dir.as_os_str().is_empty() { Path::new(".") } else { dir }).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn count_entries(dir: &Path) -> usize {
        fs::read_dir(dir).unwrap().count()
    }

    #[test]
    fn a_reader_keeps_the_old_file_and_the_writer_gets_the_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "old").unwrap();
        let reader = File::open(&path).unwrap();
        let mut writer = AtomicFile::new(&path).mode(0o600).write(b"new", SyncScope::Full).unwrap();
        writer.write_all(b"er").unwrap();
        assert_eq!(io::read_to_string(reader).unwrap(), "old");
        assert_eq!(fs::read_to_string(&path).unwrap(), "newer");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(count_entries(dir.path()), 1);
    }

    #[test]
    fn a_leftover_temporary_file_is_reused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let leftover = dir.path().join("leftover");
        fs::write(&leftover, "longer than the new content").unwrap();
        AtomicFile::new(&path).temporary(&leftover).write(b"new", SyncScope::Content).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert!(!leftover.exists());
    }

    #[test]
    fn a_failure_keeps_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "old").unwrap();
        fs::create_dir(dir.path().join("file.tmp")).unwrap();
        assert!(AtomicFile::new(&path).write(b"new", SyncScope::Full).is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
    }

    #[test]
    fn a_failure_removes_a_unique_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();
        assert!(AtomicFile::new(&path).unique_temporary().write(b"new", SyncScope::Unsynced).is_err());
        assert_eq!(count_entries(dir.path()), 1);
    }

    #[test]
    fn concurrent_writers_with_unique_temporary_files_never_mix_their_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = &dir.path().join("file");
        let texts = ["short", "a much longer text"];
        std::thread::scope(|scope| {
            for text in texts {
                scope.spawn(move || {
                    for _ in 0..50 {
                        AtomicFile::new(path).unique_temporary().write(text.as_bytes(), SyncScope::Unsynced).unwrap();
                        let found = fs::read_to_string(path).unwrap();
                        assert!(found == texts[0] || found == texts[1], "{found}");
                    }
                });
            }
        });
        assert_eq!(count_entries(dir.path()), 1);
    }

    #[test]
    fn only_the_requested_directories_are_synced() {
        let path = Path::new("/a/b/file");
        assert!(directories_to_sync(path, SyncScope::Unsynced).is_empty());
        assert!(directories_to_sync(path, SyncScope::Content).is_empty());
        assert_eq!(directories_to_sync(path, SyncScope::Full), [Path::new("/a/b")]);
        assert_eq!(directories_to_sync(path, SyncScope::Ancestors(2)), [Path::new("/a/b"), Path::new("/a")]);
        assert_eq!(directories_to_sync(Path::new("file"), SyncScope::Full), [Path::new(".")]);
    }
}
