//! Shows a run's steps: as a list, and each with its files and its diff.

use std::collections::HashMap;
use std::sync::Arc;

use nexus_control::{
    ChangeCounts, Parts, PathSelection, RawPath, RunPart, RunSelector, RunState, RunStatus, StepCause, StepFile,
    StepStatus, Timeline,
};
use nexus_errors::{CodedResult, error};
use nexus_history::rules::git::index_cache::IndexCache;
use nexus_kernel::util::progress::{self, Operation, Progress};

use super::commits::GitChanges;
use super::diffs::{Format, MAX_COUNTED_FILES, RunDiff};
use super::selection::{find, run_before, usable, with_repeats};
use super::steps::log::{Entry, Extent, StepLog, Undo};
use super::{Context, held, losses};
use crate::snapshots::changes;

/// Returns the run that a request about a part means.
pub(super) fn only_run(context: &Context<'_>, selector: &RunSelector, part: RunPart) -> CodedResult<RunStatus> {
    let since = if let RunPart::Since(checkpoint) = part { checkpoint } else { 0 };
    let [run] = <[_; 1]>::try_from(usable(context, find(context, selector)?, since)?)
        .map_err(|_| error!(InvalidInput, "this works on one run at a time").hint("name it with --run"))?;
    Ok(run)
}

pub(super) fn list(context: &Context<'_>, selector: &RunSelector, only: Option<u32>) -> CodedResult<Timeline> {
    let run = only_run(context, selector, RunPart::Since(0))?;
    let mut log = StepLog::read(&context.runs.ledger, &run)?;
    let last = log.last().step;
    let mut programs = only.map(|step| log.programs(step)).transpose()?.unwrap_or_default();
    if let Ok(activity) = context.runs.activity(run.number) {
        let work = activity.peek();
        log.summaries.extend(work.summary.map(|summary| (last, summary)));
        if only == Some(last) {
            programs = work.paths;
        }
    }
    let mut timeline =
        Timeline { run: run.number, notes: Vec::from_iter(log.missed_pause.clone()), ..Timeline::default() };
    timeline.can_redo = log.undos.iter().any(|undo| is_in_effect(context, undo));
    timeline.notes.extend(repeats_note(context, &run));
    for step in only.map_or(1..=last, |step| step..=step.saturating_add(1)) {
        if let Some(note) = super::steps::overlap::note(&log, step) {
            timeline.notes.push(note);
            timeline.overlapping.push(step);
        }
    }
    let history = context.history(&run);
    let reader = history.reader()?;
    let _indexes = IndexCache::begin();
    // It takes the reports of each comparison, which would replace the total.
    let comparison = Arc::<Operation>::default();
    let mut found_files = 0;
    for step in only.map_or(1..=last, |step| step..=step) {
        progress::check()?;
        progress::report(Progress::Comparing(found_files));
        let extent = log.extent(RunPart::Step(step))?;
        let mut status = describe(context, &run, &log, step);
        if status.changes.is_none() || only.is_some() {
            let diffs = comparison.run(|| reader(extent, &PathSelection::default()));
            match diffs.and_then(|own| with_held(context, &run, extent, own)) {
                Ok(diffs) => {
                    let counts = RunDiff::count(&diffs);
                    status.git = comparison
                        .run(|| GitChanges::read(&run, &*history, &reader, extent, &diffs))
                        .map(|git| git.counts);
                    found_files += counts.files as usize;
                    if status.changes.replace(counts).is_none() && step < last {
                        // Without the entry, the step is only compared again.
                        let _ = log.append(&Entry::Counted { step, counts, git: status.git });
                    }
                    if only.is_some() {
                        timeline.files =
                            diffs.iter().flat_map(RunDiff::files).take(MAX_COUNTED_FILES as usize).collect();
                    }
                    if only.is_some() && counts.files > MAX_COUNTED_FILES {
                        timeline.notes.push(format!(
                            "these are the first {MAX_COUNTED_FILES} files: `nexus-fuse diff --run {} --step {step} --name-status` lists all", run.number
                        ));
                    }
                }
                Err(problem) if only.is_some() => return Err(problem),
                Err(problem) => timeline.notes.push(format!("cannot read step {step}: {problem}")),
            }
        }
        let is_empty = !log.summaries.contains_key(&step)
            && matches!(status.changes, Some(ChangeCounts { files: 0, ignored: 0, .. }));
        // A pause is still going on, or has lasted until the end.
        if !(is_empty && step == last && status.cause == StepCause::Pause && only.is_none()) {
            timeline.steps.push(status);
        }
    }
    // It holds a lock that counting a run needs.
    drop(reader);
    if timeline.steps.iter().all(|step| step.changes.is_some_and(|counts| counts.files == 0)) {
        timeline.notes.extend(run_before_note(context, selector));
    }
    let shown = |path: RawPath| if run.tracked { path.0 } else { context.mounts.show(&path.0).0 };
    let programs: HashMap<_, _> = programs.into_iter().map(|one| (shown(one.path), one.programs)).collect();
    for StepFile { absolute_path, programs: own, .. } in &mut timeline.files {
        // It may have come with its directory.
        *own = absolute_path.0.ancestors().find_map(|path| programs.get(path)).cloned().unwrap_or_default();
    }
    Ok(timeline)
}

