//! Takes back a run's changes, and keeps those of others.

mod git_dir;
mod origins;
pub(super) mod redo;
mod report;
pub(super) mod revert;
mod selection;
mod turns;
mod whole;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

use nexus_history::ConflictKind;
use nexus_history::rules::git::checkouts::Checkouts;
use nexus_history::rules::path::{entries_within, is_within, reported};
use nexus_history::rules::undo::Policy;
use nexus_history::rules::units::{RepositoryKind, UnitKind};
use nexus_kernel::{Error, Result};
use nexus_services::steps::{PickText, TextChange};
use nexus_services::{UndoChange, UndoNote};

use self::selection::Selection;
use super::apply::apply;
use super::file::{File, Source};
use super::plan::{IsOpen, Plan};
use super::steps::Step;
use crate::disk::OwnerAccess;
use crate::record::{Blob, Entry, Interval, Move, Record, Remainder, Version, is_shared};
use crate::recorder::{Recorder, Recording};

/// What to undo.
pub struct UndoRequest<'a> {
    /// Only what is at and below these paths. Without any, all.
    pub paths: &'a [Vec<u8>],
    /// The checkpoint to return to.
    pub since: u32,
    /// Only report what would happen.
    pub dry_run: bool,
    /// Finds the databases that must not change.
    pub is_open: &'a IsOpen<'a>,
    /// Makes the recorder for the undo's own changes, and returns it with the directory that it is stored in.
    pub new_recorder: &'a dyn Fn() -> Result<(Arc<Recorder>, PathBuf)>,
}

/// What an undo has done. Paths start at the tracked directory.
#[derive(Default)]
pub struct UndoOutcome {
    /// What was changed.
    pub changes: Vec<UndoChange>,
    /// What was left, because others have changed it too.
    pub kept: Vec<PathBuf>,
    /// Those of `kept` that stay because their old version is no longer saved.
    pub unsaved: Vec<PathBuf>,
    /// What else the user should know.
    pub notes: Vec<UndoNote>,
    /// The paths that could not be changed, each with the cause.
    pub failures: Vec<UndoNote>,
    /// A database that a program has open. Nothing was changed then.
    pub open_database: Option<PathBuf>,
}

/// Undoes the run of a recorder. If that is still running, its changes wait meanwhile.
pub fn undo(run: &Recorder, request: &UndoRequest<'_>) -> Result<UndoOutcome> {
    undo_with(run, request, Policy::default())
}

/// Undoes a run, and where its changes conflict with those of others, takes what it found.
pub fn force_undo(run: &Recorder, request: &UndoRequest<'_>) -> Result<UndoOutcome> {
    undo_with(run, request, Policy { force: true, ..Policy::default() })
}

fn undo_with(run: &Recorder, request: &UndoRequest<'_>, policy: Policy) -> Result<UndoOutcome> {
    let _access = OwnerAccess::begin();
    let mut recording = run.lock();
    recording.settle_all()?;
    let mut selection = Selection::new(run, recording.record(), request, None, policy)?;
    with_plan(&mut recording, &mut selection, None, &mut carry_out_and_forget)
}

/// Undoes the record of an undo.
fn take_back_undo(undo: &Recorder, request: &UndoRequest<'_>) -> Result<UndoOutcome> {
    let mut recording = undo.lock();
    recording.settle_all()?;
    let mut selection = Selection::new(undo, recording.record(), request, None, Policy::default())?;
    selection.is_redo = true;
    with_plan(&mut recording, &mut selection, None, &mut carry_out_and_forget)
}

/// A plan that changes something.
struct Planned<'a> {
    plan: Plan<'a>,
    outcome: UndoOutcome,
    remainders: Vec<Remainder>,
}

type CarryOut<'a> = dyn FnMut(&mut Recording<'_>, &Selection<'_>, Planned<'_>) -> Result<UndoOutcome> + 'a;

