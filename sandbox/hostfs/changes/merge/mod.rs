//! Applies the changes of a branch to its directory.

pub(super) mod commits;
mod directories;
mod whole;

use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

use nexus_errors::CodedError;
use nexus_history::plain::MarkedText;
use nexus_history::rules::git::unmerged::{Versions, unmerged_index, unmerged_refs};
use nexus_history::rules::path::{ancestors, quoted, reported};
use nexus_history::rules::undo::Policy;
use nexus_history::rules::units::{RepositoryKind, UnitKind};
use nexus_history::{Conflict, ConflictKind, Side, UnmergedWork};
use nexus_kernel::util::cold::ColdCollect;
use nexus_kernel::{Error, Result};
use nexus_services::UndoNote;

use super::apply::apply;
use super::diff::Change;
use super::filter::Filter;
use super::our_renames::{Followed, Merging};
use super::plan::{IsOpen, Plan};
use super::steps::{Changes, Doubt, Step};
use crate::disk::OwnerAccess;
use crate::record::Renamed;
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
    /// Why no side can be taken for a unit that is among the `conflicts`.
    pub refusal: Option<CodedError>,
    /// What else the user should know.
    pub notes: Vec<String>,
}

/// Merges the branch of a tree. If a run works on it, that waits while the files are written.
pub fn merge(tree: &Tree, request: &MergeRequest<'_>) -> Result<MergeOutcome> {
    let _access = OwnerAccess::begin();
    let branch = tree.branch.as_ref().ok_or(Error::Invalid)?;
    let host = tree.without_branch();
    let mut changes = Changes::of_branch(branch, &branch.state().journal.record, request.again)?;
    let mut filtered = request.filter.apply(&mut changes, tree)?;
    filtered.hidden.extend(changes.steps.extract_if(.., |_, steps| !steps.iter().any(Step::is_change)));
    // The branch's versions that become its new bases.
    let merged: Vec<_> =
        changes.steps.iter().filter_map(|(path, steps)| Some((path.clone(), steps.first()?.target.clone()))).collect();
    changes.find_renames()?;
    let mut hidden = whole::complete_units(&mut changes, &mut filtered, tree)?;
    let followed = changes.follow_our_renames(&host, Some(Merging { branch, scopes: &mut filtered.scopes }))?;
    hidden = hidden.iter().map(|path| followed.new_path(path)).collect();
    let units = whole::units_of(&changes, &host)?;
    let policy = Policy { prefer: request.prefer, markers: request.markers, force: false };
    let mut plan = Plan::new(&host, &changes, &units, policy)?;
    let mut refusal = whole::decide_units(&mut plan, &hidden, &mut filtered.scopes)?;
    plan.follow_renames()?;
    directories::plan_leftovers(&mut plan, &followed, &mut filtered.scopes)?;
    plan.keep_tree_whole()?;
    if !plan.outcomes.values().any(|one| one.is_blocked())
        && let Some(violation) = plan.verify(&[])?.first()
    {
        plan.refuse(&violation.unit.path, ConflictKind::BothChanged)?;
        plan.at(&violation.unit.path)?.is_resolved = false;
        refusal = Some(violation.refusal().into());
    }
    let mut outcome = MergeOutcome { left_out: filtered.left_out, refusal, ..describe(&mut plan, &followed) };
    outcome.notes.extend(filtered.scopes.notes());
    if request.dry_run || !outcome.conflicts.is_empty() {
        return Ok(outcome);
    }
    outcome.open_database = plan.open_database(request.is_open)?.map(|database| reported(&database));
    if outcome.open_database.is_some() {
        return Ok(outcome);
    }

    let mut state = branch.state();
    let mut failures = Vec::new();
    if plan.changed().next().is_some() {
        let (own, home) = (request.new_recorder)()?;
        failures = apply(&plan, &own, &home, &BTreeSet::new(), &mut |_, _| false)?;
    }
    let failed: HashSet<_> = failures.iter().map(|failure| &failure.path).collect();
    // An edit that has followed a directory fails at its destination, but belongs to the path that it came from.
    let mut unmerged = failed.clone();
    unmerged.extend(failed.iter().filter_map(|path| plan.outcomes.get(*path)?.moved_from.as_ref()));
    for (path, target) in merged.iter().filter(|(path, _)| !unmerged.contains(&followed.new_path(path))) {
        // What a run has written to the branch since the plan was made is not merged yet.
        let is_current = match (target, branch.files.status(path)?) {
            (Some(target), Some(now)) => target.version.describes(&now),
            (target, now) => target.is_none() && now.is_none(),
        };
        if is_current {
            branch.rebase(&mut state, path)?;
        }
    }
    outcome.changes.retain(|change| !failed.contains(&change.path));
    outcome.failures =
        failures.iter().map(|one| UndoNote { path: reported(&one.path), text: one.error.to_string() }).collect();
    Ok(outcome)
}

