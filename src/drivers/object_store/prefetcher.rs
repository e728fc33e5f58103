//! [`ObjectsRead`]: somebody's own objects that are being read, ahead of their readers and within one limit of
//! memory for all of them.

use std::collections::HashMap;
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::block_on;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ids::BlobId;
use nexus_kernel::object_store::{BlobInfo, BlobSource, BoxFuture, Listed, ObjectStore};
use parking_lot::Mutex;

use super::{CachedStore, StoreMemory};

/// One state of an object, which can be read in parts.
pub trait Ranges: Send + Sync {
    /// Bytes of a range; `ahead` if nobody waits for them yet.
    fn fetch(&self, range: Range<u64>, ahead: bool) -> Result<Bytes>;
}

/// Objects that are open.
pub struct ObjectsRead {
    open: Arc<Open>,
    ahead: CachedStore,
}

/// An object that is open, until this is dropped.
pub struct ObjectRead {
    all: Arc<ObjectsRead>,
    id: BlobId,
}

/// Open objects as the blobs of a store.
#[derive(Default)]
struct Open(Mutex<Objects>);

#[derive(Default)]
struct Objects {
    /// Numbers are used once.
    last: u64,
    open: HashMap<BlobId, Object>,
}

/// Its bytes, and where they come from.
type Object = (u64, Arc<dyn Ranges>);

impl ObjectsRead {
    /// None yet; what is read ahead of all of them shares this memory.
    pub fn new(memory: Arc<StoreMemory>) -> Result<Arc<ObjectsRead>> {
        let open = Arc::<Open>::default();
        let ahead = CachedStore::reading_ahead(open.clone(), memory)?;
        Ok(Arc::new(ObjectsRead { open, ahead }))
    }

    /// Opens an object of `len` bytes.
    pub fn open(self: &Arc<Self>, len: u64, object: Arc<dyn Ranges>) -> ObjectRead {
        let mut objects = self.open.0.lock();
        objects.last += 1;
        let id = BlobId(objects.last);
        objects.open.insert(id, (len, object));
        ObjectRead { all: Arc::clone(self), id }
    }
}

impl ObjectRead {
    /// Has all of it fetched, as it will be read soon; `false` if there is no memory for that now.
    pub fn want(&self) -> bool {
        let len = self.all.open.get(self.id).map_or(0, |(len, _)| len);
        self.all.ahead.want(self.id, len, 0..len)
    }

    /// Fills `out` from `offset` on; the object must have as many bytes.
    pub fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        block_on(self.all.ahead.read(self.id, offset, out))
    }
}

impl Drop for ObjectRead {
    fn drop(&mut self) {
        // The object itself may have to wait for something when it goes.
        let object = self.all.open.0.lock().open.remove(&self.id);
        self.all.ahead.forget(self.id);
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

    fn get_ahead<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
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

    fn grain(&self) -> u64 {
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

    /// An object whose bytes tell where they are, and which object's.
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
    fn all_that_are_open_share_one_limit_of_memory() {
        let memory = TransferMemory::new(LIMIT);
        let all = ObjectsRead::new(memory.share()).unwrap();
        let objects: Vec<_> = (0..8).map(|seed| Numbered::new(seed, false)).collect();
        let open: Vec<_> = objects.iter().map(|object| all.open(LEN, object.clone())).collect();
        let mut out = vec![0; 128 << 10];
        for offset in (0..LEN).step_by(out.len()) {
            for (object, read) in objects.iter().zip(&open) {
                read.read(offset, &mut out).unwrap();
                assert!(out.iter().zip(offset..).all(|(byte, at)| *byte == object.byte(at)), "at {offset}");
                assert!(memory.held() <= LIMIT);
            }
        }
        assert!(objects.iter().any(|object| object.ahead.load(Ordering::SeqCst) > LEN / 2), "nothing came ahead");
        drop(open);
        // What is being fetched is given back when it has come.
        while memory.held() > 0 {
            std::thread::yield_now();
        }
    }

    #[test]
    fn an_object_that_is_another_one_by_now_says_so_to_its_reader_alone() {
        let all = ObjectsRead::new(TransferMemory::new(LIMIT).share()).unwrap();
        let (other, fine) = (all.open(LEN, Numbered::new(1, true)), all.open(LEN, Numbered::new(2, false)));
        let mut out = [0; 4096];
        assert_eq!(other.read(0, &mut out), Err(Error::Conflict));
        assert_eq!(fine.read(LEN - 4096, &mut out), Ok(()));
        assert_eq!(fine.read(LEN - 4095, &mut out), Err(Error::Invalid), "beyond the end");
    }
}
