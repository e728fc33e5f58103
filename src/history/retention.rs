//! Decides which snapshots are due for removal, for their age or for the space that they hold.

use std::collections::HashMap;

use nexus_kernel::model::{Retention, Snapshot, SnapshotKind};
use nexus_kernel::query::history::{all_snapshots, read, retention_of, schedules};
use nexus_kernel::{Ino, MetaRead, Result, SnapshotId};

use super::catalog::Timeline;
use super::renewals::renewed_snapshots;
use super::space;

/// Returns the retention of each directory that has a schedule.
pub(super) fn by_directory(state: &dyn MetaRead) -> Result<HashMap<Ino, Retention>> {
    schedules(state)?.into_iter().map(|(dir, _)| Ok((dir, retention_of(state, dir)?))).collect()
}

/// Returns the snapshots that have expired, except for those that a branch or `keep_at_least` keeps.
pub(super) fn expired(timeline: &Timeline) -> Result<Vec<SnapshotId>> {
    let now = timeline.zone.now();
    let mut retentions = read(&*timeline.zone, by_directory)?;
    let mut found = Vec::new();
    for snapshot in read(&*timeline.zone, renewed_snapshots)?.iter().rev() {
        let retention = retentions.get_mut(&snapshot.home).filter(|_| snapshot.kind == SnapshotKind::Automatic);
        if let Some(retention) = retention.filter(|retention| retention.keep_at_least > 0) {
            retention.keep_at_least -= 1;
        } else if snapshot.holds.is_empty() && snapshot.expires.is_some_and(|expiry| expiry <= now) {
            found.push(snapshot.point.id);
        }
    }
    found.reverse();
    Ok(found)
}

/// Returns the oldest automatic snapshots of `dir` that have to go for the rest to fit into `max_bytes`. The newest
/// always stays, and those that branches depend on neither go nor count.
pub(super) fn over_size(
    timeline: &Timeline,
    dir: Ino,
    retention: Retention,
    go_on: &mut dyn FnMut() -> bool,
) -> Result<Vec<SnapshotId>> {
    let Some(max_bytes) = retention.max_bytes else { return Ok(Vec::new()) };
    let is_scheduled = |snapshot: &Snapshot| snapshot.kind == SnapshotKind::Automatic && snapshot.home == dir;
    let mut removable = read(&*timeline.zone, all_snapshots)?;
    removable.retain(is_scheduled);
    removable.truncate(removable.len().saturating_sub(retention.keep_at_least.max(1) as usize));
    removable.retain(|snapshot| snapshot.holds.is_empty());
    if removable.is_empty() {
        return Ok(Vec::new());
    }
    let charges = space::held_bytes(timeline, &|snapshot| is_scheduled(snapshot) && snapshot.holds.is_empty(), go_on)?;
    let mut held: u64 = charges.values().sum();
    let mut found = Vec::new();
    // Those after the last one that releases anything would go for nothing.
    let mut useful = 0;
    for id in removable.iter().map(|snapshot| snapshot.point.id) {
        if held <= max_bytes {
            break;
        }
        found.push(id);
        if let Some(released) = charges.get(&id).filter(|bytes| **bytes > 0) {
            held -= released;
            useful = found.len();
        }
    }
    found.truncate(useful);
    Ok(found)
}
