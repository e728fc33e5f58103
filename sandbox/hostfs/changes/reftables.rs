//! Lists what a run has done to a git reftable.

use nexus_history::rules::git::reftable::{self, Stack, StackChange};
use nexus_history::rules::path::join;
use nexus_kernel::Result;

use super::run_steps::RunVersions;
use crate::disk::OwnerAccess;
use crate::record::{Interval, Record, Span, Version};
use crate::recorder::Recorder;

/// Returns the refs at both ends of an interval of a reftable's list, if they can be read.
pub(super) fn change_in(
    versions: &RunVersions<'_>,
    record: &Record,
    git_dir: &[u8],
    one: &Interval,
) -> Option<StackChange> {
    let read = |path: &[u8], version: &Version| versions.file(path, version).ok()?.bytes(reftable::MAX_STACK_BYTES);
    let stack = |list: &Option<Version>| match list {
        Some(list) => record.reftable(git_dir, Some(list), &read),
        None => Some(Stack::default()),
    };
    Some(StackChange { found: stack(&one.found)?, left: stack(&one.left)? })
}

/// Returns the changes of one reftable in a part of a run, oldest first. `None` stands for one that cannot be read.
pub fn reftable_changes(run: &Recorder, span: Span, git_dir: &[u8]) -> Result<Vec<Option<StackChange>>> {
    let _access = OwnerAccess::begin();
    let mut recording = run.lock();
    recording.settle_all()?;
    let record = recording.record();
    let versions = RunVersions::new(&run.tree, &run.store, record);
    let intervals = record.paths.get(&join(git_dir, reftable::LIST)).into_iter().flatten();
    let own = intervals.filter(|one| span.has(one) && !one.is_revert && one.found != one.left);
    Ok(own.map(|one| change_in(&versions, record, git_dir, one)).collect())
}
