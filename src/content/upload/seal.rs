//! What becomes of segments: closed, sealed into the object store, deleted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use nexus_kernel::disk::DiskFile;
use nexus_kernel::failpoint::reach;
use nexus_kernel::object_store::BlobSource;
use nexus_kernel::{BlobId, Error, ObjectStore, Result, StoreId};

use crate::store::SegmentStore;
use crate::segment::{OpenSegment, Segment};
use crate::checksum::format::{FrameSums, PassingCheck};
use nexus_kernel::block_on;

/// Unused ranges of at least this much are given back when a segment is sealed.
const PUNCH_FROM: u64 = 64 << 10;

/// Where a blob's bytes are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Where {
    /// In a segment that a lane writes to, or that somebody still uses.
    Open,
    /// In a segment that nobody writes to.
    Settled,
    /// Not in a segment.
    Elsewhere,
}

/// Bytes of a segment that is read once, for its checksums and its store.
const READ_WHOLE: u64 = 8 << 20;

/// A segment's file on its way into a store.
struct SegmentSource<'a> {
    store: &'a SegmentStore,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    len: u64,
    at: u64,
    /// Bytes that were handed on, where they leave this disk.
    moved: Arc<AtomicU64>,
    /// Where the checksums are noted before the first byte is given away, unless that was done.
    unsummed: Option<Unsummed>,
    /// All of the blob, as far as it is not given away, if it is mapped or was read for its checksums.
    whole: Bytes,
    /// The checksums of all its frames were taken when it was written, so they need no look at its bytes.
    is_known: bool,
    /// Holds what is read against them.
    expected: Option<PassingCheck>,
    /// Whether what is read was found to be what was written.
    checked: bool,
    /// Its checksums, if others are noted: an earlier run began to send other bytes, which its power took from this disk.
    /// The store may have those, or get these.
    doubted: Option<FrameSums>,
    /// An earlier run has left it without checksums, so it is not known to have sent any of it.
    is_first: bool,
}

/// A blob without checksums.
struct Unsummed {
    blob: BlobId,
    grain: u64,
    /// An earlier run may have noted some.
    inherited: bool,
    /// Checksums of frames that are known from when they were written.
    known: Vec<Option<u32>>,
    /// Its bytes stay on this machine, and are not read for this where their checksums are known.
    stays: bool,
}

impl SegmentSource<'_> {
    /// Makes the checksums durable, if they are not.
    fn sum(&mut self) -> Result<()> {
        let Some(Unsummed { blob, grain, inherited, known, stays }) = self.unsummed.take() else { return Ok(()) };
        let sums = if stays || self.is_known {
            let sums = FrameSums::of_passed(blob, &*self.file, self.len, grain, &known)?;
            self.expected = (!stays).then(|| PassingCheck::of(sums.clone()));
            sums
        } else if self.len <= READ_WHOLE {
            if self.whole.is_empty() {
                self.whole = self.file.read_new(self.len as usize, 0)?.into();
            }
            let sums = FrameSums::of_bytes(blob, &self.whole, grain);
            self.checked = sums.are_as_noted(&known).map_err(|error| self.store.poison.set(error))?;
            sums
        } else {
            FrameSums::of_file(blob, &*self.file, self.len, grain)?
        };
        if inherited {
            let noted = self.store.sums(blob).ok();
            self.is_first = noted.is_none();
            if noted.is_some_and(|noted| noted != sums) {
                self.doubted = Some(sums);
                return Ok(());
            }
        }
        self.store.write_sums(&sums)?;
        reach("seal.summed");
        Ok(())
    }

    /// What was not synced is in memory alone, and as it was written, unless it was to go to the disk and could not. Waits
    /// for what is on its way there.
    fn check(&self) -> Result<()> {
        self.file.check_written().map_err(|error| self.store.poison.set(error))
    }
}

