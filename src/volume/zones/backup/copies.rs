//! [`Copies`]: the content of other members that a backup needs, as objects in this node's store.
//!
//! Each object holds ranges of one blob, and is deleted when no backed-up zone uses that blob any more. The blob's writer
//! compacts it, which also bounds the waste here.
//!
//! | Bytes | Field |
//! |---|---|
//! | 8 | `NXSCOPY1` |
//! | 4 | the length of the header, big-endian |
//! | | the [`CopyHeader`], in postcard |
//! | | the bytes of its ranges |

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;
use std::time::Instant;

use nexus_kernel::model::{decode, encode};
use nexus_kernel::{BlobId, ContentStore, Error, Result};
use nexus_zone::cluster::replication::Ranges;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::repository::{BackupRepository, FIRST_COPY, temporary_file};
use crate::volume::data_dir::Layout;

pub(super) const MAGIC: &[u8; 8] = b"NXSCOPY1";
/// The most content in one object.
const OBJECT_BYTES: u64 = 8 << 20;

/// What one object holds.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CopyHeader {
    pub blob: BlobId,
    /// The start and end of each range.
    pub ranges: Vec<(u64, u64)>,
    /// The XXH3 hash of their bytes.
    pub hash: u64,
}

/// The objects that are known to be in the store.
pub(super) struct Copies {
    /// Caches `objects`. Without it, everything is copied again.
    index: PathBuf,
    scratch: PathBuf,
    objects: BTreeMap<u64, CopyHeader>,
    copied: BTreeMap<BlobId, Ranges>,
    /// The numbers in the store, once it has been listed.
    listed: Option<BTreeSet<u64>>,
    is_saved: bool,
}

impl Copies {
    pub fn load(layout: &Layout) -> Copies {
        let index = layout.backup.with_extension("copies");
        let objects = std::fs::read(&index).ok().and_then(|bytes| decode("copies", &bytes).ok()).unwrap_or_default();
        let scratch = layout.backup.with_extension("copy");
        Copies { index, scratch, objects, copied: BTreeMap::new(), listed: None, is_saved: true }
    }

    pub fn save(&mut self) -> Result<()> {
        if !self.is_saved {
            write_atomically(&self.index, &encode(&self.objects)?)?;
            self.is_saved = true;
        }
        Ok(())
    }

    /// Returns the numbers in the store. The first call forgets the objects that are gone.
    fn listed(&mut self, repository: &BackupRepository) -> Result<&mut BTreeSet<u64>> {
        if self.listed.is_none() {
            let listed: BTreeSet<u64> = repository.copies()?.into_iter().collect();
            self.objects.retain(|number, _| listed.contains(number));
            self.objects.values().for_each(|header| note(&mut self.copied, header));
            self.listed = Some(listed);
        }
        Ok(self.listed.get_or_insert_default())
    }

    /// Copies the parts of `wanted` that the store lacks. Fails if some are left at the time `until`.
    pub fn add(
        &mut self,
        repository: &BackupRepository,
        content: &dyn ContentStore,
        blob: BlobId,
        wanted: &Ranges,
        until: Instant,
    ) -> Result<()> {
        self.listed(repository)?;
        loop {
            let copied = self.copied.entry(blob).or_default();
            let ranges = first_bytes(wanted.iter().flat_map(|(start, end)| copied.missing(start, end)), OBJECT_BYTES);
            if ranges.is_empty() {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(Error::Io("the content that other members wrote is still being copied".to_owned()));
            }
            let mut data = Vec::new();
            for (start, end) in &ranges {
                let mut piece = vec![0; (end - start) as usize];
                let read = content.read_to_copy(blob, *start, &mut piece);
                read.map_err(|error| Error::Io(format!("cannot read content that another member wrote: {error}")))?;
                data.append(&mut piece);
            }
            self.put(repository, CopyHeader { blob, ranges, hash: xxh3_64(&data) }, &data)?;
        }
    }

    fn put(&mut self, repository: &BackupRepository, header: CopyHeader, data: &[u8]) -> Result<()> {
        let encoded = encode(&header)?;
        let mut file = temporary_file(&self.scratch)?;
        let parts: [&[u8]; 4] = [MAGIC, &(encoded.len() as u32).to_be_bytes(), &encoded, data];
        let written = parts.into_iter().try_for_each(|part| file.write_all(part));
        written.map_err(|error| Error::from_io("write a copy of another member's content", &error))?;
        let listed = self.listed(repository)?;
        let number = listed.last().map_or(FIRST_COPY, |last| last + 1);
        // Listed first, because a request that fails may still arrive.
        listed.insert(number);
        repository.put(number, file)?;
        note(&mut self.copied, &header);
        self.objects.insert(number, header);
        self.is_saved = false;
        Ok(())
    }

    /// Deletes all objects except those with content of `needed`.
    pub fn retain(&mut self, repository: &BackupRepository, needed: &BTreeSet<BlobId>) -> Result<()> {
        let listed = self.listed(repository)?.clone();
        self.objects.retain(|_, header| needed.contains(&header.blob));
        self.copied.retain(|blob, _| needed.contains(blob));
        let unused: Vec<u64> = listed.into_iter().filter(|number| !self.objects.contains_key(number)).collect();
        if unused.is_empty() {
            return Ok(());
        }
        // The index must not outlive an object, whose number can be used again.
        self.is_saved = false;
        self.save()?;
        repository.delete(&unused)?;
        self.listed = Some(self.objects.keys().copied().collect());
        Ok(())
    }
}

fn note(copied: &mut BTreeMap<BlobId, Ranges>, header: &CopyHeader) {
    header.ranges.iter().for_each(|(start, end)| copied.entry(header.blob).or_default().add(*start, *end));
}

/// The leading ranges, cut off after `bytes` in all.
fn first_bytes(ranges: impl Iterator<Item = (u64, u64)>, mut bytes: u64) -> Vec<(u64, u64)> {
    let cut = |(start, end): (u64, u64)| {
        let len = (end - start).min(bytes);
        bytes -= len;
        (len > 0).then_some((start, start + len))
    };
    ranges.map_while(cut).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_takes_ranges_up_to_its_size() {
        let ranges = [(0, 4), (10, 20), (30, 40)];
        assert_eq!(first_bytes(ranges.into_iter(), 7), [(0, 4), (10, 13)]);
        assert_eq!(first_bytes(ranges.into_iter(), 4), [(0, 4)]);
        assert_eq!(first_bytes(ranges.into_iter(), 100), ranges);
    }
}
