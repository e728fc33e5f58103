//! Selects small remote blobs for merging.
//!
//! Frequent fsyncs and slow writers create many small objects, each of which costs requests. Once a store has enough of
//! similar size, they are compacted into a larger one. Size classes are powers of 16, so a byte is copied at most once
//! per class, and fewer than [`ReclaimConfig::merge_blobs`] blobs remain per class and security domain
//! ([`SecurityDomain`]).
//!
//! [`ReclaimConfig::merge_blobs`]: crate::ReclaimConfig::merge_blobs

use std::collections::BTreeMap;

use nexus_kernel::model::BlobState;
use nexus_kernel::ports::content::SecurityDomain;
use nexus_kernel::{BlobId, Result, StoreId};

use super::{GcState, Reclaimer};
use crate::metadata::KnownBlob;

/// log2 of the ratio between size classes.
const CLASS_BITS: u32 = 4;

impl Reclaimer {
    /// Whether a blob is a candidate for merging.
    pub(super) fn is_small(&self, id: BlobId, blob: &KnownBlob) -> bool {
        let below = self.config.merge_below_bytes.min(self.store.stores.segment_bytes(id.store()) / 8);
        blob.state == BlobState::Sealed && (1..below).contains(&blob.live) && self.store.stores.is_remote(id)
    }

    /// The small blobs to merge now. One that several zones use can be listed more than once.
    pub(super) fn small(&self, known: &BTreeMap<BlobId, KnownBlob>, state: &GcState) -> Result<Vec<BlobId>> {
        let mut small: BTreeMap<(StoreId, SecurityDomain, u32), Vec<BlobId>> = BTreeMap::new();
        for (id, blob) in known {
            if self.is_small(*id, blob) && self.may_compact(*id, state) {
                let class = blob.live.ilog2() / CLASS_BITS;
                for (zone, _) in self.records(*id)?.into_iter().filter(|(_, record)| record.live > 0) {
                    small.entry((id.store(), SecurityDomain::of(&*zone), class)).or_default().push(*id);
                }
            }
        }
        Ok(small.into_values().filter(|blobs| blobs.len() >= self.config.merge_blobs.max(2)).flatten().collect())
    }
}
