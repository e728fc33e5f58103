//! [`Layout`]: the paths in a data directory. [`crate::data_dir`] describes each.

use std::path::{Path, PathBuf};

use nexus_drivers::disk::RealDisk;
use nexus_drivers::metastore::ReserveLoan;
use nexus_kernel::StoreId;

use super::format::FORMAT;
use crate::error::{Error, Result};

/// The paths in a data directory.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The WAL.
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
    /// The data directory itself.
    pub folder: PathBuf,
    /// The cache of the default store.
    pub cache: PathBuf,
    /// The claim (fencing token) that this directory last wrote to the default store.
    pub claim: PathBuf,
    /// The state of the backup chain, saved while the volume is closed.
    pub backup: PathBuf,
    /// The number of the last backup that was made from, or restored to, this directory.
    pub last_backup: PathBuf,
    /// The local metadata backups.
    pub rescue: PathBuf,
    /// Exists only in a restored volume, and holds the blob counter below which blobs predate the restore.
    pub restored: PathBuf,
    /// The control socket.
    pub socket: PathBuf,
    /// The daemon's log.
    pub daemon_log: PathBuf,
}

pub(super) fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}

impl Layout {
    /// Runs `create`, which makes a small file here. On a full disk, it runs again with a little of the volume's reserve.
    pub fn with_room<T>(&self, create: impl Fn() -> std::io::Result<T>) -> std::io::Result<T> {
        create().or_else(|error| {
            if !is_full(&error) {
                return Err(error);
            }
            let _loan = ReserveLoan::take(&RealDisk::new(), &self.root_meta);
            create()
        })
    }

    /// The paths of the volume at `path`.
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

    /// The zones of a backup, while a restore turns them into new ones.
    #[cfg(any(feature = "cloud", feature = "cluster"))]
    pub(crate) fn zone_images(&self) -> PathBuf {
        self.meta.join("zone-images")
    }

    /// Exists only in the temporary data directory of a mounted backup.
    pub(crate) fn view(&self) -> PathBuf {
        self.folder.join("backup.view")
    }

    /// The directory of the services' files.
    pub(crate) fn services(&self) -> PathBuf {
        self.folder.join("services")
    }

    /// The embedded database of the services.
    pub(crate) fn records(&self) -> PathBuf {
        self.services().join("records.db")
    }

    /// The hashes of the embedded database in the newest backup, saved while the volume is closed.
    pub(crate) fn database_hashes(&self) -> PathBuf {
        self.folder.join("backup.sums")
    }

    /// The blob counter below which blobs predate a restore; 0 if the volume was never restored.
    pub(crate) fn restored_below(&self) -> Result<u64> {
        match std::fs::read_to_string(&self.restored) {
            Ok(text) => text.trim().parse().map_err(|_| Error::Damaged {
                path: self.folder.clone(),
                problem: format!("{} does not contain a number", self.restored.display()),
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(Error::io(format!("read {}", self.restored.display()), error)),
        }
    }

    /// The cache directory of a store.
    pub(crate) fn cache_of(&self, store: StoreId) -> PathBuf {
        if store == StoreId(0) { self.cache.clone() } else { self.folder.join(format!("cache.{store}")) }
    }

    /// The file with the claim that this directory last wrote to a store.
    pub(crate) fn claim_of(&self, store: StoreId) -> PathBuf {
        if store == StoreId(0) { self.claim.clone() } else { self.folder.join(format!("store.{store}.claim")) }
    }
}
