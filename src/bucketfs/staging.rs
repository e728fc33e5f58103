//! Content that is staged in a local file until it is stored as a whole. `<number>` has the bytes; `<number>.kept`
//! beside it, in JSON, says whose they are if they have to outlive the daemon.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use nexus::cloud::ObjectInfo;
use nexus_kernel::{Error, Result};
use serde::{Deserialize, Serialize};

const KEPT: &str = "kept";

/// Content that is not in the bucket yet, or may be changed. It goes with this, unless it is kept.
pub struct Staged {
    /// Holds it.
    pub file: Arc<File>,
    /// Bytes.
    pub len: u64,
    /// Whether it differs from what is in the bucket.
    pub dirty: bool,
    /// Counts changes.
    pub version: u64,
    /// Last change.
    pub modified: SystemTime,
    path: PathBuf,
}

/// The object that kept content is to replace.
#[derive(Serialize, Deserialize)]
struct Record {
    key: String,
    size: u64,
    etag: Option<String>,
}

impl Staged {
    /// Nothing, in a new file in `folder`.
    pub fn new(folder: &Path) -> Result<Staged> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        loop {
            let path = folder.join(NEXT.fetch_add(1, Ordering::Relaxed).to_string());
            match File::options().read(true).write(true).create_new(true).mode(0o600).open(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                made => {
                    let file = Arc::new(made.map_err(not_staged)?);
                    return Ok(Staged { file, len: 0, dirty: false, version: 0, modified: SystemTime::now(), path });
                }
            }
        }
    }

    /// Notes a change, after which it has this length.
    pub fn changed(&mut self, len: u64) {
        (self.len, self.dirty, self.modified) = (len, true, SystemTime::now());
        self.version += 1;
    }

    /// Makes it durable here, as what is to replace `base`, which is called `key` now.
    pub fn keep(&self, key: &str, base: &ObjectInfo) -> io::Result<()> {
        self.file.set_modified(self.modified)?;
        self.file.sync_all()?;
        let new = self.path.with_extension("new");
        let mut file = File::create(&new)?;
        file.write_all(&serde_json::to_vec(&Record {
            key: key.to_owned(),
            size: base.size,
            etag: base.etag.clone(),
        })?)?;
        file.sync_all()?;
        fs::rename(new, self.path.with_extension(KEPT))?;
        self.sync_names()
    }

    /// It need not be kept any more.
    pub fn let_go(&self) -> io::Result<()> {
        match fs::remove_file(self.path.with_extension(KEPT)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| self.sync_names()),
        }
    }

    /// The attachment's folder, and the one that has those of all.
    fn sync_names(&self) -> io::Result<()> {
        self.path.ancestors().skip(1).take(2).try_for_each(|folder| File::open(folder)?.sync_all())
    }

    /// What an earlier daemon has kept in `folder`, with the objects that it is to replace. All else there is removed.
    pub fn left_in(folder: &Path) -> io::Result<Vec<(ObjectInfo, Staged)>> {
        let mut left = Vec::new();
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            let record = path.with_extension(KEPT);
            if !record.try_exists()? {
                fs::remove_file(path)?;
            } else if path.extension().is_none() {
                let Record { key, size, etag } = serde_json::from_slice(&fs::read(record)?)?;
                let file = Arc::new(File::options().read(true).write(true).open(&path)?);
                let about = file.metadata()?;
                let staged =
                    Staged { file, len: about.len(), dirty: true, version: 0, modified: about.modified()?, path };
                left.push((ObjectInfo { key, size, etag, modified: (0, 0) }, staged));
            }
        }
        Ok(left)
    }

    /// Files that are kept in `folder`.
    pub fn count_in(folder: &Path) -> usize {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        entries.filter(|entry| entry.path().extension().is_some_and(|kind| kind == KEPT)).count()
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if self.path.with_extension(KEPT).try_exists().is_ok_and(|is_kept| !is_kept) {
            // What stays goes at the next mount.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The error for one of this disk's.
pub fn not_staged(error: io::Error) -> Error {
    Error::from_io("cannot stage content in the data folder", &error)
}
