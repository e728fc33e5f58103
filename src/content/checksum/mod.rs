//! Checksums of sealed blobs: [`ChecksumStore`] reads, writes and rebuilds the files in `sums/`.

pub(crate) mod cache;
pub(crate) mod files;
pub(crate) mod format;
pub(crate) mod inline;
pub(crate) mod log;
pub mod transfer;

use std::collections::BTreeSet;
use std::sync::Arc;

use nexus_kernel::model::BlobState;
use nexus_kernel::ports::disk::replace_on_disk;
use nexus_kernel::{BlobId, Error, Result, StoreId, block_on};
use parking_lot::Mutex;

use crate::context::Context;
use crate::store_table::{StoreTable, check_length};
use cache::ChecksumCache;
use files::ChecksumFiles;
use format::{FrameChecksums, MAX_FRAME_BYTES};
use inline::InlineChecksums;

/// Read size when checksumming or verifying a whole remote blob, where each request has a cost.
pub(crate) const REMOTE_READ_BYTES: u64 = 64 * MAX_FRAME_BYTES;
/// Maximum number of blobs whose checksums are rebuilt concurrently.
const REBUILD_LOCKS: usize = 16;
/// The largest checksum file that is accepted: that of an 8 GiB blob with 4 KiB frames.
const MAX_CHECKSUM_FILE_BYTES: u64 = 8 << 20;

/// Owns the checksum files and their cache.
pub(crate) struct ChecksumStore {
    ctx: Arc<Context>,
    stores: Arc<StoreTable>,
    cache: ChecksumCache,
    pub files: ChecksumFiles,
    /// The blobs whose files were written or deleted since [`ChecksumStore::take_changed`], once that has been called.
    changed: Mutex<Option<BTreeSet<BlobId>>>,
    /// Striped by blob id; held while a blob's checksums are rebuilt.
    rebuild_locks: [Mutex<()>; REBUILD_LOCKS],
}

impl ChecksumStore {
    pub(crate) fn open(ctx: Arc<Context>, stores: Arc<StoreTable>) -> Result<ChecksumStore> {
        let files = ChecksumFiles::open(ctx.disk.clone(), ctx.layout.clone())?;
        let cache = ChecksumCache::default();
        Ok(ChecksumStore { ctx, stores, cache, files, changed: Mutex::default(), rebuild_locks: Default::default() })
    }

    /// Returns the blobs whose checksum files were written or deleted since the last call. The first returns none.
    fn take_changed(&self) -> BTreeSet<BlobId> {
        self.changed.lock().replace(BTreeSet::new()).unwrap_or_default()
    }

    fn note_change(&self, blob: BlobId) {
        if let Some(changed) = &mut *self.changed.lock() {
            changed.insert(blob);
        }
    }

    /// A blob's checksums, through the cache.
    pub(crate) fn get(&self, blob: BlobId) -> Result<Arc<FrameChecksums>> {
        self.cache.get(blob, || self.load(blob))
    }

    /// A blob's checksums, through the cache and [`ChecksumStore::load_or_rebuild`].
    pub(crate) fn get_or_rebuild(&self, blob: BlobId) -> Result<Arc<FrameChecksums>> {
        self.cache.get(blob, || self.load_or_rebuild(blob))
    }

    /// Whether the blob definitely has no checksum file.
    pub(crate) fn is_missing(&self, blob: BlobId) -> bool {
        matches!(self.files.open_file(blob), Err(Error::NotFound))
    }

    /// Whether a blob that has no segment once reached its store. Its record can still be open then.
    pub(crate) fn was_sealed(&self, blob: BlobId, recorded: BlobState) -> bool {
        // A backup waits for the default store, but may have no checksums.
        recorded == BlobState::Sealed
            || !self.is_missing(blob)
            || self.ctx.was_restored(blob) && blob.store() == StoreId(0)
    }

    /// Reads a blob's checksum file, bypassing the cache.
    pub(crate) fn load(&self, blob: BlobId) -> Result<FrameChecksums> {
        let file = self.files.open_file(blob)?;
        let len = file.len()?;
        if len > MAX_CHECKSUM_FILE_BYTES {
            return Err(Error::Corrupt(format!("the checksum file of blob {:016x} is too large: {len} bytes", blob.0)));
        }
        let bytes = file.read_new(len as usize, 0)?;
        FrameChecksums::decode(blob, &bytes)
    }

