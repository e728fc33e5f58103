//! [`Integrity`]: finds, reports and repairs damage to this node's blobs.
//!
//! Reads, uploads and scrubs record what fails in the list of `defects`. Damaged content of a replicated zone is then
//! repaired from other members' copies, in one of two ways:
//!
//! - In place, if the blob is a local file and the copies make a damaged frame match its checksum again.
//! - By [`crate::Reclaimer::rewrite`], which moves the affected extents to a new blob. That is needed for an object in a
//!   store, and when the damage is in bytes of the frame that the zone does not refer to, and so has no copy of.
//!
//! In any zone, an object that its store has lost is repaired from this node's cache; see `cached_copy`.

mod cached_copy;
pub(crate) mod defects;
mod scrub;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::util::verified_read::{RangeChecksum, crc32c, indexes, overlap, split_at_frames};
use nexus_kernel::{BlobId, Error, Result, Zone};

use crate::SegmentStore;
use crate::layout::replace_file;
use crate::metadata::{BlobExtent, blob_extents, find_blob};
use crate::zones::ZoneSet;
use defects::Defect;

pub use defects::WHOLE_BLOB;
pub(crate) use defects::describe_damage;
pub use scrub::{ScrubTarget, Scrubbable, StoredBlob, Verification, scrub_step, scrub_targets};

/// Maximum number of a blob's extents that are listed.
const MAX_EXTENTS: usize = 1 << 18;
/// Bytes that are repaired or compared at a time.
const STEP_BYTES: u64 = 1 << 20;

/// Fills a buffer from another member's copy of a blob, starting at an offset. Returns whether there was one.
pub type ReadCopy<'a> = dyn Fn(u64, &mut [u8]) -> bool + 'a;

/// The integrity of the blobs in a content store.
pub struct Integrity {
    store: Arc<SegmentStore>,
    zones: ZoneSet,
}

/// The parts of some ranges that files, snapshots or branches refer to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LiveRanges {
    /// Those of the volume's own zone.
    pub local: Ranges,
    /// Those of replicated zones.
    pub replicated: Ranges,
}

impl LiveRanges {
    /// Those of any zone.
    pub fn all(&self) -> Ranges {
        self.local.to_vec().into_iter().chain(self.replicated.to_vec()).collect()
    }
}

/// A range whose bytes match its checksum again.
struct Repaired {
    checksum: RangeChecksum,
    bytes: Vec<u8>,
}

impl Integrity {
    /// `zones` must be all the zones that use `store`.
    pub fn new(store: Arc<SegmentStore>, zones: ZoneSet) -> Integrity {
        Integrity { store, zones }
    }

    /// The blobs that have wrong bytes.
    pub fn damaged_blobs(&self) -> BTreeSet<BlobId> {
        Defect::WRONG.iter().flat_map(|defect| self.store.segments.defects.blobs(*defect)).collect()
    }

    /// Why the list of known damage could not be read.
    pub fn list_error(&self) -> Option<String> {
        self.store.segments.defects.read_error()
    }

    /// The wrong bytes of a blob.
    pub fn wrong_ranges(&self, blob: BlobId) -> Ranges {
        self.store.segments.defects.ranges(blob, Defect::WRONG)
    }

    /// The bytes that a missing or truncated blob lacks.
    pub fn missing_ranges(&self, blob: BlobId) -> Ranges {
        self.store.segments.defects.ranges(blob, &[Defect::Missing])
    }

    /// The blobs that have bytes to compare with a copy; see [`Integrity::compare`].
    pub fn unverified_blobs(&self) -> Vec<BlobId> {
        self.store.segments.defects.blobs(Defect::Unverified)
    }

    /// The directory in which [`Integrity::compare`] has saved anything.
    pub fn diverged_dir(&self) -> Option<&Path> {
        let dir = self.store.ctx.layout.diverged.as_path();
        self.store.ctx.disk.list(dir).is_ok_and(|files| !files.is_empty()).then_some(dir)
    }

    /// Whether verifying a blob takes requests to a store.
    pub fn is_remote(&self, blob: BlobId) -> bool {
        self.store.reader.is_remote(blob)
    }

