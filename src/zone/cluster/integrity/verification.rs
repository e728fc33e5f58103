//! Reads the copies that remain before a departing member deletes its own.
//!
//! A census trusts each member's inventory, which lacks only the damage that a read or a scrub has found. A member that
//! leaves therefore fetches the other copy of what it holds. A removed one may not fetch, so it asks the members to read
//! what has only one copy among them. Either way, the holder of a damaged copy finds out and reports it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::{BlobId, Error, ReadSet, Result, Zone};

use super::census::{self, BlobCopies, Holder};
use crate::cluster::node::JoinedZone;
use crate::cluster::raft::MemberId;
use crate::cluster::replication::Ranges;
use crate::cluster::replication::replica_repair::by_chunk;
use crate::cluster::replication::serving::Gaps;
use crate::cluster::rpc::{BlobRange, CallError, ContentCheck, RpcError};

/// Timeout of a fetch. Longer than the holder's timeout for its own store.
const FETCH_TIMEOUT: Duration = Duration::from_secs(45);
/// How long the result of a verification stands. This bounds the work that a removed member can cause.
const PASS_LASTS: Duration = Duration::from_secs(600);
const FAILURE_LASTS: Duration = Duration::from_secs(10);

/// The last verification that a removed member has asked for.
pub(super) struct Verification {
    /// The other data members at its start.
    members: BTreeSet<MemberId>,
    result: ContentCheck,
    /// `None` while it runs.
    expires: Option<Instant>,
}

/// Tells a removed member whether the zone has all its content without it. Starts a verification if one is due. Must be
/// called on the node's runtime.
pub(crate) fn answer_removed_member(joined: &Arc<JoinedZone>) -> ContentCheck {
    if !joined.integrity.has_all_content(joined) {
        return ContentCheck::Unconfirmed;
    }
    let members: BTreeSet<MemberId> = census::other_data_members(joined).into_keys().collect();
    let mut last = joined.integrity.verification.lock();
    if let Some(last) = &*last
        && last.expires.is_none_or(|at| Instant::now() < at && last.members == members)
    {
        return last.result;
    }
    *last = Some(Verification { members: members.clone(), result: ContentCheck::Running, expires: None });
    let joined = joined.clone();
    tokio::task::spawn_blocking(move || {
        let (result, lasts) = match are_sole_copies_readable(&joined) {
            Ok(true) => (ContentCheck::Complete, PASS_LASTS),
            Ok(false) | Err(_) => (ContentCheck::Unconfirmed, FAILURE_LASTS),
        };
        *joined.integrity.verification.lock() =
            Some(Verification { members, result, expires: Some(Instant::now() + lasts) });
    });
    ContentCheck::Running
}

fn are_sole_copies_readable(joined: &JoinedZone) -> Result<bool> {
    let mut are_readable = true;
    let found = census::take(joined, 2, &mut |holders, copies| {
        let sole = copies.on_fewer_than(2).without(&copies.on_fewer_than(1));
        are_readable &= unreadable(joined, holders.iter(), copies, sole)?.is_empty();
        Ok(())
    })?;
    Ok(are_readable && found.gaps.is_empty())
}

/// Reads the `wanted` ranges of a blob from `holders`. Returns those that none of them serves, and that are still live.
/// Must not be called from an async task.
pub(crate) fn unreadable<'a>(
    joined: &JoinedZone,
    holders: impl Iterator<Item = &'a Holder>,
    copies: &BlobCopies,
    mut wanted: Ranges,
) -> Result<Ranges> {
    for holder in holders {
        if let Some(held) = copies.held.get(&holder.id) {
            wanted = wanted.without(&readable(joined, holder, copies.blob, &wanted.within(held))?);
        }
    }
    if wanted.is_empty() {
        return Ok(wanted);
    }
    // The blob may have been compacted meanwhile.
    joined.zone().try_read_barrier(ReadSet::Anything)?;
    Ok(wanted.within(&census::live_ranges(&**joined.zone(), copies.blob)?))
}

/// Returns the parts of `wanted` that a holder serves.
fn readable(joined: &JoinedZone, holder: &Holder, blob: BlobId, wanted: &Ranges) -> Result<Ranges> {
    let mut found = Ranges::default();
    for parts in by_chunk(wanted).into_values() {
        let (Some(first), Some(last)) = (parts.first(), parts.last()) else { continue };
        // One request for all parts fails if a byte between them is damaged.
        let all = first.start..last.end;
        for range in [all].into_iter().chain(parts) {
            if found.overlap(range.clone()) == range.end - range.start {
                continue;
            }
            found.add_all(&read(joined, holder, blob, range)?);
        }
    }
    Ok(found)
}

/// Returns the parts of a range that a holder has served. Fails if it does not respond.
fn read(joined: &JoinedZone, holder: &Holder, blob: BlobId, range: Range<u64>) -> Result<Ranges> {
    if joined.zone().is_closing() {
        return Err(Error::Unavailable("the zone is closed".into()));
    }
    let reply = match &holder.client {
        None => joined.local_content().read(blob, range.clone(), Gaps::Pad).ok(),
        Some(client) => {
            let request = BlobRange { blob, offset: range.start, len: range.end - range.start, at_hand: false };
            match joined.block_on(client.fetch_range(request, true, FETCH_TIMEOUT)) {
                Ok(reply) => Some(reply),
                Err(CallError::Refused(RpcError::NotFound(_))) => None,
                Err(error) => {
                    let member = holder.id;
                    return Err(Error::Unavailable(format!(
                        "cannot read the copies on member {member}: {error}; try again"
                    )));
                }
            }
        }
    };
    Ok(reply.map(|reply| Ranges::of(range).without(&reply.gaps)).unwrap_or_default())
}
