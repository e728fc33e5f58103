//! [`ObjectPrefetcher`]: prefetches the open objects of attached buckets, within one shared memory limit.

use std::collections::HashMap;
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::block_on;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ids::BlobId;
use nexus_kernel::ports::object_store::{BlobInfo, BlobSource, BoxFuture, Listed, ObjectStore};
use parking_lot::Mutex;

use super::{CachedStore, StoreMemory};

/// One version of an object that supports ranged reads.
pub trait Ranges: Send + Sync {
    /// Reads a range. `ahead` is set for a prefetch, which no caller is waiting for yet.
    fn fetch(&self, range: Range<u64>, ahead: bool) -> Result<Bytes>;
}

/// Prefetches open objects according to their access patterns.
pub struct ObjectPrefetcher {
    open: Arc<Open>,
    ahead: CachedStore,
}

/// A reader for one open object. Dropping it frees the object's prefetched data.
pub struct ObjectReader {
    prefetcher: Arc<ObjectPrefetcher>,
    id: BlobId,
}

/// Presents the open objects as blobs, so that a [`CachedStore`] can prefetch them.
#[derive(Default)]
struct Open(Mutex<Objects>);

#[derive(Default)]
struct Objects {
    /// The latest id. Ids are never reused.
    last: u64,
    open: HashMap<BlobId, Object>,
}

/// An object's length and source.
type Object = (u64, Arc<dyn Ranges>);

impl ObjectPrefetcher {
    /// Creates a prefetcher whose objects share `memory`.
    pub fn new(memory: Arc<StoreMemory>) -> Result<Arc<ObjectPrefetcher>> {
        let open = Arc::<Open>::default();
        let ahead = CachedStore::reading_ahead(open.clone(), memory)?;
        Ok(Arc::new(ObjectPrefetcher { open, ahead }))
    }

    /// Opens an object of `len` bytes.
    pub fn open(self: &Arc<Self>, len: u64, object: Arc<dyn Ranges>) -> ObjectReader {
        let mut objects = self.open.0.lock();
        objects.last += 1;
        let id = BlobId(objects.last);
        objects.open.insert(id, (len, object));
        ObjectReader { prefetcher: Arc::clone(self), id }
    }
}

impl ObjectReader {
    /// Prefetches the whole object. Returns `false` if there is not enough memory for that now.
    pub fn want(&self) -> bool {
        let len = self.prefetcher.open.get(self.id).map_or(0, |(len, _)| len);
        self.prefetcher.ahead.prefetch(self.id, len, 0..len)
    }

    /// Fills `out` from `offset`. The range must be within the object.
    pub fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        block_on(self.prefetcher.ahead.read(self.id, offset, out))
    }
}

impl Drop for ObjectReader {
    fn drop(&mut self) {
        // Dropping the object may block, so do it outside the lock.
        let object = self.prefetcher.open.0.lock().open.remove(&self.id);
        self.prefetcher.ahead.forget(self.id);
        drop(object);
    }
}

impl Open {
    fn get(&self, id: BlobId) -> Result<Object> {
        self.0.lock().open.get(&id).cloned().ok_or(Error::NotFound)
    }

    fn fetch(&self, id: BlobId, range: Range<u64>, ahead: bool) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(ready(self.get(id).and_then(|(_, object)| object.fetch(range, ahead))))
    }
}

impl ObjectStore for Open {
    fn put<'a>(&'a self, _: BlobId, _: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(Err(Error::ReadOnly)))
    }

    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.fetch(id, range, false)
    }

    fn get_low_priority<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.fetch(id, range, true)
    }

    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>> {
        Box::pin(ready(self.get(id).map(|(len, _)| BlobInfo { id, len })))
    }

    fn delete<'a>(&'a self, _: BlobId) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(Err(Error::ReadOnly)))
    }

    fn list<'a>(&'a self, _: BlobId, _: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        Box::pin(ready(Ok(Vec::new())))
    }

    fn block_size(&self) -> u64 {
        4096
    }

    fn is_local(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::super::TransferMemory;
    use super::*;

    const LIMIT: u64 = 16 << 20;
    const LEN: u64 = 12 << 20;

    /// An object whose bytes depend on their offset and on a seed.
    struct Numbered {
        seed: u64,
        ahead: AtomicU64,
        fails: bool,
    }

    impl Numbered {
        fn new(seed: u64, fails: bool) -> Arc<Numbered> {
            Arc::new(Numbered { seed, ahead: AtomicU64::new(0), fails })
        }

        fn byte(&self, at: u64) -> u8 {
            (at.wrapping_mul(0x9e37_79b9) >> 13) as u8 ^ self.seed as u8
        }
    }

    impl Ranges for Numbered {
        fn fetch(&self, range: Range<u64>, ahead: bool) -> Result<Bytes> {
            if self.fails {
                return Err(Error::Conflict);
            }
            self.ahead.fetch_add(if ahead { range.end - range.start } else { 0 }, Ordering::SeqCst);
            Ok(range.map(|at| self.byte(at)).collect())
        }
    }

    #[test]
    fn open_objects_share_one_memory_limit() {
        let memory = TransferMemory::new(LIMIT);
        let prefetcher = ObjectPrefetcher::new(memory.share()).unwrap();
        let objects: Vec<_> = (0..8).map(|seed| Numbered::new(seed, false)).collect();
        let open: Vec<_> = objects.iter().map(|object| prefetcher.open(LEN, object.clone())).collect();
        let mut out = vec![0; 128 << 10];
        for offset in (0..LEN).step_by(out.len()) {
            for (object, read) in objects.iter().zip(&open) {
                read.read(offset, &mut out).unwrap();
                assert!(out.iter().zip(offset..).all(|(byte, at)| *byte == object.byte(at)), "at {offset}");
                assert!(memory.held() <= LIMIT);
            }
        }
        assert!(objects.iter().any(|object| object.ahead.load(Ordering::SeqCst) > LEN / 2), "nothing was prefetched");
        drop(open);
        // Requests in flight release their memory when they finish.
        while memory.held() > 0 {
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_changed_object_fails_only_its_own_reader() {
        let prefetcher = ObjectPrefetcher::new(TransferMemory::new(LIMIT).share()).unwrap();
        let (other, fine) =
            (prefetcher.open(LEN, Numbered::new(1, true)), prefetcher.open(LEN, Numbered::new(2, false)));
        let mut out = [0; 4096];
        assert_eq!(other.read(0, &mut out), Err(Error::Conflict));
        assert_eq!(fine.read(LEN - 4096, &mut out), Ok(()));
        assert_eq!(fine.read(LEN - 4095, &mut out), Err(Error::Invalid), "beyond the end");
    }
}