impl BlobSource for SegmentSource<'_> {
    fn len(&self) -> u64 {
        self.len
    }

    fn next(&mut self, max: usize) -> Result<Bytes> {
        self.sum()?;
        let step = (self.len - self.at).min(max as u64);
        self.at += step;
        self.moved.fetch_add(step, Ordering::Relaxed);
        let bytes = match self.whole.is_empty() {
            false => self.whole.split_to(step as usize),
            true => self.file.read_new(step as usize, self.at - step)?.into(),
        };
        if let Some(expected) = &mut self.expected {
            expected.pass(&bytes).map_err(|error| self.store.poison.set(error))?;
        }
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
        self.file.map(self.len as usize).map(|pages| self.whole = pages).is_some()
    }

    fn local_file(&self) -> Option<&Path> {
        Some(&self.path)
    }
}

impl SegmentStore {
    /// Where a blob is.
    pub(crate) fn place_of(&self, blob: BlobId) -> Where {
        match self.segments.read().get(&blob) {
            Some(segment) if segment.is_settled() && !self.damaged.has(blob) => Where::Settled,
            Some(_) => Where::Open,
            None => Where::Elsewhere,
        }
    }

    /// Whether a blob's store is not on this machine.
    pub(crate) fn is_far(&self, blob: BlobId) -> bool {
        self.mounts.of(blob).is_ok_and(|store| !store.is_here())
    }

    /// Whether a store is not on this machine.
    pub(crate) fn is_far_store(&self, id: StoreId) -> bool {
        self.mounts.get(id).is_ok_and(|store| !store.is_here())
    }

    /// Bytes that a segment of a store which many files share may have; none if there is no such store.
    pub(crate) fn segment_bytes(&self, id: StoreId) -> u64 {
        self.mounts.get(id).map_or(0, |store| store.lanes.lock().sizes().shared)
    }

    /// How many segments go to a store at once.
    pub(crate) fn width(&self, id: StoreId) -> usize {
        self.mounts.get(id).map_or(1, |store| store.width.get())
    }

    /// Segments that nobody writes to, with their bytes, in order of id.
    pub(crate) fn settled(&self) -> Vec<(BlobId, u64)> {
        let segments = self.segments.read();
        let settled = segments.values().filter(|segment| segment.is_settled() && !self.damaged.has(segment.id()));
        let mut found: Vec<_> = settled.map(|segment| (segment.id(), segment.tail())).collect();
        found.sort_unstable();
        found
    }

    /// After how long without a write, and with how many bytes, an open segment is sealed.
    pub(crate) fn idle_seal(&self, blob: BlobId) -> (u64, u64) {
        self.mounts
            .of(blob)
            .map_or((u64::MAX, u64::MAX), |store| (store.shape.idle_seal_ms, store.shape.idle_seal_bytes))
    }

    /// Closes the open segments that `choose` picks.
    pub(crate) fn close_segments(&self, mut choose: impl FnMut(OpenSegment) -> bool) {
        for store in self.mounts.all() {
            store.lanes.lock().close_segments(|segment| choose(segment.look()));
        }
    }

    /// Moves a settled segment into the object store; answers the blob's bytes. It is done
    /// again from the start where it was cut short.
    ///
    /// Order: the checksums are durable, then the blob is in the store, and only then may the metadata be told. Where the
    /// store is on this machine, the bytes are durable before. What is sent elsewhere need never come to this disk; if
    /// the power is cut before the store has it, what nobody synced is gone, and the rest is sent again.
    pub(crate) fn seal(&self, blob: BlobId) -> Result<u64> {
        self.poison.check()?;
        let segment = self.segments.read().get(&blob).cloned().ok_or(Error::NotFound)?;
        if !segment.is_settled() {
            return Err(Error::Conflict);
        }
        self.seal_closed(&segment)
    }

