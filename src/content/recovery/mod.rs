//! Startup recovery: [`Recovery`] reconciles the segments and stored blobs with the zones' metadata.
//!
//! It runs after the zones have replayed their WAL, for which they use [`replay`].

pub(crate) mod replay;
pub(crate) mod stale_copy;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nexus_kernel::model::BlobState;
use nexus_kernel::query::history::{pinned_blobs, read};
use nexus_kernel::util::cold::{ColdCollect, ColdSort};
use nexus_kernel::{BlobId, Error, ObjectStore, Result, StoreId, Zone, block_on};
use parking_lot::Mutex;

use crate::checksum::ChecksumStore;
use crate::context::Context;
use crate::integrity::defects::Defect;
use crate::layout::parse_name;
use crate::metadata::{KnownBlob, known_blobs};
use crate::segment::Segment;
use crate::segment::table::SegmentTable;
use crate::space::deletion::DeletionQueue;
use crate::space::gc_signal::GcSignal;
use crate::space::reservations::Reservations;
use crate::space::zones::ZoneRegistry;
use crate::store_table::StoreTable;
use crate::zones::{ZoneSet, is_own};

/// Page size when listing a store.
const LIST_BLOBS: usize = 1024;

/// The ids of a store's new owner begin further than this above those of the fenced one.
const OWN_IDS: u64 = 1 << 16;

/// Runs startup recovery.
pub(crate) struct Recovery {
    ctx: Arc<Context>,
    stores: Arc<StoreTable>,
    segments: Arc<SegmentTable>,
    checksums: Arc<ChecksumStore>,
    deletions: Arc<DeletionQueue>,
    zones: Arc<ZoneRegistry>,
    reservations: Arc<Reservations>,
    signal: Arc<GcSignal>,
    never_sent: Mutex<BTreeSet<BlobId>>,
}

impl Recovery {
    #[allow(clippy::too_many_arguments, reason = "one argument per dependency")]
    pub(crate) fn new(
        ctx: Arc<Context>,
        stores: Arc<StoreTable>,
        segments: Arc<SegmentTable>,
        checksums: Arc<ChecksumStore>,
        deletions: Arc<DeletionQueue>,
        zones: Arc<ZoneRegistry>,
        reservations: Arc<Reservations>,
        signal: Arc<GcSignal>,
    ) -> Recovery {
        Recovery {
            ctx,
            stores,
            segments,
            checksums,
            deletions,
            zones,
            reservations,
            signal,
            never_sent: Mutex::default(),
        }
    }

    /// See [`crate::SegmentStore::recover_zone_set`].
    pub(crate) fn run(&self, set: &ZoneSet) -> Result<()> {
        let zones = &*set.all();
        let known = self.own_blobs(zones, set.holds_anything())?;
        if let Some((id, _)) = known.iter().find(|(id, blob)| blob.live > 0 && self.stores.of(**id).is_err()) {
            return Err(Error::Corrupt(format!(
                "files have content in store {}, which is missing from the data directory's list of stores; \
                 restore that list",
                id.store()
            )));
        }
        let mut sealed = BTreeMap::new();
        for store in self.stores.all() {
            if store.shape.volatile {
                // Its content was lost when the last process exited. Reads of it fail; everything else works.
                sealed.extend(self.presumed(store.id, &known));
                continue;
            }
            match list_sealed(&*store.objects) {
                Ok(listed) if store.objects.stats().is_some_and(|traffic| traffic.is_taken_over) => {
                    // Counting on from the new owner's blobs would take the ids of its next ones.
                    let end = self.segments.counter().next() + OWN_IDS;
                    sealed.extend(listed.into_iter().filter(|(id, _)| id.origin().1 < end || known.contains_key(id)));
                }
                Ok(listed) => sealed.extend(listed),
                Err(Error::Unavailable(why)) => {
                    tracing::warn!(
                        "{why}; assuming that the store's blobs are intact; they cannot be read until it responds"
                    );
                    sealed.extend(self.presumed(store.id, &known));
                }
                Err(error) => return Err(error),
            }
        }
        let local: Vec<_> = zones.iter().filter(|zone| !zone.is_replicated()).cloned().collect();
        let local = known_blobs(&local)?;
        let mut never_sent = BTreeSet::new();
        for (id, blob) in &known {
            match self.check_present(*id, blob, sealed.get(id).copied()) {
                // The cache may have it, or it may return. Until then only its own files are affected.
                Err(_) if self.was_stored(*id, blob) => {
                    tracing::error!("blob {:016x} is missing from its store, or truncated", id.0);
                    self.segments.defects.add_missing(*id, sealed.get(id).copied().unwrap_or(0));
                }
                // Backups do not wait for an additional store that is unreachable.
                Err(error) if self.ctx.was_restored(*id) && id.store() != StoreId(0) => {
                    tracing::error!("content was lost with the volume's original disk: {error}");
                    never_sent.insert(*id);
                }
                // Other members may have copies, and the rest of the volume should stay available.
                Err(error) if local.get(id).is_none_or(|blob| blob.live == 0) => {
                    tracing::error!("content of a replicated zone is unavailable: {error}");
                    let present = self.present_bytes(*id, sealed.get(id).copied());
                    self.segments.defects.add_missing(*id, present.unwrap_or(0));
                }
                other => other?,
            }
        }
        *self.never_sent.lock() = never_sent;
        {
            let mut counter = self.segments.counter();
            known.keys().chain(sealed.keys()).for_each(|id| counter.observe(*id));
            for zone in zones {
                read(&**zone, pinned_blobs)?.into_iter().for_each(|id| counter.observe(id));
            }
            sealed.keys().filter(|id| self.stores.is_remote(**id)).for_each(|id| counter.observe_remote(*id));
        }
        if set.holds_anything() || zones.iter().any(|zone| zone.is_replicated()) {
            self.deletions.defer_leftovers(self.unknown(&known, &sealed)?);
            self.note_unverified(&known, &local);
        } else {
            self.resume_segments(&known, &sealed)?;
            self.condemn_unknown(&known, &sealed)?;
        }
        self.zones.register(set);
        self.reservations.load()?;
        self.ctx.mark_recovered();
        self.signal.work();
        Ok(())
    }

