//! The steps of a run: begins them, and finds the part of the record that each one is. docs/internals/timeline.md explains it.

pub(super) mod activity;
pub(super) mod log;
pub(super) mod overlap;
mod pauses;
mod processes;

use std::time::Duration;

use nexus_control::{AddedStep, PauseStatus, RunKind, RunPointStatus, StepCause, UndoRecord};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::cold::ColdSort;

use self::log::{Entry, Mark, StepLog};
use super::{Context, now_sec};

const MAX_LABEL_BYTES: usize = 200;
const MAX_STEPS: u32 = 4000;
/// Pauses leave room for the steps that somebody asks for.
const MAX_STEPS_BY_PAUSE: u32 = 1000;
/// How many runs of a project are searched for a conversation.
const MAX_RESUMED_RUNS: usize = 20;
/// How often a supervisor asks although pauses begin no steps, so that it notices a restart of the daemon.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Begins a step of an active run. Only the owner's checkpoints have no limits.
pub(super) fn add(
    context: &Context<'_>,
    number: u64,
    cause: StepCause,
    label: &str,
    has_limits: bool,
) -> CodedResult<AddedStep> {
    let runs = context.runs;
    let _one_at_a_time = runs.starting.lock();
    let run = context.run(number)?;
    let activity = runs.activity(number)?;
    let keep_sec = runs.active.lock().get(&number).map_or(0, |active| active.keep_sec);
    let log = StepLog::read(&runs.ledger, &run)?;
    let last = log.last();
    let max_steps = if cause == StepCause::Pause { MAX_STEPS_BY_PAUSE } else { MAX_STEPS };
    if has_limits && last.point >= max_steps {
        return Err(error!(LimitExceeded, "run {number} has {max_steps} steps").hint("start a new run"));
    }
    let history = context.history(&run);
    if has_limits {
        history.check_room(cause)?;
    }
    let point = history.last_point().unwrap_or(last.point) + 1;
    // Pages that are written back add events, which belong before the step.
    runs.write_back(&run.directory.0)?;
    runs.held.settle(number, Some(point))?;
    let after_event = context.log_end()?;
    let snapshots = history.add_point(cause, keep_sec)?;
    let ended = activity.take();
    let last_event = if snapshots.is_empty() { after_event } else { context.log_end()? };
    // A step that nobody has named, and in which nothing has happened, gives its number to the next.
    let is_continued = ended.summary.is_none() && matches!(last.cause, StepCause::Start | StepCause::Pause);
    let checkpoint = (cause == StepCause::Checkpoint).then_some(run.points.len() as u32);
    let step = last.step + u32::from(!is_continued);
    let label = shortened(label);
    let time = Some(now_sec());
    log.end_step(ended)?;
    let mark =
        Mark { point, step, time, cause, label, checkpoint, after_event, last_event, snapshots: snapshots.clone() };
    log.add_mark(mark)?;
    if checkpoint.is_some() {
        let point = RunPointStatus { after_event, snapshots, is_undone: false };
        runs.ledger.change(number, true, |run| run.points.push(point))?;
    }
    Ok(AddedStep { step, checkpoint })
}

/// Begins a step if a run's changes have paused, unless its steps have labels.
pub(super) fn check_pause(context: &Context<'_>, number: u64, pause: Option<Duration>) -> CodedResult<PauseStatus> {
    let run = context.run(number)?;
    let activity = context.runs.activity(number)?;
    let status =
        |next: Duration| PauseStatus { next_ms: next.as_millis() as u64, has_processes: activity.has_processes() };
    let Some(pause) = pause else { return Ok(status(IDLE_INTERVAL)) };
    let quiet = activity.quiet_for(pause).unwrap_or_default();
    if quiet <= pause {
        return Ok(status(pause - quiet));
    }
    let log = StepLog::read(&context.runs.ledger, &run)?;
    if log.has_labels() {
        return Ok(status(IDLE_INTERVAL));
    }
    if let Err(problem) = add(context, number, StepCause::Pause, "", true) {
        // The run may just have ended.
        context.runs.activity(number)?.skip_pause();
        let note = format!("step {} went on after a pause: {problem}", log.last().step);
        if log.missed_pause.as_ref() != Some(&note) {
            log.append(&Entry::MissedPause(note))?;
        }
    }
    Ok(status(pause))
}

/// Returns the undos that a conversation has not been told of, in this run and in those from which it was resumed.
pub(super) fn take_undos(context: &Context<'_>, number: u64, conversation: &str) -> CodedResult<Vec<UndoRecord>> {
    let run = context.run(number)?;
    let conversation = shortened(conversation);
    let mut own = StepLog::read(&context.runs.ledger, &run)?;
    let step = own.last().step;
    if !own.conversations.contains_key(&step) {
        own.append(&Entry::Conversation { step, id: conversation.clone() })?;
    } else if !own.resumed.contains(&step) {
        // The agent has called its hook without a prompt, as it does when a background task ends.
        let is_other = own.conversations.get(&step) != Some(&conversation);
        if is_other || context.runs.activity(number).is_ok_and(|activity| activity.has_earlier_process_ended()) {
            own.append(&Entry::Resumed { step })?;
        }
    }
    let mut undos = std::mem::take(&mut own.undos);
    let mut told_ns = own.told_ns.get(&conversation).copied();
    let mut earlier = if conversation.is_empty() { Vec::new() } else { context.all_runs() };
    earlier.retain(|other| other.number < number && other.kind == RunKind::Run && other.directory == run.directory);
    for other in earlier.iter().rev().take(MAX_RESUMED_RUNS) {
        let log = StepLog::read(&context.runs.ledger, other)?;
        if let Some(until_ns) = log.told_ns.get(&conversation) {
            told_ns = told_ns.max(Some(*until_ns));
            undos.extend(log.undos);
        }
    }
    // An agent may go on under a new id.
    let told_ns = told_ns.or(own.told_ns.values().copied().max()).unwrap_or(0);
    undos.retain(|undo| undo.time_ns > told_ns);
    undos.cold_sort_by_key(|undo| undo.time_ns);
    let until_ns = undos.last().map_or(told_ns, |undo| undo.time_ns);
    if own.told_ns.get(&conversation) != Some(&until_ns) {
        own.append(&Entry::Told { conversation, until_ns })?;
    }
    Ok(undos.into_iter().map(|undo| undo.record).collect())
}

/// Makes one short line of a label.
fn shortened(label: &str) -> String {
    let mut line = label.split_whitespace().collect::<Vec<_>>().join(" ");
    line.truncate(line.floor_char_boundary(MAX_LABEL_BYTES));
    line
}
