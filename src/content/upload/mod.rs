//! Moving segments into their object stores.
//!
//! [`seal`] moves one segment. GC calls it in the background; [`Uploader`] calls it for an fsync or flush that waits.

pub(crate) mod backup_pins;
pub(crate) mod concurrency;
pub(crate) mod progress;
pub(crate) mod seal;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use nexus_kernel::util::interrupt::run_detached;
use nexus_kernel::{BlobId, Error, Ino, Result, StoreId, Zone};

use crate::metadata::file_extents;
use crate::segment::table::SegmentTable;
use crate::space::gc_signal::GcSignal;
use crate::store_table::{MountedStore, StoreTable};
use crate::upload::seal::Sealer;

/// Maximum number of extents per file that one flush step examines.
const EXTENTS: usize = 1 << 16;

/// Uploads segments on demand.
pub(crate) struct Uploader {
    stores: Arc<StoreTable>,
    segments: Arc<SegmentTable>,
    sealer: Arc<Sealer>,
    signal: Arc<GcSignal>,
}

impl Uploader {
    pub(crate) fn new(
        stores: Arc<StoreTable>,
        segments: Arc<SegmentTable>,
        sealer: Arc<Sealer>,
        signal: Arc<GcSignal>,
    ) -> Uploader {
        Uploader { stores, segments, sealer, signal }
    }

    /// Uploads `blobs` and waits for them. If the caller is killed, the upload continues on its own thread: other
    /// callers may be waiting for the same blobs, and a request to a store must not be left half done.
    pub(crate) fn upload(self: &Arc<Self>, blobs: &[BlobId]) -> Result<()> {
        let (this, blobs) = (Arc::clone(self), blobs.to_vec());
        run_detached(move || this.upload_blobs(&blobs)).unwrap_or(Err(Error::Interrupted))
    }

    /// See [`crate::SegmentStore::flush_files`].
    pub(crate) fn flush_files(self: &Arc<Self>, zone: &dyn Zone, inos: &[Ino], mark: u64, send: bool) -> Result<u64> {
        let mut pending: BTreeMap<BlobId, u64> = BTreeMap::new();
        for ino in inos {
            // Extents beyond the limit are counted by a later call, once these are uploaded.
            let is_selected = |blob: BlobId| blob.origin().1 <= mark && self.segments.is_pending_upload(blob);
            let (extents, _) = file_extents(zone, (*ino, 0), is_selected, EXTENTS)?;
            for (blob, extent) in extents {
                *pending.entry(blob).or_default() += extent.len;
            }
        }
        if send && let Some((blob, _)) = pending.pop_first() {
            self.upload(&[blob])?;
        }
        Ok(pending.values().sum())
    }

    /// Uploads `blobs` and waits for them. Callers that arrive during a round share the next one, so small files that
    /// are synced together are uploaded together.
    fn upload_blobs(&self, blobs: &[BlobId]) -> Result<()> {
        let mut by_store: BTreeMap<StoreId, Vec<BlobId>> = BTreeMap::new();
        for blob in blobs {
            by_store.entry(blob.store()).or_default().push(*blob);
        }
        for (id, blobs) in by_store {
            let store = self.stores.get(id)?;
            store.uploads.run(blobs, |wanted| self.upload_round(&store, wanted))?;
        }
        Ok(())
    }

    fn upload_round(&self, store: &MountedStore, mut wanted: Vec<BlobId>) -> Result<()> {
        wanted.sort_unstable();
        wanted.dedup();
        let (next, failed) = (AtomicUsize::new(0), AtomicBool::new(false));
        let send = |number: usize| {
            while number < store.concurrency.get()
                && let Some(blob) = wanted.get(next.fetch_add(1, Ordering::Relaxed))
                && !failed.load(Ordering::Relaxed)
            {
                self.upload_one(store, *blob).inspect_err(|_| failed.store(true, Ordering::Relaxed))?;
            }
            Ok(())
        };
        let sent = thread::scope(|scope| {
            let name = || thread::Builder::new().name("nexus-upload".into());
            // If no thread can be spawned, the uploads run one at a time.
            let others: Vec<_> = (1..wanted.len().min(store.concurrency.get()))
                .filter_map(|i| name().spawn_scoped(scope, move || send(i)).ok())
                .collect();
            let sent = send(0);
            let panicked = |_| Err(Error::Io("an upload thread panicked".into()));
            others.into_iter().map(|other| other.join().unwrap_or_else(panicked)).fold(sent, Result::and)
        });
        if sent.is_ok() {
            // GC records the seals in the metadata.
            self.signal.work();
        }
        sent
    }

    fn upload_one(&self, store: &MountedStore, blob: BlobId) -> Result<()> {
        store.streams.lock().close_segments(|segment| segment.id() == blob);
        let segment = self.segments.get(blob);
        let Some(segment) = segment else { return Ok(()) };
        segment.await_settled();
        match self.sealer.seal(blob) {
            // GC sealed it first.
            Ok(_) | Err(Error::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