/// Plans an undo, and passes the plan to `carry_out`, unless this is a dry run or there is nothing to do.
fn with_plan(
    recording: &mut Recording<'_>,
    selection: &mut Selection<'_>,
    pick: Option<PickText<'_>>,
    carry_out: &mut CarryOut<'_>,
) -> Result<UndoOutcome> {
    let Selection { run, request, policy, .. } = *selection;
    // Each further turn leaves more as it is: the checkouts, a directory or a worktree.
    loop {
        let changes = selection.changes(recording.record())?;
        let units = changes.units(&run.tree)?;
        let checkouts = if policy.force { Vec::new() } else { origins::read_checkouts(selection, recording.record())? };
        let mut plan = Plan::new(&run.tree, &changes, &units, policy)?;
        let remainders = complete(&mut plan, recording, &checkouts)?;
        if !selection.pins_checkouts && origins::splits_checkout(&plan, &checkouts) {
            selection.pins_checkouts = true;
            continue;
        }
        if selection.keep_split_directories(&plan) {
            continue;
        }
        if let Some(pick) = pick {
            pick_lines(&mut plan, pick)?;
        }
        if let Some(database) = plan.open_database(request.is_open)? {
            return Ok(UndoOutcome { open_database: Some(reported(&database)), ..UndoOutcome::default() });
        }
        let mut outcome = report::describe(&plan, recording.record(), selection)?;
        if selection.keep_used_worktrees(&mut outcome)? {
            continue;
        }
        if request.dry_run || outcome.changes.is_empty() {
            return Ok(outcome);
        }
        return carry_out(recording, selection, Planned { plan, outcome, remainders });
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

/// Applies a plan, and takes the steps that it has finished out of the run's record.
fn carry_out_and_forget(
    recording: &mut Recording<'_>,
    selection: &Selection<'_>,
    planned: Planned<'_>,
) -> Result<UndoOutcome> {
    let Selection { run, request, .. } = selection;
    let Planned { plan, mut outcome, mut remainders } = planned;
    let changes = plan.changes;
    // Comparisons read the tree, so they all come before it changes.
    let mut done = finished_paths(&plan, recording.record());
    let consumed = unneeded(recording.record(), &finished_steps(&plan, &done));
    recording.store.stop_sharing();
    let failed = carry_out(&plan, request, &consumed, &mut outcome)?;
    let has_failed = |path: &Vec<u8>| failed.contains(&reported(&plan.final_path(path)));
    let failed_units: HashSet<_> =
        plan.outcomes.keys().filter(|path| has_failed(path)).map(|path| owner_of(&plan, path)).collect();
    done.retain(|path| !failed_units.contains(owner_of(&plan, path)));
    remainders.retain(|remainder| !failed_units.contains(owner_of(&plan, &remainder.git_dir)));
    remainders.into_iter().try_for_each(|remainder| recording.append(Entry::Remainder(remainder)))?;
    let has_open_conflict = |top: &[u8]| entries_within(&plan.outcomes, top).any(|(_, one)| one.is_blocked());
    for Move { paths, .. } in &selection.moves {
        let is_back = run.tree.status(&paths.to)?.is_none() && run.tree.status(&paths.from)?.is_some();
        if is_back
            && (changes.moves.contains(&paths.reversed()) || failed.is_empty() && !has_open_conflict(&paths.from))
        {
            if !changes.moves.contains(&paths.reversed()) {
                // What stays on record there would count as changes of the files that have come back.
                done.extend(entries_within(&changes.steps, &paths.to).map(|(path, _)| path));
            }
            recording.append(Entry::MovedBack { path: paths.to.clone() })?;
        } else {
            // A later undo takes the old versions of the directory's files from there.
            done.retain(|path| {
                !is_within(path, &paths.to) || paths.reversed().apply(path).is_some_and(|old| !has_failed(&old))
            });
        }
    }
    forget(recording, &finished_steps(&plan, &done))?;
    Ok(outcome)
}

/// Applies a plan, and corrects its report. Returns the paths that could not be changed.
fn carry_out(
    plan: &Plan<'_>,
    request: &UndoRequest<'_>,
    consumed: &BTreeSet<Blob>,
    outcome: &mut UndoOutcome,
) -> Result<HashSet<PathBuf>> {
    let mut outputs = plan.tree.project().build_outputs()?;
    let (own, home) = (request.new_recorder)()?;
    // Build output must not look newer than its sources.
    let failures = apply(plan, &own, &home, consumed, &mut |path, one| one.now.is_none() || outputs.contains(path))?;
    let failed: HashSet<_> = failures.iter().map(|failure| reported(&failure.path)).collect();
    outcome.changes.retain(|change| !failed.contains(&change.path));
    for failure in &failures {
        let text = if failure.error == Error::Conflict {
            "it changed during the undo".into()
        } else {
            failure.error.to_string()
        };
        outcome.failures.push(UndoNote { path: reported(&failure.path), text });
    }
    Ok(failed)
}

/// Applies the rules that concern several paths, and verifies the result. Returns what is left of each repository's refs.
fn complete(plan: &mut Plan<'_>, recording: &Recording<'_>, checkouts: &[Checkouts]) -> Result<Vec<Remainder>> {
    let mut remainders = Vec::new();
    let mut states = Vec::new();
    for unit in plan.units.0.values() {
        match unit.kind {
            UnitKind::Database => states.extend(whole::revert_database(plan, unit)?),
            UnitKind::Repository(RepositoryKind::Other) => whole::revert_directory(plan, unit)?,
            UnitKind::Repository(RepositoryKind::Git) => {
                remainders.extend(git_dir::revert(plan, unit, recording, checkouts)?)
            }
        }
    }
    origins::keep_checked_out(plan, checkouts)?;
    if !plan.policy.force {
        origins::keep_rebuilt(plan)?;
    }
    for blocked in plan.follow_renames()? {
        plan.report(&blocked.from, ConflictKind::TwoRenames)?;
    }
    for dir in plan.removed_directories() {
        if plan.policy.force && plan.at(&dir)?.result.is_some() {
            plan.remove_below(&dir)?;
        }
    }
    plan.keep_tree_whole()?;
    for violation in plan.verify(&states)? {
        let unit = plan.units.of(&violation.unit.path).unwrap_or(&violation.unit);
        plan.paths_of(unit).iter().for_each(|path| plan.hold(path));
        plan.refuse(&unit.path, ConflictKind::BothChanged)?;
        plan.notes.retain(|note| !note.path.starts_with(reported(&unit.path)));
        plan.note(&violation.unit.path, violation.note());
        remainders.retain(|remainder| !is_within(&remainder.git_dir, &unit.path));
    }
    keep_only_copies(plan)?;
    keep_displaced_files(plan)?;
    plan.keep_tree_whole()?;
    Ok(remainders)
}

/// Keeps a file that the run has moved and that is not saved, if it cannot move back.
fn keep_only_copies(plan: &mut Plan<'_>) -> Result<()> {
    let mut stranded = Vec::new();
    for (path, outcome) in plan.outcomes.iter().filter(|(_, outcome)| outcome.moved_from.is_none()) {
        for step in plan.changes.of(path).iter().skip(outcome.taken) {
            if let Some(Source::Live { path: holder, .. }) = step.target.as_ref().map(|target| &target.source)
                && holder != path
                && plan.outcomes.get(holder).is_some_and(|one| one.is_change())
            {
                stranded.push(holder.clone());
            }
        }
    }
    for holder in stranded {
        let together = plan.units.of(&holder).map(|unit| plan.paths_of(unit)).unwrap_or_default();
        together.iter().for_each(|path| plan.hold(path));
        plan.refuse(&holder, ConflictKind::TwoRenames)?;
    }
    Ok(())
}

/// Keeps a file that the run has moved onto another one, if a conflict keeps it from its old path. It would otherwise
/// leave the tree when the other one comes back.
fn keep_displaced_files(plan: &mut Plan<'_>) -> Result<()> {
    let changes = plan.changes;
    let blocked = plan.outcomes.iter().filter(|(_, one)| one.is_blocked() && one.moved_from.is_none());
    let mut waiting: Vec<_> = blocked.flat_map(|(path, one)| changes.of(path).iter().skip(one.taken)).collect();
    if waiting.is_empty() {
        return Ok(());
    }
    // A file that others have edited is saved anew, so only its content identifies it.
    let content = |file: &File| file.size().filter(|size| *size > 0).zip(file.compute_digest());
    let sizes: HashSet<_> = changes.steps.values().flatten().filter_map(|step| step.target.as_ref()?.size()).collect();
    let mut holders = HashMap::new();
    for (path, outcome) in plan.changed().filter(|(path, one)| one.result.is_some() && plan.units.of(path).is_none()) {
        let now = outcome.now.as_ref().filter(|now| now.size().is_some_and(|size| sizes.contains(&size)));
        holders.extend(now.and_then(content).map(|content| (content, path.clone())));
    }
    while let Some(step) = waiting.pop() {
        if let Some(holder) = step.target.as_ref().and_then(|target| holders.remove(&content(target)?)) {
            plan.refuse(&holder, ConflictKind::TwoRenames)?;
            waiting.extend(changes.of(&holder));
        }
    }
    Ok(())
}

/// The path of the unit that a path belongs to, or else the path itself.
fn owner_of<'a>(plan: &Plan<'a>, path: &'a [u8]) -> &'a [u8] {
    plan.units.of(path).map_or(path, |unit| &unit.path)
}

/// Returns the paths whose steps no later undo needs, as far as they have been taken.
///
/// A path that is as the run found it keeps them: the owner may be on another git branch, and come back.
fn finished_paths<'a>(plan: &'a Plan<'_>, record: &Record) -> Vec<&'a Vec<u8>> {
    let changed: HashSet<_> = plan.changed().map(|(path, _)| owner_of(plan, path)).collect();
    let stays_moved = |path: &[u8]| {
        record
            .moves
            .iter()
            .any(|moved| is_within(path, &moved.paths.to) && !plan.changes.moves.contains(&moved.paths.reversed()))
    };
    // An equal copy stands in for a file that moves back. Its steps alone would remove it.
    let moves: HashSet<_> = record.moves.iter().map(|moved| moved.sequence).collect();
    let has_moved_back =
        |path: &[u8]| plan.changes.of(path).iter().any(|step| moves.contains(&step.sequence) && step.base.is_none());
    let is_finished = |path: &&Vec<u8>| {
        changed.contains(owner_of(plan, path))
            || has_moved_back(path)
            || plan.units.of(path).is_none() && !stays_moved(path) && !plan.changes.of(path).iter().any(Step::is_change)
    };
    plan.changes.steps.keys().filter(is_finished).collect()
}

/// Returns the sequence numbers of the steps that have been taken at some paths.
fn finished_steps(plan: &Plan<'_>, paths: &[&Vec<u8>]) -> HashSet<u64> {
    let taken = |path: &Vec<u8>| plan.changes.of(path).iter().take(plan.outcomes.get(path).map_or(0, |one| one.taken));
    paths.iter().flat_map(|path| taken(path)).map(|step| step.sequence).collect()
}

/// How many of a path's intervals stay on record.
fn remaining(intervals: &[Interval], finished: &HashSet<u64>) -> usize {
    intervals.iter().rposition(|one| !finished.contains(&one.sequence)).map_or(0, |last| last + 1)
}

fn forget(recording: &mut Recording<'_>, finished: &HashSet<u64>) -> Result<()> {
    // A blob that has become the live file again would change with it. The others stay, so that they can still be shown.
    let mut live = BTreeSet::new();
    let mut entries = Vec::new();
    for blob in unneeded(recording.record(), finished) {
        if let Some(saved) = recording.store.status(blob).filter(|saved| saved.inode.nlink > 1 && !is_shared(saved)) {
            live.insert(blob);
            entries.push(Entry::Released { blob, number: saved.number });
        }
    }
    for (path, intervals) in &recording.record().paths {
        let remaining = remaining(intervals, finished);
        entries.extend((remaining < intervals.len()).then(|| Entry::Forgotten { path: path.clone(), remaining }));
    }
    entries.into_iter().try_for_each(|entry| recording.append(entry))?;
    recording.discard(&live);
    recording.sync()
}

/// The blobs that only finished intervals have.
fn unneeded(record: &Record, finished: &HashSet<u64>) -> BTreeSet<Blob> {
    let mut needed = BTreeSet::new();
    let mut others = BTreeSet::new();
    for intervals in record.paths.values() {
        let remaining = remaining(intervals, finished);
        for (at, one) in intervals.iter().enumerate() {
            let blobs = one.found.iter().chain(&one.left).filter_map(Version::stored).map(|stored| stored.blob);
            if at < remaining { needed.extend(blobs) } else { others.extend(blobs) }
        }
    }
    &others - &needed
}