    /// See [`crate::SegmentStore::never_sent`].
    pub(crate) fn never_sent(&self) -> Vec<BlobId> {
        self.never_sent.lock().iter().copied().collect()
    }

    /// Records the zones' data in inherited segments that has no checksum, because an earlier release wrote it or power
    /// failed. Sealing gives it one, which proves nothing until the data has been compared with a copy.
    fn note_unverified(&self, known: &BTreeMap<BlobId, KnownBlob>, local: &BTreeMap<BlobId, KnownBlob>) {
        if self.ctx.config.look_only {
            return;
        }
        let mut unverified = Vec::new();
        for segment in self.segments.all() {
            let id = segment.id();
            let Some(blob) = known.get(&id) else { continue };
            if blob.live > local.get(&id).map_or(0, |blob| blob.live) {
                unverified.push((id, segment.checksums().uncovered(0..blob.len)));
            }
        }
        self.segments.defects.add_all(Defect::Unverified, &unverified);
    }

    /// Condemns the leftovers that no zone refers to. Call this once all zones are up to date.
    pub(crate) fn resolve_leftovers(&self, set: &ZoneSet) -> Result<()> {
        let known = self.own_blobs(&set.all(), true)?;
        self.deletions.resolve_leftovers(|id| !known.contains_key(&id) && !set.holds(id));
        Ok(())
    }

    /// The zones' records of the blobs that this node owns. Unless a zone is replicated or `others` is set, it owns all
    /// of them.
    fn own_blobs(&self, zones: &[Arc<dyn Zone>], others: bool) -> Result<BTreeMap<BlobId, KnownBlob>> {
        let mut known = known_blobs(zones)?;
        if others || zones.iter().any(|zone| zone.is_replicated()) {
            known.retain(|id, _| is_own(self.ctx.config.writer, *id));
        }
        Ok(known)
    }

    /// Lists all segments and sealed blobs, with their lengths.
    pub(crate) fn list_files(&self) -> Result<BTreeMap<BlobId, u64>> {
        let mut found = BTreeMap::new();
        for store in self.stores.all() {
            found.extend(list_sealed(&*store.objects)?);
        }
        for (name, len) in self.ctx.disk.list(&self.ctx.layout.segments)? {
            if let Some(id) = parse_name(&name, ".seg") {
                found.entry(id).or_insert(len);
            }
        }
        Ok(found)
    }

    /// The blobs that a store should hold when it cannot be listed: all known ones that have no local segment.
    fn presumed(&self, store: StoreId, known: &BTreeMap<BlobId, KnownBlob>) -> BTreeMap<BlobId, u64> {
        let present = known.iter().filter(|(id, _)| id.store() == store && !self.segments.contains(**id));
        present.map(|(id, blob)| (*id, blob.len)).collect()
    }

    /// The length of a blob's segment or of its `sealed` object, whichever is longer.
    fn present_bytes(&self, id: BlobId, sealed: Option<u64>) -> Option<u64> {
        sealed.max(self.segments.get(id).map(|segment| segment.tail()))
    }

    fn was_stored(&self, id: BlobId, blob: &KnownBlob) -> bool {
        !self.segments.contains(id) && self.checksums.was_sealed(id, blob.state)
    }

    fn check_present(&self, id: BlobId, blob: &KnownBlob, sealed: Option<u64>) -> Result<()> {
        match self.present_bytes(id, sealed) {
            Some(len) if len >= blob.len => Ok(()),
            _ if blob.live == 0 => Ok(()),
            Some(len) => Err(Error::Corrupt(format!(
                "blob {:016x} has {len} bytes, but files refer to bytes up to {}: its file is truncated. \
                 Restore the complete file",
                id.0, blob.len
            ))),
            None => Err(Error::Corrupt(format!(
                "blob {:016x} is missing, though files refer to {} bytes of it: {} does not exist, and the object \
                 store does not have it. Restore the file",
                id.0,
                blob.live,
                self.ctx.layout.segment(id).display()
            ))),
        }
    }

