//! Deprecated names from earlier releases. Each forwards to its current name.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{BlobId, ContentStore, ObjectStore, Result, Zone};

use crate::{DiskFullPolicy, Garbage, Held, Progress, Reclaimer, SegmentStore, StaleCopyCheck, ZoneSet};

#[deprecated(note = "use `DiskFullPolicy`")]
#[doc(hidden)]
pub type RoomPolicy = DiskFullPolicy;

#[deprecated(note = "use `StaleCopyCheck`")]
#[doc(hidden)]
pub type KnownObjects = StaleCopyCheck;

#[deprecated(note = "use `init_blob_counter`")]
#[doc(hidden)]
pub fn count_from(disk: Arc<dyn Disk>, dir: &Path, writer: u32, first: u64) -> Result<()> {
    crate::init_blob_counter(disk, dir, writer, first)
}

impl SegmentStore {
    #[deprecated(note = "use `recover`")]
    #[doc(hidden)]
    pub fn attach(&self, zones: &[Arc<dyn Zone>]) -> Result<()> {
        self.recover(zones)
    }

    #[deprecated(note = "use `recover_zone_set`")]
    #[doc(hidden)]
    pub fn attach_held(&self, set: &ZoneSet) -> Result<()> {
        self.recover_zone_set(set)
    }

    #[deprecated(note = "use `forget_missing`")]
    #[doc(hidden)]
    pub fn not_missed(&self, id: BlobId) {
        self.forget_missing(id)
    }

    #[deprecated(note = "use `restore_damaged`")]
    #[doc(hidden)]
    pub fn mend(&self, piece: &BlobSlice, bytes: Option<&[u8]>) -> Result<()> {
        self.restore_damaged(piece, bytes)
    }

    #[deprecated(note = "use `release_retained`")]
    #[doc(hidden)]
    pub fn let_go(&self, blobs: BTreeSet<BlobId>) {
        self.release_retained(blobs)
    }

    #[deprecated(note = "use `set_disk_full_policy`")]
    #[doc(hidden)]
    pub fn set_room_policy(&self, policy: DiskFullPolicy) {
        self.set_disk_full_policy(policy)
    }

    #[deprecated(note = "use `disk_full_policy`")]
    #[doc(hidden)]
    pub fn room_policy(&self) -> DiskFullPolicy {
        self.disk_full_policy()
    }
}

impl Reclaimer {
    #[deprecated(note = "use `with_source`")]
    #[doc(hidden)]
    pub fn reading(self, source: Arc<dyn ContentStore>) -> Reclaimer {
        self.with_source(source)
    }

    #[deprecated(note = "use `collect_all`")]
    #[doc(hidden)]
    pub fn make_room(&self) -> Result<Progress> {
        self.collect_all()
    }

    #[deprecated(note = "use `estimate_garbage`")]
    #[doc(hidden)]
    pub fn survey(&self) -> Result<Garbage> {
        self.estimate_garbage()
    }
}

impl StaleCopyCheck {
    #[deprecated(note = "use `find_foreign_object`")]
    #[doc(hidden)]
    pub fn stranger(&self, objects: &dyn ObjectStore) -> Result<Option<BlobId>> {
        self.find_foreign_object(objects)
    }
}

impl ZoneSet {
    #[deprecated(note = "use `discard`")]
    #[doc(hidden)]
    pub fn give_up(&self, zone: &Arc<dyn Zone>) {
        self.discard(zone)
    }

    #[deprecated(note = "use `release`")]
    #[doc(hidden)]
    pub fn let_go(&self, holder: &str) -> Option<Held> {
        self.release(holder)
    }
}
