//! Repairs extents and blob records to match the stored content.

use std::cell::RefCell;
use std::collections::BTreeMap;

use nexus_kernel::model::{Blob, BlobState, Extent, FileKind, MAX_FILE_BYTES};
use nexus_kernel::{BlobId, ContentStore, Error, Ino, Result};

use super::model::Unreadable;
use super::{Repair, has_data};
use crate::SegmentStore;
use crate::segment::table::BlobPhase;

/// Looks up the actual state of blobs, once each.
pub(super) struct BlobLookup<'a> {
    store: &'a SegmentStore,
    records: BTreeMap<BlobId, Blob>,
    known: RefCell<BTreeMap<BlobId, Option<StoredBlob>>>,
}

/// The state of a blob that exists.
#[derive(Clone, Copy)]
struct StoredBlob {
    len: u64,
    sealed: bool,
}

impl BlobLookup<'_> {
    pub(super) fn new(store: &SegmentStore, records: BTreeMap<BlobId, Blob>) -> BlobLookup<'_> {
        BlobLookup { store, records, known: RefCell::default() }
    }

    /// Returns how many of an extent's first bytes its blob contains. An extent without a blob lacks none.
    pub(super) fn present_bytes(&self, extent: &Extent) -> Result<u64> {
        if !extent.blob.is_some() {
            return Ok(extent.len);
        }
        Ok(self.of(extent.blob)?.map_or(0, |stored| stored.len).saturating_sub(extent.blob_offset).min(extent.len))
    }

    /// The length with which a blob reached a remote store that outlasts the process.
    fn uploaded_len(&self, blob: BlobId) -> Option<u64> {
        let SegmentStore { stores, reader, checksums, .. } = self.store;
        let record = self.records.get(&blob)?;
        if stores.of(blob).ok()?.shape.volatile || !reader.is_remote(blob) || !checksums.was_sealed(blob, record.state)
        {
            return None;
        }
        Some(checksums.get(blob).map_or(record.len, |sums| sums.len))
    }

    /// Returns `None` only if the blob is gone for good. An uploaded one counts as whole, since the cache may have it and
    /// the store may get it back.
    fn of(&self, blob: BlobId) -> Result<Option<StoredBlob>> {
        if let Some(known) = self.known.borrow().get(&blob) {
            return Ok(*known);
        }
        if !self.store.has_store(blob.store()) {
            return Err(Error::Corrupt(format!(
                "files have content in store {}, which is missing from the data directory's list of stores; restore \
                 that list",
                blob.store()
            )));
        }
        let mut found = self.store.reader.blob_len(blob);
        if let Some(uploaded) = self.uploaded_len(blob) {
            let present = match found {
                Err(Error::NotFound | Error::Corrupt(_)) => 0,
                other => other?,
            };
            if present < uploaded {
                self.store.segments.defects.add_missing(blob, present);
            }
            found = Ok(present.max(uploaded));
        }
        let stored = match found {
            Ok(len) => Some(StoredBlob { len, sealed: self.store.segments.phase_of(blob) == BlobPhase::NotASegment }),
            Err(Error::NotFound) => None,
            Err(error) => return Err(error),
        };
        self.known.borrow_mut().insert(blob, stored);
        Ok(stored)
    }
}

/// What the extents require of a blob.
#[derive(Clone, Copy, Default)]
struct Need {
    live: u64,
    end: u64,
}

impl Repair {
    /// Repairs extents that are invalid or whose data is missing.
    pub(super) fn extents(&mut self, unreadable: &Unreadable, lookup: &BlobLookup<'_>) -> Result<()> {
        self.mark_unreadable(unreadable);
        let mut inos: Vec<u64> = self.model.extents.keys().map(|(ino, _)| *ino).collect();
        inos.dedup();
        for ino in inos {
            let extents = self.model.extents_of(ino);
            let has_bytes = extents.iter().any(|(_, extent)| has_data(extent.blob));
            let home = match self.model.inodes.get(&ino).map(|inode| inode.kind) {
                Some(FileKind::Regular) => ino,
                _ if has_bytes => {
                    let home = self.next_ino()?;
                    let inode = self.blank(FileKind::Regular);
                    self.model.inodes.insert(home, inode);
                    self.report(format_args!("inode {ino}: not a regular file; moved its data to inode {home}"));
                    self.adopt(home)?;
                    self.model.index_names();
                    home
                }
                _ => {
                    self.report(format_args!("inode {ino}: not a regular file; released its reserved space"));
                    self.forget_extents(ino);
                    continue;
                }
            };
            self.forget_extents(ino);
            self.file(home, &extents, lookup)?;
        }
        Ok(())
    }

