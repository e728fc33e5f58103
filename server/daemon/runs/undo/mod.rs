//! Undoes one run or several, and says how to go on from there.

mod hunks;
mod record;
pub(super) mod redo;
pub(super) mod revert;
pub(super) mod rewind;
mod uncovered;

use std::collections::BTreeSet;

use nexus_control::{PathArgument, Reply, Request, RunKind, RunPart, RunReply, RunSelector, RunState, RunStatus};
use nexus_errors::{CodedError, CodedResult};
use nexus_kernel::util::text::printable;
use nexus_services::api::{self, Response, UndoInfo};

use self::record::{new_trace, record};
use super::history::{UndoOptions, flags_for};
use super::in_volume::BeforeUndo;
use super::selection::{Covered, counted, covered, find, run_before, since_for};
use super::steps::log::StepLog;
use super::steps::overlap;
use super::{Context, held};

pub(super) fn answer(context: &Context<'_>, selector: &RunSelector, options: UndoOptions<'_>) -> CodedResult<RunReply> {
    if let RunSelector::Number(number) = *selector
        && options.checkpoint() == Some(0)
        && context.runs.ledger.get_unlisted(number).is_some_and(|run| run.branch.is_some())
    {
        let info = Box::new(held::undo_of_workspace(context, number, options)?);
        return Ok(RunReply::Undone { runs: vec![number], info });
    }
    let found = find(context, selector)?;
    let runs = found.iter().map(|run| run.number).collect();
    if let [only] = &found[..]
        && let Some(info) = redo::instead_of_undo(context, only, options)?
    {
        return Ok(RunReply::Undone { runs, info: Box::new(info) });
    }
    Ok(RunReply::Undone { runs, info: Box::new(undo(context, selector, options)?) })
}

/// Undoes runs, newest first.
pub(super) fn undo(context: &Context<'_>, selector: &RunSelector, options: UndoOptions<'_>) -> CodedResult<UndoInfo> {
    let since = options.checkpoint().unwrap_or(0);
    let Covered { mut runs, note } = covered(context, selector, since)?;
    if let RunSelector::Agent(_) = selector {
        runs.retain(|run| run.state != RunState::Undone);
    }
    let mut all = UndoInfo::default();
    all.notes.extend(note);
    let mut own_numbers = Vec::new();
    let mut changed_dirs = BTreeSet::new();
    let mut with_conflicts = BTreeSet::new();
    for run in runs.iter().rev() {
        // Of an agent's runs in several directories, the paths choose some.
        let paths: Vec<_> = options
            .paths
            .iter()
            .filter(|path| runs.len() == 1 || context.history(run).may_concern(path))
            .cloned()
            .collect();
        if paths.is_empty() && !options.paths.is_empty() {
            continue;
        }
        let options = UndoOptions { paths: &paths, part: RunPart::Since(since_for(run, since)), ..options };
        let one = undo_one(context, run, options, &mut own_numbers)?;
        changed_dirs.extend((one.restored_count > 0).then(|| printable(&run.directory.0).to_string()));
        with_conflicts.extend((one.kept_count > 0).then_some(run.number));
        add(&mut all, one);
    }
    if changed_dirs.len() > 1 {
        let advice =
            if let RunSelector::Agent(_) = selector { "; --here takes only those in the current one" } else { "" };
        let count = changed_dirs.len();
        all.notes
            .push(format!("these runs were in {count} projects: {}{advice}", Vec::from_iter(changed_dirs).join(", ")));
    }
    all.notes.extend(way_back_note(&runs, &own_numbers, &all));
    if all.restored_count == 0 {
        let before = run_before(context, selector);
        all.notes.extend(before.map(|number| format!("`nexus-fuse undo --run {number}` undoes the run before")));
    } else if !options.dry_run && options.paths.is_empty() {
        for run in &runs {
            mark_undone(context, run, since_for(run, since), with_conflicts.contains(&run.number))?;
        }
    }
    Ok(all)
}

