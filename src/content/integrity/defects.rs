//! [`DefectList`]: what is known to be wrong with this node's blobs.
//!
//! An entry stays until its range verifies again or its blob is deleted, whether or not a file refers to the range. The
//! list is kept in `sums/defects`: the metadata's encoding of its entries, then their CRC-32C, big-endian.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nexus_kernel::ports::disk::Disk;
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::{BlobId, Error, Result, model};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use crate::layout::replace_file;

/// The range that covers any blob.
pub const WHOLE_BLOB: Range<u64> = 0..u64::MAX;

/// What is wrong with a range. The variants are stored by position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Defect {
    /// It has failed its checksum.
    Corrupt,
    /// Its checksum was not made when it was written, and it has yet to be compared with a copy.
    Unverified,
    /// It was unverified, and differs from its copy.
    Diverged,
    /// The blob or its checksum file is gone or truncated. This is not stored, since every start checks the blobs.
    Missing,
}

impl Defect {
    /// The defects of bytes that are present but wrong.
    pub(crate) const WRONG: &[Defect] = &[Defect::Corrupt, Defect::Diverged];
    /// The defects of bytes that cannot be served.
    pub(crate) const DAMAGE: &[Defect] = &[Defect::Corrupt, Defect::Diverged, Defect::Missing];
}

type Entries = BTreeMap<(BlobId, Defect), Ranges>;

/// The persistent list of defects.
pub(crate) struct DefectList {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Whether there are entries, so that reads of a healthy volume take no lock.
    any: AtomicBool,
    events: AtomicU64,
    entries: RwLock<Entries>,
    /// Held while the file is replaced. Locked before `entries`.
    saving: Mutex<()>,
    is_incomplete: bool,
    read_error: Mutex<Option<String>>,
}

impl DefectList {
    /// Loads the list. If that fails it starts empty, and is [incomplete](DefectList::is_incomplete).
    pub(crate) fn open(disk: Arc<dyn Disk>, path: PathBuf) -> DefectList {
        let mut read_error = None;
        let entries = match load(&*disk, &path) {
            Ok(entries) => entries,
            Err(Error::NotFound) => Entries::new(),
            Err(error) => {
                read_error = Some(format!("cannot read {}: {error}", path.display()));
                Entries::new()
            }
        };
        DefectList {
            disk,
            path,
            any: AtomicBool::new(!entries.is_empty()),
            events: AtomicU64::new(0),
            entries: RwLock::new(entries),
            saving: Mutex::new(()),
            is_incomplete: read_error.is_some(),
            read_error: Mutex::new(read_error),
        }
    }

    /// Whether an earlier process may have known of further defects.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Why the file could not be read, until the user has deleted it. It is not replaced meanwhile.
    pub(super) fn read_error(&self) -> Option<String> {
        let mut error = self.read_error.lock();
        error.take_if(|_| matches!(self.disk.open(&self.path), Err(Error::NotFound)));
        error.clone()
    }

    /// A counter that grows whenever damage is found or repaired.
    pub(crate) fn events(&self) -> u64 {
        self.events.load(Ordering::Acquire)
    }

    /// Whether a range has one of these defects.
    pub(crate) fn affects(&self, blob: BlobId, defects: &[Defect], range: &Range<u64>) -> bool {
        if !self.any.load(Ordering::Acquire) {
            return false;
        }
        let entries = self.entries.read();
        defects.iter().filter_map(|defect| entries.get(&(blob, *defect))).any(|ranges| ranges.overlaps(range))
    }

    /// The ranges of a blob that have one of these defects.
    pub(crate) fn ranges(&self, blob: BlobId, defects: &[Defect]) -> Ranges {
        let entries = self.entries.read();
        defects.iter().filter_map(|defect| entries.get(&(blob, *defect))).flat_map(Ranges::to_vec).collect()
    }

    /// The blobs that have a defect, in order.
    pub(crate) fn blobs(&self, defect: Defect) -> Vec<BlobId> {
        self.entries.read().keys().filter(|(_, other)| *other == defect).map(|(blob, _)| *blob).collect()
    }

