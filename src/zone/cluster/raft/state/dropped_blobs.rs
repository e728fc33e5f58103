//! [`DroppedBlobs`]: the blobs whose records were dropped, until this node has deleted its copies of them.
//!
//! The state alone does not tell a dropped blob from one whose first command is in flight: neither has a record.

use std::collections::BTreeSet;

use nexus_kernel::BlobId;
use parking_lot::Mutex;

/// Further blobs are not noted, which only delays the deletion of their copies.
const MAX_BLOBS: usize = 1 << 16;

/// The blobs that applied commands have dropped.
#[derive(Default)]
pub(crate) struct DroppedBlobs(Mutex<BTreeSet<BlobId>>);

impl DroppedBlobs {
    pub fn note(&self, blob: BlobId) {
        let mut blobs = self.0.lock();
        if blobs.len() < MAX_BLOBS {
            blobs.insert(blob);
        }
    }

    pub fn list(&self) -> BTreeSet<BlobId> {
        self.0.lock().clone()
    }

    pub fn forget(&self, deleted: &BTreeSet<BlobId>) {
        self.0.lock().retain(|blob| !deleted.contains(blob));
    }
}
