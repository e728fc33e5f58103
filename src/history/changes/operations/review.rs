//! Lets the [`MergeGuard`] try a merge out and refuse it, while other snapshots, branches and merges go on.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_errors::{CodedError, ErrorCode, OrCode, error};
use nexus_kernel::FileId;
use nexus_kernel::model::{FileKind, Snapshot};
use nexus_kernel::util::progress::{self, Progress};
use nexus_services::{Approval, ChangedPath, MergeGuard, PendingMerge};

use super::attempt::{Attempt, Failure};
use super::fork::{Fork, Merge, Stage};
use crate::SnapshotManager;
use crate::changes::types::{ChangeStatus, DiffRequest, MergeReport, PathChange, PathFilter};
use crate::error::{Error, Result};

pub(super) enum Review<'a> {
    Approved(Approval<'a>),
    Conflicts(MergeReport),
}

/// Returns the guard, if it wants to see a merge.
pub(super) fn guard_of(manager: &SnapshotManager, merge: &Merge<'_>) -> Result<Option<Arc<dyn MergeGuard>>> {
    let Some(guard) = manager.merge_guard.get().and_then(|guard| guard.upgrade()) else { return Ok(None) };
    Ok(guard.wants_merges().or_code(ErrorCode::Unavailable).map_err(|why| merge.refusal(why))?.then_some(guard))
}

/// Asks `guard` about merging the snapshot `theirs`. The caller must not hold its claim.
pub(super) fn review<'a>(
    manager: &SnapshotManager,
    guard: &'a dyn MergeGuard,
    merge: &Merge<'_>,
    fork: &Fork,
    theirs: &Snapshot,
) -> Result<Review<'a>> {
    progress::report(Progress::Reviewing);
    let conflicts = Cell::new(None);
    let rehearse = |name: &str| -> Attempt<Vec<ChangedPath>> {
        let (trial, ..) = manager.find_branch(name)?;
        let report = manager.catalog.repeat(|| manager.try_merge(fork, merge, Stage::Rehearsal(theirs, &trial)))?;
        if !report.conflicts.is_empty() {
            conflicts.set(Some(report));
            return Err(Failure::Obstacle(error!(Conflict, "it has conflicts")));
        }
        // The report has the branch's paths, which differ from the target's if that has renamed a directory.
        let filter = PathFilter { all: true, ..PathFilter::default() };
        let diff = manager.diff(&DiffRequest { from: name.into(), to: None, filter })?;
        progress::report(Progress::Reviewing);
        Ok(diff.changes.into_iter().map(changed_path).collect())
    };
    let home = manager.catalog.retry(&merge.action, || fork.home())?;
    // The guard's interface has only text, so the code of a failed rehearsal is kept here.
    let failure_code = Cell::new(None);
    let explain = |failure| {
        let why = reason(manager, merge, failure);
        failure_code.set(Some(why.code()));
        why.to_string()
    };
    let approval = guard.review(&PendingMerge {
        branch: merge.branch,
        branch_id: fork.branch.branch.as_ref().map_or(0, |(record, _)| record.id.0),
        target: FileId::new(fork.parent.index, home),
        principal: merge.origin.principal.as_deref(),
        job: merge.origin.job.map(|(id, _)| id),
        rehearse: &|name| rehearse(name).map_err(explain),
        may_continue: merge.may_continue,
    });
    let refusal = if (merge.may_continue)() { ErrorCode::PermissionDenied } else { ErrorCode::Interrupted };
    let code = failure_code.take().unwrap_or(refusal);
    match conflicts.take() {
        Some(report) => Ok(Review::Conflicts(report)),
        None => approval.map(Review::Approved).or_code(code).map_err(|why| merge.refusal(why)),
    }
}

/// Says why a rehearsal failed, without naming the merge: the guard's refusal will.
fn reason(manager: &SnapshotManager, merge: &Merge<'_>, failure: Failure) -> CodedError {
    match failure {
        Failure::Obstacle(why) => why,
        Failure::Refused(error) => error.into(),
        Failure::Kernel(error) => match manager.catalog.error(&merge.action, error) {
            Error::Kernel { error, .. } => error.into(),
            damaged => damaged.into(),
        },
    }
}

fn changed_path(change: PathChange) -> ChangedPath {
    let status = match change.status {
        ChangeStatus::Added => "added",
        ChangeStatus::Deleted => "deleted",
        ChangeStatus::Modified => "modified",
        ChangeStatus::Renamed => "renamed",
        ChangeStatus::TypeChanged => "type_changed",
    };
    let path = if change.path == Path::new(".") { PathBuf::new() } else { change.path };
    ChangedPath { status, path, old_path: change.old_path, is_dir: change.kind == FileKind::Directory }
}
