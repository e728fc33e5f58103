//! Operations on a file's placement and upload state.

use std::collections::BTreeSet;

use crate::command::Command;
use crate::error::{Error, Result};
use crate::fs::{NexusFs, existing_inode};
use crate::ids::{BlobId, FileId, Ino};
use crate::machine;
use crate::model::{FileKind, Placement, keys};
use crate::ports::metastore::Table;
use crate::ports::zone::Zone;
use crate::query::history;
use crate::query::scan::find_blob;

/// The number of extents per read transaction.
const EXTENTS: usize = 4096;
/// A file with fewer extents is searched for pending uploads extent by extent.
const FEW_EXTENTS: usize = 64;

impl NexusFs {
    /// Sets the placement of a file's new data, or the placement that a directory's new entries inherit. Existing data
    /// does not move. Fails with [`Error::NoStore`] if the store does not exist.
    pub fn place(&self, file: FileId, placement: Placement) -> Result<()> {
        self.writable()?;
        if !self.content.has_store(placement.store) {
            return Err(Error::NoStore);
        }
        let (zone, ino) = self.router.resolve(file)?;
        if existing_inode(&*zone, ino)?.flags.placement() == placement {
            return Ok(());
        }
        zone.propose(&Command::Place { ino, placement, now: zone.now() }).map(drop)
    }

    /// Returns the placement of a file or directory.
    pub fn placement(&self, file: FileId) -> Result<Placement> {
        let (zone, ino) = self.router.resolve(file)?;
        Ok(existing_inode(&*zone, ino)?.flags.placement())
    }

    /// Returns how many bytes of a file have not been uploaded to their remote store yet.
    pub fn pending_upload_bytes(&self, file: FileId) -> Result<u64> {
        let (zone, ino) = self.router.resolve(file)?;
        let mut bytes = 0u64;
        self.each_blob(&*zone, ino, &mut |blob, len| {
            if self.content.is_pending_upload(blob) {
                bytes = bytes.saturating_add(len);
            }
        })?;
        Ok(bytes)
    }

    /// Uploads a file's pending data if its placement makes fsync wait for that.
    pub(crate) fn upload_if_required(&self, zone: &dyn Zone, ino: Ino) -> Result<()> {
        let Some(inode) = zone.inode(ino)? else { return Ok(()) };
        if inode.kind != FileKind::Regular || !self.content.fsync_uploads(inode.flags.placement()) {
            return Ok(());
        }
        let Some(indexed) = self.pending_by_index(zone, ino)? else {
            return self.upload_blobs(&self.pending_by_extents(zone, ino)?);
        };
        let error = match self.upload_blobs(&indexed) {
            Err(error) if error != Error::Interrupted => error,
            result => return result,
        };
        // A blob that the file no longer uses must not fail its fsync. It may be damaged, or for a store that is gone.
        let needed = self.pending_by_extents(zone, ino)?;
        if indexed.iter().all(|blob| needed.contains(blob) || !self.content.is_pending_upload(*blob)) {
            return Err(error);
        }
        self.upload_blobs(&needed)
    }

    fn upload_blobs(&self, blobs: &[BlobId]) -> Result<()> {
        if blobs.is_empty() { Ok(()) } else { self.content.upload(blobs) }
    }

    /// Finds exactly the pending blobs of a file, by reading all its extents.
    fn pending_by_extents(&self, zone: &dyn Zone, ino: Ino) -> Result<Vec<BlobId>> {
        let mut pending = BTreeSet::new();
        self.each_blob(zone, ino, &mut |blob, _| {
            if self.content.is_pending_upload(blob) {
                pending.insert(blob);
            }
        })?;
        Ok(pending.into_iter().collect())
    }

    /// Finds the pending blobs of a file with many extents through the index of the blobs' users. That may add blobs
    /// whose part of the file has been overwritten. Returns `None` if the extents have to be read instead.
    fn pending_by_index(&self, zone: &dyn Zone, ino: Ino) -> Result<Option<Vec<BlobId>>> {
        // Snapshots, branches and offline work have no such index.
        if zone.is_read_only()
            || zone.is_offline()
            || history::read(zone, |state| machine::extents(state, ino, 0, u64::MAX, FEW_EXTENTS))?.len() < FEW_EXTENTS
            || history::read(zone, history::head)?.is_some_and(|head| head.is_branch)
        {
            return Ok(None);
        }
        let Some(pending) = self.content.pending_uploads() else { return Ok(None) };
        let mut used = Vec::new();
        for blob in pending {
            if history::read(zone, |state| state.get(Table::BlobRef, &keys::blob_ref(blob, ino)))?.is_some()
                && find_blob(zone, blob)?.is_some_and(|record| record.live > 0)
            {
                used.push(blob);
            }
        }
        Ok(Some(used))
    }

    /// Backs up the metadata if the file's placement makes fsync wait for a store. Replicated zones need no backup,
    /// because other nodes have their metadata.
    pub(crate) fn back_up_if_required(&self, zone: &dyn Zone, ino: Ino) -> Result<()> {
        let Some(backup) = self.backup.get().filter(|_| !zone.is_replicated()) else { return Ok(()) };
        match zone.inode(ino)? {
            Some(inode) if self.content.fsync_uploads(inode.flags.placement()) => backup(),
            _ => Ok(()),
        }
    }

    /// Calls `visit` with the blob and length of each of a file's data extents.
    fn each_blob(&self, zone: &dyn Zone, ino: Ino, visit: &mut dyn FnMut(BlobId, u64)) -> Result<()> {
        let mut at = 0;
        loop {
            let (mut found, mut located) = (Vec::new(), Vec::new());
            zone.read(&mut |state| {
                let inode = state.inode(ino)?.ok_or(Error::Stale)?;
                if inode.kind == FileKind::Regular {
                    found = machine::extents(state, ino, at, u64::MAX, EXTENTS)?;
                }
                for (_, extent) in &found {
                    located.extend(state.locate(*extent)?);
                }
                Ok(())
            })?;
            let Some((start, last)) = found.last() else { return Ok(()) };
            at = start + last.len;
            located.iter().filter(|extent| extent.blob.is_some()).for_each(|extent| visit(extent.blob, extent.len));
            if found.len() < EXTENTS {
                return Ok(());
            }
        }
    }
}
