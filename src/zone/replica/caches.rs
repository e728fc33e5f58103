//! Bounded write-through caches of inodes and directory entries.
//!
//! They always hold the newest state. Changes enter them while readers are locked out, and a value that a reader loaded
//! concurrently with a change is discarded.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::model::Inode;
use nexus_kernel::{Ino, Result};
use quick_cache::sync::{Cache, GuardResult};
use quick_cache::{UnitWeighter, Weighter};

/// The memory per cached inode, including overhead.
const INODE_BYTES: u64 = 256;
/// The memory per cached directory entry, excluding its value.
const DENTRY_BYTES: u64 = 160;

/// Parent and position of a directory entry.
pub(crate) type Place = (u64, u64);

/// A key of one of the states that share a cache.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key<T> {
    owner: u64,
    key: T,
}

/// Weighs entries in bytes.
#[derive(Clone)]
struct DentryWeight;

impl Weighter<Key<Place>, Option<Bytes>> for DentryWeight {
    fn weight(&self, _place: &Key<Place>, value: &Option<Bytes>) -> u64 {
        DENTRY_BYTES + value.as_ref().map_or(0, |value| value.len() as u64)
    }
}

/// The caches of a zone.
pub(crate) struct Caches {
    owner: u64,
    inodes: Arc<Cache<Key<u64>, Inode, UnitWeighter>>,
    /// Encoded directory entries. `None` is a negative entry.
    dentries: Arc<Cache<Key<Place>, Option<Bytes>, DentryWeight>>,
}

impl Caches {
    /// Creates caches with a combined capacity of `bytes`.
    pub(crate) fn new(bytes: u64) -> Caches {
        let inodes = (bytes / 2 / INODE_BYTES).max(64);
        let dentries = (bytes / 2).max(64 * DENTRY_BYTES);
        Caches {
            owner: 0,
            inodes: Arc::new(Cache::with_weighter(inodes as usize, inodes, UnitWeighter)),
            dentries: Arc::new(Cache::with_weighter((dentries / (DENTRY_BYTES + 40)) as usize, dentries, DentryWeight)),
        }
    }

    /// Returns empty caches that share their capacity with these.
    pub(crate) fn share(&self) -> Caches {
        static NEXT_OWNER: AtomicU64 = AtomicU64::new(1);
        let owner = NEXT_OWNER.fetch_add(1, Ordering::Relaxed);
        Caches { owner, inodes: self.inodes.clone(), dentries: self.dentries.clone() }
    }

    fn key<T>(&self, key: T) -> Key<T> {
        Key { owner: self.owner, key }
    }

    /// An inode, if it is cached.
    pub(super) fn inode(&self, ino: Ino) -> Option<Inode> {
        self.inodes.get(&self.key(ino.0))
    }

    /// Stores an inode's newest state. The caller must exclude concurrent changes.
    pub(super) fn put_inode(&self, ino: Ino, inode: Option<Inode>) {
        match inode {
            Some(inode) => self.inodes.insert(self.key(ino.0), inode),
            None => drop(self.inodes.remove(&self.key(ino.0))),
        }
    }

    /// Returns an inode from the cache or from `load`. The loaded value is cached only if the inode has not changed
    /// since `load` started.
    pub(super) fn inode_or(&self, ino: Ino, load: impl FnOnce() -> Result<Option<Inode>>) -> Result<Option<Inode>> {
        match self.inodes.get_value_or_guard(&self.key(ino.0), Some(Duration::ZERO)) {
            GuardResult::Value(inode) => Ok(Some(inode)),
            GuardResult::Guard(guard) => {
                let loaded = load()?;
                if let Some(inode) = loaded {
                    let _ = guard.insert(inode);
                }
                Ok(loaded)
            }
            // Another thread is loading it.
            GuardResult::Timeout => load(),
        }
    }

    /// A directory entry's value, if it is cached.
    pub(crate) fn dentry(&self, place: Place) -> Option<Option<Bytes>> {
        self.dentries.get(&self.key(place))
    }

    /// Stores an entry's newest value. The caller must exclude concurrent changes.
    pub(crate) fn put_dentry(&self, place: Place, value: Option<Bytes>) {
        self.dentries.insert(self.key(place), value);
    }

    /// Returns an entry from the cache or from `load`. The loaded value is cached only if the entry has not changed
    /// since `load` started.
    pub(super) fn dentry_or(
        &self,
        place: Place,
        load: impl FnOnce() -> Result<Option<Bytes>>,
    ) -> Result<Option<Bytes>> {
        match self.dentries.get_value_or_guard(&self.key(place), Some(Duration::ZERO)) {
            GuardResult::Value(value) => Ok(value),
            GuardResult::Guard(guard) => {
                let loaded = load()?;
                let _ = guard.insert(loaded.clone());
                Ok(loaded)
            }
            GuardResult::Timeout => load(),
        }
    }
}
