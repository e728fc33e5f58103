//! [`RunHistory`]: what the requests about runs need from the place that records a run's changes.

use std::io::Write;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use nexus_control::{PathArgument, PathSelection, RunPart, RunStatus, StepCause, VersionStatus};
use nexus_errors::CodedResult;
use nexus_history::rules::FileStat;
use nexus_history::rules::git::reftable::StackChange;
use nexus_history::rules::path::reported;
use nexus_history::rules::runnable::Runnable;
use nexus_history::rules::undo::Loss;
use nexus_kernel::util::text::printable;
use nexus_services::api::UndoInfo;
use nexus_services::steps::Picker;

use super::diffs::RunDiff;
use super::steps::log::{Extent, StepLog, Undo, UndoTrace};

/// The changes of one run that has not expired. A checkpoint of 0 is the start of the run.
///
/// The `shared_work` cases of the services suite run on each implementation.
pub(super) trait RunHistory {
    /// Opens its record for diffs, which can be read for as long as the reader exists.
    fn reader(&self) -> CodedResult<Reader<'_>>;

    /// Takes its changes back, and keeps those of others. If the undo gets a number by which it can be undone itself, that
    /// is added to `own_numbers`, even after a failure. So is its place in the record to `trace`.
    fn undo(
        &self,
        options: UndoOptions<'_>,
        own_numbers: &mut Vec<u64>,
        trace: &mut UndoTrace,
    ) -> CodedResult<UndoInfo>;

    /// Takes back one of its undos, and keeps the changes of others. Unless a path is kept, its steps can be shown and
    /// undone as before that. The other arguments are those of [`RunHistory::undo`].
    fn redo(&self, redo: Redo<'_>, own_numbers: &mut Vec<u64>, trace: &mut UndoTrace) -> CodedResult<UndoInfo>;

    /// Fails if the versions of a further step could take the room that changes, or other runs, need.
    fn check_room(&self, cause: StepCause) -> CodedResult<()>;

    /// Adds the point at the start of a step to a run that is active. Returns the snapshots that hold it, if any do.
    fn add_point(&self, cause: StepCause, keep_sec: u64) -> CodedResult<Vec<String>>;

    /// The number of an active run's last point, if its record counts them.
    fn last_point(&self) -> Option<u32>;

    /// Whether the run can have changed anything at or below a path.
    fn may_concern(&self, path: &PathArgument) -> bool;

    /// The versions of a regular file from the time of the run, oldest first.
    fn versions(&self, path: &PathArgument) -> CodedResult<Vec<Version>>;

    /// Whether the run has changed a file of which it has `versions`.
    fn has_changed(&self, path: &PathArgument, versions: &[Version]) -> bool;

    /// The work of others that it has destroyed since one of its points, and that is still gone, oldest first.
    fn losses(&self, since: u32) -> CodedResult<Vec<LostWork>>;

    /// The changes that a part of it has made to the reftable of a git directory, oldest first. `None` stands for one that
    /// cannot be read.
    fn reftable_changes(&self, extent: Extent<'_>, git_dir: &Path) -> CodedResult<Vec<Option<StackChange>>>;

    /// The value of git's `HEAD` in its directory, if that has a repository.
    fn git_head(&self) -> Option<Vec<u8>>;

    /// Removes its saved versions for good.
    fn drop_versions(&self) -> CodedResult<()>;
}

/// Returns what a part of a run has changed, without the changes of others.
pub(super) type Reader<'a> = Box<dyn Fn(Extent<'_>, &PathSelection) -> CodedResult<Vec<RunDiff>> + 'a>;

/// The flags by which a printed command names a run.
pub(super) fn flags_for(run: &RunStatus) -> String {
    let server = if run.from_root { "--server ADDRESS " } else { "" };
    format!("{server}--run {}", run.number)
}

/// Names the ignored files that a run has changed and that their owner may run. Those of a branch are not merged.
pub(super) fn runnable_notice(run: &RunStatus, runnable: &Runnable) -> Option<String> {
    if run.branch.is_some() {
        return None;
    }
    Some(format!("{}. See `nexus-fuse diff {} --all`", runnable_sentence(runnable)?, flags_for(run)))
}

pub(super) fn runnable_sentence(runnable: &Runnable) -> Option<String> {
    if runnable.paths.is_empty() {
        return None;
    }
    let names: Vec<_> = runnable.paths.iter().map(|path| printable(path).to_string()).collect();
    let more = if runnable.has_more { " and more" } else { "" };
    Some(format!("ignored files that you may run have changed: {}{more}", names.join(", ")))
}

/// A [`Loss`] with an absolute path.
pub(super) struct LostWork {
    pub path: PathBuf,
    pub point: u32,
    pub lines: Option<usize>,
    /// The file that was renamed over it.
    pub replaced_by: Option<PathBuf>,
}

impl LostWork {
    pub(super) fn below(top: &Path, loss: Loss) -> LostWork {
        let replaced_by = loss.replaced_by.map(|path| top.join(reported(&path)));
        LostWork { path: top.join(reported(&loss.path)), point: loss.point, lines: loss.lines, replaced_by }
    }
}

/// An undo to take back.
#[derive(Clone, Copy)]
pub(super) struct Redo<'a> {
    pub undo: &'a Undo,
    pub trace: &'a UndoTrace,
    pub dry_run: bool,
}

#[derive(Clone, Copy)]
pub(super) struct UndoOptions<'a> {
    pub part: RunPart,
    /// Makes it a rewind, which takes the later steps too, with the undos of them at these [`UndoTrace::positions`].
    pub rewind: Option<&'a [RangeInclusive<u64>]>,
    /// Without any, all.
    pub paths: &'a [PathArgument],
    pub dry_run: bool,
    /// Where a change conflicts, take what the run found.
    pub force: bool,
    pub picker: Option<Picker<'a>>,
}

impl<'a> UndoOptions<'a> {
    /// For an undo of all after a checkpoint.
    pub(super) fn since(checkpoint: u32, paths: &'a [PathArgument], dry_run: bool) -> UndoOptions<'a> {
        UndoOptions { part: RunPart::Since(checkpoint), rewind: None, paths, dry_run, force: false, picker: None }
    }

    pub(super) fn extent<'l>(&self, log: &'l StepLog) -> CodedResult<Extent<'l>> {
        let extent = log.extent(self.part)?;
        Ok(if self.rewind.is_some() { Extent { to: None, ..extent } } else { extent })
    }

    /// The checkpoint that it returns to. A *revert* has none: it takes back a step or some hunks.
    pub(super) fn checkpoint(&self) -> Option<u32> {
        if let (RunPart::Since(checkpoint), None) = (self.part, self.picker) { Some(checkpoint) } else { None }
    }
}

type WriteContent = Box<dyn Fn(&mut dyn Write) -> CodedResult<()>>;

pub(super) struct Version {
    pub status: VersionStatus,
    pub send: WriteContent,
}

/// Describes the version that follows `earlier`.
pub(super) fn version_status(run: &RunStatus, earlier: &[Version], stat: FileStat) -> VersionStatus {
    VersionStatus {
        run: run.number,
        version: earlier.len() as u32 + 1,
        size_bytes: stat.size_bytes,
        modified: stat.mtime.sec,
        is_saved: true,
        ..VersionStatus::default()
    }
}
