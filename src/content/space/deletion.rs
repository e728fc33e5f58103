//! [`DeletionQueue`]: blobs that no metadata refers to, from being condemned until their files are deleted.
//!
//! GC deletes a condemned blob after the zones' next GC barrier. Two things can delay that:
//!
//! - A blob left by the previous process may be named by a command that this node lost in a power failure and that
//!   other members of a zone still have. Such *leftovers* are kept until every zone is up to date.
//! - The newest metadata backup may still refer to a blob. Its object is *retained* until there is a newer backup, so
//!   that a restored volume has all of its content.

use std::collections::BTreeSet;
use std::sync::Arc;

use nexus_kernel::util::failpoint::reach;
use nexus_kernel::{BlobId, Error, Result, StoreId, block_on};
use parking_lot::Mutex;

use crate::checksum::ChecksumStore;
use crate::read::BlobReader;
use crate::segment::table::SegmentTable;
use crate::space::gc_signal::GcSignal;
use crate::store_table::StoreTable;

/// Whether a blob that a backup refers to has reached its store, so that it can be restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sent {
    /// It is in its store.
    Yes,
    /// Its upload is pending.
    Waits,
    /// It will never be uploaded, or is about to be deleted, because nothing refers to it.
    Never,
}

/// Blobs of the previous process that a command not yet applied here may refer to.
struct Leftovers {
    /// Blobs that no zone has a record of.
    unknown: BTreeSet<BlobId>,
    /// The segments that existed at startup. Any other blob was sealed after all commands naming it had been applied.
    open: BTreeSet<BlobId>,
}

impl Leftovers {
    /// Defers the deletion of a blob that has lost its record, if it was a segment at startup. Returns whether it did.
    fn keep(&mut self, id: BlobId) -> bool {
        let kept = self.open.contains(&id);
        if kept {
            self.unknown.insert(id);
        }
        kept
    }
}

/// Decides when an unreferenced blob may be deleted, and deletes it.
pub(crate) struct DeletionQueue {
    stores: Arc<StoreTable>,
    segments: Arc<SegmentTable>,
    checksums: Arc<ChecksumStore>,
    reader: Arc<BlobReader>,
    signal: Arc<GcSignal>,
    /// `None` once resolved. Locked before `condemned`.
    leftovers: Mutex<Option<Leftovers>>,
    condemned: Mutex<BTreeSet<BlobId>>,
    /// Condemned blobs that no backup needs. `None` unless backups are being made.
    released: Mutex<Option<BTreeSet<BlobId>>>,
}

impl DeletionQueue {
    pub(crate) fn new(
        stores: Arc<StoreTable>,
        segments: Arc<SegmentTable>,
        checksums: Arc<ChecksumStore>,
        reader: Arc<BlobReader>,
        signal: Arc<GcSignal>,
    ) -> DeletionQueue {
        DeletionQueue {
            stores,
            segments,
            checksums,
            reader,
            signal,
            leftovers: Mutex::default(),
            condemned: Mutex::default(),
            released: Mutex::default(),
        }
    }

    /// Queues blobs for deletion.
    pub(crate) fn condemn(&self, blobs: impl IntoIterator<Item = BlobId>) {
        let mut leftovers = self.leftovers.lock();
        let mut kept = |id: &BlobId| leftovers.as_mut().is_some_and(|left| left.keep(*id));
        let condemned: Vec<BlobId> = blobs.into_iter().filter(|id| !kept(id)).collect();
        self.condemned.lock().extend(condemned);
    }

    /// Takes blobs out of the queue. They must be retained, so that no deletion has begun.
    pub(crate) fn reprieve(&self, blobs: &BTreeSet<BlobId>) {
        self.condemned.lock().retain(|id| !blobs.contains(id));
    }

    /// Whether a blob is queued for deletion.
    pub(crate) fn is_condemned(&self, blob: BlobId) -> bool {
        self.condemned.lock().contains(&blob)
    }

    /// The blobs queued for deletion.
    pub(crate) fn condemned(&self) -> BTreeSet<BlobId> {
        self.condemned.lock().clone()
    }

    /// Keeps the `unknown` blobs and all current segments until [`DeletionQueue::resolve_leftovers`].
    pub(crate) fn defer_leftovers(&self, unknown: BTreeSet<BlobId>) {
        let open = self.segments.ids().into_iter().collect();
        *self.leftovers.lock() = Some(Leftovers { unknown, open });
    }

