//! Executes the control requests about snapshots and branches.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use nexus::quotas::QuotaChange;
use nexus::snapshots::{BranchInfo, BranchNotes, MergeOptions, Place, Schedule, SnapshotInfo, SnapshotKind};
use nexus_control::{
    BranchStatus, FileRef, NameRef, Parts, RawPath, ScheduleStatus, ScheduleTimes, SnapshotReply, SnapshotRequest,
    SnapshotStatus, UnmergedStatus,
};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_kernel::util::cold::{ColdCollect, ColdSort};
use nexus_kernel::util::progress;
use nexus_kernel::{Clock, FileId, SystemClock, Timestamp};
use nexus_services::api::Level;
use nexus_services::{Caller, is_temporary_branch};

use super::places::{Places, directory, selector};
use super::rights::guarding_dir;
use super::{changes, own, references};
use crate::front_end::Unmount;
use crate::served::Served;

/// How long `status` waits for the space that snapshots hold.
const SPACE_TIMEOUT: Duration = Duration::from_secs(2);

/// The sender of a request.
pub(crate) struct Requester<'a> {
    pub caller: &'a Caller,
    /// Limits what lists show. An admin has none.
    pub may_read: Option<&'a dyn Fn(FileId) -> bool>,
    /// The server's setting of [`Limits::branches`](nexus_remote::Limits::branches).
    pub max_branches: Option<usize>,
}

