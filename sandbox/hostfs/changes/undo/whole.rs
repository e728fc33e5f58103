//! Takes back the units whose files are not read: databases, and repositories other than git's. Such a unit is reverted only
//! if all of it is as the run left it.

use nexus_history::ConflictKind;
use nexus_history::rules::path::{below, join};
use nexus_history::rules::units::{self, Unit};
use nexus_history::rules::{Files, Subtree};
use nexus_kernel::Result;

use super::turns::{self, Turn};
use crate::changes::file::{File, is_same, is_unchanged};
use crate::changes::overlay::State;
use crate::changes::plan::Plan;
use crate::changes::steps::{Step, target_of};
use crate::disk::split;

/// Takes a journal that holds nothing for a missing one.
fn content<'a>(path: &[u8], file: &'a Option<File>) -> Option<&'a File> {
    file.as_ref().filter(|file| !units::is_idle(path, file.size().unwrap_or(0)))
}

fn is_change(path: &[u8], step: &Step) -> bool {
    step.doubt.is_some() || !is_unchanged(content(path, &step.base), content(path, &step.target))
}

/// Reverts a database turn by turn, and returns the states in which the run found it.
pub(super) fn revert_database(plan: &mut Plan<'_>, unit: &Unit) -> Result<Vec<State>> {
    let (shared_memory, files): (Vec<_>, Vec<_>) =
        unit.tops().into_iter().partition(|path| units::is_shared_memory(path));
    let turns = turns::split(plan.changes, &files);
    let mut state = State::new();
    for path in &files {
        let outcome = plan.at(path)?;
        outcome.hold();
        state.insert(path.clone(), outcome.now.clone());
    }
    let mut blocked = None;
    for turn in turns.iter().rev() {
        if !revert_turn(turn, unit, &mut state, plan.policy.force) {
            blocked = Some(turn);
            break;
        }
        for path in turn.0.keys() {
            plan.at(path)?.taken += 1;
        }
    }
    let mut is_changed = false;
    for (path, file) in state {
        let outcome = plan.at(&path)?;
        outcome.result = file;
        is_changed |= outcome.is_change();
    }
    for (path, step) in blocked.iter().flat_map(|turn| &turn.0).filter(|(path, step)| is_change(path, step)) {
        plan.report(path, ConflictKind::BothChanged)?;
        plan.at(path)?.is_lost = step.target.as_ref().is_some_and(|found| !found.is_complete());
    }
    for path in shared_memory {
        let outcome = plan.at(&path)?;
        if !is_changed {
            outcome.pass();
        } else if blocked.is_some() || !outcome.is_clean() {
            outcome.set(None);
        }
    }
    Ok(turns.iter().map(Turn::found).collect())
}

/// Returns `false` if others have changed the database since the turn.
fn revert_turn(turn: &Turn<'_>, unit: &Unit, state: &mut State, force: bool) -> bool {
    // The recorder looks for journals only beside what may be a database.
    let lookalike = turn.0.get(&*unit.path).and_then(|main| main.base.as_ref()).map(File::stat);
    let lookalike = lookalike.filter(|main| !units::may_be_database(&unit.path, main.size_bytes));
    let found = turn.0.get(&*unit.path).and_then(|main| main.target.as_ref()?.size());
    let was_lookalike = found.is_some_and(|size_bytes| !units::may_be_database(&unit.path, size_bytes));
    let is_foreign_journal = |path: &Vec<u8>, file: &Option<File>| {
        let is_brought_back = file.as_ref().is_some_and(|it| it.blob().is_some());
        *path != unit.path
            && !(was_lookalike && is_brought_back)
            && content(path, file).is_some_and(|it| lookalike.is_none_or(|main| it.version.mtime >= main.mtime))
    };
    let is_as = |side: fn(&Step) -> &Option<File>| {
        state.iter().all(|(path, file)| match turn.0.get(&**path) {
            Some(step) => step.doubt.is_none() && is_same(content(path, file), content(path, side(step))),
            None => !is_foreign_journal(path, file),
        })
    };
    let is_as_left = is_as(|step| &step.base);
    if !is_as_left && (!turn.0.iter().any(|(path, step)| is_change(path, step)) || is_as(|step| &step.target)) {
        return true;
    }
    let is_due = |step: &Step| !is_as_left || step.is_change();
    let is_lost = turn.0.values().any(|step| is_due(step) && step.target.as_ref().is_some_and(|it| !it.is_complete()));
    let may_revert = is_as_left || force && turn.0.contains_key(&*unit.path);
    if is_lost || !may_revert {
        return false;
    }
    for (path, file) in state {
        match turn.0.get(&**path) {
            Some(step) if is_due(step) => *file = step.target.clone(),
            None if is_foreign_journal(path, file) => *file = None,
            _ => {}
        }
    }
    true
}

/// Reverts all of a repository's directory, or leaves all of it.
pub(super) fn revert_directory(plan: &mut Plan<'_>, unit: &Unit) -> Result<()> {
    let own_steps = plan.changes.of(&unit.path);
    let is_new = !own_steps.is_empty() && !target_of(own_steps).is_some_and(File::is_dir);
    let tree = plan.tree;
    let is_cache = |path: &[u8]| -> Result<bool> {
        let parent: &dyn Files = &Subtree { files: tree, dir: split(path).0 };
        Ok(!is_new && units::is_cache(unit.kind, below(path, &unit.path).unwrap_or_default(), [parent, parent])?)
    };
    // The record lacks what only others have changed.
    let mut has_foreign_files = false;
    for path in tree.descendants(&unit.path)?.iter().map(|rest| join(&unit.path, rest)) {
        let is_newer =
            tree.status(&path)?.is_some_and(|now| is_new || !now.is_dir() && now.inode.ctime > plan.changes.started);
        has_foreign_files |= is_newer && plan.changes.of(&path).is_empty() && !is_cache(&path)?;
    }
    let paths = plan.paths_of(unit);
    if plan.policy.force && is_new {
        plan.remove_below(&unit.path)?;
        return plan.at(&unit.path).map(|dir| dir.set(target_of(own_steps).cloned()));
    }
    let mut is_as_left = !has_foreign_files;
    for path in &paths {
        let found = target_of(plan.changes.of(path)).cloned();
        let force = plan.policy.force;
        let outcome = plan.at(path)?;
        if force && found.as_ref().is_none_or(File::is_complete) {
            outcome.set(found);
        }
        outcome.is_quiet = is_cache(path)?;
        is_as_left &= outcome.is_clean() || outcome.is_quiet;
    }
    if is_as_left {
        return Ok(());
    }
    for path in &paths {
        plan.hold(path);
        let is_reported = if is_new { *path == unit.path } else { plan.changes.of(path).iter().any(Step::is_change) };
        if is_reported {
            plan.refuse(path, ConflictKind::BothChanged)?;
        }
    }
    if plan.policy.force {
        plan.note(
            &unit.path,
            "it cannot be taken whole, because others have changed files in it that the run did not save".into(),
        );
    }
    Ok(())
}
