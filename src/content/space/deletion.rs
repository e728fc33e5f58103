//! Blobs that no file refers to any more, while the newest backup of the metadata may still do. Their objects stay
//! until there is a newer one, so that a volume that is restored has all of its content.

use std::collections::BTreeSet;

use nexus_kernel::{BlobId, Error, Result};
use parking_lot::Mutex;

use crate::store::SegmentStore;

/// Which blobs may be deleted: all, as long as nobody makes backups.
#[derive(Default)]
pub struct Retained(Mutex<Option<BTreeSet<BlobId>>>);

/// Whether a blob that a backup refers to is where it can be restored from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sent {
    /// It is.
    Yes,
    /// Not yet.
    Waits,
    /// It never will be, or does not stay: nothing refers to it any more.
    Never,
}

impl SegmentStore {
    /// From now on, objects are deleted only once they are let go of.
    pub fn retain(&self) {
        self.retained.0.lock().get_or_insert_default();
    }

    /// Blobs that are to be deleted, and stay until they are let go of.
    pub fn retained(&self) -> BTreeSet<BlobId> {
        let mut blobs = self.condemned();
        blobs.retain(|id| !self.may_delete(*id));
        blobs
    }

    /// Has blobs that [`SegmentStore::retained`] told of deleted: no backup that counts refers to them any more.
    pub fn let_go(&self, blobs: BTreeSet<BlobId>) {
        if let Some(free) = &mut *self.retained.0.lock() {
            free.extend(blobs);
        }
        self.wake.work();
    }

    /// Whether a blob that nothing refers to may go now. What is only on this disk is in no backup.
    pub(crate) fn may_delete(&self, blob: BlobId) -> bool {
        match &*self.retained.0.lock() {
            Some(free) => free.contains(&blob) || !self.is_far(blob) || self.segments.read().contains_key(&blob),
            None => true,
        }
    }

    /// Blobs that were let go of and are deleted now.
    pub(crate) fn forget_retained(&self, blobs: &[BlobId]) {
        if let Some(free) = &mut *self.retained.0.lock() {
            blobs.iter().for_each(|id| _ = free.remove(id));
        }
    }

    /// Whether the first `len` bytes of a blob are in its store.
    pub fn sent(&self, blob: BlobId, len: u64) -> Result<Sent> {
        // One that is on its way out may have checksums still, though no store ever had it.
        if self.is_condemned(blob) {
            return Ok(Sent::Never);
        }
        if self.segments.read().contains_key(&blob) {
            return Ok(if self.is_left_over(blob) { Sent::Never } else { Sent::Waits });
        }
        match self.len_as_sealed(blob) {
            Ok(there) if there >= len => Ok(Sent::Yes),
            Ok(_) | Err(Error::NotFound | Error::NoStore) => Ok(Sent::Never),
            Err(error) => Err(error),
        }
    }
}