/// Executes a request. A long result goes to `parts`.
pub(crate) fn handle(
    served: &Served,
    request: SnapshotRequest,
    requester: &Requester<'_>,
    parts: &mut Parts<'_>,
) -> CodedResult<SnapshotReply> {
    let Requester { caller, may_read, max_branches } = *requester;
    let shows =
        |place: Option<&Place>| may_read.is_none_or(|may_read| place.and_then(guarding_dir).is_some_and(may_read));
    let manager = served.volume.snapshots();
    let optional = |dir: Option<FileRef>| dir.map(|dir| directory(served, &dir)).transpose();
    check_not_temporary(&request, may_read.is_none())?;
    match request {
        SnapshotRequest::Create { dir, name } => {
            let created = manager.create(directory(served, &dir)?, name.as_deref())?;
            Ok(SnapshotReply::Snapshot(snapshot_status(&mut Places::new(served), created)))
        }
        SnapshotRequest::List { dir, all } => {
            let dir = optional(dir)?;
            let mut places = Places::new(served);
            let mut snapshots = manager.list_with_recent_space(dir.map(FileId::zone))?;
            snapshots.retain(|one| {
                (all || !matches!(one.kind, SnapshotKind::Internal | SnapshotKind::Versions))
                    && is_below(served, &one.place, dir)
            });
            snapshots.retain(|one| shows(Some(&one.place)));
            Ok(SnapshotReply::Snapshots(snapshots.into_iter().map(|one| snapshot_status(&mut places, one)).collect()))
        }
        SnapshotRequest::ListNamed { prefix } => {
            let mut snapshots = manager.list(false)?;
            let mut places = Places::new(served);
            snapshots.retain(|one| one.name.starts_with(&prefix) && shows(Some(&one.place)));
            if caller.level < Level::Operator {
                let tenure = own::Tenure::of(&served.volume, caller)?;
                snapshots.retain(|one| tenure.includes(one.created));
            }
            Ok(SnapshotReply::Snapshots(snapshots.into_iter().map(|one| snapshot_status(&mut places, one)).collect()))
        }
        SnapshotRequest::Remove { snapshots, force } => remove(served, &snapshots, force),
        SnapshotRequest::SetSchedule { dir, schedule } => {
            manager.set_schedule(directory(served, &dir)?, schedule.map(to_schedule), Default::default())?;
            Ok(SnapshotReply::Done)
        }
        SnapshotRequest::SetScheduleWithRetention { dir, schedule, retention } => {
            let dir = directory(served, &dir)?;
            manager.set_schedule(dir, Some(to_schedule(schedule)), retention)?;
            Ok(SnapshotReply::Done)
        }
        SnapshotRequest::AddSchedule { dir, schedule } => {
            manager.add_schedule(directory(served, &dir)?, to_schedule(schedule))?;
            Ok(SnapshotReply::Done)
        }
        SnapshotRequest::Space => Ok(SnapshotReply::Space(manager.recent_space(SPACE_TIMEOUT)?)),
        SnapshotRequest::FindReferences { name, dirs } => {
            let branch = manager.open_branch(&name)?;
            Ok(SnapshotReply::References(references::find(served.volume.fs(), branch.root(), &dirs)))
        }
        SnapshotRequest::Schedules { dir } => {
            let dir = optional(dir)?;
            let mut schedules = manager.schedules()?;
            schedules.retain(|(place, _)| is_below(served, place, dir) && shows(Some(place)));
            describe_schedules(served, schedules)
        }
        SnapshotRequest::KnownSchedules => {
            let mut schedules = manager.known_schedules()?;
            schedules.retain(|(place, _)| shows(Some(place)));
            describe_schedules(served, schedules)
        }
        SnapshotRequest::CreateBranch { dir, name, from, at, quota_bytes } => {
            let from = from.map(|from| selector(served, &from)).transpose()?;
            let created = manager.create_branch(optional(dir)?, &name, from.as_ref())?;
            let roll_back = |problem: CodedError| match manager.remove_branch(&name) {
                Ok(()) => problem,
                Err(error) => problem.reword(|problem| format!("{problem}; branch {name} remains: {error}")),
            };
            own::claim_branch(&served.volume, caller, &name, max_branches).map_err(roll_back)?;
            if let Some(bytes) = quota_bytes {
                limit_branch(served, &name, bytes).map_err(roll_back)?;
            }
            if let Some(at) = at {
                served.history.change_branches().mount(&name, &at.0, false).map_err(roll_back)?;
            }
            Ok(SnapshotReply::Branch(branch_status(&mut Places::new(served), created)))
        }
        SnapshotRequest::Branches => {
            let mut branches = manager.branches()?;
            let mut places = Places::new(served);
            branches
                .retain(|one| shows(one.parent.as_ref()) && (may_read.is_none() || !is_temporary_branch(&one.name)));
            Ok(SnapshotReply::Branches(branches.into_iter().map(|one| branch_status(&mut places, one)).collect()))
        }
        SnapshotRequest::ExpireBranch { name, ttl_sec } => {
            let notes = Places::new(served).notes(&name);
            if notes.kept_until.is_some() {
                own::check_branch_count(&served.volume, caller, &notes.lineage, max_branches, 1)?;
            }
            manager.notes().set_branch_expiry(&name, SystemClock.now().sec.saturating_add_unsigned(ttl_sec))?;
            describe_branch(served, &name).map(SnapshotReply::Branch)
        }
        SnapshotRequest::AcceptIncomplete { name } => {
            let incomplete = manager.notes().accept_incomplete(&name)?;
            Ok(SnapshotReply::Branch(BranchStatus { incomplete, ..describe_branch(served, &name)? }))
        }
        SnapshotRequest::MountBranch { name, at, read_only } => {
            let branch = named(manager.branches()?.iter(), &name)?.clone();
            let at = at.map(|at| at.0).or(branch.mount_point.clone());
            let at = at.ok_or_else(|| {
                error!(InvalidInput, "branch {name} has never been mounted").hint("give a mount point")
            })?;
            served.history.change_branches().mount(&name, &at, read_only)?;
            Ok(SnapshotReply::Branch(branch_status(&mut Places::new(served), branch)))
        }
        SnapshotRequest::RemoveBranches { names } => {
            remove_branches(served, &names, &mut |_| true).map(|_| SnapshotReply::Done)
        }
        SnapshotRequest::UnmountBranches { below, lazy } => {
            let how = if lazy { Unmount::Lazy } else { Unmount::WhenIdle };
            unmount_branches(served, below.as_ref().map_or(Path::new("/"), |below| &below.0), how)
        }
        SnapshotRequest::MergeCommits { name, dry_run } => super::commits::copy(served, &name, dry_run),
        SnapshotRequest::Restore { snapshot, path } => changes::restore(served, &snapshot, path.as_ref()),
        SnapshotRequest::Diff { from, to, selection, detail } => {
            changes::send_diff(&changes::diff(served, &from, to.as_ref(), &selection)?, detail, parts)
        }
        SnapshotRequest::Merge { name, selection, prefer, dry_run, again } => {
            let options = MergeOptions { prefer: prefer.map(changes::side), dry_run, again, ..MergeOptions::default() };
            changes::merge(served, &name, caller, &selection, options, parts)
        }
        SnapshotRequest::MergeWithMarkers { name, selection, prefer, dry_run, again } => {
            let prefer = prefer.map(changes::side);
            let options = MergeOptions { prefer, dry_run, again, markers: true, ..MergeOptions::default() };
            changes::merge(served, &name, caller, &selection, options, parts)
        }
        SnapshotRequest::PreviewRestore { snapshot, path } => {
            changes::preview_restore(served, &snapshot, path.as_ref(), parts)
        }
        SnapshotRequest::DiscardBranches { names, if_merged, excludes_files } => {
            let mut unmerged = Vec::new();
            let removed = remove_branches(served, &names, &mut |branches| {
                unmerged.extend(branches.iter().filter_map(|branch| {
                    changes::unmerged(served, &branch.name, excludes_files.get(&branch.name).cloned())
                }));
                // A client that has gone away has interrupted the search, and must find its branch as it was.
                progress::check().is_ok() && (!if_merged || !unmerged.iter().any(UnmergedStatus::has_work))
            })?;
            Ok(SnapshotReply::Discarded { removed, unmerged })
        }
    }
}