    /// Reopens inherited segments that were open, if a write stream can use them. The others wait to be sealed.
    fn resume_segments(&self, known: &BTreeMap<BlobId, KnownBlob>, sealed: &BTreeMap<BlobId, u64>) -> Result<()> {
        let mut ids: Vec<_> = self.segments.ids().into_iter().filter(|id| known.contains_key(id)).collect();
        // Newest first, since it was written to last.
        ids.cold_sort_by_key(|id| std::cmp::Reverse(id.origin()));
        for id in ids {
            let (Some(blob), Ok(store)) = (known.get(&id), self.stores.of(id)) else { continue };
            let is_sealed = sealed.get(&id).is_some_and(|len| *len >= blob.len);
            if is_sealed && self.ctx.config.look_only {
                continue;
            }
            if is_sealed
                && self.stores.is_remote(id)
                && let Some(segment) = self.segments.get(id)
                && !self.checksums.matches_segment(id, segment.checksums())
            {
                // Either power failed after the upload, or another copy of this data directory uploaded it, possibly
                // with more data.
                match self.checksums.recompute(id) {
                    Ok(_) => {}
                    // Keep the segment. Sealing it will find the existing object.
                    Err(Error::Unavailable(_)) => continue,
                    Err(error) => return Err(error),
                }
            }
            let mut streams = store.streams.lock();
            let mut segments = self.segments.lock_for_recovery();
            let Some(segment) = segments.get(&id).cloned() else { continue };
            if is_sealed {
                // The move into the store was durable, but the removal of the segment file was not.
                segments.remove(&id);
                // WAL recovery may have opened it.
                self.segments.close_file(id);
                self.ctx.remove_file(segment.path())?;
                continue;
            }
            let begun = self.upload_begun(id, blob.len);
            segment.cut_tail(begun.unwrap_or(blob.len));
            // The bytes beyond the metadata will be overwritten, so their checksums must be gone first.
            if begun.is_none() && segment.checksums().forget(blob.len..u64::MAX) && !self.ctx.config.look_only {
                segment.sync(&*self.ctx.disk)?;
            }
            let limit = streams.sizes().shared;
            let can_grow = blob.len < limit && begun.is_none() && !segment.checksums().is_log_stale();
            if blob.state == BlobState::Open && can_grow {
                let file = self.ctx.disk.open(segment.path())?;
                let tail = blob.len.next_multiple_of(4096);
                let len = file.len()?;
                let inherited = Segment::inherited(id, segment.path().to_owned(), len, self.ctx.now_ms())
                    .with_checksums(segment.checksums().clone());
                let reopened = Arc::new(inherited.reopen(tail, limit.max(len), file));
                if streams.adopt(&reopened) {
                    segments.insert(id, reopened);
                }
            }
        }
        Ok(())
    }

    /// If a previous process began to upload the segment, returns the length in its checksum file. The store may have
    /// the object or still receive it, so the segment must not change.
    fn upload_begun(&self, id: BlobId, known: u64) -> Option<u64> {
        let sums = if self.stores.is_remote(id) { self.checksums.load(id).ok()? } else { return None };
        (sums.len >= known).then_some(sums.len)
    }

    /// Condemns files that no zone knows: dropped blobs, and blobs used only by commands that were lost. The WAL may
    /// still refer to them, so they are deleted only after the zones' next GC barrier.
    fn condemn_unknown(&self, known: &BTreeMap<BlobId, KnownBlob>, sealed: &BTreeMap<BlobId, u64>) -> Result<()> {
        let unknown = self.unknown(known, sealed)?;
        if !unknown.is_empty() {
            tracing::info!("{} blobs are unreferenced and will be deleted", unknown.len());
        }
        self.deletions.condemn(unknown);
        Ok(())
    }

    /// Blobs that have a segment, an object or a checksum file, but no record.
    fn unknown(&self, known: &BTreeMap<BlobId, KnownBlob>, sealed: &BTreeMap<BlobId, u64>) -> Result<BTreeSet<BlobId>> {
        let mut unknown: BTreeSet<BlobId> = self.segments.ids().into_iter().cold_collect();
        unknown.extend(sealed.keys().copied());
        for (name, _) in self.ctx.disk.list(&self.ctx.layout.sums)? {
            unknown.extend([".new", ".log"].into_iter().find_map(|suffix| parse_name(&name, suffix)));
        }
        unknown.extend(self.checksums.files.list()?);
        unknown.retain(|id| !known.contains_key(id));
        Ok(unknown)
    }
}

fn list_sealed(store: &dyn ObjectStore) -> Result<BTreeMap<BlobId, u64>> {
    let mut found = BTreeMap::new();
    let mut after = BlobId::BEFORE_CONTENT;
    loop {
        let page = block_on(store.list(after, LIST_BLOBS))?;
        let Some(last) = page.last() else { return Ok(found) };
        after = last.id;
        // A listed object is complete, even if the listing does not give its length.
        found.extend(page.iter().map(|object| (object.id, object.len.unwrap_or(u64::MAX))));
    }
}
