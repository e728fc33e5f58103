//! [`BackupPins`]: the segments that must be uploaded for a backup, even if their files are deleted meanwhile.
//!
//! The collector does not upload dead content. A file that is replaced faster than the link carries it would thus never be
//! whole in the store: each version would die before its last segment is sent. So a backup pins the version in its state.
//!
//! A backup pins everything before it takes its state, and then only the blobs of that state. The collector looks at the pins
//! after it has found a blob dead. A blob that it skips was therefore dead before the state was taken.

use std::collections::BTreeSet;

use nexus_kernel::{BlobId, StoreId};
use parking_lot::Mutex;

/// The pins of the backup in progress. There is at most one.
#[derive(Default)]
pub struct BackupPins(Mutex<Pinned>);

#[derive(Default)]
struct Pinned {
    /// Whether the state is still being taken, so that any blob may be in it.
    everything: bool,
    blobs: BTreeSet<BlobId>,
}

/// Releases the pins when it is dropped.
pub struct PinGuard<'a>(&'a BackupPins);

impl BackupPins {
    /// Pins all blobs.
    pub fn begin(&self) -> PinGuard<'_> {
        self.0.lock().everything = true;
        PinGuard(self)
    }

    /// Releases all blobs but these.
    pub fn narrow(&self, blobs: BTreeSet<BlobId>) {
        *self.0.lock() = Pinned { everything: false, blobs };
    }

    /// Whether the backup is known to need a blob.
    pub fn needs(&self, blob: BlobId) -> bool {
        self.0.lock().blobs.contains(&blob)
    }

    /// Whether the backup needs a blob, or may turn out to.
    pub(crate) fn may_need(&self, blob: BlobId) -> bool {
        let pinned = self.0.lock();
        pinned.everything || pinned.blobs.contains(&blob)
    }

    /// Releases the blobs of a store that takes no uploads, so that deleting files still frees this disk during an outage.
    pub(crate) fn release_store(&self, store: StoreId) {
        self.0.lock().blobs.retain(|blob| blob.store() != store);
    }
}

impl Drop for PinGuard<'_> {
    fn drop(&mut self) {
        self.0.narrow(BTreeSet::new());
    }
}
