//! What this member lacks of a zone's content, and what only it has.

use nexus_kernel::Result;

use super::census;
use crate::cluster::node::JoinedZone;

/// Returns the live bytes that this member is meant to have, and has not got yet. That is known only if the zone has no
/// store, and wants a replica on each full member. Otherwise a member is meant to have just what it has pinned.
pub fn missing_bytes(joined: &JoinedZone) -> Result<u64> {
    let copies = joined.copies();
    if joined.is_witness() || joined.store_writer().is_some() || copies.replica_count() <= copies.data_members().len() {
        return Ok(0);
    }
    let mut missing = 0;
    for (id, blob) in census::live_blobs(joined)? {
        if id.origin().0 == joined.writer() {
            continue;
        }
        let here = joined.local_content().inventory(id)?;
        if here.overlap(0..blob.len) < blob.len {
            missing += census::live_ranges(&**joined.zone(), id)?.without(&here).bytes();
        }
    }
    Ok(missing)
}

/// Returns the live bytes of which this member has the only copy among the members that respond. Must not be called from
/// an async task.
pub fn last_copy_bytes(joined: &JoinedZone) -> Result<u64> {
    let mut bytes = 0;
    census::take(joined, 2, &mut |_, copies| {
        if !copies.is_in_bucket
            && let Some(here) = copies.held.get(&joined.member())
        {
            bytes += copies.on_fewer_than(2).within(here).bytes();
        }
        Ok(())
    })?;
    Ok(bytes)
}