    /// Marks the range of each undecodable extent as lost, up to the next extent or the end of the file.
    fn mark_unreadable(&mut self, unreadable: &Unreadable) {
        for (ino, at) in &unreadable.extents {
            let next = self.model.extents.range((*ino, *at)..=(*ino, u64::MAX)).next().map(|((_, next), _)| *next);
            let size = self.model.inodes.get(ino).map_or(0, |inode| inode.size);
            let end = next.unwrap_or(size).min(size.max(*at));
            if end > *at {
                let lost = Extent { len: end - at, blob: BlobId::LOST, blob_offset: 0 };
                self.model.extents.insert((*ino, *at), lost);
                self.report(format_args!(
                    "inode {ino}: {} bytes at {at} are lost because their extent record is unreadable",
                    end - at
                ));
                self.lose(*ino, end - at);
            }
        }
    }

    /// Reinserts the valid parts of one file's extents.
    fn file(&mut self, ino: u64, extents: &[(u64, Extent)], lookup: &BlobLookup<'_>) -> Result<()> {
        let mut end = 0u64;
        let mut data_end = 0u64;
        for (at, extent) in extents {
            let (mut at, mut extent) = (*at, *extent);
            let place = format!("inode {ino}, extent at {at}");
            let stop = at.checked_add(extent.len).filter(|stop| extent.len > 0 && *stop <= MAX_FILE_BYTES);
            let Some(stop) = stop else {
                self.report(format_args!("{place}: removed, as its length of {} bytes is invalid", extent.len));
                continue;
            };
            if at < end {
                let cut = end.min(stop) - at;
                self.report(format_args!("{place}: trimmed {cut} bytes that overlap the previous extent"));
                if cut == extent.len {
                    continue;
                }
                (at, extent) = (at + cut, extent.part(cut, extent.len - cut));
            }
            end = stop;
            if has_data(extent.blob) {
                data_end = stop;
            }
            self.bytes(ino, at, extent, lookup)?;
        }
        if let Some(inode) = self.model.inodes.get_mut(&ino)
            && data_end > inode.size
        {
            let old = std::mem::replace(&mut inode.size, data_end);
            self.report(format_args!("inode {ino}: corrected its size from {old} to {data_end} bytes"));
        }
        Ok(())
    }

    /// Keeps the part of an extent that its blob contains, and marks the rest as lost.
    fn bytes(&mut self, ino: u64, at: u64, extent: Extent, lookup: &BlobLookup<'_>) -> Result<()> {
        let present = match extent.blob.is_some() {
            true => lookup.of(extent.blob)?.map_or(0, |stored| stored.len),
            false => u64::MAX,
        };
        let kept = present.saturating_sub(extent.blob_offset).min(extent.len);
        if kept > 0 {
            self.model.extents.insert((ino, at), extent.part(0, kept));
        }
        if kept < extent.len {
            let lost = Extent { len: extent.len - kept, blob: BlobId::LOST, blob_offset: 0 };
            self.model.extents.insert((ino, at + kept), lost);
            self.report(format_args!(
                "{}: {} bytes at {} are lost, as blob {:016x} has only {present} bytes; reading them will fail",
                self.path(ino),
                lost.len,
                at + kept,
                extent.blob.0
            ));
            self.lose(ino, lost.len);
        }
        Ok(())
    }

