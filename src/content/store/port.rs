//! [`SegmentStore`] as the kernel's content port.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use nexus_kernel::content::{ContentStore, Staged, WriteHint};
use nexus_kernel::disk::DiskSpace;
use nexus_kernel::interrupt::let_go_on;
use nexus_kernel::model::{Placement, Receipt};
use nexus_kernel::{BlobId, Error, Ino, ObjectStore, Result, StoreId, Zone};

use super::SegmentStore;
use crate::segment::streams::Writer;
use crate::space::waiter::{Search, Wanted};
use crate::space::gauge::Asker;
use crate::gc::{ROOM_BELOW_PERCENT, SQUEEZE_BELOW_PERCENT};

impl ContentStore for SegmentStore {
    fn write(&self, hint: WriteHint, data: &[u8]) -> Result<Staged> {
        let (mut search, mut is_retry, has_drawn) = (Search::default(), false, Cell::new(false));
        loop {
            if let Err(full) = self.check_backlog(hint.store, data.len() as u64) {
                self.await_room(&mut search, Wanted::Uploads, full)?;
                continue;
            }
            match self.stage(hint.store, Writer::File(hint), &|len| self.admit(hint, len, is_retry, &has_drawn), data) {
                Err(full @ (Error::NoSpace | Error::QuotaExceeded)) => {
                    self.await_room(&mut search, Wanted::Space, full)?
                }
                other => return other.inspect(|_| self.room.count_write()),
            }
            is_retry = true;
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
        let Err(error) = self.check_free(len) else { return Ok(()) };
        // A disk that garbage has filled is not full: the caller may borrow what the collector is about to free.
        let is_freed_soon = self.wake.room()
            && self.gauge.check(len, Asker::Overwriter).is_ok()
            && self.garbage_bytes(ROOM_BELOW_PERCENT)? >= self.gauge.lacking(len, Asker::Writer);
        if is_freed_soon { Ok(()) } else { Err(error) }
    }

    fn reserve(&self, zone: &dyn Zone, len: u64) -> Result<Box<dyn Send>> {
        let mut search = Search::without_policy();
        loop {
            match self.try_reserve(zone, len) {
                Err(full @ (Error::NoSpace | Error::QuotaExceeded)) => {
                    // Rewriting the whole disk for a request that can't fit anyway would only delay the error.
                    let freeable = self.orphans()?.bytes.saturating_add(self.garbage_bytes(SQUEEZE_BELOW_PERCENT)?);
                    let may_fit = self.gauge.lacking(len, Asker::Writer) <= freeable;
                    self.await_room(&mut search, if may_fit { Wanted::Space } else { Wanted::Uploads }, full)?;
                }
                other => return other,
            }
        }
    }

    fn space(&self) -> Result<DiskSpace> {
        self.recount_reservations()?;
        self.gauge.space()
    }
}
