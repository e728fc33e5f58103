//! [`FileCache`]: a bounded cache of open files for blobs that accept no more writes.

use std::sync::Arc;

use hashlink::LruCache;
use nexus_kernel::BlobId;
use nexus_kernel::ports::disk::DiskFile;
use parking_lot::Mutex;

/// An LRU cache of open files.
pub(crate) struct FileCache {
    capacity: usize,
    /// Unbounded, because it would close the files that it evicts while it is locked, and closing a file can be slow.
    files: Mutex<LruCache<BlobId, Arc<dyn DiskFile>>>,
}

impl FileCache {
    /// An empty cache for `capacity` files, at least one.
    pub(super) fn new(capacity: usize) -> FileCache {
        FileCache { capacity: capacity.max(1), files: Mutex::new(LruCache::new_unbounded()) }
    }

    /// Returns the cached file, if any.
    pub(super) fn get(&self, id: BlobId) -> Option<Arc<dyn DiskFile>> {
        self.files.lock().get(&id).cloned()
    }

    /// Caches a file, evicting the least recently used one if the cache is full.
    pub(super) fn insert(&self, id: BlobId, file: Arc<dyn DiskFile>) {
        let mut files = self.files.lock();
        let replaced = files.insert(id, file);
        let evicted = if files.len() > self.capacity { files.remove_lru() } else { None };
        drop(files);
        drop((evicted, replaced));
    }

    /// Evicts a blob's file.
    pub(super) fn remove(&self, id: BlobId) {
        let removed = self.files.lock().remove(&id);
        drop(removed);
    }

    /// The number of cached files.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.files.lock().len()
    }
}
