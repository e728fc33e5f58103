//! Log retention and leadership hand-over for witnesses.
//!
//! A witness votes and stores the Raft log, but no files. While a data member is down, the others commit with the
//! witness's vote, so the witness can end up as the only survivor with the newest entries. It therefore retains the
//! entries that not all data members have; the leader records that index in the zone. With the longest log, the witness
//! wins the election, brings a data member up to date, and transfers leadership to it.

use nexus_kernel::model;
use nexus_kernel::{Error, Result, Zone};

use super::reconciler;
use super::records::read;
use crate::cluster::node::JoinedZone;
use crate::cluster::raft::{EVERYWHERE_KEY, MemberId, Membership};

/// Maximum size of a witness's log. Beyond it the oldest entries are dropped, and a member that lacks them needs a Raft
/// snapshot from a data member.
const MAX_LOG_BYTES: usize = 32 << 20;
/// Overrides [`MAX_LOG_BYTES`] for tests, in builds with debug assertions only.
const LOG_BYTES_ENV: &str = "NEXUS_WITNESS_LOG_BYTES";
/// Minimum number of bytes worth a compaction, or an update of the fully replicated index.
const STEP_BYTES: usize = 1 << 20;
/// Minimum number of entries worth an update of the fully replicated index.
const STEP_ENTRIES: u64 = 1000;

/// Drops the entries of this witness's log that all data members have, and the oldest ones if the log is too large.
pub(super) async fn compact_log(joined: &JoinedZone) {
    let log = joined.log();
    let replicated_index = match recorded_index(joined) {
        Ok(recorded_index) => recorded_index.filter(|index| log.bytes() >= STEP_BYTES + log.bytes_after(*index)),
        Err(error) => {
            tracing::warn!("cannot read the fully replicated index of zone {}: {error}", joined.name());
            None
        }
    };
    let max = max_log_bytes();
    let beyond = (log.bytes() > max).then(|| log.beyond(max - max / 8)).flatten();
    if let Some(index) = replicated_index.max(beyond) {
        joined.zone().group().compact_to(index).await;
    }
}

fn max_log_bytes() -> usize {
    let set = cfg!(debug_assertions).then(|| std::env::var(LOG_BYTES_ENV).ok()).flatten();
    set.and_then(|text| text.parse().ok()).unwrap_or(MAX_LOG_BYTES)
}

/// Transfers leadership to a data member that has the whole log. Returns whether there was one.
pub(super) async fn transfer_leadership(joined: &JoinedZone) -> bool {
    let status = joined.zone().group().status();
    let has_all = |id: &MemberId| {
        let at = status.matched.iter().find(|(other, _)| other == id).and_then(|(_, at)| *at);
        at.is_some_and(|at| Some(at.index) == status.last)
    };
    let Some(id) = status.membership.data_voters().find(has_all) else { return false };
    if let Err(error) = joined.zone().group().transfer(id).await {
        tracing::debug!("a witness remains leader of zone {} for now: {error}", joined.name());
    }
    true
}

/// On the leader of a zone with a witness, records the index that all data members have, if it has advanced enough.
pub(super) async fn record_replicated_index(joined: &JoinedZone) -> Result<()> {
    let status = joined.zone().group().status();
    if joined.is_witness() || !status.membership.has_witness() {
        return Ok(());
    }
    let committed = status.committed.map(|at| at.index);
    let Some(replicated_index) =
        replicated_index(&status.membership, joined.member(), &status.matched).unwrap_or(committed)
    else {
        return Ok(());
    };
    let recorded_index = recorded_index(joined)?.unwrap_or(0);
    let log = joined.log();
    let worth = || log.bytes_after(recorded_index).saturating_sub(log.bytes_after(replicated_index)) >= STEP_BYTES;
    if replicated_index >= recorded_index + STEP_ENTRIES || replicated_index > recorded_index && worth() {
        reconciler::set(joined, EVERYWHERE_KEY.to_owned(), Some(model::encode(&replicated_index)?.to_vec())).await?;
    }
    Ok(())
}

/// Returns the lowest match index among the data members other than `me`: `Some(None)` if one of them has none, and
/// `None` if there are no such members.
fn replicated_index(
    membership: &Membership,
    me: MemberId,
    matched: &[(MemberId, Option<crate::cluster::raft::Position>)],
) -> Option<Option<u64>> {
    let at = |id: MemberId| matched.iter().find(|(other, _)| *other == id).and_then(|(_, at)| at.map(|at| at.index));
    membership.data_voters().filter(|id| *id != me).map(at).min()
}

fn recorded_index(joined: &JoinedZone) -> Result<Option<u64>> {
    let mut recorded_index = None;
    joined.zone().read(&mut |state| {
        recorded_index = read::<u64>(state, EVERYWHERE_KEY)?;
        Ok(())
    })?;
    Ok(recorded_index)
}

/// Returns the error for an operation that needs a data member.
pub(super) fn witness_error(what: &str) -> Error {
    Error::Unavailable(format!("a witness has none of the zone's files: {what}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cluster::raft::{Member, Position};

    #[test]
    fn the_replicated_index_is_that_of_the_slowest_data_member() {
        let ids = [1, 2, 3, 4].map(MemberId);
        let membership = Membership {
            voters: vec![BTreeSet::from(ids)],
            members: ids.iter().map(|id| (*id, Member { witness: id.0 == 4, ..Member::default() })).collect(),
        };
        let at = |id, index| (MemberId(id), Some(Position { term: 1, index }));
        // Neither the leader nor a witness counts.
        let matched = [at(1, 99), at(2, 7), at(3, 9), at(4, 1)];
        assert_eq!(replicated_index(&membership, MemberId(1), &matched), Some(Some(7)));
        assert_eq!(replicated_index(&membership, MemberId(1), &[at(2, 7), (MemberId(3), None)]), Some(None));
        assert_eq!(replicated_index(&membership, MemberId(1), &[at(2, 7)]), Some(None));
        let two = Membership {
            voters: vec![BTreeSet::from([MemberId(1), MemberId(4)])],
            members: membership.members.clone().into_iter().filter(|(id, _)| [1, 4].contains(&id.0)).collect(),
        };
        assert_eq!(replicated_index(&two, MemberId(1), &[at(4, 1)]), None);
    }
}
