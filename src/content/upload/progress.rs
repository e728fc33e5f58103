//! [`UploadProgress`]: lets writers that wait for disk space see whether uploads are advancing.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Counters shared by all uploads.
#[derive(Default)]
pub(crate) struct UploadProgress {
    /// Grows with every byte handed to a store and with every completed upload.
    counter: AtomicU64,
    in_flight: AtomicUsize,
}

/// Counts as an upload in flight until it is dropped.
pub(crate) struct InFlight<'a>(&'a UploadProgress);

impl UploadProgress {
    /// Records the start of an upload to a remote store.
    pub(super) fn begin(&self) -> InFlight<'_> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        InFlight(self)
    }

    /// Records bytes handed to a store.
    pub(super) fn transferred(&self, bytes: u64) {
        self.counter.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether any upload is in flight.
    pub(crate) fn is_active(&self) -> bool {
        self.in_flight.load(Ordering::SeqCst) > 0
    }

    /// A value that changes whenever an upload advances.
    pub(crate) fn counter(&self) -> u64 {
        self.counter.load(Ordering::SeqCst)
    }
}

impl InFlight<'_> {
    /// Records that the upload completed and freed its segment. This counts as progress, however long ago the store
    /// took the last byte.
    pub(super) fn complete(self) {
        self.0.counter.fetch_add(1, Ordering::SeqCst);
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}
