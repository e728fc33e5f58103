//! Queries over the zones' blob records and extents.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus_kernel::model::{Blob, BlobState, Extent};
use nexus_kernel::query::history::{head, read};
use nexus_kernel::query::scan::{covered_bytes, pinned_extents};
use nexus_kernel::{BlobId, Ino, Result, Zone, machine};

pub(crate) use nexus_kernel::query::scan::{BlobExtent, blob_extents, find_blob, member_blobs};

/// The number of a file's extents per read transaction.
const PAGE_EXTENTS: usize = 1024;
/// A blob with more extents and pins than this is judged by its counter.
const MAX_COUNTED_EXTENTS: usize = 1 << 16;

/// A blob's records, combined over all zones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KnownBlob {
    /// Open if any zone says so.
    pub state: BlobState,
    /// The minimum length that the blob must have.
    pub len: u64,
    /// Bytes that extents and pins refer to, in all zones.
    pub live: u64,
}

impl KnownBlob {
    /// Whether less than `percent` of it is live. Shared content can have more live bytes than there are.
    pub(crate) fn is_below(&self, percent: u64) -> bool {
        u128::from(self.live) * 100 < u128::from(self.len) * u128::from(percent)
    }
}

/// All blobs that any of the zones knows.
pub(crate) fn known_blobs(zones: &[Arc<dyn Zone>]) -> Result<BTreeMap<BlobId, KnownBlob>> {
    let mut known: BTreeMap<BlobId, KnownBlob> = BTreeMap::new();
    for zone in zones {
        add_records(&mut known, &member_blobs(&**zone)?);
    }
    Ok(known)
}

/// Combines the records of one more zone with those in `known`.
pub(crate) fn add_records(known: &mut BTreeMap<BlobId, KnownBlob>, records: &BTreeMap<BlobId, Blob>) {
    for (id, blob) in records {
        let one = known.entry(*id).or_insert(KnownBlob { state: BlobState::Sealed, len: 0, live: 0 });
        one.len = one.len.max(blob.len);
        one.live = one.live.saturating_add(blob.live);
        if blob.state == BlobState::Open {
            one.state = BlobState::Open;
        }
    }
}

/// Like [`known_blobs`], but a byte that has several pins, or is pinned and in a live file, counts once, if that may
/// put its blob below `percent`. This reads the pins of every blob, and the extents of those blobs.
pub(crate) fn known_blobs_exactly(zones: &[Arc<dyn Zone>], percent: u64) -> Result<BTreeMap<BlobId, KnownBlob>> {
    let mut known = known_blobs(zones)?;
    for zone in zones {
        if read(&**zone, head)?.is_none() {
            continue;
        }
        for (id, blob) in member_blobs(&**zone)?.into_iter().filter(|(_, blob)| blob.live > 0) {
            let pins = pinned_extents(&**zone, id)?;
            let in_files = blob.live.saturating_sub(pins.iter().map(|pin| pin.len).sum());
            let overlap = blob.live.saturating_sub(in_files.max(covered_bytes(pins)));
            let Some(all) = known.get_mut(&id).filter(|_| overlap > 0) else { continue };
            if !(KnownBlob { live: all.live.saturating_sub(overlap), ..*all }).is_below(percent) {
                continue;
            }
            if let (extents, true) = blob_extents(&**zone, id, MAX_COUNTED_EXTENTS)? {
                all.live = all.live.saturating_sub(blob.live).saturating_add(covered_bytes(extents));
            }
        }
    }
    Ok(known)
}

/// Lists a file's extents that start at or after `from` and are in blobs that `choose` selects, up to about `limit`.
/// Also returns whether the list is complete. Those of a snapshot or branch are located.
pub(crate) fn file_extents(
    zone: &dyn Zone,
    (ino, from): (Ino, u64),
    choose: impl Fn(BlobId) -> bool,
    limit: usize,
) -> Result<(Vec<(BlobId, BlobExtent)>, bool)> {
    let (mut found, mut next) = (Vec::new(), Some(from));
    while let Some(start) = next.filter(|_| found.len() < limit) {
        zone.read(&mut |state| {
            let page = machine::extents(state, ino, start, u64::MAX, PAGE_EXTENTS)?;
            next = page.last().filter(|_| page.len() >= PAGE_EXTENTS).map(|(at, extent)| at + extent.len);
            for (mut offset, extent) in page {
                for Extent { len, blob, blob_offset } in state.locate(extent)? {
                    if offset >= from && found.len() < limit && blob.is_some() && choose(blob) {
                        found.push((blob, BlobExtent { ino, offset, blob_offset, len }));
                    }
                    offset += len;
                }
            }
            Ok(())
        })?;
    }
    let complete = found.len() < limit;
    Ok((found, complete))
}
