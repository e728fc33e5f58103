//! Executes `merge --commits`, and finds the commits that a merge of files leaves out.

use std::path::PathBuf;

use nexus::snapshots::BranchCommits;
use nexus_control::{CommitStatus, RawPath, SnapshotReply};
use nexus_errors::CodedResult;

use super::places::Places;
use crate::served::Served;

pub(super) fn copy(served: &Served, branch: &str, dry_run: bool) -> CodedResult<SnapshotReply> {
    let report = served.volume.snapshots().merge_commits(branch, dry_run)?;
    Ok(SnapshotReply::Commits { refs: statuses(served, branch, report.refs), copied: report.copied })
}

/// Returns the commits that the parent lacks after a merge that has left out these paths.
pub(super) fn left_out(served: &Served, branch: &str, paths: &[PathBuf]) -> Vec<CommitStatus> {
    if !paths.iter().any(|path| path.ends_with(".git")) {
        return Vec::new();
    }
    // The merge is done, and its report names `.git`. A repository that cannot be read must not turn that into a failure.
    let commits = served.volume.snapshots().unmerged_commits(branch).inspect_err(|error| tracing::warn!("{error}"));
    statuses(served, branch, commits.unwrap_or_default())
}

fn statuses(served: &Served, branch: &str, commits: Vec<BranchCommits>) -> Vec<CommitStatus> {
    let branches = served.volume.snapshots().branches().unwrap_or_default();
    let parent = branches.into_iter().find(|found| found.name == branch).and_then(|found| found.parent);
    let top = parent.map(|parent| Places::new(served).describe(&parent).directory.0).unwrap_or_default();
    let status = |commits: BranchCommits| CommitStatus {
        repository: RawPath(top.join(commits.repository).components().collect()),
        reference: commits.reference,
        commit: commits.commit,
        previous: commits.previous,
    };
    commits.into_iter().map(status).collect()
}
