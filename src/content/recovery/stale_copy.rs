//! [`KnownObjects`]: tells a data folder that was copied while it was in use from the one that went on. Both have the
//! same claim to their stores, but only that one has checksums of the newest objects there: these are made durable before
//! a blob is sent, and go after it is deleted.

use std::collections::BTreeSet;
use std::path::Path;

use nexus_kernel::disk::Disk;
use nexus_kernel::{BlobId, Error, ObjectStore, Result, StoreId, block_on};

use crate::layout::{Layout, parse_name};

/// Objects that are listed at a time.
const PAGE: usize = 1000;

/// The newest objects that a data folder may have put into one store.
#[derive(Clone, Debug)]
pub struct KnownObjects {
    /// What is in the store up to this one is from before, be it garbage.
    after: BlobId,
    summed: BTreeSet<BlobId>,
}

impl KnownObjects {
    /// As the files in `dir` tell, before anything is written there; `restored_below` as in [`crate::ContentConfig`].
    pub fn read(disk: &dyn Disk, dir: &Path, writer: u32, store: StoreId, restored_below: u64) -> Result<KnownObjects> {
        let layout = Layout::new(dir);
        let blobs = |folder: &Path, suffix| -> Result<BTreeSet<BlobId>> {
            let names = match disk.list(folder) {
                Err(Error::NotFound) => Vec::new(),
                names => names?,
            };
            let all = names.iter().filter_map(|(name, _)| parse_name(name, suffix));
            Ok(all.filter(|id| id.origin().0 == writer && id.store() == store).collect())
        };
        let (mut summed, segments) = (blobs(&layout.sums, ".sum")?, blobs(&layout.segments, ".seg")?);
        let sent = summed.difference(&segments).last().map_or(0, |id| id.origin().1);
        let before_segments = segments.first().map_or(u64::MAX, |id| id.origin().1.saturating_sub(1));
        let after = BlobId::in_store(writer, store, sent.min(before_segments).max(restored_below.saturating_sub(1)));
        Ok(KnownObjects { after, summed: summed.split_off(&after) })
    }

    /// An object in the store that another copy of the folder has put there since.
    pub fn stranger(&self, objects: &dyn ObjectStore) -> Result<Option<BlobId>> {
        let is_of_these = |id: &BlobId| (id.origin().0, id.store()) == (self.after.origin().0, self.after.store());
        let mut after = self.after;
        loop {
            let page = block_on(objects.list(after, PAGE))?;
            let unknown = page.iter().map(|listed| listed.id).find(|id| !self.summed.contains(id));
            match page.last() {
                Some(last) if unknown.is_none() && page.len() == PAGE => after = last.id,
                _ => return Ok(unknown.filter(is_of_these)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use nexus_drivers::disk::RealDisk;
    use nexus_drivers::object_store::MemoryStore;
    use nexus_kernel::conformance::object_store::Memory;

    use super::*;

    #[test]
    fn only_an_object_that_is_newer_than_the_folder_is_a_stranger() {
        let id = |number| BlobId::in_store(7, StoreId(2), number);
        let stranger = |sums: &[u64], segments: &[u64], restored_below, there: &[u64]| {
            let dir = tempfile::tempdir().unwrap();
            let (layout, objects) = (Layout::new(dir.path()), MemoryStore::new());
            let files = sums.iter().map(|n| layout.sum(id(*n))).chain(segments.iter().map(|n| layout.segment(id(*n))));
            for path in files {
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, []).unwrap();
            }
            for blob in there.iter().map(|n| id(*n)).chain([BlobId::in_store(8, StoreId(2), 1)]) {
                block_on(objects.put(blob, &mut Memory::new(vec![1]))).unwrap();
            }
            let known = KnownObjects::read(&RealDisk::new(), dir.path(), 7, StoreId(2), restored_below).unwrap();
            known.stranger(&objects).unwrap().map(|blob| blob.origin().1)
        };
        assert_eq!(stranger(&[3, 4], &[4, 5], 0, &[1, 3, 4]), None, "old garbage, and one that was on its way");
        assert_eq!(stranger(&[3], &[], 0, &[3, 4]), Some(4));
        assert_eq!(stranger(&[5], &[4], 0, &[4, 5]), Some(4), "it was open when the folder was copied");
        assert_eq!(stranger(&[3, 257], &[257], 0, &[3, 4]), Some(4), "the copy was written to, without its store");
        assert_eq!(stranger(&[], &[], 9, &[3, 8]), None, "restored");
        assert_eq!(stranger(&[], &[], 9, &[3, 9]), Some(9));
    }
}
