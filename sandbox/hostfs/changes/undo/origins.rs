//! Gives the planner the origins of a run's changes: what git has checked out, and what builds have generated.

use std::cell::RefCell;

use nexus_history::rules::git::checkouts::{AddedEntries, Checkouts};
use nexus_history::rules::git::refs::{HEAD, HEAD_LOG};
use nexus_history::rules::git::reftable;
use nexus_history::rules::git::work_tree::WorkTree;
use nexus_history::rules::path::ancestors;
use nexus_history::rules::undo::{Generated, carry, carry_generated, keep_updates};
use nexus_kernel::Result;

use super::git_dir::{MAX_REFS_BYTES, PlannedDir};
use super::selection::Selection;
use crate::changes::plan::Plan;
use crate::changes::reftables;
use crate::changes::run_steps::RunVersions;
use crate::record::{Record, Version};

/// Reads what the selected part of a run has checked out, whichever paths the undo is limited to.
pub(super) fn read_checkouts(selection: &Selection<'_>, record: &Record) -> Result<Vec<Checkouts>> {
    let tree = &selection.run.tree;
    let versions = RunVersions::new(tree, &selection.run.store, record);
    let own_git_dir = tree.own_git_dir();
    let mut all = Vec::new();
    // An earlier undo may be done with a repository, and not with its working files.
    let undone_only = record.undone.keys().filter(|path| !record.paths.contains_key(*path));
    let logs = [HEAD_LOG, reftable::LIST];
    for path in record.paths.keys().chain(undone_only).filter(|path| logs.iter().any(|log| path.ends_with(log))) {
        let Some((git_dir, log)) = ancestors(path).find(|(_, rest)| logs.contains(rest)) else { continue };
        let place = match git_dir == own_git_dir {
            true => Some(WorkTree { top: Vec::new(), git_dir: own_git_dir.clone() }),
            false => WorkTree::of_git_dir(tree, git_dir),
        };
        let Some(place) = place else { continue };
        let text = |version: &Option<Version>| match version {
            Some(version) => versions.file(path, version).map(|file| file.bytes(MAX_REFS_BYTES)),
            None => Ok(Some(Vec::new())),
        };
        let mut entries = AddedEntries::default();
        let intervals = record.paths.get(path).into_iter().chain(record.undone.get(path)).flatten();
        for one in intervals.filter(|one| selection.span.has(one) && !one.is_revert && !one.is_mixed) {
            if log == reftable::LIST {
                if let Some(change) = reftables::change_in(&versions, record, git_dir, one) {
                    entries.add(&change.found.log(HEAD), &change.left.log(HEAD), one.checkpoint);
                }
            } else if let Some((found, left)) = text(&one.found)?.zip(text(&one.left)?) {
                entries.add(&found, &left, one.checkpoint);
            }
        }
        all.extend(Checkouts::read(tree, place, &entries, selection.pins_checkouts));
    }
    Ok(all)
}

/// Plans the files of the checkouts whose commits stay again. The repositories must have been planned.
pub(super) fn keep_checked_out(plan: &mut Plan<'_>, all: &[Checkouts]) -> Result<()> {
    let (tree, changes) = (plan.tree, plan.changes);
    for checkouts in all {
        let staying = checkouts.staying(tree, &plan.result(), &|path| !changes.of(path).is_empty());
        let mut kept = 0;
        for (path, updates) in &staying {
            let mut steps = changes.of(path).to_vec();
            kept += usize::from(keep_updates(&mut steps, updates));
            let policy = plan.policy;
            let outcome = plan.at(path)?;
            *outcome = carry(outcome.now.take(), &steps, policy);
        }
        checkouts.unstage_reversal(tree, &PlannedDir { plan: &RefCell::new(plan), dir: b"" })?;
        if kept > 0 {
            plan.note(&checkouts.place.top, checkouts.note(kept));
        }
    }
    Ok(())
}

/// Whether a plan takes back a checkout although one of its files conflicts.
pub(super) fn splits_checkout(plan: &Plan<'_>, all: &[Checkouts]) -> bool {
    let is_kept = |path: &[u8]| plan.outcomes.get(path).is_some_and(|outcome| outcome.is_blocked());
    plan.outcomes.values().any(|outcome| outcome.is_blocked())
        && all.iter().any(|checkouts| checkouts.is_split(plan.tree, &plan.result(), &is_kept))
}

/// Plans the generated files that others have touched again.
pub(super) fn keep_rebuilt(plan: &mut Plan<'_>) -> Result<()> {
    let mut generated = Generated(plan.tree.project().build_outputs()?);
    for (path, outcome) in &mut plan.outcomes {
        if !outcome.is_clean() && plan.units.of(path).is_none() && generated.contains(path) {
            *outcome = carry_generated(outcome.now.take(), plan.changes.of(path));
        }
    }
    Ok(())
}