    /// Reads a blob's checksum file. If the volume was restored from a backup that lacked it, as those of releases
    /// before 0.3.0 do, it is rebuilt from the stored object.
    pub(crate) fn load_or_rebuild(&self, blob: BlobId) -> Result<FrameChecksums> {
        match self.load(blob) {
            Err(Error::NotFound) => {}
            other => return other,
        }
        let store = self.stores.of(blob)?;
        let len = block_on(store.objects.head(blob))?.len;
        if !self.ctx.was_restored(blob) {
            return Err(Error::Corrupt(format!("the checksums of blob {:016x} are missing", blob.0)));
        }
        self.rebuild(blob, len)
    }

    /// Rebuilds a blob's checksums from the stored object, unless another thread has just done so.
    fn rebuild(&self, blob: BlobId, len: u64) -> Result<FrameChecksums> {
        let _rebuilding = self.rebuild_locks.get(blob.0 as usize % REBUILD_LOCKS).map(|turn| turn.lock());
        if let Ok(sums) = self.load(blob) {
            return Ok(sums);
        }
        self.compute_from_store(blob, len)
    }

    fn compute_from_store(&self, blob: BlobId, len: u64) -> Result<FrameChecksums> {
        let store = self.stores.of(blob)?;
        // Prefetch, so that the store can issue several requests at once.
        store.objects.prefetch(blob, len, 0..len);
        let frame_bytes = FrameChecksums::from_frames(blob, 0, store.objects.block_size(), Vec::new()).frame_bytes();
        let (mut frames, mut at) = (Vec::new(), 0);
        while at < len {
            let end = (at + REMOTE_READ_BYTES).min(len);
            let bytes = check_length(blob, at..end, block_on(store.objects.get(blob, at..end))?)?;
            frames.extend(bytes.chunks(frame_bytes as usize).map(crc32c::crc32c));
            at = end;
        }
        let sums = FrameChecksums::from_frames(blob, len, frame_bytes, frames);
        if !self.ctx.config.look_only {
            self.write(&sums)?;
        }
        Ok(sums)
    }

    /// Recomputes a blob's checksums from the stored object, which may differ from the local segment. Returns its
    /// length.
    pub(crate) fn recompute(&self, blob: BlobId) -> Result<u64> {
        let len = self.stores.sealed_len(blob)?;
        tracing::info!("reading blob {:016x} from its store to recompute its checksums", blob.0);
        self.compute_from_store(blob, len).map(|sums| sums.len)
    }

    /// Whether an inherited segment matches its checksum file, and so matches what was uploaded. `written` has the
    /// checksums of its writes, which also match if the segment has been damaged since.
    pub(crate) fn matches_segment(&self, blob: BlobId, written: &InlineChecksums) -> bool {
        let compare = || -> Result<bool> {
            let (sums, file) = (self.load(blob)?, self.ctx.disk.open(&self.ctx.layout.segment(blob))?);
            Ok(file.len()? >= sums.len
                && (written.to_frames(blob, &*file, sums.len)? == sums
                    || FrameChecksums::from_file(blob, &*file, sums.len, sums.frame_bytes())? == sums))
        };
        // An unreadable file proves nothing.
        compare().unwrap_or(false)
    }

    /// Writes a blob's checksum file and makes it durable.
    pub(crate) fn write(&self, sums: &FrameChecksums) -> Result<()> {
        // An object from an earlier attempt is verified against the existing file.
        let is_unchanged = self.load(sums.id).is_ok_and(|existing| existing.encode() == sums.encode());
        let path = self.files.path_for(sums.id)?;
        if is_unchanged {
            self.ctx.disk.open(&path)?.sync_data().map_err(|error| self.ctx.poison.set(error))?;
        } else {
            // Replace atomically: any existing checksums must stay valid until the new ones are.
            let fresh = self.ctx.layout.sum_new(sums.id);
            replace_on_disk(&*self.ctx.disk, &path, &fresh, || {
                let file = self.ctx.disk.create(&fresh)?;
                file.write_at(&sums.encode(), 0)?;
                file.sync_data().map_err(|error| self.ctx.poison.set(error))
            })?;
            self.cache.remove(sums.id);
        }
        self.note_change(sums.id);
        let directory = path.parent().unwrap_or(&self.ctx.layout.sums);
        self.ctx.disk.sync_dir(directory).map_err(|error| self.ctx.poison.set(error))
    }

    /// Deletes a blob's checksum file.
    pub(crate) fn remove(&self, blob: BlobId) -> Result<()> {
        self.files.remove(blob)?;
        self.note_change(blob);
        self.ctx.remove_file(&self.ctx.layout.sum_new(blob))?;
        self.ctx.remove_file(&self.ctx.layout.sum_log(blob))?;
        self.cache.remove(blob);
        Ok(())
    }
}