    /// The same for a segment that is closed and has no user but the caller.
    pub(crate) fn seal_closed(&self, segment: &Arc<Segment>) -> Result<u64> {
        let blob = segment.id();
        let store = self.mounts.of(blob)?;
        // Its checksums would be those of other bytes.
        if self.damaged.has(blob) {
            return Err(Error::Unavailable(format!("blob {:016x} has lost bytes with the power", blob.0)));
        }
        let _alone = segment.sealing().lock();
        if !self.segments.read().contains_key(&blob) {
            return self.sealed_len(blob);
        }
        // Also where an earlier attempt has moved it, and failed after that.
        let file = self.local_file(blob)?;
        let len = segment.tail();
        let mut changed = false;
        for (start, end) in segment.unused() {
            if end - start >= PUNCH_FROM {
                file.punch_hole(start, end - start)?;
                changed = true;
            }
        }
        if file.len()? != len {
            file.set_len(len)?;
            changed = true;
        }
        let inherited = segment.is_inherited();
        if store.is_here() || inherited {
            let synced = segment.sync(&*self.disk);
            // Each sync costs a flush of the disk.
            let synced = synced.and_then(|synced| if changed && !synced { file.sync_data() } else { Ok(()) });
            synced.map_err(|error| self.poison.set(error))?;
        }
        if !store.is_here() {
            // One that is gone while its checksums are here is taken to be in its store.
            self.sync_names()?;
        }
        let stays = store.is_here();
        let grain = store.objects.grain();
        let known = segment.passed_frames(grain);
        let is_known = !stays && FrameSums::are_known(&known, len, grain);
        let unsummed = Some(Unsummed { blob, grain, inherited: inherited && !stays, known, stays });
        let mut source = SegmentSource {
            store: self,
            path: segment.path().to_owned(),
            file: Arc::clone(&file),
            len,
            at: 0,
            moved: Arc::clone(self.room.moved()),
            unsummed,
            whole: Bytes::new(),
            is_known,
            expected: None,
            checked: stays || is_known && len.is_multiple_of(grain),
            doubted: None,
            is_first: false,
        };
        if stays || is_known {
            // What stays is moved without a look at its bytes; what leaves takes up no memory while a disk syncs.
            source.sum()?;
        }
        let sending = (!store.is_here()).then(|| self.room.send());
        let began = Instant::now();
        let put = block_on(store.objects.put(blob, &mut source));
        store.width.sent(if put.is_ok() { len } else { 0 }, began.elapsed());
        if matches!(put, Ok(()) | Err(Error::Exists)) {
            source.sum()?;
        }
        let len = match (put, source.doubted.take()) {
            (Ok(()), None) => len,
            (Ok(()), Some(sums)) => {
                self.write_sums(&sums)?;
                len
            }
            (Err(Error::Exists), None) if !stays && !inherited => {
                self.confirm_or_replace(&*store.objects, blob, source)?
            }
            // Put by an earlier attempt that could not note it.
            (Err(Error::Exists), None) if !source.is_first && self.sealed_len(blob)? == len => len,
            (Err(Error::Exists), _) if inherited && !store.is_here() => self.renew_sums(blob)?,
            (Err(error), _) => return Err(error),
        };
        reach("seal.stored");
        match store.is_here() {
            true => self.leave_segment(&*store.objects, segment, file)?,
            false => self.leave_for_good(&*store.objects, segment, file)?,
        }
        if let Some(sending) = sending {
            sending.arrived();
        }
        reach("seal.moved");
        Ok(len)
    }

    /// The store has an object in a new segment's place. As a rule an earlier attempt has put it there, whose answer was lost;
    /// but a daemon that this one has overtaken may have had one of the same number on its way.
    fn confirm_or_replace(&self, store: &dyn ObjectStore, blob: BlobId, source: SegmentSource<'_>) -> Result<u64> {
        let len = source.len;
        match self.sealed_len(blob).and_then(|there| if there == len { self.scrub(blob) } else { Ok(there) }) {
            Ok(there) if there == len => return Ok(len),
            Ok(_) | Err(Error::Corrupt(_)) => {}
            Err(error) => return Err(error),
        }
        tracing::warn!("the store has other bytes in the place of blob {:016x}; they are replaced", blob.0);
        block_on(store.delete(blob))?;
        let expected = Some(PassingCheck::of(self.sums(blob)?));
        block_on(store.put(blob, &mut SegmentSource { at: 0, whole: Bytes::new(), expected, ..source }))?;
        Ok(len)
    }

    /// From now on the blob is read from the object store.
    fn leave_segment(&self, store: &dyn ObjectStore, segment: &Segment, file: Arc<dyn DiskFile>) -> Result<()> {
        if store.local_path(segment.id()).is_some() {
            self.files.insert(segment.id(), file);
        } else {
            self.files.remove(segment.id());
        }
        self.segments.write().remove(&segment.id());
        // A store that moves files has taken it already.
        self.remove_file(segment.path())
    }

