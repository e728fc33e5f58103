//! [`Staged`]: a file's content on the local disk, until it is uploaded as a whole.
//!
//! The file `<number>` holds the bytes. If they must survive a restart, `<number>.kept` records in JSON which object
//! they replace.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use nexus_drivers::object_store::ObjectInfo;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::util::state_file;
use nexus_kernel::{Error, Result};
use serde::{Deserialize, Serialize};

const KEPT: &str = "kept";

/// Content that is being changed or is not uploaded yet. Dropping it deletes the local file, unless it is kept.
pub(crate) struct Staged {
    /// The local file.
    pub file: Arc<File>,
    /// The length in bytes.
    pub len: u64,
    /// Whether it differs from the object in the bucket.
    pub dirty: bool,
    /// Incremented by every change.
    pub version: u64,
    /// The time of the last change.
    pub modified: SystemTime,
    path: PathBuf,
}

/// The content of a `.kept` file: the object that the staged content replaces.
#[derive(Serialize, Deserialize)]
struct Record {
    key: String,
    size: u64,
    etag: Option<String>,
}

/// Staged content that another process goes on with.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedContent {
    /// The name of its file.
    name: String,
    len: u64,
    dirty: bool,
    modified: SystemTime,
}

impl Staged {
    /// Describes it for [`Staged::restore`].
    pub(crate) fn save(&self) -> SavedContent {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        SavedContent { name, len: self.len, dirty: self.dirty, modified: self.modified }
    }

    /// Opens the content that another process has staged in `dir`, if it is still there.
    pub(crate) fn restore(dir: &Path, saved: &SavedContent) -> io::Result<Option<Staged>> {
        let SavedContent { len, dirty, modified, .. } = *saved;
        let path = dir.join(&saved.name);
        match File::options().read(true).write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            file => Ok(Some(Staged { file: Arc::new(file?), len, dirty, version: 0, modified, path })),
        }
    }

    /// Creates an empty staging file in `dir`.
    pub(crate) fn new(dir: &Path) -> Result<Staged> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        loop {
            let path = dir.join(NEXT.fetch_add(1, Ordering::Relaxed).to_string());
            match File::options().read(true).write(true).create_new(true).mode(0o600).open(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => {
                    let file = Arc::new(created.map_err(staging_error)?);
                    return Ok(Staged { file, len: 0, dirty: false, version: 0, modified: SystemTime::now(), path });
                }
            }
        }
    }

    /// Records a change and the resulting length.
    pub(crate) fn changed(&mut self, len: u64) {
        (self.len, self.dirty, self.modified) = (len, true, SystemTime::now());
        self.version += 1;
    }

    /// Makes the content durable on this disk, as the replacement for `base`, whose key is now `key`.
    pub(crate) fn keep(&self, key: &str, base: &ObjectInfo) -> io::Result<()> {
        self.file.set_modified(self.modified)?;
        self.file.sync_all()?;
        let record = serde_json::to_vec(&Record { key: key.to_owned(), size: base.size, etag: base.etag.clone() })?;
        AtomicFile::new(&self.path.with_extension(KEPT)).write(&record, SyncScope::Content)?;
        self.sync_dirs()
    }

    /// Removes the `.kept` record, if there is one.
    pub(crate) fn remove_record(&self) -> io::Result<()> {
        match fs::remove_file(self.path.with_extension(KEPT)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| self.sync_dirs()),
        }
    }

    /// Syncs the staging directory and its parent.
    fn sync_dirs(&self) -> io::Result<()> {
        self.path.ancestors().skip(1).take(2).try_for_each(|dir| File::open(dir)?.sync_all())
    }

    /// Loads the content that an earlier daemon kept in `dir`, with the objects that it replaces. Deletes all other
    /// files there.
    pub(crate) fn load_kept(dir: &Path) -> io::Result<Vec<(ObjectInfo, Staged)>> {
        let mut kept = Vec::new();
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let record = path.with_extension(KEPT);
            if !record.try_exists()? {
                fs::remove_file(path)?;
            } else if path.extension().is_none()
                && let Some(Record { key, size, etag }) =
                    state_file::read(&record, |json| serde_json::from_slice(json))?
            {
                let file = Arc::new(File::options().read(true).write(true).open(&path)?);
                let metadata = file.metadata()?;
                let staged =
                    Staged { file, len: metadata.len(), dirty: true, version: 0, modified: metadata.modified()?, path };
                kept.push((ObjectInfo { key, size, etag, modified: (0, 0) }, staged));
            }
        }
        Ok(kept)
    }

    /// Counts the kept files in `dir`. If it cannot be listed, that counts as one, so that it is not deleted.
    pub(crate) fn count_kept(dir: &Path) -> usize {
        let Ok(names) = state_file::list(dir) else { return 1 };
        names.iter().filter(|name| Path::new(name).extension().is_some_and(|kind| kind == KEPT)).count()
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if self.path.with_extension(KEPT).try_exists().is_ok_and(|is_kept| !is_kept) {
            // A leftover is deleted at the next mount.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Converts an I/O error of the staging directory.
pub(crate) fn staging_error(error: io::Error) -> Error {
    Error::from_io("cannot stage content in the data directory", &error)
}