    /// The parts of `ranges` that the zones refer to.
    pub fn live(&self, blob: BlobId, ranges: &Ranges) -> Result<LiveRanges> {
        let mut live = LiveRanges::default();
        for zone in self.zones.all() {
            let set = if zone.is_replicated() { &mut live.replicated } else { &mut live.local };
            for extent in extents_within(&*zone, blob, ranges)? {
                set.insert(blob_range(&extent));
            }
        }
        Ok(live)
    }

    /// Verifies the damaged parts of a blob again. The fault may have been transient, or somebody may have restored the
    /// file.
    pub fn recheck(&self, blob: BlobId) -> Result<()> {
        if !self.missing_ranges(blob).is_empty() {
            self.scrub(blob, 0..0)?;
        }
        for range in self.store.segments.defects.ranges(blob, &[Defect::Corrupt]).to_vec() {
            self.store.reader.scrub(blob, range)?;
        }
        Ok(())
    }

    /// Rewrites the corrupt ranges of a local file for which `copies` has what makes them match their checksums.
    /// Returns the number of bytes repaired before `deadline`.
    pub fn repair_in_place(&self, blob: BlobId, copies: &ReadCopy<'_>, deadline: Instant) -> Result<u64> {
        if self.is_remote(blob) {
            return Ok(0);
        }
        let corrupt = self.store.segments.defects.ranges(blob, &[Defect::Corrupt]);
        let granted: Ranges = self.granted_extents(blob, &corrupt)?.iter().map(blob_range).collect();
        let mut bytes = 0;
        for step in corrupt.to_vec().into_iter().flat_map(|range| split_at_frames(range, STEP_BYTES)) {
            let mut repaired = Vec::new();
            for checksum in self.store.reader.checksums_of(blob, &step)? {
                if Instant::now() < deadline {
                    repaired.extend(self.reconstruct(blob, checksum, &granted, copies)?);
                }
            }
            bytes += self.write_repaired(blob, &repaired)?;
        }
        Ok(bytes)
    }

    /// Overlays a damaged range with the `granted` parts of its copy. Returns it if it then matches its checksum.
    fn reconstruct(
        &self,
        blob: BlobId,
        checksum: RangeChecksum,
        granted: &Ranges,
        copies: &ReadCopy<'_>,
    ) -> Result<Option<Repaired>> {
        let parts = granted.parts_in(&checksum.range());
        if parts.is_empty() {
            return Ok(None);
        }
        let mut bytes = vec![0; checksum.len as usize];
        if self.store.reader.read_unverified(blob, checksum.offset, &mut bytes).is_err() {
            // The copies may cover all but its padding.
            bytes.fill(0);
        }
        for part in parts {
            if !copies(part.start, bytes.get_mut(indexes(&part, checksum.offset)).ok_or(Error::Invalid)?) {
                return Ok(None);
            }
        }
        Ok((crc32c(&bytes) == checksum.crc).then_some(Repaired { checksum, bytes }))
    }

    fn write_repaired(&self, blob: BlobId, repaired: &[Repaired]) -> Result<u64> {
        if repaired.is_empty() {
            return Ok(0);
        }
        // An upload in progress may have sent the damaged bytes already. After it, the blob has no file to open.
        let segment = self.store.segments.get(blob);
        let _sealing = segment.as_ref().map(|segment| segment.sealing().lock());
        let file = self.store.segments.open_by_name(blob)?;
        for range in repaired {
            file.write_at(&range.bytes, range.checksum.offset)?;
        }
        file.sync_data()?;
        // Only reading them back ends the listing: a read may have found new damage there during the sync.
        for range in repaired.iter().map(|range| range.checksum.range()).collect::<Ranges>().to_vec() {
            self.store.reader.scrub(blob, range)?;
        }
        Ok(repaired.iter().map(|range| range.bytes.len() as u64).sum())
    }

