//! [`DroppedBlobs`]: the blobs whose records were dropped, until this node has deleted its copies of them.
//!
//! The state alone does not tell a dropped blob from one whose first command is in flight: neither has a record.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::BlobId;
use parking_lot::Mutex;

/// Further blobs are not noted, which only delays the deletion of their copies.
const MAX_BLOBS: usize = 1 << 16;

/// The blobs that applied commands have dropped, and whether this node may drop more.
#[derive(Default)]
pub(crate) struct DroppedBlobs {
    blobs: Mutex<BTreeSet<BlobId>>,
    is_suspended: AtomicBool,
}

impl DroppedBlobs {
    /// Whether blobs must not be dropped, because the zone is damaged and may yet need them.
    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::Acquire)
    }

    pub(crate) fn set_suspended(&self, is_suspended: bool) {
        self.is_suspended.store(is_suspended, Ordering::Release);
    }

    pub(super) fn note(&self, blob: BlobId) {
        let mut blobs = self.blobs.lock();
        if blobs.len() < MAX_BLOBS {
            blobs.insert(blob);
        }
    }

    pub(crate) fn list(&self) -> BTreeSet<BlobId> {
        self.blobs.lock().clone()
    }

    pub(crate) fn forget(&self, deleted: &BTreeSet<BlobId>) {
        self.blobs.lock().retain(|blob| !deleted.contains(blob));
    }
}
