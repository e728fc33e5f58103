//! Reserves space on the metastore's disk with a placeholder file.
//!
//! Deleting files frees their space only after a metastore commit, which itself needs space. On a full disk the
//! placeholder is deleted first, and it is recreated once there is space again.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_kernel::error::Error;
use nexus_kernel::model::history_keys::{OVERLAY, PIN, SAVED, SNAPSHOT, STAGED};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::ports::metastore::{Table, WriteBatch};
use parking_lot::Mutex;

/// The reserve is created only if this multiple of its size is available.
const FREE_SPACE_FACTOR: u64 = 8;

/// The reserve is at most the disk's size divided by this.
const MAX_PART_OF_DISK: u64 = 64;

/// A reserve that several metastores on one disk can use.
#[doc(hidden)]
#[derive(Clone)]
pub struct SharedReserve(pub(super) Arc<Mutex<Reserve>>);

impl SharedReserve {
    /// Opens or creates the file whose name is `stem` followed by `.reserve`.
    pub fn open(disk: Arc<dyn Disk>, stem: &Path, bytes: u64) -> SharedReserve {
        SharedReserve(Arc::new(Mutex::new(Reserve::open(disk, stem, bytes))))
    }
}

/// A placeholder file next to the metastore's.
pub struct Reserve {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    path: PathBuf,
    bytes: u64,
    held: bool,
}

impl Reserve {
    /// Opens or creates the reserve of the metastore at `metastore`.
    pub fn open(disk: Arc<dyn Disk>, metastore: &Path, bytes: u64) -> Reserve {
        let mut path = metastore.as_os_str().to_owned();
        path.push(".reserve");
        let path = PathBuf::from(path);
        let dir = metastore.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let bytes = bytes.min(disk.space(dir).map_or(0, |space| space.total / MAX_PART_OF_DISK));
        // In a copy of the data directory, the file may be sparse and reserve nothing.
        let held = bytes > 0
            && disk.open(&path).is_ok_and(|file| file.len() == Ok(bytes) && file.allocated_bytes() == Ok(bytes));
        let mut reserve = Reserve { disk, dir: dir.to_owned(), path, bytes, held };
        if !held {
            reserve.release();
            reserve.make();
        }
        reserve
    }

    /// Creates the file if it is missing and there is plenty of space. A failure only means that there is no reserve.
    pub fn make(&mut self) {
        if self.held || self.bytes == 0 {
            return;
        }
        let available = self.disk.space(&self.dir).map_or(0, |space| space.available);
        if available < self.bytes.saturating_mul(FREE_SPACE_FACTOR) {
            return;
        }
        let made = self.disk.create(&self.path).and_then(|file| file.allocate(0, self.bytes));
        match made {
            Ok(()) => self.held = true,
            Err(error) => {
                tracing::debug!("cannot reserve disk space in {}: {error}", self.path.display());
                self.release();
            }
        }
    }

    /// Releases the reserve if `batch` frees space. Returns whether anything was released.
    pub fn release_for(&mut self, batch: &WriteBatch) -> bool {
        let frees = |table: &Table, key: &[u8]| match table {
            Table::Inode | Table::Extent | Table::Blob => true,
            Table::Sys => matches!(key.first(), Some(&(SNAPSHOT | SAVED | PIN | OVERLAY | STAGED))),
            _ => false,
        };
        self.held
            && batch.writes.iter().any(|(table, key, value)| value.is_none() && frees(table, key))
            && self.release()
    }

    fn release(&mut self) -> bool {
        self.held = false;
        match self.disk.remove(&self.path) {
            Ok(()) => true,
            Err(Error::NotFound) => false,
            Err(error) => {
                tracing::warn!("cannot remove {}: {error}", self.path.display());
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealDisk;

    #[test]
    fn freeing_history_releases_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let mut reserve = Reserve::open(Arc::new(RealDisk::new()), &dir.path().join("meta"), 1 << 20);
        let delete = |key: &[u8]| WriteBatch { expect: Vec::new(), writes: vec![(Table::Sys, key.into(), None)] };
        assert!(!reserve.release_for(&delete(b"lock/1")));
        assert!(reserve.release_for(&delete(&[SAVED, 1])));
    }

    #[test]
    fn a_reserve_that_a_copy_turned_into_a_hole_is_allocated_again() {
        const BYTES: u64 = 1 << 20;
        let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(RealDisk::new()));
        let path = dir.path().join("meta.reserve");
        disk.create(&path).unwrap().set_len(BYTES).unwrap();
        assert!(Reserve::open(disk.clone(), &dir.path().join("meta"), BYTES).held);
        assert_eq!(disk.open(&path).unwrap().allocated_bytes(), Ok(BYTES));
    }
}
