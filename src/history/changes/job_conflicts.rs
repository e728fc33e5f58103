//! The further conflicts of a job's merge, which nobody reviews: it must land whole, and where the job had its rights.

use nexus_kernel::Result;

use super::delta::{Change, Delta, Pair};
use super::path;
use super::plan::Plan;
use super::tree::Tree;
use super::types::{Conflict, ConflictKind};

fn conflict(change: &Change) -> Conflict {
    Conflict { path: path::reported(&change.entry().path), kind: ConflictKind::ChangedAndDeleted }
}

/// Returns the changes that would follow a rename of the live side, perhaps to a path that the job may not change.
pub(super) fn following_renames(plan: &Plan<'_>, delta: &Delta, base: &Tree, ours: &Tree) -> Result<Vec<Conflict>> {
    let has_left = |path: &[u8]| -> Result<bool> {
        let Some((dir, name)) = path::ancestors(path).next() else { return Ok(false) };
        let exists = |tree: &Tree| {
            tree.dir_at(dir)?.map_or(Ok(false), |dir| tree.lookup(&dir, name).map(|found| found.is_some()))
        };
        Ok(exists(base)? && !exists(ours)?)
    };
    let mut found = Vec::new();
    for change in delta.changes.iter().filter(|change| plan.applies(change)) {
        let old = match change {
            Change::Deleted(old) | Change::Paired(Pair { old, .. }) => Some(&*old.path),
            Change::Added(_) => None,
        };
        let new_dir = path::ancestors(&change.entry().path).next().map(|(dir, _)| dir);
        if old.map_or(Ok(false), has_left)? || new_dir.map_or(Ok(false), has_left)? {
            found.push(conflict(change));
        }
    }
    Ok(found)
}

/// Returns the changes that a merge would leave out, because a zone or bucket has been mounted over them.
pub(super) fn below_mount_points(unfiltered: &Delta, mount_points: &[Vec<u8>]) -> Vec<Conflict> {
    let is_covered = |change: &&Change| mount_points.iter().any(|point| path::is_within(&change.entry().path, point));
    unfiltered.changes.iter().filter(is_covered).map(conflict).collect()
}
