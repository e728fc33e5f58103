//! Finds replicas in which a release before 0.3.0 has put zeros, and corrects them.
//!
//! Those releases sent zeros for ranges without a grant, and `warmup` or a pin stored them with valid checksums. Such a
//! range is a whole extent of zeros. It is not served until the writer, once upgraded, has confirmed or replaced it.
//! If the writer is gone or has lost it, only the operator can say whether the file had zeros there.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use nexus_kernel::model::BlobLocator;
use nexus_kernel::query::scan::{BlobExtent, blob_extents};
use nexus_kernel::{BlobId, Error, Ino, Result};

use super::census::{live_ranges, other_data_members};
use crate::cluster::node::zone_dirs::{REPLICAS_CHECKED, set_marker};
use crate::cluster::node::{JoinedZone, heartbeat};
use crate::cluster::replication::{Part, Ranges};
use crate::cluster::rpc::{BlobRange, CallError, RpcError};

/// Polling interval.
const TICK: Duration = Duration::from_secs(2);
/// How much of an extent is read at a time. Most have a byte other than zero near their start.
const STEP_BYTES: u64 = 4096;
/// Timeout of a fetch from the writer.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Stops serving the doubtful ranges of a zone's replicas, unless they have been checked. Call it before any is read.
pub fn distrust_zeros(joined: &JoinedZone) {
    if joined.integrity.dir.join(REPLICAS_CHECKED).exists() {
        return;
    }
    for (blob, _) in joined.replica_store().blobs(joined.index()) {
        match zero_extents(joined, blob) {
            Ok(zeros) => joined.replica_store().distrust(joined.index(), blob, &zeros),
            Err(error) => tracing::warn!("cannot check the copy of blob {:016x}: {error}", blob.0),
        }
    }
}

/// Checks the doubtful ranges whenever no member is left that sends zeros. Runs until the zone is closed.
pub(crate) async fn run(zone: Weak<JoinedZone>) {
    let mut has_looked = false;
    loop {
        tokio::time::sleep(TICK).await;
        heartbeat::wait_while_quiescent(&zone).await;
        let Some(joined) = zone.upgrade() else { return };
        let has_released_member = joined.zone().replica().announcements().may_have_zeros();
        let is_checked = joined.integrity.dir.join(REPLICAS_CHECKED).exists();
        if !joined.has_vote() || has_released_member != is_checked {
            continue;
        }
        let must_look = !has_released_member && !has_looked;
        has_looked = !has_released_member;
        let step = tokio::task::spawn_blocking(move || {
            if must_look {
                // A released member may have sent more since the zone was opened.
                distrust_zeros(&joined);
                joined.integrity.announce_inventory();
            }
            let is_checked = !has_released_member && check_all(&joined);
            set_marker(&joined.integrity.dir, REPLICAS_CHECKED, is_checked)
        });
        if let Ok(Err(error)) = step.await {
            tracing::warn!("cannot record the check of a zone's replicas: {error}");
        }
    }
}

fn zero_extents(joined: &JoinedZone, blob: BlobId) -> Result<Ranges> {
    let mut zeros = Ranges::default();
    for extent in blob_extents(&**joined.zone(), blob, usize::MAX)?.0 {
        if is_doubtful(joined, blob, &extent)? {
            zeros.add(extent.blob_offset, extent.blob_offset.saturating_add(extent.len));
        }
    }
    Ok(zeros)
}

/// Whether the replica has an extent as zeros. A pin joins adjacent extents, so in a pin any zero is doubtful.
fn is_doubtful(joined: &JoinedZone, blob: BlobId, extent: &BlobExtent) -> Result<bool> {
    let is_pin = extent.ino == Ino(0);
    let end = extent.blob_offset.saturating_add(extent.len);
    let mut has_zeros = false;
    for start in (extent.blob_offset..end).step_by(STEP_BYTES as usize) {
        let mut bytes = vec![0; STEP_BYTES.min(end - start) as usize];
        if !joined.replica_store().read_for(joined.index(), blob, start, &mut bytes)? {
            break;
        }
        has_zeros |= bytes.contains(&0);
        let is_decided = if is_pin { has_zeros } else { bytes.iter().any(|byte| *byte != 0) };
        if is_decided {
            return Ok(is_pin);
        }
    }
    Ok(has_zeros)
}

/// Serves the doubtful ranges that no writer can confirm. For the operator's `zone repair --yes`.
pub fn accept_unconfirmed(joined: &JoinedZone) {
    let unconfirmed = std::mem::take(&mut *joined.integrity.unconfirmed.lock());
    for (blob, ranges) in unconfirmed {
        joined.replica_store().trust(joined.index(), blob, &ranges);
    }
    joined.integrity.announce_inventory();
}

/// Checks all doubtful ranges against their writers. Returns whether none is left.
fn check_all(joined: &JoinedZone) -> bool {
    let before = joined.replica_store().distrusted(joined.index());
    let mut checked = BTreeSet::new();
    for (blob, doubtful) in &before {
        match check(joined, *blob, doubtful) {
            Ok(()) => drop(checked.insert(*blob)),
            Err(error) => tracing::debug!("cannot check the copy of blob {:016x} yet: {error}", blob.0),
        }
    }
    let mut left = joined.replica_store().distrusted(joined.index());
    if left != before {
        joined.integrity.announce_inventory();
    }
    let is_done = left.is_empty();
    left.retain(|blob, _| checked.contains(blob));
    *joined.integrity.unconfirmed.lock() = left;
    is_done
}

/// Replaces the doubtful ranges of a blob with what its writer has. Those that it lacks stay doubtful.
fn check(joined: &JoinedZone, blob: BlobId, doubtful: &Ranges) -> Result<()> {
    let replicas = joined.replica_store();
    let live = doubtful.within(&live_ranges(&**joined.zone(), blob)?);
    let dead = doubtful.without(&live);
    if !dead.is_empty() {
        if joined.integrity.is_collection_suspended() || joined.is_removed() {
            return Err(Error::Unavailable("what is dead here may be live on other members".into()));
        }
        replicas.drop_ranges(joined.index(), blob, &dead)?;
        replicas.trust(joined.index(), blob, &dead);
    }
    let writer = other_data_members(joined).into_iter().find(|(_, about)| about.writer == blob.origin().0);
    let Some((id, about)) = writer else { return Ok(()) };
    let client = joined.links().client(id, &about)?;
    let unreachable = |error: CallError| Error::Unavailable(error.to_string());
    if joined.block_on(client.health(TIMEOUT)).map_err(unreachable)?.withheld_bytes > 0 {
        return Err(Error::Unavailable("its writer withholds content".into()));
    }
    let served = joined.block_on(client.kept_content(&[blob], TIMEOUT)).map_err(unreachable)?.pop().unwrap_or_default();
    for (start, end) in live.within(&served).iter() {
        for offset in (start..end).step_by(BlobLocator::CHUNK as usize) {
            let range = BlobRange { blob, offset, len: BlobLocator::CHUNK.min(end - offset), at_hand: false };
            match joined.block_on(client.fetch_range(range, false, TIMEOUT)) {
                Ok(fetched) => {
                    replicas.put_confirmed(joined.index(), &[Part { blob, offset, bytes: fetched.bytes }], &[])?
                }
                Err(CallError::Refused(RpcError::NotFound(_))) => {}
                Err(error) => return Err(unreachable(error)),
            }
        }
    }
    replicas.put(joined.index(), &[], &[blob])
}
