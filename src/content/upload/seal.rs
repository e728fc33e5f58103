//! [`Sealer`]: turns a settled segment into a checksummed blob in its object store.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use nexus_kernel::ports::disk::DiskFile;
use nexus_kernel::ports::object_store::BlobSource;
use nexus_kernel::util::failpoint::reach;
use nexus_kernel::{BlobId, Error, ObjectStore, Result, block_on};

use crate::checksum::ChecksumStore;
use crate::checksum::format::{FrameChecksums, StreamVerifier};
use crate::context::Context;
use crate::integrity::defects::Defect;
use crate::read::BlobReader;
use crate::segment::Segment;
use crate::segment::table::SegmentTable;
use crate::store_table::StoreTable;
use crate::upload::progress::UploadProgress;

/// Sealing punches holes in unused ranges of at least this size.
const MIN_PUNCH_BYTES: u64 = 64 << 10;

/// Moves segments into their stores.
pub(crate) struct Sealer {
    ctx: Arc<Context>,
    stores: Arc<StoreTable>,
    segments: Arc<SegmentTable>,
    checksums: Arc<ChecksumStore>,
    reader: Arc<BlobReader>,
    uploads: Arc<UploadProgress>,
}

impl Sealer {
    pub(crate) fn new(
        ctx: Arc<Context>,
        stores: Arc<StoreTable>,
        segments: Arc<SegmentTable>,
        checksums: Arc<ChecksumStore>,
        reader: Arc<BlobReader>,
        uploads: Arc<UploadProgress>,
    ) -> Sealer {
        Sealer { ctx, stores, segments, checksums, reader, uploads }
    }

    /// Moves a settled segment into its store and returns the blob's length. An interrupted seal is redone from the
    /// start.
    ///
    /// The order is: the checksums become durable, the store receives the blob, and only then may the caller update the
    /// metadata. For a local store the data is synced first. Data for a remote store need never reach this disk: if
    /// power fails before the upload completes, unsynced data is lost and the rest is uploaded again.
    pub(crate) fn seal(&self, blob: BlobId) -> Result<u64> {
        self.ctx.poison.check()?;
        let segment = self.segments.get(blob).ok_or(Error::NotFound)?;
        if !segment.is_settled() {
            return Err(Error::Conflict);
        }
        self.seal_closed(&segment)
    }

    /// Seals a closed segment that only the caller still uses. See [`Sealer::seal`].
    pub(crate) fn seal_closed(&self, segment: &Arc<Segment>) -> Result<u64> {
        let blob = segment.id();
        let store = self.stores.of(blob)?;
        // Its checksums would be computed over the wrong data.
        if self.segments.damaged.has(blob) {
            return Err(Error::Unavailable(format!("blob {:016x} lost data in a power failure", blob.0)));
        }
        let _sealing = segment.sealing().lock();
        if !self.segments.contains(blob) {
            return self.stores.sealed_len(blob);
        }
        // This also finds the file if an earlier attempt moved it and then failed.
        let file = self.segments.local_file(blob)?;
        let len = segment.tail();
        let mut changed = false;
        for (start, end) in segment.unused() {
            if end - start >= MIN_PUNCH_BYTES {
                file.punch_hole(start, end - start)?;
                changed = true;
            }
        }
        if file.len()? != len {
            file.set_len(len)?;
            changed = true;
        }
        let inherited = segment.is_inherited();
        if store.is_local() || inherited {
            let synced = segment.sync(&*self.ctx.disk);
            // Avoid a second sync: each one flushes the disk's cache.
            let synced = synced.and_then(|synced| if changed && !synced { file.sync_data() } else { Ok(()) });
            synced.map_err(|error| self.ctx.poison.set(error))?;
        }
        if !store.is_local() {
            // Recovery assumes that a blob with a checksum file but no segment was uploaded.
            self.segments.sync_dir()?;
        }
        let is_local = store.is_local();
        let grain = store.objects.block_size();
        let is_covered = segment.checksums().uncovered(0..len).is_empty();
        let mut source = SegmentSource {
            sealer: self,
            segment,
            file: Arc::clone(&file),
            len,
            at: 0,
            is_local,
            has_checksums: false,
            mapped: Bytes::new(),
            expected: None,
            checked: is_local || is_covered,
            conflicting: None,
            is_first: false,
        };
        if is_local || is_covered && !inherited && len >= grain {
            // A local store moves the file without reading it. An upload should hold no memory while the checksum file
            // syncs.
            source.write_checksums()?;
        }
        let in_flight = (!store.is_local()).then(|| self.uploads.begin());
        let began = Instant::now();
        let put = block_on(store.objects.put(blob, &mut source));
        store.concurrency.record(if put.is_ok() { len } else { 0 }, began.elapsed());
        if matches!(put, Ok(()) | Err(Error::Exists)) {
            source.write_checksums()?;
        }
        let len = match (put, source.conflicting.take()) {
            (Ok(()), None) => len,
            (Ok(()), Some(sums)) => {
                self.checksums.write(&sums)?;
                len
            }
            (Err(Error::Exists), None) if !is_local && !inherited => {
                self.confirm_or_replace(&*store.objects, blob, source)?
            }
            // An earlier attempt stored it but could not record that.
            (Err(Error::Exists), None) if !source.is_first && self.stores.sealed_len(blob)? == len => len,
            (Err(Error::Exists), _) if inherited && !store.is_local() => self.checksums.recompute(blob)?,
            (Err(error), _) => return Err(error),
        };
        reach("seal.stored");
        match store.is_local() {
            true => self.segments.remove_sealed(&*store.objects, segment, file)?,
            false => self.segments.remove_uploaded(&*store.objects, segment, file)?,
        }
        if let Some(in_flight) = in_flight {
            in_flight.complete();
        }
        reach("seal.moved");
        Ok(len)
    }

