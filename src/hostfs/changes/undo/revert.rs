//! Takes back one step of a run, or some hunks.
//!
//! An undo forgets the intervals that it has taken back, which works only for a path's newest. A *revert* adds its own
//! changes to the run's record instead, as `git revert` adds a commit. Each interval then still starts where the one before
//! it ends, so the run's diff and a later undo of all of it stay exact.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use nexus_history::rules::path::reported;
use nexus_kernel::Result;
use nexus_services::steps::{PickText, TextChange};

use super::selection::Selection;
use super::{UndoOutcome, UndoRequest, carry_out, complete, report};
use crate::changes::file::File;
use crate::changes::plan::Plan;
use crate::changes::three_way::Policy;
use crate::disk::OwnerAccess;
use crate::recorder::Recorder;

/// What a revert takes back of all that its request covers.
#[derive(Clone, Copy)]
pub struct Revert<'a> {
    /// See [`Span::until`](crate::Span::until).
    pub until: Option<u32>,
    /// The journal's entries of earlier reverts that it takes back too. All others count as the changes of others.
    pub reverts: &'a [RangeInclusive<u64>],
    /// Where a change conflicts, take what the run found.
    pub force: bool,
    /// It gets paths from the tracked directory.
    pub pick: Option<PickText<'a>>,
    /// If the run is itself a revert, the record that has it, and that gets these changes too.
    pub original: Option<&'a Recorder>,
}

/// Reverts a part of a run. If that is still running, its changes wait meanwhile.
pub fn revert(run: &Recorder, request: &UndoRequest<'_>, part: Revert<'_>) -> Result<UndoOutcome> {
    let _access = OwnerAccess::begin();
    let mut recording = run.lock();
    recording.settle_all()?;
    let mut original = part.original.map(Recorder::lock);
    if let Some(original) = &mut original {
        original.settle_all()?;
    }
    let policy = Policy { force: part.force, ..Policy::default() };
    let mut selection = Selection::new(run, recording.record(), request, part.until, policy)?;
    selection.is_revert = true;
    selection.reverts = part.reverts;
    // Each further turn has one more directory that stays.
    loop {
        let changes = selection.changes(recording.record())?;
        let units = changes.units(&run.tree)?;
        let mut plan = Plan::new(&run.tree, &changes, &units, policy)?;
        complete(&mut plan, &recording)?;
        if selection.keep_split_directories(&plan) {
            continue;
        }
        if let Some(pick) = part.pick {
            pick_lines(&mut plan, pick)?;
        }
        if let Some(database) = plan.open_database(request.is_open)? {
            return Ok(UndoOutcome { open_database: Some(reported(&database)), ..UndoOutcome::default() });
        }
        let mut outcome = report::describe(&plan, recording.record(), &selection)?;
        if selection.keep_used_worktrees(&mut outcome)? {
            continue;
        }
        if !request.dry_run && !outcome.changes.is_empty() {
            let paths: Vec<_> = plan.changed().map(|(path, _)| path.as_slice()).collect();
            let mut apply = || recording.revert(&paths, || carry_out(&plan, request, &BTreeSet::new(), &mut outcome));
            match &mut original {
                Some(original) => original.revert(&paths, apply)?,
                None => apply()?,
            };
        }
        return Ok(outcome);
    }
}

/// Replaces the planned texts with those that `pick` makes of them.
fn pick_lines(plan: &mut Plan<'_>, pick: PickText<'_>) -> Result<()> {
    let paths = plan.changed().map(|(path, _)| path.clone()).filter(|path| plan.units.of(path).is_none());
    for path in paths.collect::<Vec<_>>() {
        let shown = reported(&plan.final_path(&path));
        let outcome = plan.at(&path)?;
        if let Some((file, result)) = outcome.now.as_ref().zip(outcome.result.as_ref())
            && let Some((now, planned)) = file.text().zip(result.text())
            && let Some(text) = pick(TextChange { path: &shown, now: &now, planned: &planned })?
        {
            outcome.result = Some(File::of_bytes(text, &file.version));
            outcome.is_combined = true;
        }
    }
    Ok(())
}
