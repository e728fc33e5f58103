//! [`SnapshotChecks`]: refuses the operations on zones that would strand snapshots or branches.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nexus_errors::combinations::{self, Operation, Situation};
use nexus_errors::{CodedError, error};
use nexus_history::catalog::Catalog;
use nexus_kernel::FileId;
use nexus_kernel::model::{Branch, BranchParent, BranchRole, SnapshotKind};
use nexus_kernel::query::history::{all_snapshots, read, schedules};
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;
use nexus_zone::cluster::node::JoinedZone;

use super::refused;
use crate::error::{Error, Result};

/// The number of items that a message names.
const MAX_NAMED: usize = 5;

/// Checks that change nothing. They stay valid while the caller holds [`Catalog::begin_change`].
pub(super) struct SnapshotChecks<'a> {
    pub catalog: &'a Catalog,
}

impl SnapshotChecks<'_> {
    /// Fails if `dir` is in a snapshot or branch, where there can be no zone.
    pub(super) fn check_live(&self, dir: FileId) -> Result<()> {
        if self.catalog.engine.fs.router().is_view(dir.zone()) {
            let problem = error!(InvalidState, "it is in a branch or snapshot, which cannot contain a zone")
                .hint("give a directory of the volume");
            return Err(Error::refused("the directory", problem));
        }
        Ok(())
    }

    /// Fails if `dir` or a directory below it has a schedule, branches, or a run that may be in progress. A new zone starts
    /// without history: snapshots stay in the enclosing one, where they can still be read.
    pub(super) fn check_shareable(&self, dir: FileId, outer: Option<&JoinedZone>) -> Result<()> {
        let (catalog, failed) = (self.catalog, |error| self.catalog.error("list the directory's snapshots", error));
        let timeline = catalog.timeline_of(dir)?;
        timeline.catch_up();
        let has_others = outer.is_some_and(|outer| outer.zone().group().status().membership.members.len() > 1);
        let top = catalog.engine.fs.path_in_zone(dir).map_err(failed)?.join(&b'/');
        let is_within = |home, path: &[u8]| {
            catalog.place(&timeline, home, path).map(|place| place.path.starts_with(OsStr::from_bytes(&top)))
        };
        let (mut found, records) = (Vec::new(), catalog.records()?);
        for snapshot in read(&*timeline.zone, all_snapshots).map_err(failed)? {
            if !is_within(snapshot.home, &snapshot.path).map_err(failed)? {
                let place = catalog.place(&timeline, snapshot.home, &snapshot.path).map_err(failed)?;
                let is_above = Path::new(OsStr::from_bytes(&top)).starts_with(place.path);
                if is_above && snapshot.kind == SnapshotKind::Run && catalog.has_runs() {
                    let problem = error!(Busy, "a run that may change it is in progress").hint("wait for its end");
                    return Err(Error::refused("the directory", problem));
                }
                continue;
            }
            let base = (BranchRole::Working, timeline.id, snapshot.point.id);
            let own = records.iter().filter(|record| (record.role, record.parent, record.base.id) == base);
            let (own, name): (Vec<_>, _) = (own.map(describe).collect(), printable(&snapshot.name));
            match snapshot.kind {
                SnapshotKind::Internal if own.is_empty() => {
                    found.push(format!("another member's branch (snapshot \"{name}\")"));
                }
                // This node does not know of the runs of other members.
                SnapshotKind::Run if has_others || catalog.has_runs() => {
                    found.push(format!("snapshot \"{name}\" of a run that may be in progress"));
                }
                _ => {}
            }
            found.extend(own);
        }
        for (home, schedule) in read(&*timeline.zone, schedules).map_err(failed)? {
            if is_within(home, &schedule.path).map_err(failed)? {
                let path = catalog.place(&timeline, home, &schedule.path).map_err(failed)?.path;
                found.insert(0, format!("the schedule of \"{}\"", printable(&path)));
            }
        }
        if found.is_empty() {
            return Ok(());
        }
        let Err(problem) = combinations::check(Operation::Share, Situation::Branch) else { return Ok(()) };
        let hint = format!("first remove {} (see `nexus-fuse snapshot ls` and `nexus-fuse branch ls`)", listed(found));
        Err(Error::refused("the directory", CodedError::new(problem.code(), problem.message()).hint(hint)))
    }

    /// Fails if this node has branches of a zone. They would be unreadable without it.
    pub(super) fn check_no_branches(&self, joined: &JoinedZone) -> Result<()> {
        let found: Vec<_> = self.branches_of(joined)?.iter().map(describe).collect();
        if found.is_empty() {
            return Ok(());
        }
        let problem = error!(Busy, "this node has branches of it, which would become unreadable")
            .hint(format!("first remove {} with `nexus-fuse branch rm`", listed(found)));
        Err(refused(joined, problem))
    }

    /// Fails if a branch of a zone is in use. Reopening the zone closes its branches.
    pub(super) fn check_no_branch_in_use(&self, joined: &JoinedZone) -> Result<()> {
        let mut found = self.branches_of(joined)?;
        found.retain(|record| self.catalog.users.lock().contains_key(&record.id));
        if found.is_empty() {
            return Ok(());
        }
        let names = listed(found.iter().map(describe).collect());
        Err(refused(joined, error!(Busy, "first unmount {names}, and afterwards run `nexus-fuse branch mount` again")))
    }

    /// The working branches of a zone, and of those branches in turn.
    fn branches_of(&self, joined: &JoinedZone) -> Result<Vec<Branch>> {
        let (mut records, mut parents) = (self.catalog.records()?, vec![BranchParent::Zone(joined.id().0)]);
        records.cold_sort_by_key(|record| record.depth);
        records.retain(|record| {
            let is_of_zone = record.role == BranchRole::Working && parents.contains(&record.parent);
            parents.extend(is_of_zone.then_some(BranchParent::Branch(record.id)));
            is_of_zone
        });
        Ok(records)
    }
}

fn describe(branch: &Branch) -> String {
    format!("branch \"{}\"", printable(&branch.name))
}

fn listed(mut items: Vec<String>) -> String {
    let more = items.drain(MAX_NAMED.min(items.len())..).count();
    if more == 0 { items.join(", ") } else { format!("{} and {more} more", items.join(", ")) }
}
