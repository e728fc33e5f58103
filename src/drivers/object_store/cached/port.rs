//! The [`ObjectStore`] implementation of [`CachedStore`].

use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use nexus_kernel::error::Result;
use nexus_kernel::ids::BlobId;
use nexus_kernel::ports::object_store::{
    BlobInfo, BlobSource, BoxFuture, KeyId, Listed, ObjectStore, Observed, StoreStats,
};

use super::CachedStore;

impl ObjectStore for CachedStore {
    fn put<'a>(&'a self, id: BlobId, source: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.0.store.put(id, source).await?;
            let len = source.len();
            if let Some(path) = source.local_file() {
                self.0.adopt(id, path, len);
            }
            Ok(())
        })
    }

    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(ready(self.0.get(id, range)))
    }

    fn read<'a>(&'a self, id: BlobId, offset: u64, out: &'a mut [u8]) -> BoxFuture<'a, Result<()>> {
        Box::pin(ready(self.0.read(id, offset, out)))
    }

    fn prefetch(&self, id: BlobId, len: u64, range: Range<u64>) -> bool {
        let is_accepted = self.0.want(id, len, range);
        self.0.add_fetcher();
        is_accepted
    }

    /// Data that is read for later goes straight to the disk. From memory, it could be dropped before it is written.
    fn get_low_priority<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(ready(self.0.write_through(id).and_then(|()| self.0.get(id, range))))
    }

    fn prefetch_window(&self) -> u64 {
        self.0.state.lock().depth.bytes()
    }

    fn get_uncached<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.0.store.get(id, range)
    }

    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>> {
        Box::pin(async move { self.0.store.head(id).await.inspect(|info| self.0.learn_len(id, info.len)) })
    }

    fn delete<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.0.store.delete(id).await?;
            self.forget(id);
            Ok(())
        })
    }

    fn delete_all<'a>(&'a self, ids: &'a [BlobId]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.0.store.delete_all(ids).await?;
            for id in ids {
                self.forget(*id);
            }
            Ok(())
        })
    }

    fn list<'a>(&'a self, after: BlobId, limit: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        Box::pin(async move {
            let page = self.0.store.list(after, limit).await?;
            for line in &page {
                if let Some(len) = line.len {
                    self.0.learn_len(line.id, len);
                }
            }
            Ok(page)
        })
    }

    fn cached(&self, id: BlobId, range: Range<u64>) -> u64 {
        self.0.state.lock().blobs.get(&id).map_or(0, |cached| cached.frames.present_in(&range))
    }

    fn touch(&self, id: BlobId) {
        let state = &mut *self.0.state.lock();
        if let Some(cached) = state.blobs.get_mut(&id) {
            state.clock += 1;
            cached.used = state.clock;
        }
    }

    fn shrink(&self, bytes: u64) -> u64 {
        self.0.shrink(bytes)
    }

    fn evict(&self, id: BlobId) -> u64 {
        let mut state = self.0.state.lock();
        match state.blobs.get(&id) {
            // It is being fetched, so it is in use.
            Some(cached) if cached.frames.is_busy() => 0,
            Some(cached) => {
                let bytes = cached.frames.present_in(&(0..cached.len));
                self.0.remove(&mut state, id);
                bytes
            }
            None => 0,
        }
    }

    fn release<'a>(&'a self) -> BoxFuture<'a, Result<()>> {
        self.0.store.release()
    }

    fn cache_limit(&self) -> Option<u64> {
        self.0.disk.as_ref().map(|(_, limits)| limits.bytes)
    }

    fn invalidate(&self, id: BlobId, range: Range<u64>) {
        self.0.state.lock().distrust(id, &range);
    }

    fn address(&self) -> Option<String> {
        self.0.store.address()
    }

    fn peer_store(&self, address: &str) -> Option<Arc<dyn ObjectStore>> {
        self.0.store.peer_store(address)
    }

    fn block_size(&self) -> u64 {
        self.0.store.block_size()
    }

    fn is_local(&self) -> bool {
        false
    }

    fn key_ids(&self) -> Vec<KeyId> {
        self.0.store.key_ids()
    }

    fn key_of<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<Option<KeyId>>> {
        self.0.store.key_of(id)
    }

    fn observed(&self) -> Observed {
        self.0.store.observed()
    }

    fn stats(&self) -> Option<StoreStats> {
        let traffic = self.0.store.stats()?;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Some(StoreStats {
            cached_bytes: self.0.state.lock().disk_bytes(),
            cache_hits: read(&self.0.reads.hits),
            cache_hit_bytes: read(&self.0.reads.hit_bytes),
            cache_misses: read(&self.0.reads.misses),
            cache_miss_bytes: read(&self.0.reads.miss_bytes),
            ..traffic
        })
    }
}
