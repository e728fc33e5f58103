//! Checks the stored content against the blob records.

use std::collections::BTreeSet;

use nexus_kernel::model::{self, Blob, BlobState, Extent, keys};
use nexus_kernel::ports::metastore::MetaRead;
use nexus_kernel::{BlobId, Error, Result, Table};

use super::Checker;
use crate::SegmentStore;
use crate::segment::table::BlobPhase;

/// The suffix of a note about a blob that this zone does not refer to. If several zones share the store, the blob may
/// belong to another.
pub const NO_FILE: &str = "belongs to no file and will be deleted";

/// Maximum number of inodes listed for one damaged blob.
const MAX_LISTED_INODES: usize = 20;

impl Checker<'_> {
    pub(super) fn check_content(&mut self, store: &SegmentStore) -> Result<()> {
        let records: Vec<_> = self.blobs.iter().map(|(id, (blob, _))| (*id, *blob)).collect();
        // One list request covers a thousand objects, which is much cheaper than a request for each.
        let files = store.recovery.list_files()?;
        for (id, blob) in records {
            // Such a blob is on the node that wrote it and on its replicas.
            if self.scope.writer.is_some_and(|writer| id.origin().0 != writer) {
                continue;
            }
            let listed = files
                .get(&id)
                .filter(|_| store.stores.is_remote(id) && store.segments.phase_of(id) == BlobPhase::NotASegment);
            let len = match listed {
                // The listing does not give the uncompressed length of a compressed object.
                Some(len) if *len != u64::MAX => Ok(*len),
                _ => store.reader.blob_len(id),
            };
            let present = self.check_file(store, id, &blob, len)?;
            if !present {
                self.suspects.insert(id);
            }
            if !present || !self.scope.deep {
                continue;
            }
            if blob.state != BlobState::Sealed || store.segments.phase_of(id) != BlobPhase::NotASegment {
                self.summary.unsealed_bytes += blob.live;
                continue;
            }
            match store.reader.scrub(id) {
                Ok(bytes) => self.summary.verified_bytes += bytes,
                Err(Error::Corrupt(_)) if blob.live == 0 => {
                    self.note(format_args!("blob {:016x} is damaged, and {NO_FILE}", id.0));
                }
                Err(Error::Corrupt(text)) => drop(self.damaged.insert(id, (text, BTreeSet::new()))),
                Err(Error::Io(text) | Error::UnknownVersion(text)) => self.damage(text),
                Err(error) => return Err(error),
            }
        }
        for (id, len) in files {
            if !self.blobs.contains_key(&id) {
                let len = if len == u64::MAX { String::new() } else { format!(", {len} bytes,") };
                self.note(format_args!("blob {:016x}{len} {NO_FILE}", id.0));
            }
        }
        Ok(())
    }

    /// Finds the files with data in the corrupt ranges of local blobs.
    pub(super) fn find_damaged(&mut self, state: &dyn MetaRead, store: &SegmentStore) -> Result<()> {
        self.each(state, Table::Extent, |checker, key, value| {
            let (ino, _) = keys::parse_pair(key)?;
            let extent: Extent = model::decode("extent", value)?;
            let Some((_, inodes)) = checker.damaged.get_mut(&extent.blob) else { return Ok(()) };
            let range = extent.blob_offset..extent.blob_offset.saturating_add(extent.len);
            if !inodes.contains(&ino) && matches!(store.reader.verify_local(extent.blob, range), Err(Error::Corrupt(_)))
            {
                inodes.insert(ino);
            }
            Ok(())
        })
    }

    /// Reports the corrupt blobs and the files to restore from a backup.
    pub(super) fn report_damaged(&mut self) {
        for (text, inodes) in std::mem::take(&mut self.damaged).into_values() {
            if inodes.is_empty() {
                self.damage(text);
                continue;
            }
            let named: Vec<_> = inodes.iter().take(MAX_LISTED_INODES).map(u64::to_string).collect();
            let more = if inodes.len() > MAX_LISTED_INODES { ", ..." } else { "" };
            let named = named.join(", ");
            self.damage(format_args!("{text}; affected inodes (use `find -inum` to get their paths): {named}{more}"));
        }
    }

    /// Checks a blob's actual length `len` against its record. Returns whether the blob exists and is long enough.
    fn check_file(&mut self, store: &SegmentStore, id: BlobId, blob: &Blob, len: Result<u64>) -> Result<bool> {
        match len {
            Ok(len) if len < blob.len && blob.live > 0 => {
                self.damage(format_args!(
                    "blob {:016x}: has {len} bytes, files refer to bytes up to {}",
                    id.0, blob.len
                ));
                Ok(false)
            }
            Ok(len) => {
                if blob.state == BlobState::Sealed
                    && store.segments.phase_of(id) == BlobPhase::NotASegment
                    && len != blob.len
                {
                    self.damage(format_args!("blob {:016x}: was sealed with {} bytes, has {len}", id.0, blob.len));
                }
                Ok(true)
            }
            Err(Error::NotFound) if blob.live == 0 => {
                self.note(format_args!("blob {:016x}: is missing, but has no live data", id.0));
                Ok(false)
            }
            Err(Error::NotFound) => {
                self.damage(format_args!("blob {:016x}: is missing, with {} bytes of live data", id.0, blob.live));
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}
