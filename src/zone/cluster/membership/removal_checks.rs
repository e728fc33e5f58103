//! Safety checks before a member is removed: the zone must keep a quorum and must not lose content.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nexus_kernel::query::scan::zone_blobs;
use nexus_kernel::util::cold::ColdCollect;
use nexus_kernel::{Error, ReadSet, Result, Zone};

use super::reconciler::Departure;
use crate::cluster::integrity::{LastCopies, census, verification};
use crate::cluster::node::JoinedZone;
use crate::cluster::raft::{Member, MemberId, Membership};
use crate::cluster::rpc::ContentCheck;

/// Timeout of a liveness check.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a member that has left waits for proof that its content was adopted, and how often it looks.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a removed member waits while the others read their copies.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(3600);
/// The end of each refusal to delete a last copy.
const FORCE_ADVICE: &str = "`nexus-fuse zone leave --force` deletes it regardless";

/// Fails if only witnesses would remain after removing `member`.
pub(crate) fn check_data_member_remains(joined: &JoinedZone, member: MemberId) -> Result<()> {
    let membership = joined.zone().group().status().membership;
    let is_data_member = |id: &MemberId| membership.members.get(id).is_some_and(|about| !about.witness);
    match !is_data_member(&member) || membership.members.keys().any(|id| *id != member && is_data_member(id)) {
        true => Ok(()),
        false => Err(Error::Unavailable(
            "only witnesses would remain, and they store no files: add another member first, remove the \
             witnesses, or destroy the zone"
                .into(),
        )),
    }
}

/// Fails unless a majority of the remaining voters responds. A membership change needs them and cannot be cancelled
/// once begun, so the zone would stall.
pub(crate) async fn check_quorum_remains(joined: &JoinedZone, member: MemberId) -> Result<()> {
    let current = || joined.zone().group().status().membership;
    let first = current();
    let result = check_quorum_of(joined, &first, member).await;
    // A follower may have waited for a member whose removal it had not received yet.
    let latest = current();
    if result.is_err() && latest != first { check_quorum_of(joined, &latest, member).await } else { result }
}

async fn check_quorum_of(joined: &JoinedZone, membership: &Membership, member: MemberId) -> Result<()> {
    let votes = |id: &MemberId| membership.voters.iter().any(|voters| voters.contains(id));
    let left: BTreeMap<_, _> = membership.members.iter().filter(|(id, _)| **id != member && votes(id)).cold_collect();
    match unreachable(joined, &left, left.len() / 2 + 1).await {
        Some(names) if votes(&member) => Err(Error::Unavailable(format!(
            "the remaining members would have no majority (no answer from {names}): wait for them to return, or \
             first remove those that are permanently gone (`nexus-fuse zone remove-member`)"
        ))),
        _ => Ok(()),
    }
}

/// Decides how this node leaves. Must not be called from an async task.
///
/// The leader adopts all that this node wrote and can serve. With [`LastCopies::Keep`], this fails if anything else here
/// has no readable copy on another member.
pub(crate) fn plan_departure(joined: &JoinedZone, last_copies: LastCopies) -> Result<Departure> {
    if joined.is_witness() {
        return Ok(Departure::Leaving);
    }
    // A member that has just started may not know of new content, nor that old content was adopted.
    joined.zone().try_read_barrier(ReadSet::Anything)?;
    let mut writers = Vec::new();
    let found = census::take(joined, 3, &mut |holders, copies| {
        let writer = copies.blob.origin().0;
        // The adoption reads what this node wrote.
        if writer == joined.writer() || last_copies == LastCopies::Delete {
            return Ok(());
        }
        let Some(here) = copies.held.get(&joined.member()) else { return Ok(()) };
        let at_risk = copies.on_fewer_than(3).within(here);
        let others = holders.iter().filter(|holder| holder.id != joined.member());
        if !verification::unreadable(joined, others, copies, at_risk)?.is_empty() {
            writers.push(writer);
        }
        Ok(())
    })?;
    let cannot_be_adopted = found.gaps.iter().any(|gap| gap.blob.origin().0 == joined.writer());
    if last_copies == LastCopies::Delete {
        // The leader lets a member leave only after adopting all of its content, but removes one regardless.
        return Ok(if cannot_be_adopted { Departure::Removed } else { Departure::Leaving });
    }
    if cannot_be_adopted {
        return Err(Error::Unavailable(format!(
            "the other members cannot take over all that this node wrote: `nexus-fuse zone lost` lists the files. Copy \
             out what is still readable here. {FORCE_ADVICE}"
        )));
    }
    let doubtful = joined.replica_store().distrusted(joined.index());
    if found.gaps.iter().any(|gap| doubtful.get(&gap.blob).is_some_and(|here| !here.within(&gap.ranges).is_empty())) {
        return Err(Error::Unavailable(format!(
            "this node may have the last copy of data that its writer has not confirmed since the upgrade: see \
             `nexus-fuse zone repair`. {FORCE_ADVICE}"
        )));
    }
    let Some(writer) = writers.first() else { return Ok(Departure::Leaving) };
    let members = joined.zone().group().status().membership.members;
    let detail = match members.iter().find(|(_, about)| about.writer == *writer) {
        None => {
            "a former member: the leader adopts such data within a minute (see `nexus-fuse zone status` on the leader)"
                .to_owned()
        }
        Some((id, about)) if found.absent.contains_key(id) => format!(
            "{}, which does not respond: wait for it to return, or remove it first if it is permanently gone \
             (`nexus-fuse zone remove-member`)",
            about.name
        ),
        Some((_, about)) => format!("{}, whose own copy is damaged: wait until that is repaired", about.name),
    };
    Err(Error::Unavailable(format!("this node may have the last copy of data written by {detail}. {FORCE_ADVICE}")))
}

