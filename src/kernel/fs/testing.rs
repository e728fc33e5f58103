//! Test doubles: an in-memory metastore and content store, and a controllable clock.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::conformance::records::Records;
use crate::error::{Error, Result};
use crate::ids::{BlobId, Ino, StoreId};
use crate::model::BlobSlice;
use crate::ports::clock::{Clock, Timestamp};
use crate::ports::content::{ContentStore, ContentSync, Staged, WriteHint};
use crate::ports::disk::DiskSpace;
use crate::ports::metastore::{Durability, MetaSnapshot, Metastore, MetastoreStats, WriteBatch};

/// An in-memory metastore that copies on write while a read transaction is open.
#[derive(Default)]
pub(crate) struct TestMetastore {
    records: Mutex<Arc<Records>>,
    pub(crate) fail_durable: AtomicBool,
}

impl Metastore for TestMetastore {
    fn snapshot(&self) -> Result<Arc<dyn MetaSnapshot>> {
        Ok(self.records.lock().clone())
    }

    fn commit(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        if durability == Durability::Durable && self.fail_durable.load(Ordering::SeqCst) {
            return Err(Error::Io("injected disk failure".into()));
        }
        let mut records = self.records.lock();
        if batch.expect.iter().any(|(table, key, value)| records.0.get(&(*table, key.clone())) != value.as_ref()) {
            return Err(Error::Conflict);
        }
        Arc::make_mut(&mut records).apply(batch.writes.clone());
        Ok(())
    }

    fn stats(&self) -> Result<MetastoreStats> {
        Ok(MetastoreStats::default())
    }
}

/// An in-memory content store. Its blobs are small, so that writes span several slices.
pub(crate) struct TestContent {
    inner: Mutex<Blobs>,
    pub(crate) full: AtomicBool,
    pub(crate) syncs: AtomicU64,
    pub(crate) closed: Mutex<Vec<Ino>>,
    pub(crate) scattered: Mutex<Vec<(Ino, std::ops::Range<u64>)>>,
    hook: Mutex<Option<ReadHook>>,
    /// Whether blobs count as remote, the accepted prefetch requests, and the limit on their total bytes.
    pub(crate) fetched: AtomicBool,
    pub(crate) wanted: Mutex<Vec<(BlobId, std::ops::Range<u64>)>>,
    pub(crate) prefetch_limit: AtomicU64,
}

/// A hook that runs before each read, without the blob lock held.
pub(crate) type ReadHook = Box<dyn FnMut(BlobId) + Send>;

struct Blobs {
    open: BlobId,
    next: u64,
    blobs: HashMap<BlobId, Vec<u8>>,
}

impl TestContent {
    pub(crate) const BLOB_BYTES: usize = 10_000;

    pub(crate) fn new() -> Arc<TestContent> {
        Arc::new(TestContent {
            inner: Mutex::new(Blobs { open: BlobId(1), next: 2, blobs: HashMap::from([(BlobId(1), Vec::new())]) }),
            full: AtomicBool::new(false),
            syncs: AtomicU64::new(0),
            closed: Mutex::default(),
            scattered: Mutex::default(),
            hook: Mutex::default(),
            fetched: AtomicBool::default(),
            wanted: Mutex::default(),
            prefetch_limit: AtomicU64::new(u64::MAX),
        })
    }

    /// Sets the hook that runs before each read.
    pub(crate) fn on_read(&self, hook: ReadHook) {
        *self.hook.lock() = Some(hook);
    }

    /// Deletes a blob, as compaction does, and returns its bytes.
    pub(crate) fn remove(&self, blob: BlobId) -> Vec<u8> {
        self.inner.lock().blobs.remove(&blob).unwrap()
    }
}

impl ContentSync for TestContent {
    fn sync(&self) -> Result<()> {
        self.syncs.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    fn verify(&self, piece: &BlobSlice) -> Result<bool> {
        let mut buf = vec![0; piece.len as usize];
        Ok(self.read(piece.blob, piece.blob_offset, &mut buf).is_ok() && crc32c::crc32c(&buf) == piece.crc)
    }
}

impl ContentStore for TestContent {
    fn write(&self, _hint: WriteHint, mut data: &[u8]) -> Result<Staged> {
        self.check_space(data.len() as u64)?;
        let mut inner = self.inner.lock();
        let mut pieces = smallvec::SmallVec::new();
        while !data.is_empty() {
            let used = inner.blobs.get(&inner.open).map_or(Self::BLOB_BYTES, Vec::len);
            if used >= Self::BLOB_BYTES {
                inner.open = BlobId(inner.next);
                inner.next += 1;
            }
            let blob = inner.open;
            let bytes = inner.blobs.entry(blob).or_default();
            let (now, later) = data.split_at(data.len().min(Self::BLOB_BYTES - bytes.len()));
            pieces.push(BlobSlice {
                len: now.len() as u64,
                blob,
                blob_offset: bytes.len() as u64,
                crc: crc32c::crc32c(now),
            });
            bytes.extend_from_slice(now);
            data = later;
        }
        Ok(Staged { pieces, store: StoreId(0), pin: Box::new(()) })
    }

    fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        if let Some(hook) = self.hook.lock().as_mut() {
            hook(blob);
        }
        let inner = self.inner.lock();
        let Some(bytes) = inner.blobs.get(&blob) else {
            // A real store may have filled part of the buffer before it fails.
            buf.fill(0xEE);
            return Err(Error::NotFound);
        };
        let from = offset as usize;
        buf.copy_from_slice(bytes.get(from..from + buf.len()).ok_or(Error::Corrupt("short blob".into()))?);
        Ok(())
    }

    fn is_remote(&self, _blob: BlobId) -> bool {
        self.fetched.load(Ordering::SeqCst)
    }

    fn prefetch(&self, blob: BlobId, range: std::ops::Range<u64>) -> bool {
        let mut wanted = self.wanted.lock();
        let bytes: u64 = wanted.iter().map(|(_, range)| range.end - range.start).sum();
        let fits = bytes + (range.end - range.start) <= self.prefetch_limit.load(Ordering::SeqCst);
        if fits {
            wanted.push((blob, range));
        }
        fits
    }

    fn closed(&self, ino: Ino) {
        self.closed.lock().push(ino);
    }

    fn note_fragmented(&self, ino: Ino, range: std::ops::Range<u64>) {
        self.scattered.lock().push((ino, range));
    }

    fn check_space(&self, _len: u64) -> Result<()> {
        if self.full.load(Ordering::SeqCst) { Err(Error::NoSpace) } else { Ok(()) }
    }

    fn space(&self) -> Result<DiskSpace> {
        Ok(DiskSpace { total: 1 << 30, free: 1 << 29, available: 1 << 28, total_inodes: 1000, free_inodes: 900 })
    }
}

/// A clock that advances by one second on every reading, and on request.
pub(crate) struct TestClock(AtomicU64);

impl TestClock {
    pub(crate) fn new() -> Arc<TestClock> {
        Arc::new(TestClock(AtomicU64::new(1_000_000)))
    }

    pub(crate) fn advance(&self, sec: u64) {
        self.0.fetch_add(sec, Ordering::SeqCst);
    }
}

impl Clock for TestClock {
    fn now(&self) -> Timestamp {
        Timestamp { sec: self.0.fetch_add(1, Ordering::SeqCst) as i64, nsec: 0 }
    }
}
