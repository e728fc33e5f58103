//! [`StoreTable`]: the object stores that hold content.
//!
//! A blob's id names its store. A segment becomes a blob of one store, so each store has its own write streams. A store
//! is *local* if its blobs are files on this machine, and *remote* otherwise.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use bytes::Bytes;
use nexus_kernel::model::{FsyncLevel, Placement};
use nexus_kernel::{BlobId, Error, Ino, ObjectStore, Result, StoreId, block_on};
use parking_lot::{Mutex, RwLock};

use crate::group_commit::GroupCommit;
use crate::segment::OpenSegment;
use crate::segment::streams::{StreamSizes, WriteStreams};
use crate::upload::concurrency::UploadConcurrency;

/// Maximum number of cached peer stores per store.
const MAX_PEER_STORES: usize = 16;

/// How content for a store is divided into segments and when it is uploaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoreShape {
    /// Size at which a segment shared by many files is closed.
    pub segment_bytes: u64,
    /// Size at which a segment of sequentially written files is closed.
    pub stream_segment_bytes: u64,
    /// An open segment is sealed after this long without a write, if it holds at least `idle_seal_bytes`.
    pub idle_seal_ms: u64,
    /// Minimum size of a segment that is sealed for being idle.
    pub idle_seal_bytes: u64,
    /// Whether fsync waits for the upload, unless the file's placement says otherwise.
    pub fsync_uploads: bool,
    /// Whether the store is empty at every start, so that its earlier content is known to be lost.
    pub volatile: bool,
}

/// An object store and the per-store state for writing to it.
pub(crate) struct MountedStore {
    /// The store's id.
    pub id: StoreId,
    /// The object store that holds its blobs.
    pub objects: Arc<dyn ObjectStore>,
    /// Its segment sizes and upload settings.
    pub shape: StoreShape,
    /// Its open segments.
    pub streams: Mutex<WriteStreams>,
    /// Batches the uploads that callers are waiting for.
    pub uploads: GroupCommit<BlobId>,
    /// How many uploads run at once.
    pub concurrency: UploadConcurrency,
    /// The store that receives the content placed here, which is usually this one.
    target: AtomicU16,
    /// Other nodes' stores in the same bucket, by address. They are kept because they cache their objects' layouts.
    peer_stores: Mutex<BTreeMap<String, Arc<dyn ObjectStore>>>,
}

impl MountedStore {
    /// A store with no open segments.
    pub(crate) fn new(
        id: StoreId,
        objects: Arc<dyn ObjectStore>,
        shape: StoreShape,
        sizes: StreamSizes,
    ) -> MountedStore {
        let streams = Mutex::new(WriteStreams::new(sizes));
        let (uploads, concurrency, peer_stores) = Default::default();
        MountedStore { id, objects, shape, streams, uploads, concurrency, target: AtomicU16::new(id.0), peer_stores }
    }

    /// The store of another node at `address`; caches [`ObjectStore::peer_store`].
    pub(crate) fn peer_store(&self, address: &str) -> Option<Arc<dyn ObjectStore>> {
        let mut known = self.peer_stores.lock();
        if !known.contains_key(address) {
            let found = self.objects.peer_store(address)?;
            if known.len() == MAX_PEER_STORES {
                known.pop_first();
            }
            known.insert(address.to_owned(), found);
        }
        known.get(address).cloned()
    }

    /// Whether its blobs are files on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.objects.is_local()
    }

    /// Whether an fsync at `level` waits for the upload.
    fn fsync_uploads(&self, level: FsyncLevel) -> bool {
        !self.is_local()
            && match level {
                FsyncLevel::Store => self.shape.fsync_uploads,
                FsyncLevel::Local => false,
                FsyncLevel::Remote => true,
            }
    }
}

/// All mounted stores, by id.
#[derive(Default)]
pub(crate) struct StoreTable(RwLock<BTreeMap<StoreId, Arc<MountedStore>>>);

impl StoreTable {
    /// Adds a store. Fails with [`Error::Exists`] if its id is taken.
    pub(crate) fn add(&self, store: MountedStore) -> Result<()> {
        let mut stores = self.0.write();
        if store.id > StoreId::MAX || stores.contains_key(&store.id) {
            return Err(Error::Exists);
        }
        stores.insert(store.id, Arc::new(store));
        Ok(())
    }

