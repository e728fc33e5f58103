//! Takes back one step of a run, or some hunks.
//!
//! An undo forgets the intervals that it has taken back, which works only for a path's newest. A *revert* adds its own
//! changes to the run's record instead, as `git revert` adds a commit. Each interval then still starts where the one before
//! it ends, so the run's diff and a later undo of all of it stay exact.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use nexus_history::rules::undo::Policy;
use nexus_kernel::Result;
use nexus_services::steps::PickText;

use super::selection::Selection;
use super::{Planned, UndoOutcome, UndoRequest, carry_out, with_plan};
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
    selection.is_redo = part.original.is_some();
    selection.reverts = part.reverts;
    with_plan(&mut recording, &mut selection, part.pick, &mut |recording, _, Planned { plan, mut outcome, .. }| {
        let paths: Vec<_> = plan.changed().map(|(path, _)| path.as_slice()).collect();
        let mut apply = || recording.revert(&paths, || carry_out(&plan, request, &BTreeSet::new(), &mut outcome));
        match &mut original {
            Some(original) => original.revert(&paths, apply)?,
            None => apply()?,
        };
        Ok(outcome)
    })
}