/// Undoes one run or a part of it, with what that has held. See [`RunHistory::undo`](super::history::RunHistory::undo).
pub(super) fn undo_one(
    context: &Context<'_>,
    run: &RunStatus,
    options: UndoOptions<'_>,
    own_numbers: &mut Vec<u64>,
) -> CodedResult<UndoInfo> {
    let run = &if options.dry_run { run.clone() } else { counted(context, run.clone()) };
    let overlaps = overlap_notes(context, run, options)?;
    let earlier = own_numbers.len();
    let mut trace = new_trace();
    let mut of_held = held::undo(context, run, options, trace.id).map_err(|error| with_way_back(error, own_numbers))?;
    let info = context.history(run).undo(options, own_numbers, &mut trace);
    let numbers = own_numbers.get(earlier..).unwrap_or_default();
    let mut info = match info {
        Ok(info) => info,
        Err(error) => {
            // A redo must find the part that was applied, and no step may count as undone.
            record(context, run, options, numbers, trace, &mut UndoInfo { kept_count: 1, ..of_held });
            return Err(with_way_back(error, own_numbers));
        }
    };
    if options.dry_run {
        held::free_directories(context, run, &of_held, &mut info)?;
    } else {
        if of_held.kept_count > 0 && info.restored_count > 0 {
            retry_held(context, run, options, trace.id, &mut of_held);
        }
        if of_held.restored_count > 0 && !options.force {
            held::keep_checked_out(context, run, trace.id, &mut of_held);
        }
        held::renew(context, run);
        info.notes.extend(held::restore_flags(context, run));
    }
    if !run.tracked {
        uncovered::report(context, run, options, &mut info);
    }
    add_held(&mut info, of_held, options);
    info.notes.extend(overlaps);
    record(context, run, options, numbers, trace, &mut info);
    Ok(info)
}

/// Undoes the held files that have stayed once more, since their directories may only now have come back.
fn retry_held(context: &Context<'_>, run: &RunStatus, options: UndoOptions<'_>, id: i64, info: &mut UndoInfo) {
    let paths =
        Vec::from_iter(info.kept.iter().map(|path| PathArgument { typed: path.clone(), absolute: Some(path.clone()) }));
    // After a failure, they are still reported as kept.
    let Ok(again) = held::undo(context, run, UndoOptions { paths: &paths, ..options }, id) else { return };
    let listed = nexus_services::undo_summary::of_kept(&std::mem::take(&mut info.kept));
    info.summary.retain(|line| !listed.contains(line));
    info.kept_count = 0;
    add(info, again);
    info.notes.dedup();
}

fn overlap_notes(context: &Context<'_>, run: &RunStatus, options: UndoOptions<'_>) -> CodedResult<Vec<String>> {
    let RunPart::Step(step) = options.part else { return Ok(Vec::new()) };
    let mut log = StepLog::read(&context.runs.ledger, run)?;
    let last = log.last().step;
    if let Ok(activity) = context.runs.activity(run.number) {
        log.summaries.extend(activity.peek().summary.map(|summary| (last, summary)));
    }
    Ok(overlap::notes_around(&log, step..=if options.rewind.is_some() { last } else { step }))
}