/// Fails if this node may have files that the other members' states lack.
pub(crate) fn check_not_diverged(joined: &JoinedZone) -> Result<()> {
    if !joined.integrity.digests.is_diverged() {
        return Ok(());
    }
    let remedy = if joined.is_removed() { "copy out what you need" } else { "run `nexus-fuse zone repair`" };
    Err(Error::Unavailable(format!(
        "the members' states differ, so this node may have the last copy of some files: {remedy} first. {FORCE_ADVICE}"
    )))
}

/// Fails unless the zone has what this node, which has just left, wrote. Another member may have removed it while it was
/// waiting, and a removal goes ahead without the content. Must not be called from an async task.
pub(crate) fn check_adopted(joined: &JoinedZone) -> Result<()> {
    let until = Instant::now() + ADOPTION_TIMEOUT;
    while zone_blobs(&**joined.zone())?.iter().any(|(id, blob)| blob.live > 0 && id.origin().0 == joined.writer()) {
        // This node may have missed the last entries, and the others need a moment for their census.
        let confirmed = check_not_needed(joined);
        if confirmed.is_ok() || Instant::now() >= until {
            return confirmed;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Fails unless this node, which was removed, has none of the zone's content, or a member confirms that the zone has all
/// of it. Must not be called from an async task.
pub(crate) fn check_not_needed(joined: &JoinedZone) -> Result<()> {
    let is_here = |blob: nexus_kernel::BlobId| blob.origin().0 == joined.writer() || joined.replica_store().knows(blob);
    if !zone_blobs(&**joined.zone())?.into_iter().any(|(id, blob)| blob.live > 0 && is_here(id)) {
        return Ok(());
    }
    for (id, about) in census::other_data_members(joined) {
        let client = joined.links().client(id, &about)?;
        client.reset_backoff();
        let until = Instant::now() + VERIFICATION_TIMEOUT;
        while Instant::now() < until {
            match joined.block_on(client.check_content(LIVENESS_TIMEOUT)) {
                ContentCheck::Complete => return Ok(()),
                ContentCheck::Running => std::thread::sleep(POLL_INTERVAL),
                ContentCheck::Unconfirmed => break,
            }
        }
    }
    Err(Error::Unavailable(format!(
        "this node was removed, and may have the last copy of some files: no member confirms that the zone has all its \
         content. `nexus-fuse zone lost` on a member lists what it lacks; copy those files from here. {FORCE_ADVICE}"
    )))
}

/// Returns `None` once `enough` of the members respond, or else the names of those that do not.
async fn unreachable(joined: &JoinedZone, members: &BTreeMap<&MemberId, &Member>, enough: usize) -> Option<String> {
    let until = Instant::now() + LIVENESS_TIMEOUT;
    let ask = async |id: MemberId, about: &Member| {
        (id == joined.member() || joined.links().is_alive(id, about, until).await, about.name.clone())
    };
    let mut replies: FuturesUnordered<_> = members.iter().map(|(id, about)| ask(**id, about)).collect();
    let (mut alive, mut names) = (0, Vec::new());
    while alive < enough {
        match replies.next().await {
            Some((true, _)) => alive += 1,
            Some((false, name)) => names.push(name),
            None => return Some(names.join(", ")),
        }
    }
    None
}