    /// Compares the unverified bytes of a blob with `copies`, until `deadline` or until a copy is unavailable.
    ///
    /// The copy has had a checksum since it was made, so it wins a difference. Nothing proves that it is right, so this
    /// node's version is saved first.
    pub fn compare(&self, blob: BlobId, copies: &ReadCopy<'_>, deadline: Instant) -> Result<()> {
        let defects = &self.store.segments.defects;
        let unverified = defects.ranges(blob, &[Defect::Unverified]);
        let extents = self.granted_extents(blob, &unverified)?;
        let live: Ranges = extents.iter().map(blob_range).collect();
        let mut left = live.clone();
        for step in live.to_vec().into_iter().flat_map(|range| split_at_frames(range, STEP_BYTES)) {
            let mut theirs = vec![0; (step.end - step.start) as usize];
            if Instant::now() >= deadline || !copies(step.start, &mut theirs) {
                break;
            }
            let mut ours = vec![0; theirs.len()];
            match self.store.reader.read_verified(blob, step.start, &mut ours) {
                // The repair of this damage comes first.
                Err(Error::Corrupt(_)) => continue,
                other => other?,
            }
            if ours != theirs {
                self.keep_differences(blob, &step, &extents, &ours, &theirs)?;
            }
            left.remove(&step);
        }
        let mut done = unverified;
        for range in left.to_vec() {
            done.remove(&range);
        }
        defects.remove(blob, Defect::Unverified, &done.to_vec());
        Ok(())
    }

    /// Saves and marks those of `extents` that differ between the two versions of `step`.
    fn keep_differences(
        &self,
        blob: BlobId,
        step: &Range<u64>,
        extents: &[BlobExtent],
        ours: &[u8],
        theirs: &[u8],
    ) -> Result<()> {
        for range in extents.iter().filter_map(|extent| overlap(&blob_range(extent), step)) {
            let ours = ours.get(indexes(&range, step.start)).ok_or(Error::Invalid)?;
            let theirs = theirs.get(indexes(&range, step.start)).ok_or(Error::Invalid)?;
            // Releases up to 0.2.0 sent zeros for bytes that they had failed to grant.
            if ours == theirs || theirs.iter().all(|byte| *byte == 0) {
                continue;
            }
            let path = self.save_version(blob, range.start, ours)?;
            tracing::error!(
                "blob {:016x} differs from its copy, which is used from now on; this node's version is in {}",
                blob.0,
                path.display()
            );
            self.store.segments.defects.add(blob, Defect::Diverged, &[range]);
        }
        Ok(())
    }

    fn save_version(&self, blob: BlobId, offset: u64, bytes: &[u8]) -> Result<PathBuf> {
        let ctx = &self.store.ctx;
        let path = ctx.layout.diverged.join(format!("{:016x}-{offset}-{}", blob.0, bytes.len()));
        ctx.disk.create_dir_all(&ctx.layout.diverged)?;
        replace_file(&*ctx.disk, &path, bytes)?;
        Ok(path)
    }

    /// The replicated zones' extents within `ranges`. Other members can forge extents, so only granted ones count.
    fn granted_extents(&self, blob: BlobId, ranges: &Ranges) -> Result<Vec<BlobExtent>> {
        let mut granted = Vec::new();
        for zone in self.zones.all().iter().filter(|zone| zone.is_replicated()) {
            let extents = extents_within(&**zone, blob, ranges)?;
            granted.extend(extents.into_iter().filter(|extent| zone.is_granted(blob, extent.blob_offset, extent.len)));
        }
        Ok(granted)
    }

    /// The length that a blob must have, or `None` if no file refers to it.
    fn needed_len(&self, blob: BlobId) -> Result<Option<u64>> {
        let mut needed = None;
        for zone in self.zones.all() {
            if let Some(record) = find_blob(&*zone, blob)?.filter(|record| record.live > 0) {
                needed = needed.max(Some(record.len));
            }
        }
        Ok(needed)
    }
}

/// The parts of a zone's extents and pins that lie within `ranges` of a blob. If the blob has too many to list, any may
/// be affected, and some are returned whole.
pub fn extents_within(zone: &dyn Zone, blob: BlobId, ranges: &Ranges) -> Result<Vec<BlobExtent>> {
    if ranges.is_empty() {
        return Ok(Vec::new());
    }
    let (extents, is_complete) = blob_extents(zone, blob, MAX_EXTENTS)?;
    if !is_complete {
        return Ok(extents);
    }
    let mut parts = Vec::new();
    for extent in extents {
        for range in ranges.parts_in(&blob_range(&extent)) {
            let offset = extent.offset + (range.start - extent.blob_offset);
            parts.push(BlobExtent { ino: extent.ino, offset, blob_offset: range.start, len: range.end - range.start });
        }
    }
    Ok(parts)
}

/// The range of its blob that an extent refers to.
pub fn blob_range(extent: &BlobExtent) -> Range<u64> {
    extent.blob_offset..extent.blob_offset.saturating_add(extent.len)
}
