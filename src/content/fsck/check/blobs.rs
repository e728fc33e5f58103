//! Checks of the content that is there against the blobs that the metadata knows.

use std::collections::BTreeSet;

use nexus_kernel::metastore::MetaRead;
use nexus_kernel::model::{self, Blob, BlobState, Extent, keys};
use nexus_kernel::{BlobId, Error, Result, Table};

use super::Checker;
use crate::store::{SegmentStore, Where};

/// The end of a note on a blob that the zone's files have nothing in. Where content of several
/// zones is kept, it may be another's.
pub const NO_FILE: &str = "belongs to no file and will be deleted";

/// Most files that are named for one damaged blob.
const MOST_NAMED: usize = 20;

impl Checker<'_> {
    pub(super) fn check_content(&mut self, store: &SegmentStore) -> Result<()> {
        let records: Vec<_> = self.blobs.iter().map(|(id, (blob, _))| (*id, *blob)).collect();
        // A list tells of a thousand objects for the price of asking for one.
        let files = store.list_files()?;
        for (id, blob) in records {
            // The node that has written it has it, and those that keep copies.
            if self.scope.writer.is_some_and(|writer| id.origin().0 != writer) {
                continue;
            }
            let listed = files.get(&id).filter(|_| store.is_far(id) && store.place_of(id) == Where::Elsewhere);
            let len = match listed {
                // How much is in a compressed one, it does not tell.
                Some(len) if *len != u64::MAX => Ok(*len),
                _ => store.blob_len(id),
            };
            let there = self.check_file(store, id, &blob, len)?;
            if !there || !self.scope.deep {
                continue;
            }
            if blob.state != BlobState::Sealed || store.place_of(id) != Where::Elsewhere {
                self.summary.unsealed_bytes += blob.live;
                continue;
            }
            match store.scrub(id) {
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

    /// Finds the files that have bytes where blobs on this disk are damaged.
    pub(super) fn find_damaged(&mut self, state: &dyn MetaRead, store: &SegmentStore) -> Result<()> {
        self.each(state, Table::Extent, |checker, key, value| {
            let (ino, _) = keys::parse_pair(key)?;
            let extent: Extent = model::decode("extent", value)?;
            let Some((_, inodes)) = checker.damaged.get_mut(&extent.blob) else { return Ok(()) };
            let range = extent.blob_offset..extent.blob_offset.saturating_add(extent.len);
            if !inodes.contains(&ino) && matches!(store.check_here(extent.blob, range), Err(Error::Corrupt(_))) {
                inodes.insert(ino);
            }
            Ok(())
        })
    }

    /// Tells of damaged blobs, and which files are to be had from a backup.
    pub(super) fn tell_damaged(&mut self) {
        for (text, inodes) in std::mem::take(&mut self.damaged).into_values() {
            if inodes.is_empty() {
                self.damage(text);
                continue;
            }
            let named: Vec<_> = inodes.iter().take(MOST_NAMED).map(u64::to_string).collect();
            let more = if inodes.len() > MOST_NAMED { ", ..." } else { "" };
            let named = named.join(", ");
            self.damage(format_args!("{text}, with bytes of these inodes (`find -inum` names them): {named}{more}"));
        }
    }

    /// Whether all that the metadata needs of a blob is there, which has `len` bytes.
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
                if blob.state == BlobState::Sealed && store.place_of(id) == Where::Elsewhere && len != blob.len {
                    self.damage(format_args!("blob {:016x}: was sealed with {} bytes, has {len}", id.0, blob.len));
                }
                Ok(true)
            }
            Err(Error::NotFound) if blob.live == 0 => {
                self.note(format_args!("blob {:016x}: is gone, with nothing in it", id.0));
                Ok(false)
            }
            Err(Error::NotFound) => {
                self.damage(format_args!("blob {:016x}: is missing, with {} bytes of files", id.0, blob.live));
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}
