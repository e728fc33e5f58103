//! [`StaleCopyCheck`]: detects a data directory that is an outdated copy of one that stayed in use.
//!
//! A copy taken while the volume was mounted has the same claim on its stores as the original. Only the original has
//! checksum files for the newest objects, because checksums are made durable before an upload and removed after a
//! deletion.

use std::collections::BTreeSet;
use std::path::Path;

use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{BlobId, Error, ObjectStore, Result, StoreId, block_on};

use crate::checksum::files;
use crate::layout::{Layout, parse_name};

/// Page size when listing a store.
const PAGE: usize = 1000;

/// The newest objects that a data directory may have uploaded to one store.
#[derive(Clone, Debug)]
pub struct StaleCopyCheck {
    /// Objects up to this id are older than the data directory's state, even if they are garbage.
    after: BlobId,
    checksummed: BTreeSet<BlobId>,
}

impl StaleCopyCheck {
    /// Reads the state from `dir`. Call this before anything is written there. For `restored_below`, see
    /// [`crate::ContentConfig`].
    pub fn read(
        disk: &dyn Disk,
        dir: &Path,
        writer: u32,
        store: StoreId,
        restored_below: u64,
    ) -> Result<StaleCopyCheck> {
        let layout = Layout::new(dir);
        let is_own = |id: &BlobId| id.origin().0 == writer && id.store() == store;
        let mut checksummed: BTreeSet<BlobId> = files::list(disk, &layout)?.into_iter().filter(is_own).collect();
        let names = match disk.list(&layout.segments) {
            Err(Error::NotFound) => Vec::new(),
            names => names?,
        };
        let segments: BTreeSet<BlobId> =
            names.iter().filter_map(|(name, _)| parse_name(name, ".seg")).filter(is_own).collect();
        let sent = checksummed.difference(&segments).last().map_or(0, |id| id.origin().1);
        let before_segments = segments.first().map_or(u64::MAX, |id| id.origin().1.saturating_sub(1));
        let after = BlobId::in_store(writer, store, sent.min(before_segments).max(restored_below.saturating_sub(1)));
        Ok(StaleCopyCheck { after, checksummed: checksummed.split_off(&after) })
    }

    /// Finds an object that another copy of the data directory has uploaded since.
    pub fn find_foreign_object(&self, objects: &dyn ObjectStore) -> Result<Option<BlobId>> {
        let is_same_writer_and_store =
            |id: &BlobId| (id.origin().0, id.store()) == (self.after.origin().0, self.after.store());
        let mut after = self.after;
        loop {
            let page = block_on(objects.list(after, PAGE))?;
            let unknown = page.iter().map(|listed| listed.id).find(|id| !self.checksummed.contains(id));
            match page.last() {
                Some(last) if unknown.is_none() && page.len() == PAGE => after = last.id,
                _ => return Ok(unknown.filter(is_same_writer_and_store)),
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
    fn only_an_object_newer_than_the_data_directory_is_foreign() {
        let id = |number| BlobId::in_store(7, StoreId(2), number);
        let find_foreign_object = |sums: &[u64], segments: &[u64], restored_below, present: &[u64]| {
            let dir = tempfile::tempdir().unwrap();
            let (layout, objects) = (Layout::new(dir.path()), MemoryStore::new());
            let files = sums.iter().map(|n| layout.sum(id(*n))).chain(segments.iter().map(|n| layout.segment(id(*n))));
            for path in files {
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, []).unwrap();
            }
            for blob in present.iter().map(|n| id(*n)).chain([BlobId::in_store(8, StoreId(2), 1)]) {
                block_on(objects.put(blob, &mut Memory::new(vec![1]))).unwrap();
            }
            let known = StaleCopyCheck::read(&RealDisk::new(), dir.path(), 7, StoreId(2), restored_below).unwrap();
            known.find_foreign_object(&objects).unwrap().map(|blob| blob.origin().1)
        };
        assert_eq!(
            find_foreign_object(&[3, 4], &[4, 5], 0, &[1, 3, 4]),
            None,
            "old garbage, and one that was in flight"
        );
        assert_eq!(find_foreign_object(&[3], &[], 0, &[3, 4]), Some(4));
        assert_eq!(find_foreign_object(&[5], &[4], 0, &[4, 5]), Some(4), "it was open when the directory was copied");
        assert_eq!(
            find_foreign_object(&[3, 257], &[257], 0, &[3, 4]),
            Some(4),
            "the copy was written to, without its store"
        );
        assert_eq!(find_foreign_object(&[], &[], 9, &[3, 8]), None, "restored");
        assert_eq!(find_foreign_object(&[], &[], 9, &[3, 9]), Some(9));
    }
}
