//! [`Replay`]: verifies and restores the segment data that WAL records refer to after a crash.

use std::sync::Arc;

use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::JournaledData;
use nexus_kernel::{Error, Result};

use crate::context::Context;
use crate::read::BlobReader;
use crate::segment::overlay::RecoveryOverlay;
use crate::segment::table::SegmentTable;
use crate::store_table::StoreTable;

/// Read size when verifying a slice.
const VERIFY_BYTES: usize = 1 << 20;

/// The content store's side of WAL replay.
pub(crate) struct Replay {
    ctx: Arc<Context>,
    stores: Arc<StoreTable>,
    segments: Arc<SegmentTable>,
    reader: Arc<BlobReader>,
    overlay: Arc<RecoveryOverlay>,
}

impl Replay {
    pub(crate) fn new(
        ctx: Arc<Context>,
        stores: Arc<StoreTable>,
        segments: Arc<SegmentTable>,
        reader: Arc<BlobReader>,
        overlay: Arc<RecoveryOverlay>,
    ) -> Replay {
        Replay { ctx, stores, segments, reader, overlay }
    }

    /// Whether a slice's data survived, so that the WAL record that refers to it may be applied.
    pub(crate) fn verify(&self, piece: &BlobSlice) -> Result<bool> {
        let is_lost = self.stores.of(piece.blob).is_ok_and(|store| store.shape.volatile);
        if is_lost && !self.segments.contains(piece.blob) {
            // A volatile store loses everything, which says nothing about this record or later ones.
            return Ok(true);
        }
        let end = piece.blob_offset.checked_add(piece.len).ok_or(Error::Invalid)?;
        if self.reader.is_known_uploaded(piece.blob, end) {
            return Ok(true);
        }
        let segment = self.segments.get(piece.blob);
        if let Some(segment) = &segment {
            segment.reread(&*self.ctx.disk);
        }
        match self.reader.blob_len(piece.blob) {
            Ok(len) if end <= len => {}
            Ok(_) | Err(Error::NotFound) => return Ok(false),
            Err(error) => return Err(error),
        }
        let mut buf = vec![0; VERIFY_BYTES.min(usize::try_from(piece.len).unwrap_or(VERIFY_BYTES))];
        let (mut at, mut crc) = (piece.blob_offset, 0);
        let mut checksums = Vec::new();
        while at < end {
            let step = usize::try_from(end - at).unwrap_or(usize::MAX).min(buf.len());
            let part = buf.get_mut(..step).unwrap_or_default();
            match self.reader.read_unverified(piece.blob, at, part) {
                Ok(()) => {}
                Err(Error::NotFound | Error::Corrupt(_)) => return Ok(false),
                Err(error) => return Err(error),
            }
            crc = crc32c::crc32c_append(crc, part);
            if let Some(segment) = &segment {
                checksums.extend(segment.checksums().missing_for(at, part));
            }
            at += step as u64;
        }
        // The checksums of data that was never synced ended with the process that wrote it.
        if crc == piece.crc
            && let Some(segment) = segment
        {
            segment.checksums().add(&checksums);
        }
        Ok(crc == piece.crc)
    }

    /// Applies data that was journaled in the WAL to the overlay, unless the segment already has it.
    pub(crate) fn restore(&self, image: JournaledData<'_>) -> Result<()> {
        // A segment's directory entry is durable before any of its data is journaled. So a missing segment was either
        // deleted, or sealed and already durable.
        let Some(segment) = self.segments.get(image.blob) else { return Ok(()) };
        segment.reread(&*self.ctx.disk);
        segment.checksums().add(&segment.checksums().missing_for(image.offset, image.bytes));
        let mut on_disk = vec![0; image.bytes.len()];
        match self.ctx.disk.open(segment.path())?.read_at(&mut on_disk, image.offset) {
            Ok(()) if on_disk == image.bytes => return Ok(()),
            Ok(()) | Err(Error::Corrupt(_)) => {}
            Err(error) => return Err(error),
        }
        segment.extend_tail(image.offset.saturating_add(image.bytes.len() as u64));
        self.overlay.add(image.blob, image.offset, image.bytes);
        Ok(())
    }

    /// Verifies data in an inherited segment that may not have reached the disk, and marks it as damaged on a mismatch.
    pub(crate) fn verify_inherited(&self, piece: &BlobSlice) -> Result<()> {
        let is_inherited = self.segments.get(piece.blob).is_some_and(|segment| segment.is_inherited());
        if !is_inherited || self.verify(piece)? {
            return Ok(());
        }
        tracing::error!(
            "{} bytes at {} of blob {:016x} were lost in a power failure; fetching them from other members",
            piece.len,
            piece.blob_offset,
            piece.blob.0
        );
        self.segments.damaged.add(*piece)?;
        self.reader.scrub(piece.blob, piece.blob_offset..piece.blob_offset.saturating_add(piece.len)).map(drop)
    }

    /// See [`crate::SegmentStore::restore_damaged`].
    pub(crate) fn restore_damaged(&self, piece: &BlobSlice, bytes: Option<&[u8]>) -> Result<()> {
        let Some(segment) = self.segments.get(piece.blob) else { return self.segments.damaged.forget(piece) };
        let range = piece.blob_offset..piece.blob_offset.saturating_add(piece.len);
        let checksums = segment.checksums();
        if let Some(bytes) = bytes {
            if bytes.len() as u64 != piece.len || crc32c::crc32c(bytes) != piece.crc {
                return Err(Error::Corrupt(format!(
                    "the replacement data for blob {:016x} does not match its checksum",
                    piece.blob.0
                )));
            }
            let file = self.ctx.disk.open(segment.path())?;
            file.write_at(bytes, piece.blob_offset)?;
            file.sync_data()?;
            segment.extend_tail(range.end);
            checksums.add(&checksums.missing_for(range.start, bytes));
        } else {
            // Its checksum would fail the rest of its frame once the segment is sealed.
            checksums.forget(range.clone());
        }
        segment.sync(&*self.ctx.disk).map_err(|error| self.ctx.poison.set(error))?;
        // A checksum may also cover neighbouring data, which nobody has restored.
        self.reader.scrub(piece.blob, range)?;
        self.segments.damaged.forget(piece)
    }
}