    /// Removes a store and closes its segments. Writes that have already looked it up fail too.
    pub(crate) fn remove(&self, id: StoreId) -> Option<Arc<MountedStore>> {
        let store = self.0.write().remove(&id)?;
        store.streams.lock().shut_down();
        Some(store)
    }

    /// The store with this id, or [`Error::NoStore`].
    pub(crate) fn get(&self, id: StoreId) -> Result<Arc<MountedStore>> {
        self.0.read().get(&id).cloned().ok_or(Error::NoStore)
    }

    /// Sends the new content of store `from` to `to`.
    pub(crate) fn redirect(&self, from: StoreId, to: StoreId) -> Result<()> {
        self.get(from).map(|store| store.target.store(to.0, Ordering::Relaxed))
    }

    /// The store that receives the content that is placed in `id`.
    pub(crate) fn target(&self, id: StoreId) -> StoreId {
        self.0.read().get(&id).map_or(id, |store| StoreId(store.target.load(Ordering::Relaxed)))
    }

    /// The store that a blob belongs to.
    pub(crate) fn of(&self, blob: BlobId) -> Result<Arc<MountedStore>> {
        self.get(blob.store())
    }

    /// All stores, in id order.
    pub(crate) fn all(&self) -> Vec<Arc<MountedStore>> {
        self.0.read().values().cloned().collect()
    }

    /// Releases the write streams of a file that has no writers left.
    pub(crate) fn closed(&self, ino: Ino) {
        self.0.read().values().for_each(|store| store.streams.lock().closed(ino));
    }

    /// Whether fsync of a file with this placement waits for the upload.
    pub(crate) fn fsync_uploads(&self, placement: Placement) -> bool {
        let target = self.target(placement.store);
        self.0.read().get(&target).is_some_and(|store| store.fsync_uploads(placement.fsync))
    }

    /// Whether a blob belongs to a remote store.
    pub(crate) fn is_remote(&self, blob: BlobId) -> bool {
        self.of(blob).is_ok_and(|store| !store.is_local())
    }

    /// Whether a store is remote.
    pub(crate) fn is_remote_store(&self, id: StoreId) -> bool {
        self.get(id).is_ok_and(|store| !store.is_local())
    }

    /// The capacity of a store's shared segments, or 0 if the store is not mounted.
    pub(crate) fn segment_bytes(&self, id: StoreId) -> u64 {
        self.get(id).map_or(0, |store| store.streams.lock().sizes().shared)
    }

    /// The capacity of a store's largest segments, or 0 if the store is not mounted.
    pub(crate) fn largest_segment_bytes(&self, store: StoreId) -> u64 {
        self.get(store).map_or(0, |store| store.streams.lock().sizes().stream)
    }

    /// How many uploads to a store may run at once.
    pub(crate) fn upload_concurrency(&self, id: StoreId) -> usize {
        self.get(id).map_or(1, |store| store.concurrency.get())
    }

    /// The idle time and minimum size at which the blob's store wants an open segment sealed.
    pub(crate) fn idle_seal(&self, blob: BlobId) -> (u64, u64) {
        self.of(blob).map_or((u64::MAX, u64::MAX), |store| (store.shape.idle_seal_ms, store.shape.idle_seal_bytes))
    }

    /// Closes the open segments that `choose` picks.
    pub(crate) fn close_segments(&self, mut choose: impl FnMut(OpenSegment) -> bool) {
        for store in self.all() {
            store.streams.lock().close_segments(|segment| choose(segment.info()));
        }
    }

    /// The length of a sealed blob, as its store reports it.
    pub(crate) fn sealed_len(&self, blob: BlobId) -> Result<u64> {
        block_on(self.of(blob)?.objects.head(blob)).map(|info| info.len)
    }
}

/// Rejects a response whose length differs from the requested range.
pub(crate) fn check_length(blob: BlobId, range: Range<u64>, bytes: Bytes) -> Result<Bytes> {
    if bytes.len() as u64 != range.end - range.start {
        return Err(Error::Corrupt(format!(
            "blob {:016x}: the store returned {} bytes for {}..{}",
            blob.0,
            bytes.len(),
            range.start,
            range.end
        )));
    }
    Ok(bytes)
}