/// The services undo an agent in a volume, and know nothing of held changes or steps. Returns `None` if it has no numbered run.
pub(super) fn of_agent_in_volume(context: &Context<'_>, request: &Request) -> CodedResult<Option<Reply>> {
    let Request::Services { ask } = request else { return Ok(None) };
    let (api::Request::Undo { agent, last, dry_run } | api::Request::UndoPaths { agent, last, dry_run, .. }) = ask
    else {
        return Ok(None);
    };
    let mut arguments = Vec::new();
    if let api::Request::UndoPaths { paths, .. } = ask {
        arguments.extend(paths.iter().map(|path| PathArgument { typed: path.clone(), absolute: Some(path.clone()) }));
    }
    let selector = if *last { RunSelector::LastOf(agent.clone()) } else { RunSelector::Agent(agent.clone()) };
    let runs = find(context, &selector).unwrap_or_default();
    if runs.is_empty() {
        return Ok(None);
    }
    let options = UndoOptions::since(0, &arguments, *dry_run);
    let mut of_held = UndoInfo::default();
    let trace = new_trace();
    let before = runs.iter().map(|run| BeforeUndo::read(context, run)).collect::<CodedResult<Vec<_>>>()?;
    for run in runs.iter().rev() {
        add(&mut of_held, held::undo(context, run, options, trace.id)?);
    }
    let mut answer = context.ask(ask.clone())?;
    if let Response::Undone(info) = &mut answer {
        for run in &runs {
            uncovered::report(context, run, options, info);
        }
        add_held(info, of_held, options);
        // Newest first, as they were undone.
        for (run, before) in runs.iter().zip(before).rev() {
            let mut trace = trace.clone();
            before.complete(context, run, info, &mut trace);
            record(context, run, options, &[], trace, info);
        }
    }
    Ok(Some(Reply::Services { answer }))
}

fn add_held(info: &mut UndoInfo, of_held: UndoInfo, options: UndoOptions<'_>) {
    if of_held.restored_count > 0 && info.restored_count + info.kept_count == 0 {
        if !options.paths.is_empty() {
            // They would say that there was nothing to undo at those.
            info.notes.clear();
        }
        info.runs = info.runs.max(1);
    }
    add(info, of_held);
}

/// The command that takes back the undos with these numbers.
fn way_back(own_numbers: &[u64]) -> Option<String> {
    let numbers: Vec<_> = own_numbers.iter().map(u64::to_string).collect();
    (!numbers.is_empty()).then(|| format!("`nexus-fuse undo --run {}`", numbers.join(",")))
}

fn way_back_note(runs: &[RunStatus], own_numbers: &[u64], info: &UndoInfo) -> Option<String> {
    let redo = match runs {
        [run] if run.kind == RunKind::Run => Some(format!("`nexus-fuse redo {}`", flags_for(run))),
        _ => None,
    };
    match (redo, way_back(own_numbers)) {
        (Some(redo), Some(undo)) => Some(format!("for a day, {redo} or {undo} takes this undo back")),
        (None, Some(undo)) => Some(format!("for a day, {undo} takes this undo back")),
        (Some(redo), None) if !info.snapshots.is_empty() => Some(format!("{redo} takes this undo back")),
        (_, None) => None,
    }
}

/// Says how to take back the part of a failed undo or merge that has been applied.
pub(super) fn with_way_back(error: CodedError, own_numbers: &[u64]) -> CodedError {
    match way_back(own_numbers) {
        Some(command) => error.reword(|error| format!("{error} ({command} takes back what has been done)")),
        None => error,
    }
}

/// Adds the report of an earlier run, and names no kept path twice.
fn add(all: &mut UndoInfo, one: UndoInfo) {
    all.runs += one.runs;
    all.restored_count += one.restored_count;
    all.kept_count += one.kept_count;
    for path in one.kept {
        if all.kept.contains(&path) { all.kept_count -= 1 } else { all.kept.push(path) }
    }
    for line in one.summary {
        if !all.summary.contains(&line) {
            all.summary.push(line);
        }
    }
    all.restored.extend(one.restored);
    all.snapshots.extend(one.snapshots);
    all.notes.extend(one.notes);
}

fn mark_undone(context: &Context<'_>, run: &RunStatus, since: u32, has_conflicts: bool) -> CodedResult<()> {
    let ledger = &context.runs.ledger;
    ledger.change(run.number, false, |run| {
        run.points.iter_mut().skip(since as usize + 1).for_each(|point| point.is_undone = true);
        if since == 0 && !has_conflicts && run.state != RunState::Running {
            run.state = RunState::Undone;
        }
    })?;
    if let Some(Ok(repeated)) = run.undoes.map(|number| ledger.get(number))
        && repeated.state == RunState::Undone
    {
        ledger.change(repeated.number, false, |run| run.state = RunState::Finished)?;
    }
    Ok(())
}
