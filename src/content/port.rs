//! The kernel's content ports, implemented by delegating to the parts of a [`SegmentStore`].

use std::ops::Range;
use std::sync::Arc;

use nexus_kernel::model::{BlobLocator, BlobSlice, Placement};
use nexus_kernel::ports::content::{ContentStore, ContentSync, JournalLimits, JournaledData, Staged, WriteHint};
use nexus_kernel::ports::disk::DiskSpace;
use nexus_kernel::{BlobId, Ino, ObjectStore, Result, StoreId, Zone};

use crate::SegmentStore;
use crate::integrity::defects::Defect;

impl ContentSync for SegmentStore {
    fn sync(&self) -> Result<()> {
        self.syncer.sync()
    }

    fn background_sync(&self) -> Result<()> {
        self.syncer.sync_in_background()
    }

    fn is_uploading(&self) -> bool {
        self.segments.is_mostly_transient()
    }

    fn verify(&self, piece: &BlobSlice) -> Result<bool> {
        self.replay.verify(piece)
    }

    fn verify_recovered(&self, piece: &BlobSlice) -> Result<()> {
        self.replay.verify_inherited(piece)
    }

    fn journal(&self, limits: JournalLimits, keep: &mut dyn FnMut(JournaledData<'_>) -> Result<()>) -> Result<bool> {
        self.syncer.journal(limits, keep)
    }

    fn replay(&self, image: JournaledData<'_>) -> Result<()> {
        self.replay.restore(image)
    }
}

impl ContentStore for SegmentStore {
    fn write(&self, hint: WriteHint, data: &[u8]) -> Result<Staged> {
        self.writer.write(hint, data)
    }

    fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        self.reader.read(blob, offset, buf)
    }

    fn read_verified(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        self.reader.read_verified(blob, offset, buf)
    }

    fn damaged_ranges(&self, blob: BlobId) -> Vec<Range<u64>> {
        self.reader.note_if_deleted(blob);
        let mut ranges = self.segments.defects.ranges(blob, Defect::DAMAGE);
        for piece in self.segments.damaged.all().iter().filter(|piece| piece.blob == blob) {
            let range = piece.blob_offset..piece.blob_offset.saturating_add(piece.len);
            for part in self.reader.without_checksums(blob, range) {
                ranges.insert(part);
            }
        }
        ranges.to_vec()
    }

    fn damage_events(&self) -> u64 {
        self.segments.defects.events() + self.segments.damaged.changes()
    }

    fn is_remote(&self, blob: BlobId) -> bool {
        self.reader.is_remote(blob)
    }

    fn is_cached(&self, blob: BlobId, range: Range<u64>) -> bool {
        self.reader.is_cached(blob, range)
    }

    fn locator(&self, blob: BlobId) -> Option<BlobLocator> {
        self.reader.locator(blob)
    }

    fn peer_store(&self, address: &str) -> Option<Arc<dyn ObjectStore>> {
        self.stores.all().iter().find_map(|store| store.peer_store(address))
    }

    fn prefetch(&self, blob: BlobId, range: Range<u64>) -> bool {
        self.reader.prefetch(blob, range)
    }

    fn prefetch_window(&self, blob: BlobId) -> u64 {
        self.stores.of(blob).map_or(0, |store| store.objects.prefetch_window())
    }

    fn note_fragmented(&self, ino: Ino, range: Range<u64>) {
        self.fragmented.note(ino, range);
    }

    fn closed(&self, ino: Ino) {
        self.stores.closed(ino);
    }

    fn fsync_uploads(&self, placement: Placement) -> bool {
        self.stores.fsync_uploads(placement)
    }

    fn is_pending_upload(&self, blob: BlobId) -> bool {
        self.segments.is_pending_upload(blob)
    }

    fn pending_uploads(&self) -> Option<Vec<BlobId>> {
        Some(self.segments.ids().into_iter().filter(|blob| self.segments.is_pending_upload(*blob)).collect())
    }

    fn blobs_made(&self) -> u64 {
        self.segments.counter().next()
    }

    fn is_gone(&self, blob: BlobId) -> bool {
        self.reader.is_gone(blob)
    }

    fn upload(&self, blobs: &[BlobId]) -> Result<()> {
        self.uploader.upload(blobs)
    }

    fn has_store(&self, store: StoreId) -> bool {
        self.stores.get(store).is_ok()
    }

    fn check_space(&self, len: u64) -> Result<()> {
        self.space.check_space(len)
    }

    fn reserve(&self, zone: &dyn Zone, len: u64) -> Result<Box<dyn Send>> {
        self.space.reserve(zone, len)
    }

    fn space(&self) -> Result<DiskSpace> {
        self.space.space()
    }
}
