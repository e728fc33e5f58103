//! The rights that a request about snapshots or branches needs, if its sender is not an admin.

use nexus::snapshots::Place;
use nexus_control::{FileRef, NameRef, SnapshotRequest, denial};
use nexus_errors::{CodedResult, error};
use nexus_kernel::{FileId, Timestamp};
use nexus_services::api::Action;

use super::places::{Places, directory, selector};
use crate::served::Served;

/// Fails unless the caller has a right on a directory and on everything below it.
pub(crate) type Require<'a> = dyn Fn(FileId, Action) -> CodedResult<()> + 'a;

/// Whose branches the caller may merge and remove.
pub(crate) struct BranchRights<'a> {
    /// Whether it may do so with those of others, as far as its rights on their directories go.
    pub is_operator: bool,
    /// Whether the creator with this lineage was, at that time, the caller or one of its agents.
    pub is_own: &'a dyn Fn(&[String], Timestamp) -> bool,
}

/// Fails unless the caller has the rights on all directories that a request is about. A snapshot or branch that is
/// hidden from the caller gets the same error as one that does not exist.
pub(crate) fn check_rights(
    served: &Served,
    request: &SnapshotRequest,
    require: &Require<'_>,
    branches: &BranchRights<'_>,
) -> CodedResult<()> {
    let on_dir = |dir: &FileRef, action| require(directory(served, dir)?, action);
    let on_name = |name: &NameRef, action| {
        let dirs = directories(served, name)?;
        match !dirs.is_empty() && dirs.iter().all(|dir| dir.is_some_and(|dir| require(dir, action).is_ok())) {
            true => Ok(()),
            false => Err(error!(
                NotFound,
                "there is no snapshot or branch {:?} of a directory that you may {action}", name.name
            )),
        }
    };
    let is_own = |name: &str| {
        let all = served.volume.snapshots().branches().unwrap_or_default();
        let branch = all.iter().find(|branch| branch.name == name);
        branch.is_some_and(|branch| (branches.is_own)(&Places::new(served).notes(name).lineage, branch.created))
    };
    let on_branch = |name: &String, action| {
        on_name(&NameRef { name: name.clone(), dir: None }, action)?;
        match branches.is_operator || is_own(name) {
            true => Ok(()),
            false => Err(denial(format!("only its creator and operators may do this with branch {name:?}"))),
        }
    };
    let to_manage = |name: &String| on_branch(name, if is_own(name) { Action::Read } else { Action::Write });
    match request {
        // These leave out what the caller may not read.
        SnapshotRequest::List { .. }
        | SnapshotRequest::ListNamed { .. }
        | SnapshotRequest::Schedules { .. }
        | SnapshotRequest::KnownSchedules
        | SnapshotRequest::Branches => Ok(()),
        SnapshotRequest::Create { dir, .. } => on_dir(dir, Action::Read),
        SnapshotRequest::Diff { from, to, .. } => {
            [from].into_iter().chain(to).try_for_each(|name| on_name(name, Action::Read))
        }
        // Like the used space in `status`, it names no file.
        SnapshotRequest::Space => Ok(()),
        SnapshotRequest::SetSchedule { dir, .. }
        | SnapshotRequest::AddSchedule { dir, .. }
        | SnapshotRequest::SetScheduleWithRetention { dir, .. } => on_dir(dir, Action::Write),
        SnapshotRequest::Restore { snapshot, .. } | SnapshotRequest::PreviewRestore { snapshot, .. } => {
            on_name(snapshot, Action::Write)
        }
        SnapshotRequest::Remove { snapshots, .. } => snapshots.iter().try_for_each(|name| on_name(name, Action::Write)),
        SnapshotRequest::CreateBranch { dir, from, at: None, .. } => {
            dir.iter().try_for_each(|dir| on_dir(dir, Action::Read))?;
            from.iter().try_for_each(|from| on_name(from, Action::Read))
        }
        SnapshotRequest::RemoveBranches { names } | SnapshotRequest::DiscardBranches { names, .. } => {
            names.iter().try_for_each(to_manage)
        }
        SnapshotRequest::ExpireBranch { name, .. } | SnapshotRequest::AcceptIncomplete { name } => to_manage(name),
        // The merge checks each path that it changes.
        SnapshotRequest::Merge { name, .. } | SnapshotRequest::MergeWithMarkers { name, .. } => {
            on_branch(name, Action::Read)
        }
        SnapshotRequest::MergeCommits { name, .. } => on_branch(name, Action::Write),
        SnapshotRequest::CreateBranch { at: Some(_), .. }
        | SnapshotRequest::MountBranch { .. }
        | SnapshotRequest::FindReferences { .. }
        | SnapshotRequest::UnmountBranches { .. } => Err(denial("only an admin may mount and unmount branches")),
    }
}

/// The directory whose rights apply to a place. A deleted directory has none, and neither has one inside a branch.
pub(crate) fn guarding_dir(place: &Place) -> Option<FileId> {
    place.dir.filter(|_| place.branch.is_none())
}

/// The [`guarding_dir`] of every snapshot and branch that `name` can stand for.
fn directories(served: &Served, name: &NameRef) -> CodedResult<Vec<Option<FileId>>> {
    let manager = served.volume.snapshots();
    let zone = selector(served, name)?.dir.map(FileId::zone);
    let mut snapshots = manager.list(false)?;
    let mut branches = manager.branches()?;
    snapshots.retain(|snapshot| snapshot.name == name.name && zone.is_none_or(|zone| snapshot.place.zone == zone));
    branches.retain(|branch| branch.name == name.name && zone.is_none());
    let of_branches = branches.iter().map(|branch| branch.parent.as_ref().and_then(guarding_dir));
    Ok(snapshots.iter().map(|snapshot| guarding_dir(&snapshot.place)).chain(of_branches).collect())
}
