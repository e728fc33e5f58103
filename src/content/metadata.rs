//! Queries over the zones' blob records and extents.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use nexus_kernel::model::{self, BlobState, Extent, keys};
use nexus_kernel::query::scan::pages_between;
use nexus_kernel::{BlobId, Ino, Result, Table, Zone};

pub use nexus_kernel::query::scan::{BlobExtent, blob_extents, find_blob, zone_blobs};

/// A blob's records, combined over all zones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KnownBlob {
    /// Open if any zone says so.
    pub state: BlobState,
    /// The minimum length that the blob must have.
    pub len: u64,
    /// Bytes that extents refer to, in all zones.
    pub live: u64,
}

impl KnownBlob {
    /// Whether less than `percent` of it is live. Shared content can have more live bytes than there are.
    pub fn is_below(&self, percent: u64) -> bool {
        u128::from(self.live) * 100 < u128::from(self.len) * u128::from(percent)
    }
}

/// All blobs that any of the zones knows.
pub fn known_blobs(zones: &[Arc<dyn Zone>]) -> Result<BTreeMap<BlobId, KnownBlob>> {
    let mut known: BTreeMap<BlobId, KnownBlob> = BTreeMap::new();
    for zone in zones {
        for (id, blob) in zone_blobs(&**zone)? {
            let one = known.entry(id).or_insert(KnownBlob { state: BlobState::Sealed, len: 0, live: 0 });
            one.len = one.len.max(blob.len);
            one.live = one.live.saturating_add(blob.live);
            if blob.state == BlobState::Open {
                one.state = BlobState::Open;
            }
        }
    }
    Ok(known)
}

/// Lists a file's extents that start at or after `from` and are in blobs that `choose` selects, up to about `limit`.
/// Also returns whether the list is complete.
pub fn file_extents(
    zone: &dyn Zone,
    (ino, from): (Ino, u64),
    choose: impl Fn(BlobId) -> bool,
    limit: usize,
) -> Result<(Vec<(BlobId, BlobExtent)>, bool)> {
    let mut found = Vec::new();
    let (start, end) = (keys::extent(ino, from), keys::extent(ino, u64::MAX));
    pages_between(zone, Table::Extent, start.to_vec(), &end, &mut |key, value| {
        let extent: Extent = model::decode("extent", value)?;
        if extent.blob.is_some() && choose(extent.blob) {
            let offset = keys::parse_pair(key)?.1;
            found.push((extent.blob, BlobExtent { ino, offset, blob_offset: extent.blob_offset, len: extent.len }));
        }
        Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    let complete = found.len() < limit;
    Ok((found, complete))
}
