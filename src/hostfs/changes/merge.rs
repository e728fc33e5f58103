//! Applies the changes of a branch to its directory.

use std::path::PathBuf;
use std::sync::Arc;

use nexus_history::plain::{MarkedText, names, reported};
use nexus_history::units::GIT;
use nexus_history::{Conflict, ConflictKind, Side};
use nexus_kernel::{Error, Result};
use nexus_services::UndoNote;

use super::apply::{Manner, apply};
use super::diff::Change;
use super::file::File;
use super::filter::Filter;
use super::plan::{IsOpen, Plan};
use super::steps::{BranchSteps, of_branch};
use super::three_way::{Outcome, Policy};
use crate::recorder::Recorder;
use crate::tree::Tree;

/// How to merge.
pub struct MergeRequest<'a> {
    /// The paths to merge.
    pub filter: &'a Filter,
    /// The side that wins conflicts.
    pub prefer: Option<Side>,
    /// Write both versions of conflicting lines.
    pub markers: bool,
    /// Forget the branch's earlier merges.
    pub again: bool,
    /// Only report what would happen.
    pub dry_run: bool,
    /// Finds the databases that must not change.
    pub is_open: &'a IsOpen<'a>,
    /// Makes the recorder for the merge's changes, and returns it with the directory that it is stored in.
    pub new_recorder: &'a dyn Fn() -> Result<(Arc<Recorder>, PathBuf)>,
}

/// What a merge has done. With any `conflicts` or an `open_database`, that is nothing.
#[derive(Default)]
pub struct MergeOutcome {
    /// The changes to the directory.
    pub changes: Vec<Change>,
    /// The conflicts that stop the merge.
    pub conflicts: Vec<Conflict>,
    /// Those that the preferred side has won.
    pub resolved: Vec<Conflict>,
    /// The text files with conflicting lines.
    pub marked: Vec<(PathBuf, MarkedText)>,
    /// The outermost ignored paths with changes.
    pub left_out: Vec<PathBuf>,
    /// The paths that could not be changed, each with the cause.
    pub failures: Vec<UndoNote>,
    /// A database that a program has open.
    pub open_database: Option<PathBuf>,
}

/// Merges the branch of a tree. If a run works on it, that waits meanwhile.
pub fn merge(tree: &Tree, request: &MergeRequest<'_>) -> Result<MergeOutcome> {
    let branch = tree.branch.as_ref().ok_or(Error::Invalid)?;
    let host = Tree { host: tree.host.clone(), branch: None };
    let BranchSteps { mut steps, in_place } = of_branch(branch, &branch.state().journal.record, request.again)?;
    let mut outcome = MergeOutcome { left_out: request.filter.apply(&mut steps, tree), ..MergeOutcome::default() };
    let mut state = branch.state();
    let mut plan = Plan::new(&host, &steps, Policy { prefer: request.prefer, markers: request.markers })?;
    outcome.open_database = plan.open_database(request.is_open)?.map(|database| reported(&database));
    // A deleted directory stays for the ignored files in it, which are no conflict.
    let holds_others = |one: &Outcome| {
        one.conflict == Some(ConflictKind::ChangedAndDeleted) && one.now.as_ref().is_some_and(File::is_dir)
    };
    let is_deletion = |path: &[u8]| steps.get(path).is_some_and(|steps| steps.iter().all(|step| step.target.is_none()));
    for (path, one) in &mut plan.outcomes {
        outcome.marked.extend(one.marked.take().filter(|_| !one.is_resolved).map(|text| (reported(path), text)));
        if let Some(kind) = one.conflict.filter(|_| !(holds_others(one) && is_deletion(path))) {
            if one.is_resolved { &mut outcome.resolved } else { &mut outcome.conflicts }
                .push(Conflict { path: reported(path), kind });
        }
    }
    outcome.changes =
        plan.changes().map(|(path, one)| Change::new(path, one.now.clone(), one.result.clone())).collect();
    if request.dry_run || !outcome.conflicts.is_empty() || outcome.open_database.is_some() {
        return Ok(outcome);
    }
    let mut failures = Vec::new();
    if !outcome.changes.is_empty() {
        let (own, home) = (request.new_recorder)()?;
        failures = apply(&plan, &own, &home, &Default::default(), &mut |path, _| Manner {
            in_place: in_place.contains(path) && !names(path).any(|name| name == GIT),
            keeps_time: false,
        })?;
    }
    for path in steps.keys().filter(|path| failures.iter().all(|failure| failure.path != **path)) {
        let is_known = steps
            .get(path)
            .into_iter()
            .flatten()
            .all(|step| super::file::is_unchanged(step.base.as_ref(), step.target.as_ref()));
        if !is_known {
            branch.rebase(&mut state, path)?;
        }
    }
    outcome.failures = failures
        .iter()
        .map(|failure| UndoNote { path: reported(&failure.path), text: failure.error.to_string() })
        .collect();
    outcome.changes.retain(|change| failures.iter().all(|failure| failure.path != change.path));
    Ok(outcome)
}