    /// The same where the store is far away. What was never synced must not be found here again after a power cut, as the
    /// log relies on what the store has: the next sync makes that its name is gone durable, too.
    fn leave_for_good(&self, store: &dyn ObjectStore, segment: &Segment, file: Arc<dyn DiskFile>) -> Result<()> {
        self.names.change(|| self.leave_segment(store, segment, file))
    }

    pub(crate) fn write_sums(&self, sums: &FrameSums) -> Result<()> {
        // What an earlier attempt may have brought into the store is held against these.
        let is_there = self.sums(sums.id).is_ok_and(|there| there.encode() == sums.encode());
        let path = self.layout.sum(sums.id);
        if is_there {
            return self.sync_sums(&*self.disk.open(&path)?);
        }
        // In one step: others may be there that are to hold until these do.
        let fresh = self.layout.sum_new(sums.id);
        self.remove_file(&fresh)?;
        let file = self.disk.create(&fresh)?;
        file.write_at(&sums.encode(), 0)?;
        file.sync_data().map_err(|error| self.poison.set(error))?;
        self.disk.rename(&fresh, &path)?;
        self.known_sums.remove(sums.id);
        self.disk.sync_dir(&self.layout.sums).map_err(|error| self.poison.set(error))
    }

    fn sync_sums(&self, file: &dyn DiskFile) -> Result<()> {
        file.sync_data().and_then(|()| self.disk.sync_dir(&self.layout.sums)).map_err(|error| self.poison.set(error))
    }

    /// Deletes all there is of blobs of one store; answers how many bytes that were. Nothing may refer
    /// to them, and no recovery may ask for them.
    pub(crate) fn delete_blobs(&self, id: StoreId, blobs: &[BlobId]) -> Result<u64> {
        let mut freed = 0;
        for blob in blobs {
            freed += self.leave_disk(*blob)?;
        }
        reach("delete.began");
        match self.mounts.get(id) {
            Ok(store) => block_on(store.objects.delete_all(blobs))?,
            // It was taken away, which only happens once nothing is in it.
            Err(Error::NoStore) => {}
            Err(error) => return Err(error),
        }
        reach("delete.stored");
        for blob in blobs {
            self.remove_file(&self.layout.sum(*blob))?;
            self.remove_file(&self.layout.sum_new(*blob))?;
            self.known_sums.remove(*blob);
            self.files.remove(*blob);
            self.condemned.lock().remove(blob);
        }
        self.forget_retained(blobs);
        Ok(freed)
    }

    /// Deletes a blob's segment, if it has one; answers the blob's bytes.
    fn leave_disk(&self, blob: BlobId) -> Result<u64> {
        let len = match self.local_file(blob) {
            Ok(file) => file.len(),
            Err(Error::NotFound) => self.len_as_sealed(blob),
            Err(error) => Err(error),
        };
        let len = match len {
            Ok(len) => len,
            Err(Error::NotFound | Error::NoStore) => 0,
            Err(error) => return Err(error),
        };
        self.files.remove(blob);
        self.segments.write().remove(&blob);
        self.remove_file(&self.layout.segment(blob))?;
        Ok(len)
    }

    /// Notes blobs whose files are to be deleted later.
    pub(crate) fn condemn(&self, blobs: impl IntoIterator<Item = BlobId>) {
        let mut undecided = self.undecided.lock();
        let mut kept = |id: &BlobId| undecided.as_mut().is_some_and(|left| left.keep(*id));
        let condemned: Vec<BlobId> = blobs.into_iter().filter(|id| !kept(id)).collect();
        self.condemned.lock().extend(condemned);
    }

    /// Whether a blob's files are to be deleted later.
    pub(crate) fn is_condemned(&self, blob: BlobId) -> bool {
        self.condemned.lock().contains(&blob)
    }

    /// The blobs whose files are to be deleted.
    pub(crate) fn condemned(&self) -> BTreeSet<BlobId> {
        self.condemned.lock().clone()
    }

    pub(crate) fn remove_file(&self, path: &Path) -> Result<()> {
        match self.disk.remove(path) {
            Ok(()) | Err(Error::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