/// Sets how much a branch may grow. Opening it recalls the delegation, whose holder has been told how much room there is.
pub(crate) fn limit_branch(served: &Served, name: &str, bytes: u64) -> CodedResult<()> {
    if is_temporary_branch(name) {
        return Err(error!(InvalidInput, "the name {name} belongs to a job, hook or manifest"));
    }
    let open = served.volume.snapshots().open_branch(name)?;
    served.volume.quotas().set(open.root(), QuotaChange { bytes: Some(bytes), inodes: None })?;
    Ok(())
}

fn to_schedule(times: ScheduleTimes) -> Schedule {
    Schedule { every: Duration::from_secs(times.every_sec), keep: Duration::from_secs(times.keep_sec) }
}

/// Only the daemon may merge or remove the branch of a job or hook. An admin may look at it.
fn check_not_temporary(request: &SnapshotRequest, is_admin: bool) -> CodedResult<()> {
    let names = match request {
        SnapshotRequest::CreateBranch { name, .. }
        | SnapshotRequest::MountBranch { name, .. }
        | SnapshotRequest::MergeWithMarkers { name, .. }
        | SnapshotRequest::MergeCommits { name, .. }
        | SnapshotRequest::ExpireBranch { name, .. }
        | SnapshotRequest::AcceptIncomplete { name }
        | SnapshotRequest::Merge { name, .. } => std::slice::from_ref(name),
        SnapshotRequest::RemoveBranches { names } | SnapshotRequest::DiscardBranches { names, .. } => names,
        SnapshotRequest::Diff { from, .. } if !is_admin => std::slice::from_ref(&from.name),
        _ => &[],
    };
    let found = names.iter().find(|name| is_temporary_branch(name));
    found.map_or(Ok(()), |name| Err(error!(InvalidInput, "the name {name} belongs to a job, hook or manifest")))
}

/// Whether a place is `dir` or below it. Every place is if there is no `dir`.
fn is_below(served: &Served, place: &Place, dir: Option<FileId>) -> bool {
    let Some(dir) = dir else { return true };
    let starts_with_dir = || {
        let names = served.volume.fs().path_in_zone(dir).ok()?;
        let mut path = place.path.iter();
        Some(names.iter().all(|name| path.next().is_some_and(|part| part.as_encoded_bytes() == name)))
    };
    place.dir == Some(dir) || place.zone == dir.zone() && starts_with_dir() == Some(true)
}

fn describe_schedules(served: &Served, schedules: Vec<(Place, Schedule)>) -> CodedResult<SnapshotReply> {
    let mut places = Places::new(served);
    let status = |(place, schedule): (Place, Schedule)| {
        let retention = served.volume.snapshots().retention(&place)?;
        Ok(ScheduleStatus {
            of: places.describe(&place),
            times: ScheduleTimes { every_sec: schedule.every.as_secs(), keep_sec: schedule.keep.as_secs() },
            max_size_bytes: retention.max_bytes,
            keep_at_least: retention.keep_at_least,
        })
    };
    schedules.into_iter().map(status).collect::<CodedResult<_>>().map(SnapshotReply::Schedules)
}

/// Removes snapshots. With several, the errors that can be foreseen come before the first removal.
fn remove(served: &Served, snapshots: &[NameRef], force: bool) -> CodedResult<SnapshotReply> {
    let manager = served.volume.snapshots();
    let mut selectors = snapshots.iter().map(|name| selector(served, name)).collect::<Result<Vec<_>, _>>()?;
    let mut seen = BTreeSet::new();
    selectors.retain(|selector| seen.insert((selector.name.clone(), selector.dir)));
    if selectors.len() > 1 {
        let all = manager.list(false)?;
        // Those that will fail go first.
        selectors.cold_sort_by_key(|selector| {
            let is_it = |one: &&SnapshotInfo| {
                one.name == selector.name && selector.dir.is_none_or(|dir| one.place.dir == Some(dir))
            };
            all.iter().find(is_it).map(|found| found.branches == 0)
        });
    }
    selectors.iter().try_for_each(|selector| manager.remove(selector, force))?;
    Ok(SnapshotReply::Done)
}

