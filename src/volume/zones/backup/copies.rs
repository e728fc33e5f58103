//! [`Copies`]: the index of the objects in this node's store that hold other members' content.
//!
//! Each object holds ranges of one blob, and is deleted when no kept backup uses that blob any more. The blob's writer
//! compacts it, which also bounds the waste here. A damaged or doubtful object stays until better ones replace it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

use nexus_kernel::model::{decode, encode};
use nexus_kernel::util::state_file;
use nexus_kernel::{BlobId, Error, Result};
use nexus_zone::cluster::replication::Ranges;
use serde::{Deserialize, Serialize};

use super::copy_format::{CopyWriter, Quality, ReleasedHeader};
use super::image::Extents;
use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::chain_state::forget;
use crate::volume::backup::repository::{BackupRepository, FIRST_COPY, temporary_file};
use crate::volume::data_dir::Layout;

/// What one object holds.
#[derive(Serialize, Deserialize)]
struct Entry {
    /// The start and end of each range.
    ranges: Vec<(u64, u64)>,
    quality: Quality,
}

/// The objects that are known to be in the store.
pub(super) struct Copies {
    /// Caches `objects`. Without it, everything is copied again.
    index: PathBuf,
    /// The index of release 0.2.0. If it exists, it is the newer one.
    released_index: PathBuf,
    scratch: PathBuf,
    /// The objects by their blobs and numbers.
    objects: BTreeMap<(BlobId, u64), Entry>,
    /// The numbers in the store, once it has been listed.
    listed: Option<BTreeSet<u64>>,
    /// The objects that only earlier backups may need.
    pub unused: BTreeSet<u64>,
    is_saved: bool,
}

/// The objects that must stay.
#[derive(Default)]
pub(super) struct Needed {
    /// The blobs that the zones refer to.
    pub blobs: BTreeSet<BlobId>,
    /// Objects of those blobs that better ones have replaced.
    pub replaced: BTreeSet<u64>,
    /// Objects that stay whatever they hold.
    pub kept: BTreeSet<u64>,
    /// Whether a zone lacks content, which an object that the index does not know may have.
    pub is_incomplete: bool,
}

impl Copies {
    pub(super) fn load(layout: &Layout) -> Result<Copies> {
        let mut copies = Copies {
            index: layout.backup.with_extension("index"),
            released_index: layout.backup.with_extension("copies"),
            scratch: layout.backup.with_extension("copy"),
            objects: BTreeMap::new(),
            listed: None,
            unused: BTreeSet::new(),
            is_saved: true,
        };
        // Without the index, the copies would look unused.
        let failed = |error| Error::Io(format!("{error}; if you delete it, the zones' content is copied again"));
        let parse_released = |bytes: &[u8]| decode::<BTreeMap<u64, ReleasedHeader>>("copies", bytes);
        if let Some(released) = state_file::read(&copies.released_index, parse_released).map_err(failed)? {
            for (number, header) in released {
                let entry = Entry { ranges: header.ranges, quality: Quality::Doubtful };
                copies.objects.insert((header.blob, number), entry);
            }
            copies.is_saved = false;
        } else if let Some(objects) =
            state_file::read(&copies.index, |bytes| decode("copies", bytes)).map_err(failed)?
        {
            copies.objects = objects;
        }
        Ok(copies)
    }

