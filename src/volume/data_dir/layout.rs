//! [`Layout`]: the paths of what lies in a data folder. [`crate::data_dir`] tells what each is.

use std::path::{Path, PathBuf};

use nexus_kernel::StoreId;

use super::format::FORMAT;
use crate::error::{Error, Result};

/// Places in a data folder.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The zone log.
    pub log: PathBuf,
    /// The metastore files.
    pub meta: PathBuf,
    /// The root zone's metastore.
    pub root_meta: PathBuf,
    /// Open segments.
    pub segments: PathBuf,
    /// Checksums of sealed blobs.
    pub sums: PathBuf,
    /// Sealed blobs.
    pub blobs: PathBuf,
    /// The folder itself.
    pub folder: PathBuf,
    /// Parts of blobs in the cloud.
    pub cache: PathBuf,
    /// What the cloud was last told of this folder.
    pub claim: PathBuf,
    /// What is known of backups while the volume is closed.
    pub backup: PathBuf,
    /// The number of the last backup that was made from here, or brought here.
    pub last_backup: PathBuf,
    /// Copies of the metadata.
    pub rescue: PathBuf,
    /// Below which number blobs were sent before the volume was restored; there if it was.
    pub restored: PathBuf,
    /// The control socket.
    pub socket: PathBuf,
    /// The daemon's log.
    pub daemon_log: PathBuf,
}

impl Layout {
    /// The places of the volume at `path`.
    pub fn of(path: &Path) -> Layout {
        let meta = path.join("meta");
        Layout {
            log: path.join("log"),
            root_meta: meta.join("root.redb"),
            meta,
            segments: path.join("segments"),
            sums: path.join("sums"),
            blobs: path.join("blobs"),
            folder: path.to_owned(),
            cache: path.join("cache"),
            claim: path.join("store.claim"),
            backup: path.join("backup"),
            last_backup: path.join("backup.last"),
            rescue: path.join("rescue"),
            restored: path.join("restored"),
            socket: path.join("control.sock"),
            daemon_log: path.join("daemon.log"),
        }
    }

    /// The backup copy of `FORMAT`.
    pub(crate) fn format_copy(&self) -> PathBuf {
        self.rescue.join(FORMAT)
    }

    /// Below which number blobs were sent before the volume was restored; 0 if it was not.
    pub(crate) fn restored_below(&self) -> Result<u64> {
        match std::fs::read_to_string(&self.restored) {
            Ok(text) => text.trim().parse().map_err(|_| Error::Damaged {
                path: self.folder.clone(),
                problem: format!("{} has no number in it", self.restored.display()),
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(Error::io(format!("read {}", self.restored.display()), error)),
        }
    }

    /// Parts of blobs in one of the stores.
    pub fn cache_of(&self, store: StoreId) -> PathBuf {
        if store == StoreId(0) { self.cache.clone() } else { self.folder.join(format!("cache.{store}")) }
    }

    /// What one of the stores was last told of this folder.
    pub fn claim_of(&self, store: StoreId) -> PathBuf {
        if store == StoreId(0) { self.claim.clone() } else { self.folder.join(format!("store.{store}.claim")) }
    }
}
