//! Records each undo in its run's step log, for the timeline, for a redo and for the run's agent.
//!
//! The files have changed by then, so a failure is a note.

use nexus_control::{RunState, RunStatus, UndoRecord};
use nexus_errors::CodedResult;
use nexus_history::rules::git::refs;
use nexus_services::api::UndoInfo;

use crate::runs::history::UndoOptions;
use crate::runs::steps::log::{Entry, StepLog, Undo, UndoTrace};
use crate::runs::{Context, now_ns, now_sec};

const MAX_RECORDED_PATHS: usize = 20;

pub(super) fn new_trace() -> UndoTrace {
    UndoTrace { id: now_ns(), ..UndoTrace::default() }
}

/// The git branch that a run's directory is on. It is empty for a detached `HEAD`.
pub(super) fn git_branch(context: &Context<'_>, run: &RunStatus) -> Option<String> {
    let head = context.history(run).git_head()?;
    let name = refs::target(&head).unwrap_or_default();
    Some(String::from_utf8_lossy(name.strip_prefix(b"refs/heads/").unwrap_or(name)).into_owned())
}

/// Records an undo of any kind, if it has changed anything.
pub(super) fn record(
    context: &Context<'_>,
    run: &RunStatus,
    options: UndoOptions<'_>,
    own_numbers: &[u64],
    mut trace: UndoTrace,
    info: &mut UndoInfo,
) {
    if options.dry_run || info.restored_count == 0 && own_numbers.is_empty() {
        return;
    }
    let recorded = StepLog::read(&context.runs.ledger, run).and_then(|log| {
        let extent = options.extent(&log)?;
        let first = extent.from.step;
        trace.first_step = first;
        trace.git_branch = git_branch(context, run);
        if let Some(since) = options.checkpoint() {
            let later = run.points.iter().enumerate().skip(since as usize + 1);
            trace.checkpoints = later.filter(|(_, point)| !point.is_undone).map(|(number, _)| number).collect();
        }
        let mut undo = entry(run, own_numbers, trace, info);
        undo.is_revert = options.checkpoint().is_none();
        undo.record.is_rewind = options.rewind.is_some();
        if extent.is_step {
            undo.record.step = Some(first);
            undo.record.label.clone_from(&log.head(first).label);
        }
        if options.paths.is_empty() && info.restored_count > 0 && info.kept_count == 0 {
            undo.steps = Some(first..=if extent.to.is_some() { first } else { log.last().step });
        }
        log.append(&Entry::Undo(undo)).map(drop)
    });
    note_failure(recorded, info);
}

pub(super) fn record_redo(log: &StepLog, run: &RunStatus, own_numbers: &[u64], trace: UndoTrace, info: &mut UndoInfo) {
    let mut redo = entry(run, own_numbers, trace, info);
    redo.record.is_redo = true;
    note_failure(log.append(&Entry::Undo(redo)).map(drop), info);
}

fn entry(run: &RunStatus, own_numbers: &[u64], trace: UndoTrace, info: &UndoInfo) -> Box<Undo> {
    let paths = info.restored.iter().take(MAX_RECORDED_PATHS).cloned().collect();
    Box::new(Undo {
        record: UndoRecord { time: now_sec(), paths, path_count: info.restored_count, ..UndoRecord::default() },
        time_ns: now_ns(),
        was_running: run.state == RunState::Running,
        is_revert: false,
        steps: None,
        own_numbers: own_numbers.to_vec(),
        trace: Some(trace),
        is_redone: false,
    })
}

fn note_failure(recorded: CodedResult<()>, info: &mut UndoInfo) {
    if let Err(problem) = recorded {
        info.notes.push(format!("the timeline does not show this, and a redo cannot take it back: {problem}"));
    }
}