fn with_held(
    context: &Context<'_>,
    run: &RunStatus,
    extent: Extent<'_>,
    mut diffs: Vec<RunDiff>,
) -> CodedResult<Vec<RunDiff>> {
    diffs.push(held::diff_of_run(context, run, extent, &[])?);
    Ok(diffs)
}

pub(super) fn run_before_note(context: &Context<'_>, selector: &RunSelector) -> Option<String> {
    run_before(context, selector).map(|number| format!("`nexus-fuse timeline --run {number}` shows the run before"))
}

/// Names the undos that have brought back changes of a run which its own record lacks.
pub(super) fn repeats_note(context: &Context<'_>, run: &RunStatus) -> Option<String> {
    let mut repeats = with_repeats(context, vec![run.clone()], 0).into_iter().skip(1);
    let number = repeats.rfind(|repeat| repeat.state == RunState::Finished)?.number;
    Some(format!(
        "run {number} has taken an undo back, and has those changes without steps: `nexus-fuse undo --run {number} -p` \
         offers them"
    ))
}

/// Whether an entry of the log is an undo that has not been taken back.
pub(super) fn is_in_effect(context: &Context<'_>, undo: &Undo) -> bool {
    let is_taken_back =
        |number: &u64| context.runs.ledger.get(*number).is_ok_and(|undo| undo.state == RunState::Undone);
    !undo.record.is_redo && !undo.is_redone && !undo.own_numbers.iter().any(is_taken_back)
}

/// The steps from `first` on that have changed something, and have not been undone.
pub(super) fn steps_in_effect(context: &Context<'_>, run: &RunStatus, log: &StepLog, first: u32) -> Vec<u32> {
    let last = log.last().step;
    let is_working = context.runs.activity(run.number).is_ok_and(|activity| activity.peek().summary.is_some());
    let has_changes = |step: &u32| log.summaries.contains_key(step) || *step == last && is_working;
    (first..=last).filter(|step| has_changes(step) && !is_undone(context, run, log, *step)).collect()
}

/// Names some steps, which are in ascending order.
pub(super) fn name_steps(steps: &[u32]) -> String {
    match steps {
        [only] => format!("step {only}"),
        [one, other] => format!("steps {one} and {other}"),
        [first, .., last] if (last - first) as usize == steps.len() - 1 => format!("steps {first} to {last}"),
        _ => format!("{} later steps", steps.len()),
    }
}

/// Whether one undo has taken back all of a step.
pub(super) fn is_undone(context: &Context<'_>, run: &RunStatus, log: &StepLog, step: u32) -> bool {
    let is_last = step == log.last().step;
    let summary = match context.runs.activity(run.number) {
        Ok(activity) if is_last => activity.peek().summary,
        _ => log.summaries.get(&step).cloned(),
    };
    log.undos.iter().any(|undo| {
        undo.steps.as_ref().is_some_and(|steps| steps.contains(&step))
            && summary.as_ref().is_none_or(|summary| undo.time_ns >= summary.last_change_ns)
            // A crash loses the time of the last change.
            && !(is_last && undo.was_running && run.state == RunState::Interrupted)
            && is_in_effect(context, undo)
    })
}

fn describe(context: &Context<'_>, run: &RunStatus, log: &StepLog, step: u32) -> StepStatus {
    let head = log.head(step);
    let summary = log.summaries.get(&step).cloned().unwrap_or_default();
    let began_with_change = head.cause == StepCause::Pause && log.summaries.contains_key(&step);
    StepStatus {
        step,
        time: if began_with_change { Some(summary.first_change_sec) } else { head.time },
        cause: head.cause,
        label: head.label.clone(),
        checkpoint: head.checkpoint,
        changes: log.counts.get(&step).copied(),
        git: log.git_counts.get(&step).copied(),
        programs: summary.programs,
        undone: is_undone(context, run, log, step),
    }
}

/// Sends what a part of a run has changed, and what it has held.
pub(super) fn send_diff(
    context: &Context<'_>,
    run: &RunStatus,
    part: RunPart,
    selection: &PathSelection,
    format: Format,
    parts: &mut Parts<'_>,
) -> CodedResult<()> {
    let log = StepLog::read(&context.runs.ledger, run)?;
    let extent = log.extent(part)?;
    context.runs.write_back(&run.directory.0)?;
    let history = context.history(run);
    let reader = history.reader()?;
    reader(extent, selection)?.into_iter().try_for_each(|diff| diff.send(format, parts))?;
    drop(reader);
    // What others wrote into the run's own changes is in neither side of the diff of a whole run.
    if !extent.is_step && selection.paths.is_empty() {
        let notices = losses::notices(run, &log, &history.losses(extent.from.point)?);
        changes::send(parts, notices.into_iter(), |report| &mut report.notes)?;
    }
    if !run.tracked
        && !extent.is_step
        && log.undos.iter().any(|undo| undo.is_revert && !undo.is_redone && !undo.was_running)
    {
        let note = format!(
            "this includes what was undone after the run: `nexus-fuse undo --run {} --dry-run` lists what is left",
            run.number
        );
        changes::send(parts, [note].into_iter(), |report| &mut report.notes)?;
    }
    held::diff_of_run(context, run, extent, &selection.paths)?.send(format, parts)
}
