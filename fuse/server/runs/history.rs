//! [`RunHistory`]: what the requests about runs need from the place that records a run's changes.

use std::io::Write;

use nexus_control::{ChangeCounts, DiffDetail, Parts, PathArgument, PathSelection, RunStatus, VersionStatus};
use nexus_errors::CodedResult;
use nexus_history::rules::FileStat;
use nexus_history::rules::runnable::Runnable;
use nexus_kernel::util::text::printable;
use nexus_services::api::UndoInfo;

/// The lines of more files are not counted.
pub(super) const MAX_COUNTED_FILES: u64 = 2000;

/// The changes of one run that has not expired. A checkpoint of 0 is the start of the run.
///
/// The `shared_work` cases of the services suite run on each implementation.
pub(super) trait RunHistory {
    /// Sends what the run has changed after a checkpoint, without the changes of others.
    fn diff(&self, since: u32, selection: &PathSelection, detail: DiffDetail, parts: &mut Parts<'_>)
    -> CodedResult<()>;

    /// The size of its whole diff.
    fn count(&self) -> CodedResult<Counted>;

    /// Takes its changes back, and keeps those of others. If the undo gets a number by which it can be undone itself, that
    /// is added to `own_numbers`, even after a failure.
    fn undo(&self, options: UndoOptions<'_>, own_numbers: &mut Vec<u64>) -> CodedResult<UndoInfo>;

    /// Adds a checkpoint to a run that is active. Returns the snapshots that hold it, if any do.
    fn checkpoint(&self, keep_sec: u64) -> CodedResult<Vec<String>>;

    /// Whether the run can have changed anything at or below a path.
    fn may_concern(&self, path: &PathArgument) -> bool;

    /// The versions of a regular file from the time of the run, oldest first.
    fn versions(&self, path: &PathArgument) -> CodedResult<Vec<Version>>;

    /// Whether the run has changed a file of which it has `versions`.
    fn has_changed(&self, path: &PathArgument, versions: &[Version]) -> bool;

    /// Removes its saved versions for good.
    fn drop_versions(&self) -> CodedResult<()>;
}

pub(super) struct Counted {
    pub counts: ChangeCounts,
    /// See [`runnable_notice`].
    pub notices: Vec<String>,
}

/// Names the ignored files that a run has changed and that their owner may run. Those of a branch are not merged.
pub(super) fn runnable_notice(run: &RunStatus, runnable: &Runnable) -> Option<String> {
    if runnable.paths.is_empty() || run.branch.is_some() {
        return None;
    }
    let names: Vec<_> = runnable.paths.iter().map(|path| printable(path).to_string()).collect();
    let more = if runnable.has_more { " and more" } else { "" };
    let server = if run.from_root { " --server ADDRESS" } else { "" };
    Some(format!(
        "ignored files that you may run have changed: {}{more}. See `nexus-fuse diff{server} --run {} --all`",
        names.join(", "),
        run.number
    ))
}

#[derive(Clone, Copy)]
pub(super) struct UndoOptions<'a> {
    /// The checkpoint to return to.
    pub since: u32,
    /// Without any, all.
    pub paths: &'a [PathArgument],
    pub dry_run: bool,
    /// Where a change conflicts, take what the run found.
    pub force: bool,
}

type WriteContent = Box<dyn Fn(&mut dyn Write) -> CodedResult<()>>;

pub(super) struct Version {
    pub status: VersionStatus,
    pub send: WriteContent,
}

/// Describes the version that follows `earlier`.
pub(super) fn version_status(run: &RunStatus, earlier: &[Version], stat: FileStat) -> VersionStatus {
    let mut status = VersionStatus::default();
    status.run = run.number;
    status.version = earlier.len() as u32 + 1;
    status.size_bytes = stat.size_bytes;
    status.modified = stat.mtime.sec;
    status.is_saved = true;
    status
}