fn named<'a>(mut branches: impl Iterator<Item = &'a BranchInfo>, name: &str) -> CodedResult<&'a BranchInfo> {
    let unknown =
        || error!(NotFound, "there is no branch named {name}").hint("`nexus-fuse branch ls` lists the branches");
    branches.find(|branch| branch.name == name).ok_or_else(unknown)
}

/// Removes branches, if `approves` agrees once nothing can write to them any more. Returns whether it did.
fn remove_branches(
    served: &Served,
    names: &[String],
    approves: &mut dyn FnMut(&[&BranchInfo]) -> bool,
) -> CodedResult<bool> {
    let manager = served.volume.snapshots();
    let changing = served.history.change_branches();
    let all = manager.branches()?;
    let unique: BTreeSet<_> = names.iter().cold_collect();
    let mut doomed = unique.into_iter().map(|name| named(all.iter(), name)).collect::<Result<Vec<_>, _>>()?;
    for child in all.iter().filter(|other| !names.contains(&other.name)) {
        if let Some(parent) =
            child.parent.as_ref().and_then(|place| place.branch.as_ref()).filter(|of| names.contains(of))
        {
            return Err(error!(Busy, "branch {} depends on branch {parent}", child.name).hint("remove it first"));
        }
    }
    doomed.cold_sort_by_key(|branch| std::cmp::Reverse(branch.depth));
    let mut unmounted = changing.unmount(names, Unmount::WhenIdle)?;
    let removed = changing.await_closed(names).and_then(|()| {
        if !approves(&doomed) {
            return Ok(false);
        }
        for branch in doomed {
            manager.remove_branch(&branch.name)?;
            unmounted.retain(|unmounted| unmounted.name != branch.name);
            branch.mount_point.clone().into_iter().for_each(|point| changing.clear(point));
        }
        Ok(true)
    });
    if removed != Ok(true) {
        changing.mount_again(&unmounted);
    }
    removed
}

/// Unmounts the branches below `dir`, and describes them as they were.
fn unmount_branches(served: &Served, dir: &Path, how: Unmount) -> CodedResult<SnapshotReply> {
    let changing = served.history.change_branches();
    let mut places = Places::new(served);
    let mut branches = served.volume.snapshots().branches()?;
    branches.retain(|branch| places.branches.get(&branch.name).is_some_and(|entry| entry.target.starts_with(dir)));
    changing.unmount(&branches.iter().map(|branch| branch.name.clone()).collect::<Vec<_>>(), how)?;
    Ok(SnapshotReply::Branches(branches.into_iter().map(|branch| branch_status(&mut places, branch)).collect()))
}

fn age_sec(created: Timestamp) -> u64 {
    u64::try_from(SystemClock.now().sec - created.sec).unwrap_or(0)
}

fn snapshot_status(places: &mut Places<'_>, snapshot: SnapshotInfo) -> SnapshotStatus {
    let kind = match snapshot.kind {
        SnapshotKind::Manual => "manual",
        SnapshotKind::Automatic => "automatic",
        SnapshotKind::BeforeRestore => "before_restore",
        SnapshotKind::Internal => "internal",
        SnapshotKind::Run => "run",
        SnapshotKind::Versions => "versions",
    };
    SnapshotStatus {
        kind: kind.to_owned(),
        of: places.describe(&snapshot.place),
        created: snapshot.created.sec,
        age_sec: age_sec(snapshot.created),
        expires: snapshot.expires.map(|expires| expires.sec),
        exclusive_bytes: snapshot.exclusive_bytes,
        branches: snapshot.branches,
        name: snapshot.name,
    }
}

fn describe_branch(served: &Served, name: &str) -> CodedResult<BranchStatus> {
    let branch = named(served.volume.snapshots().branches()?.iter(), name)?.clone();
    Ok(branch_status(&mut Places::new(served), branch))
}

fn branch_status(places: &mut Places<'_>, branch: BranchInfo) -> BranchStatus {
    let BranchNotes { lineage, expires, incomplete, .. } = places.notes(&branch.name);
    let entry = places.branches.get(&branch.name).cloned();
    BranchStatus {
        parent: branch.parent.map(|parent| places.describe(&parent)),
        from: branch.from,
        created: branch.created.sec,
        age_sec: age_sec(branch.created),
        depth: branch.depth,
        mounted: entry.is_some(),
        read_only: entry.as_ref().is_some_and(|entry| entry.is_read_only()),
        mount_point: entry.map(|entry| entry.target).or(branch.mount_point).map(RawPath),
        name: branch.name,
        creator: lineage.into_iter().next(),
        expires,
        incomplete,
    }
}
