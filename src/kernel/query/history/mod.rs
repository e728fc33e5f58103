//! Queries on snapshots and branches: their records, their states, and what differs between them.

mod branch_view;
mod epochs;
mod layers;
mod pins;
mod retention;
mod snapshot_view;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use serde::de::DeserializeOwned;

use crate::command::StagingId;
use crate::error::{Error, Result};
use crate::ids::{BranchId, Ino, SnapshotId};
use crate::model::history_keys::{self, BRANCH, CHANGE, HEAD, SCHEDULE, SNAPSHOT, SNAPSHOT_HOME, STAGED};
use crate::model::{self, Attempt, Branch, Dentry, HistoryHead, Retention, Schedule, Snapshot, keys};
use crate::ports::metastore::{Key, MetaRead, Table};
use crate::ports::zone::Zone;
use crate::query::scan::pages_between;

pub use branch_view::BranchView;
pub use epochs::visit_values_saved_in;
pub(crate) use pins::{PlacedPins, pins_between};
pub use pins::{follow_pins, pinned_blobs, pins_in};
pub use retention::{SavedValue, SnapshotScope, unneeded_history_of, visit_saved_values, visit_saved_values_of};
pub use snapshot_view::SnapshotView;

/// Runs `query` in a read transaction of `zone` and returns its result.
pub fn read<T>(zone: &dyn Zone, mut query: impl FnMut(&dyn MetaRead) -> Result<T>) -> Result<T> {
    let mut found = None;
    zone.read(&mut |state| query(state).map(|result| found = Some(result)))?;
    found.ok_or(Error::Stale)
}

/// Returns the head, if the zone has ever had a snapshot or stored a branch.
pub fn head(state: &dyn MetaRead) -> Result<Option<HistoryHead>> {
    record(state, "history head", &[HEAD])
}

/// Returns the mark of a job.
pub fn latest_attempt(state: &dyn MetaRead, job: u64) -> Result<Option<Attempt>> {
    record(state, "job mark", &Attempt::key(job))
}

/// Returns a snapshot's record.
pub fn snapshot(state: &dyn MetaRead, id: SnapshotId) -> Result<Option<Snapshot>> {
    record(state, "snapshot", &history_keys::key(SNAPSHOT, &[id.0]))
}

/// Returns the snapshot with this name.
pub fn snapshot_named(state: &dyn MetaRead, name: &[u8]) -> Result<Option<Snapshot>> {
    record(state, "snapshot id", &history_keys::snapshot_name(name))?.map_or(Ok(None), |id| snapshot(state, id))
}

/// Returns all snapshots, oldest first.
pub fn all_snapshots(state: &dyn MetaRead) -> Result<Vec<Snapshot>> {
    collect(state, history_keys::range(SNAPSHOT, &[]), usize::MAX, |_, value| model::decode("snapshot", value))
}

/// Returns at most `limit` of the snapshots that `.snapshots` of a directory shows, starting after `after`.
pub(crate) fn snapshots_of(state: &dyn MetaRead, dir: Ino, after: SnapshotId, limit: usize) -> Result<Vec<SnapshotId>> {
    let start = history_keys::key(SNAPSHOT_HOME, &[dir.0, after.0.saturating_add(1)]);
    let range = (start, history_keys::range(SNAPSHOT_HOME, &[dir.0]).1);
    collect(state, range, limit, |key, _| history_keys::numbers(key).map(|[_, id]| SnapshotId(id)))
}

/// Returns all schedules with their directories.
pub fn schedules(state: &dyn MetaRead) -> Result<Vec<(Ino, Schedule)>> {
    collect(state, history_keys::range(SCHEDULE, &[]), usize::MAX, |key, value| {
        let [dir] = history_keys::numbers(key)?;
        Ok((Ino(dir), Schedule::decode(value)?.0))
    })
}

/// Returns the retention of a directory's automatic snapshots. Without a schedule, it is the default.
pub fn retention_of(state: &dyn MetaRead, dir: Ino) -> Result<Retention> {
    let record = state.get(Table::Sys, &history_keys::key(SCHEDULE, &[dir.0]))?;
    record.map_or(Ok(Retention::default()), |value| Ok(Schedule::decode(&value)?.1))
}

/// Returns the record of a branch that the zone stores.
pub fn branch(state: &dyn MetaRead, id: BranchId) -> Result<Option<Branch>> {
    record(state, "branch", &history_keys::key(BRANCH, &[id.0]))
}

/// Returns all branches that the zone stores, whatever their role.
pub fn all_branches(state: &dyn MetaRead) -> Result<Vec<Branch>> {
    collect(state, history_keys::range(BRANCH, &[]), usize::MAX, |_, value| model::decode("branch", value))
}

/// Returns the commands that have staged parts.
pub fn staged_commands(state: &dyn MetaRead) -> Result<Vec<StagingId>> {
    let id = |key: &[u8]| history_keys::numbers(key).map(|[started_secs, nonce]| StagingId { started_secs, nonce });
    let mut found = collect(state, history_keys::range(STAGED, &[]), usize::MAX, |key, _| id(key))?;
    found.dedup();
    Ok(found)
}

/// Returns the inodes that differ between snapshot `from` and the later snapshot `to`, or the live state.
///
/// The result includes every inode in the directory of `from` whose record or names have changed, and every inode that
/// has gained a name in one of its directories. It may include others, and omits what is below a new directory.
pub fn changed_inodes(zone: &dyn Zone, from: SnapshotId, to: Option<SnapshotId>) -> Result<BTreeSet<Ino>> {
    let (start, end) =
        (history_keys::key(CHANGE, &[from.0]), history_keys::key(CHANGE, &[to.map_or(u64::MAX, |to| to.0)]));
    let (mut inodes, mut entries) = (BTreeSet::new(), BTreeSet::new());
    pages_between(zone, Table::Sys, start.to_vec(), &end, &mut |change, _| {
        match history_keys::parse_inner(change)? {
            (Table::Inode, key) => inodes.insert(Ino(keys::parse_one(key)?)),
            (_, key) => entries.insert(keys::parse_pair(key)?),
        };
        Ok(ControlFlow::Continue(()))
    })?;
    let entries: Vec<_> = entries.into_iter().collect();
    for page in entries.chunks(1024) {
        zone.read(&mut |live| {
            let to = to.map(|to| SnapshotView::open(live, to)).transpose()?;
            let state = to.as_ref().map_or(live, |to| to as &dyn MetaRead);
            for (dir, position) in page {
                let entry = state.get(Table::Dentry, &keys::pair(*dir, *position))?;
                inodes.extend(entry.as_ref().map(Dentry::decode).transpose()?.map(|entry| entry.ino));
            }
            Ok(())
        })?;
    }
    Ok(inodes)
}

pub(super) fn record<T: DeserializeOwned>(state: &dyn MetaRead, what: &str, key: &[u8]) -> Result<Option<T>> {
    state.get(Table::Sys, key)?.map(|value| model::decode(what, &value)).transpose()
}

/// Parses at most `limit` records in a range of the `sys` table.
pub(crate) fn collect<T>(
    state: &dyn MetaRead,
    (start, end): (Key, Key),
    limit: usize,
    mut parse: impl FnMut(&[u8], &[u8]) -> Result<T>,
) -> Result<Vec<T>> {
    let mut found = Vec::new();
    state.try_scan(Table::Sys, &start, &end, &mut |key, value| {
        found.push(parse(key, value)?);
        Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(found)
}
