//! [`SegmentStore`] as the kernel's content port.

use std::ops::Range;
use std::sync::Arc;

use nexus_kernel::content::{ContentStore, Staged, WriteHint};
use nexus_kernel::disk::DiskSpace;
use nexus_kernel::interrupt::let_go_on;
use nexus_kernel::model::{Placement, Receipt};
use nexus_kernel::{BlobId, Error, Ino, ObjectStore, Result, StoreId};

use super::SegmentStore;
use super::lanes::Writer;
use super::room::Search;
use super::space::Asker;

impl ContentStore for SegmentStore {
    fn write(&self, hint: WriteHint, data: &[u8]) -> Result<Staged> {
        let mut search = Search::default();
        loop {
            let room = self.check_backlog(hint.store, data.len() as u64);
            match room.and_then(|()| self.stage(hint.store, Writer::File(hint), Asker::Writer, data)) {
                Err(full @ (Error::NoSpace | Error::QuotaExceeded)) => self.await_room(&mut search, full)?,
                other => return other,
            }
        }
    }

    fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        self.damaged.check(blob, offset, buf.len() as u64)?;
        match self.local_file(blob) {
            Ok(file) => match self.patches.read(blob, &*file, buf, offset) {
                Some(patched) => patched,
                None => file.read_through(buf, offset),
            },
            Err(Error::NotFound) => self.read_sealed(blob, offset, buf),
            Err(error) => Err(error),
        }
    }

    fn read_to_copy(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        self.check_here(blob, offset..offset.saturating_add(buf.len() as u64))?;
        self.read(blob, offset, buf)
    }

    fn is_fetched(&self, blob: BlobId) -> bool {
        self.is_far(blob) && !self.segments.read().contains_key(&blob)
    }

    fn is_at_hand(&self, blob: BlobId, range: Range<u64>) -> bool {
        let len = range.end.saturating_sub(range.start);
        !self.is_fetched(blob) || self.mounts.of(blob).is_ok_and(|store| store.objects.cached(blob, range) >= len)
    }

    fn receipt(&self, blob: BlobId) -> Option<Receipt> {
        let address = self.mounts.of(blob).ok()?.objects.address().filter(|_| self.is_fetched(blob))?;
        let sums = self.sums(blob).ok()?;
        Some(Receipt { address, len: sums.len, sums: sums.coarser(Receipt::CHUNK) })
    }

    fn store_at(&self, address: &str) -> Option<Arc<dyn ObjectStore>> {
        self.mounts.all().iter().find_map(|store| store.neighbour(address))
    }

    fn want(&self, blob: BlobId, range: Range<u64>) -> bool {
        self.want_sealed(blob, range)
    }

    fn depth(&self, blob: BlobId) -> u64 {
        self.mounts.of(blob).map_or(0, |store| store.objects.depth())
    }

    fn scattered(&self, ino: Ino, range: Range<u64>) {
        self.scattered.note(ino, range);
    }

    fn closed(&self, ino: Ino) {
        self.mounts.closed(ino);
    }

    fn fsync_uploads(&self, placement: Placement) -> bool {
        self.mounts.fsync_uploads(placement)
    }

    fn is_only_here(&self, blob: BlobId) -> bool {
        self.segments.read().contains_key(&blob) && self.mounts.of(blob).is_ok_and(|store| !store.is_here())
    }

    fn blobs_made(&self) -> u64 {
        self.counter.lock().next()
    }

    fn is_gone(&self, blob: BlobId) -> bool {
        // In this order: it has checksums before it stops to be a segment.
        !self.segments.read().contains_key(&blob)
            && matches!(self.disk.open(&self.layout.sum(blob)), Err(Error::NotFound))
    }

    fn upload(&self, blobs: &[BlobId]) -> Result<()> {
        // It goes on if the caller is killed meanwhile: others may wait for the same, and what is begun in a
        // store has to be ended.
        let (Some(this), blobs) = (self.this.upgrade(), blobs.to_vec()) else { return self.upload_blobs(blobs) };
        let_go_on(move || this.upload_blobs(&blobs)).unwrap_or(Err(Error::Interrupted))
    }

    fn has_store(&self, store: StoreId) -> bool {
        self.mounts.get(store).is_ok()
    }

    fn check_space(&self, len: u64) -> Result<()> {
        let room = self.beside_copies(len, Asker::Writer, &|| self.gauge.check(len, Asker::Writer));
        room.inspect_err(|_| self.wake.room())
    }

    fn space(&self) -> Result<DiskSpace> {
        self.gauge.space()
    }
}
