//! Checks the stored content against the blob records.

use std::collections::BTreeSet;

use nexus_kernel::model::{self, Blob, BlobState, Extent, keys};
use nexus_kernel::ports::metastore::MetaRead;
use nexus_kernel::query::history::pins_in;
use nexus_kernel::query::scan::find_blob;
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::{BlobId, Error, Result, Table};

use super::Checker;
use crate::SegmentStore;
use crate::fsck::holders::damage_of;
use crate::integrity::defects::Defect;
use crate::integrity::{WHOLE_BLOB, describe_damage};
use crate::segment::table::BlobPhase;

/// The suffix of a note about a blob that this zone does not refer to. If several zones share the store, the blob may
/// belong to another.
pub const NO_FILE: &str = "belongs to no file and will be deleted";

/// Maximum number of inodes listed for one damaged blob.
const MAX_LISTED_INODES: usize = 20;

/// A blob that has failed verification.
pub(super) struct DamagedBlob {
    text: String,
    ranges: Ranges,
    /// The files with data in `ranges`.
    inodes: BTreeSet<u64>,
    /// Whether the damage affects a file, a snapshot or a branch.
    is_needed: bool,
}

impl DamagedBlob {
    /// Whether any of the `len` bytes at `offset` is damaged.
    pub(super) fn affects(&self, offset: u64, len: u64) -> bool {
        self.ranges.overlaps(&(offset..offset.saturating_add(len)))
    }
}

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
            // The collector may have deleted it since the records were read, but only after it had dropped the record.
            let is_short = !len.as_ref().is_ok_and(|len| *len >= blob.len);
            let Some(blob) = (if is_short { self.as_now(id, blob)? } else { Some(blob) }) else { continue };
            let present = self.check_file(store, id, &blob, len)?;
            if !present {
                self.suspects.insert(id);
            }
            if !present || !self.scope.deep {
                continue;
            }
            self.verify_blob(store, id, &blob)?;
        }
        for (id, len) in files {
            if !self.blobs.contains_key(&id) && !self.is_new(id)? {
                let len = if len == u64::MAX { String::new() } else { format!(", {len} bytes,") };
                self.note(format_args!("blob {:016x}{len} {NO_FILE}", id.0));
            }
        }
        Ok(())
    }

    /// Returns `blob` with the live bytes that it has now, or `None` if its record is gone.
    fn as_now(&self, id: BlobId, blob: Blob) -> Result<Option<Blob>> {
        let Some(zone) = self.live else { return Ok(Some(blob)) };
        Ok(find_blob(zone, id)?.map(|now| Blob { live: now.live, ..blob }))
    }

    /// Whether a blob that had no record has got one since.
    fn is_new(&self, id: BlobId) -> Result<bool> {
        match self.live.map(|zone| find_blob(zone, id)) {
            // A record that cannot be decoded has been reported.
            None | Some(Err(Error::Corrupt(_))) => Ok(false),
            Some(found) => Ok(found?.is_some()),
        }
    }

    /// Verifies a blob against its checksums.
    fn verify_blob(&mut self, store: &SegmentStore, id: BlobId, blob: &Blob) -> Result<()> {
        let defects = &store.segments.defects;
        let (text, ranges, is_needed) = match store.reader.scrub(id, WHOLE_BLOB) {
            Ok(bytes) => {
                self.summary.verified_bytes += bytes;
                if store.segments.contains(id) {
                    self.summary.unsealed_bytes += blob.live.min(blob.len).saturating_sub(bytes);
                }
                let ranges = defects.ranges(id, Defect::WRONG);
                if ranges.is_empty() {
                    return Ok(());
                }
                (describe_damage(id, &ranges.to_vec()), ranges, false)
            }
            Err(Error::Corrupt(text)) => (text, defects.ranges(id, Defect::DAMAGE), true),
            Err(Error::NotFound) => (format!("blob {:016x} is missing", id.0), Ranges::from_iter([WHOLE_BLOB]), true),
            Err(Error::Io(text) | Error::UnknownVersion(text)) => {
                self.damage(text);
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        let Some(blob) = self.as_now(id, *blob)? else { return Ok(()) };
        if blob.live == 0 {
            self.note(format_args!("blob {:016x} is damaged, and {NO_FILE}", id.0));
        } else {
            self.damaged.insert(id, DamagedBlob { text, ranges, inodes: BTreeSet::new(), is_needed });
        }
        Ok(())
    }

    /// Finds the files and pins with data in the damaged ranges.
    pub(super) fn find_damaged(&mut self, state: &dyn MetaRead) -> Result<()> {
        for (id, blob) in &mut self.damaged {
            blob.is_needed |= match damage_of(pins_in(state, *id))? {
                Ok(pins) => pins.iter().any(|(_, pin)| blob.affects(pin.blob_offset, pin.len)),
                Err(_) => true,
            };
        }
        self.each(state, Table::Extent, |checker, key, value| {
            let (ino, _) = keys::parse_pair(key)?;
            let extent: Extent = model::decode("extent", value)?;
            if let Some(blob) = checker.damaged.get_mut(&extent.blob)
                && blob.affects(extent.blob_offset, extent.len)
            {
                blob.inodes.insert(ino);
                blob.is_needed = true;
            }
            Ok(())
        })
    }

    /// Reports the corrupt blobs and the files to restore from a backup.
    pub(super) fn report_damaged(&mut self) {
        for DamagedBlob { text, inodes, is_needed, .. } in std::mem::take(&mut self.damaged).into_values() {
            if !is_needed {
                self.note(format_args!("{text}, which no file refers to"));
                continue;
            }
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
        let note_missing = |from| {
            // Garbage collection may have deleted it since the check began.
            if !store.reader.is_gone(id) {
                store.segments.defects.add_missing(id, from);
            }
        };
        match len {
            Ok(len) if len < blob.len && blob.live > 0 => {
                note_missing(len);
                self.damage(format_args!(
                    "blob {:016x}: has {len} bytes, files refer to bytes up to {}",
                    id.0, blob.len
                ));
                Ok(false)
            }
            Ok(len) if len < blob.len && blob.state == BlobState::Sealed => {
                self.note(format_args!("blob {:016x}: is truncated, but has no live data", id.0));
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
            Err(Error::NotFound | Error::Corrupt(_)) if blob.live == 0 => {
                self.note(format_args!("blob {:016x}: is missing, but has no live data", id.0));
                Ok(false)
            }
            Err(Error::Corrupt(text)) => {
                note_missing(0);
                self.damage(text);
                Ok(false)
            }
            Err(Error::NotFound) => {
                note_missing(0);
                self.damage(format_args!("blob {:016x}: is missing, with {} bytes of live data", id.0, blob.live));
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}
