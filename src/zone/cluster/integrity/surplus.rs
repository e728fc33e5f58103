//! Frees this node's replicas of content that enough other members have.
//!
//! Two members may do that at once, each counting on the other's copy. So a member first stops serving its copy, then
//! reads the others', and only then frees it. Of two that overlap, at least one finds the other's copy missing.

use std::collections::BTreeSet;

use nexus_kernel::{BlobId, Error, ReadSet, Result, Zone};

use super::census::{self, BlobCopies, Holder};
use super::verification::unreadable;
use crate::cluster::node::JoinedZone;
use crate::cluster::replication::Ranges;

/// Frees the surplus, except in the blobs `pinned`, and returns its size. Must not be called from an async task.
pub fn free(joined: &JoinedZone, pinned: &BTreeSet<BlobId>) -> Result<u64> {
    let refused = |why: &str| Err(Error::Unavailable(format!("{why}: see `nexus-fuse zone status`")));
    let Some(_trimming) = joined.integrity.trimming.try_lock() else {
        return Err(Error::Unavailable("the zone is being trimmed already".into()));
    };
    let replicas = joined.replica_store();
    if joined.is_witness() {
        return refused("this node is a witness, and has no replicas");
    }
    if joined.integrity.is_collection_suspended() || !replicas.distrusted(joined.index()).is_empty() {
        return refused("no replica is freed until the zone is repaired");
    }
    joined.zone().confirm_quorum()?;
    joined.zone().read_barrier(ReadSet::Anything)?;
    let wanted = joined.copies().replica_count();
    let mut freed_bytes = 0;
    let result = census::take(joined, usize::MAX, &mut |holders, copies| {
        let blob = copies.blob;
        let Some(here) = copies.held.get(&joined.member()) else { return Ok(()) };
        let surplus = here.within(&copies.live).without(&copies.on_fewer_than(wanted + 1));
        if surplus.is_empty() || blob.origin().0 == joined.writer() || pinned.contains(&blob) {
            return Ok(());
        }
        replicas.distrust(joined.index(), blob, &surplus);
        let dropped = read_elsewhere(joined, holders, copies, &surplus).and_then(|verified| {
            let safe = surplus.without(&verified.on_fewer_than(wanted));
            replicas.drop_ranges(joined.index(), blob, &safe)?;
            Ok(safe.bytes())
        });
        replicas.trust(joined.index(), blob, &surplus);
        freed_bytes += dropped?;
        Ok(())
    });
    joined.integrity.announce_inventory();
    result.map(|_| freed_bytes)
}

/// Returns the copies of `ranges` that the other members really serve.
fn read_elsewhere(joined: &JoinedZone, holders: &[Holder], copies: &BlobCopies, ranges: &Ranges) -> Result<BlobCopies> {
    let mut verified =
        BlobCopies { blob: copies.blob, live: ranges.clone(), held: Default::default(), is_in_bucket: false };
    for holder in holders.iter().filter(|holder| holder.id != joined.member()) {
        let missing = unreadable(joined, std::iter::once(holder), copies, ranges.clone())?;
        verified.held.insert(holder.id, ranges.without(&missing));
    }
    Ok(verified)
}