    /// Records a defect of some ranges. Readers see it before it is durable.
    pub(crate) fn add(&self, blob: BlobId, defect: Defect, ranges: &[Range<u64>]) {
        if !ranges.is_empty()
            && self.update(blob, defect, |set| ranges.iter().for_each(|range| set.insert(range.clone())))
        {
            if Defect::WRONG.contains(&defect) {
                tracing::error!("{}", describe_damage(blob, ranges));
            }
            self.save(defect);
        }
    }

    /// Records a defect of several blobs.
    pub(crate) fn add_all(&self, defect: Defect, blobs: &[(BlobId, Vec<Range<u64>>)]) {
        let mut has_changed = false;
        for (blob, ranges) in blobs {
            has_changed |= self.update(*blob, defect, |set| ranges.iter().for_each(|range| set.insert(range.clone())));
        }
        if has_changed {
            self.save(defect);
        }
    }

    /// Records that a blob is missing from `offset` on.
    pub(crate) fn add_missing(&self, blob: BlobId, offset: u64) {
        self.update(blob, Defect::Missing, |set| set.insert(offset..u64::MAX));
    }

    /// Records that some ranges do not have a defect. Returns whether any had it.
    pub(crate) fn remove(&self, blob: BlobId, defect: Defect, ranges: &[Range<u64>]) -> bool {
        let has_changed = self.any.load(Ordering::Acquire)
            && self.update(blob, defect, |set| ranges.iter().for_each(|range| set.remove(range)));
        if has_changed {
            self.save(defect);
        }
        has_changed
    }

    /// Forgets a blob that has been deleted.
    pub(crate) fn forget(&self, blob: BlobId) {
        for defect in [Defect::Corrupt, Defect::Unverified, Defect::Diverged, Defect::Missing] {
            self.remove(blob, defect, &[WHOLE_BLOB]);
        }
    }

    /// Changes one entry in memory. Returns whether it is different now.
    fn update(&self, blob: BlobId, defect: Defect, change: impl FnOnce(&mut Ranges)) -> bool {
        let mut entries = self.entries.write();
        let before = entries.remove(&(blob, defect)).unwrap_or_default();
        let mut after = before.clone();
        change(&mut after);
        let has_changed = after != before;
        if !after.is_empty() {
            entries.insert((blob, defect), after);
        }
        self.any.store(!entries.is_empty(), Ordering::Release);
        if has_changed && defect != Defect::Unverified {
            self.events.fetch_add(1, Ordering::AcqRel);
        }
        has_changed
    }

    /// Saves the list after entries of one kind have changed. If that fails, the next change tries again.
    fn save(&self, changed: Defect) {
        if changed == Defect::Missing || self.read_error().is_some() {
            return;
        }
        let _saving = self.saving.lock();
        let mut stored = self.entries.read().clone();
        stored.retain(|(_, defect), _| *defect != Defect::Missing);
        if let Err(error) = store(&*self.disk, &self.path, &stored) {
            tracing::error!("cannot save the list of damaged content, so a restart forgets its latest change: {error}");
        }
    }
}

/// Says where a blob is damaged. `ranges` must be in order.
pub(crate) fn describe_damage(blob: BlobId, ranges: &[Range<u64>]) -> String {
    let start = ranges.first().map_or(0, |range| range.start);
    let end = ranges.last().map_or(0, |range| range.end);
    format!("blob {:016x} is damaged between bytes {start} and {end}", blob.0)
}

fn load(disk: &dyn Disk, path: &Path) -> Result<Entries> {
    let file = disk.open(path)?;
    let bytes = file.read_new(usize::try_from(file.len()?).map_err(|_| Error::Invalid)?, 0)?;
    match bytes.split_last_chunk::<4>() {
        Some((list, crc)) if u32::from_be_bytes(*crc) == crc32c::crc32c(list) => model::decode("list", list),
        _ => Err(Error::Corrupt("it fails its checksum".into())),
    }
}

fn store(disk: &dyn Disk, path: &Path, entries: &Entries) -> Result<()> {
    let mut bytes = model::encode(entries)?.to_vec();
    bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
    replace_file(disk, path, &bytes)
}