    /// Rebuilds blob records and back references from the extents, the `pinned` ranges and the stored content.
    pub(super) fn blobs(&mut self, pinned: &[Extent], lookup: &BlobLookup<'_>) -> Result<()> {
        let mut needs: BTreeMap<BlobId, Need> = BTreeMap::new();
        let mut missing = Vec::new();
        for extent in self.model.extents.values().chain(pinned).filter(|extent| extent.blob.is_some()) {
            let need = needs.entry(extent.blob).or_default();
            need.live = need.live.saturating_add(extent.len);
            need.end = need.end.max(extent.blob_offset.saturating_add(extent.len));
        }
        for ((ino, _), extent) in self.model.extents.iter().filter(|(_, extent)| extent.blob.is_some()) {
            if !self.model.refs.contains(&(extent.blob.0, *ino)) {
                missing.push((extent.blob.0, *ino));
            }
        }
        missing.dedup();
        for (blob, ino) in missing {
            if self.model.refs.insert((blob, ino)) {
                self.report(format_args!("blob {blob:016x}: restored the back reference to inode {ino}"));
            }
        }
        if self.model.blobs.remove(&BlobId::NONE).is_some() {
            self.report("removed a blob record with the invalid id 0");
        }
        let known: Vec<BlobId> = self.model.blobs.keys().copied().collect();
        for blob in known.into_iter().chain(needs.keys().copied()).collect::<std::collections::BTreeSet<_>>() {
            let need = needs.get(&blob).copied().unwrap_or_default();
            self.blob(blob, need, lookup)?;
        }
        let stray: Vec<(u64, u64)> = self
            .model
            .refs
            .iter()
            .copied()
            .filter(|(blob, _)| !self.model.blobs.contains_key(&BlobId(*blob)))
            .collect();
        for (blob, ino) in stray {
            self.model.refs.remove(&(blob, ino));
            self.report(format_args!("blob {blob:016x}: has no record; removed its back reference to inode {ino}"));
        }
        Ok(())
    }

    fn blob(&mut self, id: BlobId, need: Need, lookup: &BlobLookup<'_>) -> Result<()> {
        let stored = if need.live > 0 || self.model.blobs.contains_key(&id) { lookup.of(id)? } else { None };
        let old = self.model.blobs.get(&id).copied();
        let state = match (old, stored) {
            (Some(old), _) => old.state,
            (None, Some(StoredBlob { sealed: true, .. })) => BlobState::Sealed,
            (None, _) => BlobState::Open,
        };
        let recorded = old.map_or(0, |old| old.len);
        let len = match stored {
            Some(stored) if stored.sealed && state == BlobState::Sealed => stored.len,
            Some(stored) => recorded.max(need.end).min(stored.len),
            None => recorded,
        };
        let new = Blob { store: old.map_or(id.store(), |old| old.store), state, len, live: need.live };
        match old {
            None => self.report(format_args!("blob {:016x}: recreated its record, with {} live bytes", id.0, new.live)),
            Some(old) if old.live != new.live => {
                self.report(format_args!("blob {:016x}: set its live bytes to {} (was {})", id.0, new.live, old.live));
            }
            Some(_) => {}
        }
        if let Some(old) = old
            && old.len != new.len
        {
            self.report(format_args!("blob {:016x}: set its length to {} bytes (was {})", id.0, new.len, old.len));
        }
        self.model.blobs.insert(id, new);
        Ok(())
    }

    /// The bytes covered by each file's extents.
    pub(super) fn allocated(&self) -> BTreeMap<u64, u64> {
        let mut sums: BTreeMap<u64, u64> = BTreeMap::new();
        for ((ino, _), extent) in &self.model.extents {
            let sum = sums.entry(*ino).or_default();
            *sum = sum.saturating_add(extent.len);
        }
        sums
    }

    /// Highest inode number in use.
    pub(super) fn highest(&self) -> Ino {
        self.model.inodes.keys().next_back().map_or(Ino::ROOT, |ino| Ino(*ino))
    }

    fn forget_extents(&mut self, ino: u64) {
        for (at, _) in self.model.extents_of(ino) {
            self.model.extents.remove(&(ino, at));
        }
    }
}