/// Conflicts have the paths of the branch, from which `followed` lead to those of the directory.
fn describe(plan: &mut Plan<'_>, followed: &Followed) -> MergeOutcome {
    let changed = plan.changed().map(|(path, one)| Change::new(path, one.now.clone(), one.result.clone()));
    let moved = plan.outcomes.iter().filter_map(|(path, one)| Some(Renamed::new(one.moved_from.as_ref()?, path)));
    let renames: Vec<_> = moved.chain(plan.changes.renames.iter().cloned()).collect();
    let mut outcome =
        MergeOutcome { changes: Change::with_renames(changed.collect(), &renames), ..MergeOutcome::default() };
    let mut open = HashSet::new();
    for (path, one) in &mut plan.outcomes {
        if let Some(text) = one.marked.take()
            && !one.is_resolved
        {
            outcome.marked.push((reported(path), text));
        }
        let Some(kind) = one.conflict else { continue };
        if one.is_quiet {
            continue;
        }
        // A directory's conflict stands for those in it.
        if ancestors(path).any(|(dir, _)| open.contains(dir)) {
            continue;
        }
        let conflict = Conflict { path: reported(&followed.old_path(path)), kind };
        if one.is_resolved {
            outcome.resolved.push(conflict);
            continue;
        }
        if outcome.notes.is_empty() && plan.changes.of(path).iter().any(|step| step.doubt == Some(Doubt::LateBase)) {
            outcome.notes.push(format!(
                "{} changed here after the branch began and before the branch changed it, so the version that both started \
                 from is not known. A branch that starts with --frozen keeps it",
                quoted(&conflict.path)
            ));
        }
        open.insert(&**path);
        outcome.conflicts.push(conflict);
    }
    outcome
}

/// Reports what would be lost with a branch: the changes within `filter` that its directory lacks, and the commits of its
/// git repositories that the directory's lack. `was_taken_back` says that an undo has followed one of its merges.
pub fn unmerged_work(tree: &Tree, filter: &Filter, was_taken_back: bool) -> Result<UnmergedWork> {
    let _access = OwnerAccess::begin();
    let branch = tree.branch.as_ref().ok_or(Error::Invalid)?;
    let new_recorder = &|| Err(Error::ReadOnly);
    let plan = |again| {
        merge(
            tree,
            &MergeRequest {
                filter,
                prefer: None,
                markers: false,
                again,
                dry_run: true,
                is_open: &|_| false,
                new_recorder,
            },
        )
    };
    let rest = plan(false)?;
    // A merge may have been taken back. Conflicts alone do not show that: the merged files may have been edited since.
    let all = plan(true)?;
    let changed = rest.changes.into_iter().chain(all.changes).map(|change| reported(&change.path));
    let mut conflicts = rest.conflicts;
    if was_taken_back {
        conflicts.extend(all.conflicts);
    }
    let paths: BTreeSet<_> = changed.chain(conflicts.into_iter().map(|conflict| conflict.path)).cold_collect();
    let ignored = rest.left_out.into_iter().filter(|path| !path.ends_with(".git")).collect();
    let mut work = UnmergedWork { paths: Vec::from_iter(paths), ignored, ..UnmergedWork::default() };
    let changes = Changes::of_branch(branch, &branch.state().journal.record, true)?;
    let host = tree.without_branch();
    let versions = Versions { branch: tree, start: &changes.bases(tree), parent: Some(&host) };
    for unit in changes.units(tree)?.0.values().filter(|unit| unit.kind == UnitKind::Repository(RepositoryKind::Git)) {
        work.paths.extend(unmerged_index(&versions, &unit.path)?.map(|index| reported(&index)));
        work.refs.extend(unmerged_refs(&versions, &unit.path)?.iter().map(|path| reported(path)));
    }
    Ok(work)
}
