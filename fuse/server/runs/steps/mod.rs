//! The steps of a run: begins them, and finds the part of the record that each one is. docs/internals/timeline.md explains it.

pub(super) mod activity;
mod hunks;
pub(super) mod log;
pub(super) mod revert;
pub(super) mod timeline;

use std::time::Duration;

use nexus_control::{AddedStep, PauseStatus, RunPointStatus, StepCause};
use nexus_errors::{CodedResult, error};

use self::log::{Entry, Mark, StepLog};
use super::{Context, now_sec};

const MAX_LABEL_BYTES: usize = 200;
const MAX_STEPS: u32 = 4000;
/// Pauses leave room for the steps that somebody asks for.
const MAX_STEPS_BY_PAUSE: u32 = 1000;
/// How often a supervisor asks although pauses begin no steps, so that it notices a restart of the daemon.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Begins a step of an active run. Only the released `checkpoint` has no label, and no limit.
pub(super) fn add(context: &Context<'_>, number: u64, cause: StepCause, label: Option<&str>) -> CodedResult<AddedStep> {
    let runs = context.runs;
    let _one_at_a_time = runs.starting.lock();
    let run = context.run(number)?;
    let activity = runs.activity(number)?;
    let keep_sec = runs.active.lock().get(&number).map_or(0, |active| active.keep_sec);
    let log = StepLog::read(&runs.ledger, &run)?;
    let last = log.last();
    let max_steps = if cause == StepCause::Pause { MAX_STEPS_BY_PAUSE } else { MAX_STEPS };
    if label.is_some() && last.point >= max_steps {
        return Err(error!(LimitExceeded, "run {number} has {max_steps} steps").hint("start a new run"));
    }
    let history = context.history(&run);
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
    let label = shortened(label.unwrap_or_default());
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
    let quiet = activity.quiet_for().unwrap_or_default();
    if quiet <= pause {
        return Ok(status(pause - quiet));
    }
    let log = StepLog::read(&context.runs.ledger, &run)?;
    if log.has_labels() || log.pauses_ended.is_some() {
        return Ok(status(IDLE_INTERVAL));
    }
    if let Err(problem) = add(context, number, StepCause::Pause, Some("")) {
        // The run may just have ended.
        context.runs.activity(number)?;
        log.append(&Entry::PausesEnded(format!("after step {}, pauses began no steps: {problem}", log.last().step)))?;
    }
    Ok(status(pause))
}

/// Makes one short line of a label.
fn shortened(label: &str) -> String {
    let mut line = label.split_whitespace().collect::<Vec<_>>().join(" ");
    line.truncate(line.floor_char_boundary(MAX_LABEL_BYTES));
    line
}
