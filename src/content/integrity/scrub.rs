//! Scrubbing: reads stored content back and verifies it.

use std::ops::Range;

use nexus_kernel::ports::object_store::is_archived;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::{BlobId, Error, Result};

use super::Integrity;
use super::defects::{Defect, WHOLE_BLOB, describe_damage};
use crate::Scrubbed;
use crate::metadata::known_blobs;
use crate::zones::is_own;

/// Content that can be scrubbed: this node's blobs, or its copies of other members' blobs.
pub trait Scrubbable {
    /// Lists the blobs that files refer to.
    fn blobs(&self) -> Result<Vec<StoredBlob>>;

    /// Verifies a range of a blob. Damage is a result and no error.
    fn scrub(&self, blob: BlobId, range: Range<u64>) -> Result<Verification>;

    /// Does as [`Scrubbable::scrub`], but an archived object is a result too, so that it stops no pass.
    fn scrub_unless_archived(&self, blob: BlobId, range: Range<u64>) -> Result<Verification> {
        match self.scrub(blob, range) {
            Err(error) if is_archived(&error) => {
                Ok(Verification { bytes: 0, damage: Some(format!("blob {:016x} cannot be verified: {error}", blob.0)) })
            }
            verified => verified,
        }
    }
}

/// A blob to scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredBlob {
    pub id: BlobId,
    pub len: u64,
    /// Whether it has to be downloaded.
    pub is_remote: bool,
}

/// The result of scrubbing a range.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Verification {
    /// Bytes verified.
    pub bytes: u64,
    /// What is wrong.
    pub damage: Option<String>,
}

/// A blob to scrub, and the index of the [`Scrubbable`] that has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubTarget {
    pub blob: StoredBlob,
    pub holder: usize,
}

/// Lists the blobs of all `holders` in the order of their ids.
pub fn scrub_targets(holders: &[&dyn Scrubbable]) -> Result<Vec<ScrubTarget>> {
    let mut targets = Vec::new();
    for (holder, content) in holders.iter().enumerate() {
        targets.extend(content.blobs()?.into_iter().map(|blob| ScrubTarget { blob, holder }));
    }
    targets.cold_sort_by_key(|target| target.blob.id);
    Ok(targets)
}

/// Scrubs about `budget` bytes of the blobs with ids above `after`.
pub fn scrub_step(holders: &[&dyn Scrubbable], after: BlobId, budget: u64) -> Result<Scrubbed> {
    let mut targets = scrub_targets(holders)?;
    targets.retain(|target| target.blob.id > after);
    let mut done = Scrubbed { left_bytes: targets.iter().map(|target| target.blob.len).sum(), ..Scrubbed::default() };
    // The caller resumes after an id, so a step covers all copies of a blob.
    for copies in targets.chunk_by(|a, b| a.blob.id == b.blob.id) {
        if done.blobs > 0 && done.bytes >= budget {
            return Ok(done);
        }
        for target in copies {
            let holder = holders.get(target.holder).ok_or(Error::Invalid)?;
            let verification = holder.scrub_unless_archived(target.blob.id, WHOLE_BLOB)?;
            done.after = Some(target.blob.id);
            done.blobs += 1;
            done.bytes += verification.bytes;
            done.left_bytes -= target.blob.len;
            done.damage.extend(verification.damage);
        }
    }
    Ok(Scrubbed { after: None, ..done })
}

impl Scrubbable for Integrity {
    fn blobs(&self) -> Result<Vec<StoredBlob>> {
        let mut blobs = Vec::new();
        for (id, blob) in known_blobs(&self.zones.all())? {
            if blob.live > 0 && is_own(self.store.config().writer, id) {
                blobs.push(StoredBlob { id, len: blob.len, is_remote: self.store.reader.is_remote(id) });
            }
        }
        Ok(blobs)
    }

    fn scrub(&self, blob: BlobId, range: Range<u64>) -> Result<Verification> {
        let defects = &self.store.segments.defects;
        let failed = |text| Ok(Verification { bytes: 0, damage: Some(text) });
        let bytes = match self.store.reader.scrub(blob, range.clone()) {
            Ok(bytes) => bytes,
            // Dropped since it was listed.
            Err(Error::NotFound | Error::NoStore) if self.needed_len(blob)?.is_none() => 0,
            Err(Error::NotFound) => {
                defects.add_missing(blob, 0);
                return failed(format!("blob {:016x} is missing", blob.0));
            }
            Err(Error::Corrupt(text) | Error::Io(text) | Error::UnknownVersion(text)) => return failed(text),
            Err(error) => return Err(error),
        };
        if defects.affects(blob, &[Defect::Missing], &WHOLE_BLOB)
            && let Some(needed) = self.needed_len(blob)?
        {
            self.store.segments.close_file(blob);
            let len = self.store.reader.blob_len(blob)?;
            if len < needed {
                return failed(format!("blob {:016x} has {len} bytes, not {needed}", blob.0));
            }
            defects.remove(blob, Defect::Missing, &[WHOLE_BLOB]);
        }
        // Damage that no file refers to has been repaired by moving the files' data, or never mattered.
        let wrong: Ranges = defects.ranges(blob, Defect::WRONG).parts_in(&range).into_iter().collect();
        let is_damaged = !self.live(blob, &wrong)?.all().is_empty();
        Ok(Verification { bytes, damage: is_damaged.then(|| describe_damage(blob, &wrong.to_vec())) })
    }
}
