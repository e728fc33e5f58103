//! Decides about what the directory has, and the branch does not know of, where the branch deletes or renames.

use std::collections::HashMap;

use nexus_history::ConflictKind;
use nexus_history::rules::Files;
use nexus_history::rules::filter::Scope;
use nexus_history::rules::path::{join, names};
use nexus_history::rules::units::GIT;
use nexus_kernel::Result;

use crate::changes::our_renames::Followed;
use crate::changes::plan::{Outcome, Plan};
use crate::record::Renamed;
use crate::scopes::Scopes;

/// An entry of the directory that the branch does not have there, with all below it.
struct Leftover {
    /// Parents first.
    paths: Vec<Vec<u8>>,
    /// Those of them that the filter selects.
    selected: Vec<Vec<u8>>,
    /// The user has left out something in it.
    is_excluded: bool,
}

impl Leftover {
    fn read(plan: &Plan<'_>, top: &[u8], scopes: &mut Scopes) -> Result<Leftover> {
        let mut leftover = Leftover { paths: vec![top.to_vec()], selected: Vec::new(), is_excluded: false };
        leftover.paths.extend(plan.tree.descendants(top)?.iter().map(|rest| join(top, rest)));
        for path in &leftover.paths {
            match scopes.of(plan.tree, path, plan.tree.is_dir(path)?)? {
                scope if scope.is_selected() => leftover.selected.push(path.clone()),
                Scope::Ignored { .. } => {}
                _ => leftover.is_excluded = true,
            }
        }
        Ok(leftover)
    }
}

pub(super) fn plan_leftovers(plan: &mut Plan<'_>, followed: &Followed, scopes: &mut Scopes) -> Result<()> {
    let changes = plan.changes;
    // The branch has renamed what the directory has deleted.
    for Renamed { from, to } in &changes.renames {
        if plan.at(from)?.now.is_none() && plan.at(to)?.now.is_none() && plan.units.of(to).is_none() {
            if !plan.policy.takes_theirs() {
                plan.hold(to);
            }
            plan.report(to, ConflictKind::ChangedAndDeleted)?;
        }
    }
    let renames: HashMap<_, _> = changes.renames.iter().map(|renamed| (&renamed.from, renamed)).collect();
    for dir in plan.removed_directories() {
        let is_replaced = plan.at(&dir)?.result.is_some();
        let is_in_unit = plan.units.of(&dir).is_some();
        for top in plan.tree.paths_in(&dir)? {
            if is_in_unit {
                continue;
            }
            if let Some(outcome) = plan.outcomes.get(&top) {
                // We have moved the file here, and the branch's edit has followed it.
                let is_edited =
                    outcome.conflict.is_none() && outcome.result.as_ref().is_some_and(|file| !file.is_dir());
                if is_edited
                    && !is_replaced
                    && followed.old_path(&top) != top
                    && plan.units.of(&top).is_none()
                    && let Some(renamed) = renames.get(&dir)
                {
                    let leftover = Leftover::read(plan, &top, scopes)?;
                    take_along(plan, &leftover, renamed)?;
                }
                continue;
            }
            let leftover = Leftover::read(plan, &top, scopes)?;
            if is_replaced {
                let has_repository = leftover.paths.iter().any(|path| names(path).any(|name| name == GIT));
                if plan.policy.takes_theirs() && !leftover.is_excluded && !has_repository {
                    remove(plan, &leftover.paths)?;
                    plan.report(&dir, ConflictKind::FileAndDirectory)?;
                }
            } else if !renames.get(&dir).map_or(Ok(false), |renamed| take_along(plan, &leftover, renamed))?
                && leftover.selected.contains(&top)
            {
                if plan.policy.takes_theirs() {
                    remove(plan, &leftover.selected)?;
                }
                plan.report(&top, ConflictKind::ChangedAndDeleted)?;
            }
        }
    }
    // A deleted directory stays for the ignored files in it, which are no conflict.
    for dir in plan.removed_directories() {
        let holds_files = !plan.result().names_in(&dir)?.is_empty();
        let outcome = plan.at(&dir)?;
        if outcome.result.is_none() && holds_files {
            outcome.result = outcome.now.clone();
        }
        outcome.is_quiet = outcome.result.is_none() && outcome.conflict.is_none();
    }
    Ok(())
}

fn remove(plan: &mut Plan<'_>, paths: &[Vec<u8>]) -> Result<()> {
    paths.iter().try_for_each(|path| plan.at(path).map(|outcome| outcome.set(None)))
}

/// Moves a leftover with its directory. Returns `false` if its new path is taken.
fn take_along(plan: &mut Plan<'_>, leftover: &Leftover, dir: &Renamed) -> Result<bool> {
    let Some(new_top) = leftover.paths.first().and_then(|top| dir.apply(top)) else { return Ok(false) };
    if leftover.is_excluded || !plan.result().is_dir(&dir.to)? || plan.result().exists(&new_top)? {
        return Ok(false);
    }
    for path in &leftover.paths {
        let Some(new_path) = dir.apply(path) else { continue };
        let source = plan.at(path)?;
        // The outcome has what the branch did to a file that we have moved here, or the conflict with that.
        let moved = std::mem::replace(source, Outcome::unchanged(source.now.clone()));
        source.set(None);
        let destination = plan.at(&new_path)?;
        let moved_from = moved.result.is_some().then(|| path.clone());
        *destination = Outcome { now: destination.now.take(), moved_from, taken: usize::MAX, ..moved };
    }
    Ok(true)
}