    /// Handles an existing object with the id of a new segment. Usually an earlier attempt stored it and the response
    /// was lost, but a daemon that this one has fenced off may have had an upload with the same id in flight.
    fn confirm_or_replace(&self, store: &dyn ObjectStore, blob: BlobId, source: SegmentSource<'_>) -> Result<u64> {
        let len = source.len;
        let stored = self.stores.sealed_len(blob);
        match stored.and_then(|stored| if stored == len { self.reader.verify_upload(blob) } else { Ok(stored) }) {
            Ok(stored) if stored == len => return Ok(len),
            Ok(_) | Err(Error::Corrupt(_)) => {}
            Err(error) => return Err(error),
        }
        tracing::warn!("the store holds different data for blob {:016x}; replacing it", blob.0);
        block_on(store.delete(blob))?;
        let expected = Some(StreamVerifier::of(self.checksums.load(blob)?));
        block_on(store.put(blob, &mut SegmentSource { at: 0, mapped: Bytes::new(), expected, ..source }))?;
        Ok(len)
    }
}

/// Feeds a segment to an object store, making its checksums durable before the first byte.
struct SegmentSource<'a> {
    sealer: &'a Sealer,
    segment: &'a Segment,
    file: Arc<dyn DiskFile>,
    len: u64,
    at: u64,
    /// Whether the store is local.
    is_local: bool,
    /// Whether the checksums have been written.
    has_checksums: bool,
    /// The data not yet consumed, if the segment is mapped.
    mapped: Bytes,
    /// Verifies the data against its checksums as it is read.
    expected: Option<StreamVerifier>,
    /// Whether a failed writeback would have been noticed.
    checked: bool,
    /// The segment's checksums, if they differ from its checksum file: a previous process began to upload data that a
    /// power failure then lost locally. The store may have that version, or may receive this one.
    conflicting: Option<FrameChecksums>,
    /// Whether a previous process left it without a checksum file, and so is not known to have begun an upload.
    is_first: bool,
}

impl SegmentSource<'_> {
    /// Combines the checksums that were made at write time and makes them durable, once.
    fn write_checksums(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.has_checksums, true) {
            return Ok(());
        }
        let blob = self.segment.id();
        let sums = self.segment.checksums().to_frames(blob, &*self.file, self.len)?;
        self.expected = (!self.is_local).then(|| StreamVerifier::of(sums.clone()));
        if self.segment.is_inherited() && !self.is_local {
            let existing = self.sealer.checksums.load(blob).ok();
            self.is_first = existing.is_none();
            if existing.is_some_and(|existing| existing != sums) {
                self.conflicting = Some(sums);
                return Ok(());
            }
        }
        self.sealer.checksums.write(&sums)?;
        reach("seal.summed");
        Ok(())
    }

    /// Verifies the next chunk.
    ///
    /// Damage to data that was durable or has copies does not stop the upload, which the segment's other files need. The
    /// blob keeps its original checksums, so the damaged frames are never served.
    fn verify(&mut self, bytes: &[u8]) -> Result<()> {
        let Some(expected) = &mut self.expected else { return Ok(()) };
        if self.segment.has_unsynced_only_copy() {
            return expected.pass(bytes).map_err(|error| self.sealer.ctx.poison.set(error));
        }
        self.sealer.segments.defects.add(self.segment.id(), Defect::Corrupt, &expected.damaged_frames(bytes));
        Ok(())
    }

    /// Waits for writeback in flight and fails if any has failed. Otherwise, unsynced data in the page cache is still
    /// what was written.
    fn check(&self) -> Result<()> {
        self.file.check_written().map_err(|error| self.sealer.ctx.poison.set(error))
    }
}

impl BlobSource for SegmentSource<'_> {
    fn len(&self) -> u64 {
        self.len
    }

    fn next(&mut self, max: usize) -> Result<Bytes> {
        self.write_checksums()?;
        let step = (self.len - self.at).min(max as u64);
        self.at += step;
        self.sealer.uploads.transferred(step);
        let bytes = match self.mapped.is_empty() {
            false => self.mapped.split_to(step as usize),
            true => self.file.read_new(step as usize, self.at - step)?.into(),
        };
        self.verify(&bytes)?;
        if self.at == self.len && !self.checked {
            self.checked = true;
            self.check()?;
        }
        Ok(bytes)
    }

    fn is_content(&self) -> bool {
        true
    }

    fn map(&mut self) -> bool {
        self.file.map(self.len as usize).map(|pages| self.mapped = pages).is_some()
    }

    fn local_file(&self) -> Option<&Path> {
        Some(self.segment.path())
    }
}
