//! Compares the three versions of each unit that a branch has changed, and plans the one that the rules choose.

use std::collections::BTreeSet;

use nexus_errors::CodedError;
use nexus_history::ConflictKind;
use nexus_history::rules::Files;
use nexus_history::rules::path::{below, entries_within, file_name};
use nexus_history::rules::units::{self, Comparison, Merged, RepositoryKind, Unit, UnitKind};
use nexus_kernel::Result;

use crate::branch::is_object_store;
use crate::changes::file::{File, is_same, is_unchanged};
use crate::changes::filter::Filtered;
use crate::changes::overlay::{Overlay, State};
use crate::changes::plan::Plan;
use crate::changes::steps::{Changes, Doubt, Step, Units, base_of, target_of};
use crate::scopes::Scopes;
use crate::tree::Tree;

/// Returns the units that have steps, without the files that only have the names of a database and its journal.
pub(super) fn units_of(changes: &Changes, tree: &Tree) -> Result<Units> {
    let mut found = changes.units(tree)?;
    let sides: [&dyn Files; 3] = [tree, &changes.bases(tree), &changes.targets(tree)];
    found.0.retain(|main, unit| {
        let mut sizes = sides.iter().filter_map(|side| side.size_of(main).ok().flatten());
        unit.kind != UnitKind::Database || sizes.any(|size_bytes| units::may_be_database(main, size_bytes))
    });
    Ok(found)
}

/// Returns the paths that a unit has in a tree. Git's objects are left out unless asked for, since both sides share them.
fn files_of(unit: &Unit, tree: &Tree, with_objects: bool) -> Result<Vec<Vec<u8>>> {
    let skips_objects = unit.kind == UnitKind::Repository(RepositoryKind::Git) && !with_objects;
    let mut found = Vec::new();
    let mut pending = unit.tops();
    while let Some(path) = pending.pop() {
        if tree.exists(&path)? && !(skips_objects && below(&path, &unit.path).is_some_and(is_object_store)) {
            pending.extend(tree.paths_in(&path)?);
            found.push(path);
        }
    }
    Ok(found)
}

/// Gives every file that the branch has of a changed unit a step. Returns the paths whose changes the filter hides.
pub(super) fn complete_units(
    changes: &mut Changes,
    filtered: &mut Filtered,
    branch: &Tree,
) -> Result<BTreeSet<Vec<u8>>> {
    let mut hidden = BTreeSet::new();
    let mut all = units_of(changes, branch)?;
    all.0.extend(units_of(changes, &branch.without_branch())?.0);
    for unit in all.0.values() {
        for (path, steps) in unit.tops().iter().flat_map(|top| entries_within(&filtered.hidden, top)) {
            hidden.extend(steps.iter().any(Step::is_change).then(|| path.clone()));
            changes.steps.insert(path.clone(), steps.clone());
        }
        for path in files_of(unit, branch, false)? {
            // A branch that has not pinned a database shows the owner's journals.
            let is_frozen = branch.branch.as_ref().is_some_and(|branch| branch.lower.is_frozen(&path));
            let is_of_owner = unit.kind == UnitKind::Database && path != unit.path && !is_frozen;
            if !changes.steps.contains_key(&path) && !is_of_owner {
                let file = File::now(branch, &path)?;
                changes.steps.insert(path, vec![Step::new(file.clone(), file)]);
            }
        }
    }
    Ok(hidden)
}

/// Plans each unit as one side has it. Returns the error for one that the filter would split.
pub(super) fn decide_units(
    plan: &mut Plan<'_>,
    hidden: &BTreeSet<Vec<u8>>,
    scopes: &mut Scopes,
) -> Result<Option<CodedError>> {
    for unit in plan.units.0.values() {
        let own_steps = plan.changes.of(&unit.path);
        for path in files_of(unit, plan.tree, base_of(own_steps).and(target_of(own_steps)).is_none())? {
            plan.at(&path)?;
        }
        let mut paths = plan.paths_of(unit);
        if let UnitKind::Repository(kind) = unit.kind {
            let is_named_apart = !scopes.of(plan.tree, &unit.path, true)?.is_selected();
            let is_setting = |path: &[u8]| below(path, &unit.path).is_some_and(|inner| units::is_setting(kind, inner));
            for setting in paths.extract_if(.., |path| is_setting(path) && (is_named_apart || hidden.contains(path))) {
                if hidden.contains(&setting) {
                    plan.hold(&setting);
                }
            }
        }
        let is_covered =
            paths.iter().any(|path| !hidden.contains(path) && plan.changes.of(path).iter().any(Step::is_change));
        let (comparison, differing) = compare(plan, unit, &paths)?;
        let merged = if is_covered { comparison.merge() } else { Merged::Ours };
        let takes_theirs = merged == Merged::Theirs || merged != Merged::Ours && plan.policy.takes_theirs();
        for path in &paths {
            let theirs = target_of(plan.changes.of(path)).cloned();
            let outcome = plan.at(path)?;
            if takes_theirs { outcome.set(theirs) } else { outcome.pass() }
        }
        if let Some(path) = differing.iter().find(|path| takes_theirs && hidden.contains(*path)) {
            plan.refuse(&unit.path, ConflictKind::BothChanged)?;
            plan.at(&unit.path)?.is_resolved = false;
            return Ok(Some(units::split_error(unit.kind, &unit.path, path).into()));
        }
        if let Merged::Conflict(kind) = merged {
            plan.report(&unit.path, kind)?;
        }
    }
    Ok(None)
}

/// Compares the versions of a unit, and also returns the paths at which the two sides differ.
fn compare(plan: &Plan<'_>, unit: &Unit, paths: &[Vec<u8>]) -> Result<(Comparison, Vec<Vec<u8>>)> {
    let mut ours_changed = false;
    let mut theirs_changed = false;
    let mut differing = Vec::new();
    let ours_at = |path: &Vec<u8>| plan.outcomes.get(path).and_then(|outcome| outcome.now.as_ref());
    for path in paths {
        let steps = plan.changes.of(path);
        let [base, ours, theirs] = [base_of(steps), ours_at(path), target_of(steps)];
        let is_changed_by_theirs = !is_unchanged(base, theirs) && !is_cache(unit, path, [base, theirs]);
        let is_late = steps.iter().any(|step| step.doubt == Some(Doubt::LateBase));
        theirs_changed |= is_changed_by_theirs;
        ours_changed |= is_late && is_changed_by_theirs || !is_same(base, ours) && !is_cache(unit, path, [base, ours]);
        if !is_unchanged(ours, theirs) && !is_cache(unit, path, [ours, theirs]) {
            differing.push(path.clone());
        }
    }
    let is_deleted = paths.iter().all(|path| ours_at(path).is_none())
        || paths.iter().all(|path| target_of(plan.changes.of(path)).is_none());
    Ok((Comparison { ours_changed, theirs_changed, sides_differ: !differing.is_empty(), is_deleted }, differing))
}

fn is_cache(unit: &Unit, path: &[u8], versions: [Option<&File>; 2]) -> bool {
    let [one, other] = versions.map(|file| State::from([(file_name(path).to_vec(), file.cloned())]));
    let inner = below(path, &unit.path).unwrap_or(path);
    units::is_cache(unit.kind, inner, [&Overlay::of(&one, None), &Overlay::of(&other, None)]) == Ok(true)
}
