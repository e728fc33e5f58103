//! Records each undo in its run's step log.

use nexus_control::{RunState, RunStatus, UndoRecord};
use nexus_services::api::UndoInfo;

use crate::runs::history::UndoOptions;
use crate::runs::steps::log::{Entry, StepLog, Undo};
use crate::runs::{Context, now_ns, now_sec};

const MAX_RECORDED_PATHS: usize = 20;

/// Records an undo of any kind, for the timeline and for the run's agent. The files have changed, so a failure is a note.
pub(super) fn record(
    context: &Context<'_>,
    run: &RunStatus,
    options: UndoOptions<'_>,
    own_numbers: &[u64],
    info: &mut UndoInfo,
) {
    if options.dry_run || info.restored_count == 0 {
        return;
    }
    let recorded = StepLog::read(&context.runs.ledger, run).and_then(|log| {
        let extent = log.extent(options.part)?;
        let step = extent.is_step.then_some(extent.from.step);
        let is_complete = options.paths.is_empty() && info.kept_count == 0;
        let record = UndoRecord {
            time: now_sec(),
            step,
            label: step.map(|step| log.head(step).label.clone()).unwrap_or_default(),
            paths: info.restored.iter().take(MAX_RECORDED_PATHS).cloned().collect(),
            path_count: info.restored_count,
        };
        let steps = is_complete.then(|| extent.from.step..=step.unwrap_or(log.last().step));
        let is_revert = options.checkpoint().is_none();
        let was_running = run.state == RunState::Running;
        log.append(&Entry::Undo(Undo {
            record,
            was_running,
            is_revert,
            time_ns: now_ns(),
            steps,
            own_numbers: own_numbers.to_vec(),
        }))
    });
    info.notes.extend(recorded.err().map(|problem| format!("the timeline does not show this undo: {problem}")));
}