    /// Condemns the leftovers for which `is_garbage` holds, and forgets the others.
    pub(crate) fn resolve_leftovers(&self, is_garbage: impl Fn(BlobId) -> bool) {
        let Some(Leftovers { mut unknown, .. }) = self.leftovers.lock().take() else { return };
        unknown.retain(|id| is_garbage(*id));
        self.condemn(unknown);
    }

    /// Whether the leftovers of the previous process still await [`DeletionQueue::resolve_leftovers`].
    pub(crate) fn has_leftovers(&self) -> bool {
        self.leftovers.lock().is_some()
    }

    /// Whether any blob is among those leftovers.
    pub(crate) fn has_leftover_blobs(&self) -> bool {
        self.leftovers.lock().as_ref().is_some_and(|left| !left.unknown.is_empty() || !left.open.is_empty())
    }

    /// Whether the previous process may have committed writes to this segment that a zone has yet to apply.
    pub(crate) fn is_open_leftover(&self, id: BlobId) -> bool {
        self.leftovers.lock().as_ref().is_some_and(|left| left.open.contains(&id))
    }

    /// Whether this is an unresolved leftover that no zone knew at startup.
    fn is_unknown_leftover(&self, id: BlobId) -> bool {
        self.leftovers.lock().as_ref().is_some_and(|left| left.unknown.contains(&id))
    }

    /// From now on, remote blobs are deleted only after [`DeletionQueue::release`].
    pub(crate) fn retain(&self) {
        self.released.lock().get_or_insert_default();
    }

    /// Condemned blobs that have not been released.
    pub(crate) fn retained(&self) -> BTreeSet<BlobId> {
        let mut blobs = self.condemned();
        blobs.retain(|id| !self.may_delete(*id));
        blobs
    }

    /// Allows retained blobs to be deleted.
    pub(crate) fn release(&self, blobs: BTreeSet<BlobId>) {
        if let Some(released) = &mut *self.released.lock() {
            released.extend(blobs);
        }
        self.signal.work();
    }

    /// Whether no backup needs a condemned blob. A blob that is only on this disk is in no backup.
    pub(crate) fn may_delete(&self, blob: BlobId) -> bool {
        match &*self.released.lock() {
            Some(released) => released.contains(&blob) || !self.stores.is_remote(blob) || self.segments.contains(blob),
            None => true,
        }
    }

    /// Whether the first `len` bytes of a blob are in its store to stay.
    pub(crate) fn sent(&self, blob: BlobId, len: u64) -> Result<Sent> {
        // A condemned blob may still have a checksum file although it was never uploaded.
        if self.is_condemned(blob) {
            return Ok(Sent::Never);
        }
        if self.segments.contains(blob) {
            return Ok(if self.is_unknown_leftover(blob) { Sent::Never } else { Sent::Waits });
        }
        match self.reader.len_as_sealed(blob) {
            Ok(stored) if stored >= len => Ok(Sent::Yes),
            Ok(_) | Err(Error::NotFound | Error::NoStore) => Ok(Sent::Never),
            Err(error) => Err(error),
        }
    }

    /// Deletes blobs of one store with all their local files, and returns the bytes freed. Nothing may refer to them,
    /// and no recovery may need them.
    pub(crate) fn delete_blobs(&self, id: StoreId, blobs: &[BlobId]) -> Result<u64> {
        let mut freed = 0;
        for blob in blobs {
            freed += self.delete_segment(*blob)?;
        }
        reach("delete.began");
        match self.stores.get(id) {
            // It is only read, and its owner decides what to delete.
            Ok(store) if !store.is_local() && self.stores.target(id) != id => {}
            Ok(store) => block_on(store.objects.delete_all(blobs))?,
            // The store was removed, which requires it to be empty.
            Err(Error::NoStore) => {}
            Err(error) => return Err(error),
        }
        reach("delete.stored");
        for blob in blobs {
            self.checksums.remove(*blob)?;
            self.segments.close_file(*blob);
            self.segments.defects.forget(*blob);
            self.condemned.lock().remove(blob);
        }
        if let Some(released) = &mut *self.released.lock() {
            blobs.iter().for_each(|id| _ = released.remove(id));
        }
        Ok(freed)
    }

    /// Deletes a blob's segment, if it has one, and returns the blob's length.
    fn delete_segment(&self, blob: BlobId) -> Result<u64> {
        let len = match self.segments.local_file(blob) {
            Ok(file) => file.len(),
            Err(Error::NotFound) => self.reader.len_as_sealed(blob),
            Err(error) => Err(error),
        };
        let len = match len {
            Ok(len) => len,
            Err(Error::NotFound | Error::NoStore) => 0,
            Err(error) => return Err(error),
        };
        self.segments.delete(blob)?;
        Ok(len)
    }
}
