//! [`ChecksumCache`]: the checksums of recently read blobs, so that a read need not open the checksum file.

use std::sync::Arc;

use hashlink::LruCache;
use nexus_kernel::{BlobId, Result};
use parking_lot::Mutex;

use crate::checksum::format::FrameChecksums;

/// Maximum number of cached blobs.
const MAX_BLOBS: usize = 256;
/// Maximum total size. An 8 MiB blob with 4 KiB frames takes 8 KiB.
const MAX_BYTES: usize = 2 << 20;

/// A small LRU cache.
pub(crate) struct ChecksumCache(Mutex<State>);

struct State {
    sums: LruCache<BlobId, Arc<FrameChecksums>>,
    /// Incremented on every removal, so that a value read before a removal is not cached after it.
    removals: u64,
}

impl Default for ChecksumCache {
    fn default() -> Self {
        Self(Mutex::new(State { sums: LruCache::new(MAX_BLOBS), removals: 0 }))
    }
}

impl ChecksumCache {
    /// Returns a blob's checksums, calling `read` on a miss.
    pub(super) fn get(
        &self,
        blob: BlobId,
        read: impl FnOnce() -> Result<FrameChecksums>,
    ) -> Result<Arc<FrameChecksums>> {
        let removals = {
            let mut state = self.0.lock();
            if let Some(sums) = state.sums.get(&blob) {
                return Ok(Arc::clone(sums));
            }
            state.removals
        };
        let sums = Arc::new(read()?);
        let mut state = self.0.lock();
        if state.removals == removals {
            state.sums.insert(blob, Arc::clone(&sums));
            let mut bytes: usize = state.sums.iter().map(|(_, sums)| sums.memory_bytes()).sum();
            while bytes > MAX_BYTES
                && let Some((_, evicted)) = state.sums.remove_lru()
            {
                bytes -= evicted.memory_bytes();
            }
        }
        Ok(sums)
    }

    /// Invalidates a blob's entry after its checksums were replaced or deleted.
    pub(super) fn remove(&self, blob: BlobId) {
        let mut state = self.0.lock();
        state.removals += 1;
        state.sums.remove(&blob);
    }
}

#[cfg(test)]
mod tests {
    use nexus_drivers::disk::SimDisk;
    use nexus_kernel::Error;
    use nexus_kernel::ports::disk::Disk;

    use super::*;

    fn sums(id: u64, len: u64) -> FrameChecksums {
        let file = SimDisk::new().create(std::path::Path::new("/blob")).unwrap();
        file.write_at(&vec![id as u8; len as usize], 0).unwrap();
        FrameChecksums::from_file(BlobId(id), &*file, len, 4096).unwrap()
    }

    #[test]
    fn cache_is_lru_and_bounded() {
        let known = ChecksumCache::default();
        let get = |id| known.get(BlobId(id), || Ok(sums(id, 5000)));
        for id in 1..=MAX_BLOBS as u64 {
            get(id).unwrap();
        }
        let unread = || Err(Error::Invalid);
        assert_eq!(*known.get(BlobId(1), unread).unwrap(), sums(1, 5000));
        get(MAX_BLOBS as u64 + 1).unwrap();
        // The first was used again, so the second was evicted.
        assert!(known.get(BlobId(1), unread).is_ok());
        assert_eq!(known.get(BlobId(2), unread), Err(Error::Invalid));
        let large = 4096 * (MAX_BYTES as u64 / 4 + 1);
        let frames = vec![0; (large / 4096) as usize];
        known.get(BlobId(7), || Ok(FrameChecksums::from_frames(BlobId(7), large, 4096, frames))).unwrap();
        assert!(known.0.lock().sums.iter().map(|(_, sums)| sums.memory_bytes()).sum::<usize>() <= MAX_BYTES);
    }

    #[test]
    fn a_value_invalidated_during_its_read_is_not_cached() {
        let known = ChecksumCache::default();
        let read = || {
            known.remove(BlobId(1));
            Ok(sums(1, 10))
        };
        known.get(BlobId(1), read).unwrap();
        assert_eq!(known.get(BlobId(1), || Err(Error::NotFound)), Err(Error::NotFound));
    }
}