    /// Loads them into `slot`, unless it has them.
    pub(super) fn load_once<'a>(slot: &'a mut Option<Copies>, layout: &Layout) -> Result<&'a mut Copies> {
        match slot {
            Some(copies) => Ok(copies),
            None => Ok(slot.insert(Copies::load(layout)?)),
        }
    }

    pub(super) fn save(&mut self) -> Result<()> {
        if !self.is_saved {
            write_atomically(&self.index, &encode(&self.objects)?)?;
            forget(&self.released_index)?;
            self.is_saved = true;
        }
        Ok(())
    }

    /// Returns the numbers in the store. The first call forgets the objects that are gone.
    pub(super) fn listed(&mut self, repository: &BackupRepository) -> Result<&mut BTreeSet<u64>> {
        if self.listed.is_none() {
            let listed: BTreeSet<u64> = repository.copies()?.into_iter().collect();
            self.forget_objects(|_, number| !listed.contains(&number));
            // The index must not outlive an object, whose number can be used again.
            self.save()?;
            self.listed = Some(listed);
        }
        Ok(self.listed.get_or_insert_default())
    }

    /// The numbers of the objects in the index.
    pub(super) fn numbers(&self) -> BTreeSet<u64> {
        self.objects.keys().map(|(_, number)| *number).collect()
    }

    /// The numbers of the objects with content of a blob.
    pub(super) fn numbers_of(&self, blob: BlobId) -> impl Iterator<Item = u64> {
        self.of(blob).map(|(number, _)| number)
    }

    fn of(&self, blob: BlobId) -> impl Iterator<Item = (u64, &Entry)> {
        self.objects.range((blob, 0)..=(blob, u64::MAX)).map(|((_, number), entry)| (*number, entry))
    }

    /// The ranges of a blob that have a copy of at least this quality.
    pub(super) fn copied(&self, blob: BlobId, quality: Quality) -> Ranges {
        let mut copied = Ranges::default();
        for (_, entry) in self.of(blob).filter(|(_, entry)| entry.quality >= quality) {
            for (start, end) in &entry.ranges {
                copied.add(*start, *end);
            }
        }
        copied
    }

    /// The objects of a blob that add nothing to the better ones, given all `extents` that refer to it.
    pub(super) fn replaced(&self, blob: BlobId, extents: &Extents) -> Vec<u64> {
        let mut replaced = Vec::new();
        for (quality, better) in [(Quality::Damaged, Quality::Doubtful), (Quality::Doubtful, Quality::Good)] {
            let mut objects = self.of(blob).filter(|(_, entry)| entry.quality == quality).peekable();
            if objects.peek().is_none() {
                continue;
            }
            let copied = self.copied(blob, better);
            // The bytes that files use and that no better copy has. An object is replaced if it has none of them.
            let mut left = Ranges::default();
            for (start, end) in extents.iter().flat_map(|extent| copied.missing(extent.start, extent.end)) {
                left.add(start, end);
            }
            for (number, entry) in objects {
                if entry.ranges.iter().all(|(start, end)| left.missing(*start, *end) == [(*start, *end)]) {
                    replaced.push(number);
                }
            }
        }
        replaced
    }

    /// Records that an object is damaged or missing, so that its content is copied again.
    pub(super) fn mark_damaged(&mut self, damaged: u64) -> Result<()> {
        for (_, entry) in self.objects.iter_mut().filter(|((_, number), _)| *number == damaged) {
            entry.quality = Quality::Damaged;
        }
        self.is_saved = false;
        self.save()
    }

    /// Stores a copy, unless it is empty.
    pub(super) fn put(&mut self, repository: &BackupRepository, copy: &CopyWriter) -> Result<()> {
        if copy.size_bytes() == 0 {
            return Ok(());
        }
        let mut file = temporary_file(&self.scratch)?;
        let written = file.write_all(&copy.encode()?);
        written.map_err(|error| Error::from_io("write a copy of another member's content", &error))?;
        let number = self.put_file(repository, file)?;
        let mut ranges = Ranges::default();
        for range in copy.ranges() {
            ranges.add(range.start, range.end);
        }
        self.objects.insert((copy.blob(), number), Entry { ranges: ranges.iter().collect(), quality: copy.quality() });
        self.is_saved = false;
        Ok(())
    }

    /// Stores any object under the next number, and returns that.
    pub(super) fn put_file(&mut self, repository: &BackupRepository, file: File) -> Result<u64> {
        let listed = self.listed(repository)?;
        let number = listed.last().map_or(FIRST_COPY, |last| last + 1);
        // Listed first, because a request that fails may still arrive.
        listed.insert(number);
        repository.put(number, file)?;
        Ok(number)
    }

    /// Takes the objects that are not needed out of the index, and lists them as unused.
    pub(super) fn retain(&mut self, repository: &BackupRepository, needed: &Needed) -> Result<()> {
        let earlier = std::mem::take(&mut self.unused);
        let mut unused = self.listed(repository)?.clone();
        // An object that the index does not know may have what a zone lacks, so it does not become unused now.
        if needed.is_incomplete {
            unused = &earlier | &self.numbers();
        }
        self.forget_objects(|blob, number| {
            !needed.kept.contains(&number) && (!needed.blobs.contains(&blob) || needed.replaced.contains(&number))
        });
        let used = self.numbers();
        unused.retain(|number| !used.contains(number) && !needed.kept.contains(number));
        // The index must not outlive an object, whose number can be used again.
        self.save()?;
        self.unused = unused;
        Ok(())
    }

    /// Deletes unused objects.
    pub(super) fn delete(&mut self, repository: &BackupRepository, numbers: &[u64]) -> Result<()> {
        repository.delete(numbers)?;
        for number in numbers {
            self.unused.remove(number);
            self.listed(repository)?.remove(number);
        }
        Ok(())
    }

    fn forget_objects(&mut self, is_gone: impl Fn(BlobId, u64) -> bool) {
        let before = self.objects.len();
        self.objects.retain(|(blob, number), _| !is_gone(*blob, *number));
        self.is_saved &= self.objects.len() == before;
    }
}
