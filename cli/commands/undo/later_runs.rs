//! The runs after the one that is rewound. An agent that is started again, as with `--continue`, goes on in a new run.

use nexus_client::find::Volume;
use nexus_control::{AtomicUndo, RunKind, RunSelector, RunState, calls};
use nexus_errors::CodedResult;
use nexus_services::api::UndoInfo;

/// A later run in the same directory, and the plan of its rewind to its start.
pub(crate) struct LaterRun {
    pub number: u64,
    plan: Box<UndoInfo>,
}

/// Returns the later runs that have anything left to undo, newest first.
pub(super) fn find(volume: &Volume, number: u64) -> CodedResult<Vec<LaterRun>> {
    let all = volume.call(calls::list_runs())?;
    let Some(first) = all.iter().find(|run| run.number == number) else { return Ok(Vec::new()) };
    let mut later = Vec::new();
    for run in all.iter().rev().filter(|run| run.number > number && run.kind == RunKind::Run) {
        let is_in_effect = !matches!(run.state, RunState::Undone | RunState::Expired);
        if is_in_effect && run.directory == first.directory && run.branch == first.branch {
            let plan = volume.call(calls::rewind(RunSelector::Number(run.number), 1, true))?.info;
            if plan.restored_count + plan.kept_count > 0 {
                later.push(LaterRun { number: run.number, plan });
            }
        }
    }
    Ok(later)
}

impl LaterRun {
    /// Whether it has changed a path that an earlier run's rewind has to keep.
    pub(super) fn is_in_the_way_of(&self, rewind: &UndoInfo) -> bool {
        let mut own = self.plan.restored.iter().chain(&self.plan.kept);
        // The report of a repository names its refs only if they conflict.
        own.any(|path| rewind.kept.iter().any(|kept| path.0.starts_with(&kept.0)))
    }
}

/// The result of rewinding several runs.
pub(crate) struct Rewinds {
    /// Those of the later runs that are in effect, newest first.
    pub later: Vec<AtomicUndo>,
    /// That of the first run, or of the later one that was refused.
    pub last: AtomicUndo,
}

/// Rewinds the later runs to their starts, and then the run `number` to a step. Each plan depends on the rewinds before it,
/// so if one is refused, those are redone.
pub(super) fn rewind_all(
    volume: &Volume,
    later: &[LaterRun],
    number: u64,
    step: u32,
    dry_run: bool,
) -> CodedResult<Rewinds> {
    let rewind = |number, step| {
        let send = |runs, dry_run| volume.call(calls::rewind(runs, step, dry_run));
        if dry_run {
            return Ok(AtomicUndo { undone: send(RunSelector::Number(number), true)?, is_refused: false });
        }
        AtomicUndo::perform(RunSelector::Number(number), false, &send)
    };
    let mut done = Vec::new();
    let mut pending = later.iter();
    let last = loop {
        let Some(run) = pending.next() else { break rewind(number, step) };
        match rewind(run.number, 1) {
            Ok(result) if dry_run || result.undone.info.kept_count == 0 => done.push(result),
            other => break other,
        }
    };
    if !dry_run && last.as_ref().map_or(true, |last| last.is_refused) {
        while let Some(AtomicUndo { undone, .. }) = done.pop() {
            if undone.info.restored_count == 0 {
                continue;
            }
            let redone = volume.call(calls::redo(RunSelector::Numbers(undone.runs.clone()), false));
            let context = || format!("cannot redo run {} after a rewind has failed", super::numbers(&undone.runs));
            if redone.map_err(|error| error.context(context()))?.info.kept_count > 0 {
                return Err(nexus_errors::error!(Conflict, "{}: its files have changed meanwhile", context())
                    .hint("`nexus-fuse redo` lists them"));
            }
        }
    }
    Ok(Rewinds { later: done, last: last? })
}
