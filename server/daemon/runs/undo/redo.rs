//! Takes back a run's last undo that is still in effect.

use nexus_control::{RunKind, RunPart, RunReply, RunSelector, RunState, RunStatus};
use nexus_errors::{CodedResult, error};
use nexus_held::shell_word;
use nexus_kernel::util::text::printable;
use nexus_services::api::UndoInfo;

use super::add;
use super::record::{git_branch, new_trace, record_redo};
use crate::runs::history::{Redo, UndoOptions};
use crate::runs::steps::log::{StepLog, Undo, UndoTrace};
use crate::runs::timeline::{is_in_effect, only_run};
use crate::runs::{Context, held};

pub(crate) fn answer(context: &Context<'_>, selector: &RunSelector, dry_run: bool) -> CodedResult<RunReply> {
    let run = run_to_redo(context, selector)?;
    let number = run.number;
    let log = StepLog::read(&context.runs.ledger, &run)?;
    let Some(undo) = last_undo(context, &log) else {
        let problem = error!(NotFound, "run {number} has no undo to take back");
        return Err(match run.undoes {
            Some(_) => problem.hint(format!("it is an undo itself, which `nexus-fuse undo --run {number}` takes back")),
            None => problem,
        });
    };
    let (Some(trace), RunKind::Run) = (&undo.trace, run.kind) else {
        let hint = match undo.own_numbers.first() {
            Some(own) => format!("`nexus-fuse undo --run {own} --atomic` takes this one back"),
            None => "`nexus-fuse snapshot ls` lists the state before it".to_owned(),
        };
        return Err(error!(
            Unsupported,
            "redo takes back only the undo of a command's run, made by release 0.4.0 or later"
        )
        .hint(hint));
    };
    check_git_branch(context, &run, trace)?;
    let info = apply(context, &run, &log, Redo { undo, trace, dry_run })?;
    Ok(RunReply::Undone { runs: vec![number], info: Box::new(info) })
}

/// Fails if the project has left the git branch of an undo. A redo would put the run's edits into another branch's files.
fn check_git_branch(context: &Context<'_>, run: &RunStatus, trace: &UndoTrace) -> CodedResult<()> {
    let (Some(then), Some(now)) = (&trace.git_branch, git_branch(context, run)) else { return Ok(()) };
    if *then == now {
        return Ok(());
    }
    let [old, new] = [then, &now].map(|name| match name.is_empty() {
        true => "a detached HEAD".to_owned(),
        false => format!("the git branch {}", printable(name)),
    });
    let problem =
        error!(InvalidState, "run {} was undone on {old}, and you are on {new} now. Nothing was changed", run.number);
    Err(if then.is_empty() { problem } else { problem.hint(format!("`git switch {}` first", shell_word(then))) })
}

/// Makes the undo of a numbered undo a redo where it can be one, so that the steps of its run come back too.
pub(super) fn instead_of_undo(
    context: &Context<'_>,
    numbered: &RunStatus,
    options: UndoOptions<'_>,
) -> CodedResult<Option<UndoInfo>> {
    let Some(Ok(run)) = numbered.undoes.map(|number| context.run(number)) else { return Ok(None) };
    if options.checkpoint() != Some(0) || !options.paths.is_empty() || run.kind != RunKind::Run {
        return Ok(None);
    }
    let log = StepLog::read(&context.runs.ledger, &run)?;
    let Some(undo @ Undo { trace: Some(trace), .. }) = last_undo(context, &log) else { return Ok(None) };
    if log.last().step == 1 || undo.own_numbers != [numbered.number] {
        return Ok(None);
    }
    if apply(context, &run, &log, Redo { undo, trace, dry_run: true })?.kept_count > 0 {
        return Ok(None);
    }
    apply(context, &run, &log, Redo { undo, trace, dry_run: options.dry_run }).map(Some)
}

fn last_undo<'a>(context: &Context<'_>, log: &'a StepLog) -> Option<&'a Undo> {
    log.undos.iter().rfind(|undo| is_in_effect(context, undo))
}

/// Of the runs in a directory, chooses the one that was undone last.
fn run_to_redo(context: &Context<'_>, selector: &RunSelector) -> CodedResult<RunStatus> {
    let mut chosen = selector.clone();
    if let RunSelector::LastIn(dir) = selector {
        let mut latest_ns = 0;
        for run in context.runs_in(dir) {
            if let Some(undo) = last_undo(context, &StepLog::read(&context.runs.ledger, &run)?)
                && undo.time_ns > latest_ns
            {
                latest_ns = undo.time_ns;
                chosen = RunSelector::Number(run.number);
            }
        }
    }
    only_run(context, &chosen, RunPart::Since(0))
}

fn apply(context: &Context<'_>, run: &RunStatus, log: &StepLog, redo: Redo<'_>) -> CodedResult<UndoInfo> {
    let mut trace = new_trace();
    trace.first_step = redo.trace.first_step;
    let mut own_numbers = Vec::new();
    let mut info = context.history(run).redo(redo, &mut own_numbers, &mut trace)?;
    // Held files come last, since they may be in directories that have only now come back.
    add(&mut info, held::redo(context, run, redo)?);
    info.runs = 1;
    if redo.dry_run {
        return Ok(info);
    }
    held::renew(context, run);
    info.notes.extend(held::restore_flags(context, run));
    if info.kept_count == 0 {
        trace.redoes = Some(redo.trace.id);
        mark_redone(context, run, redo)?;
    }
    record_redo(log, run, &own_numbers, trace, &mut info);
    Ok(info)
}

fn mark_redone(context: &Context<'_>, run: &RunStatus, redo: Redo<'_>) -> CodedResult<()> {
    let ledger = &context.runs.ledger;
    ledger.change(run.number, false, |run| {
        if run.state == RunState::Undone {
            run.state = RunState::Finished;
        }
        for checkpoint in &redo.trace.checkpoints {
            if let Some(point) = run.points.get_mut(*checkpoint) {
                point.is_undone = false;
            }
        }
    })?;
    for number in &redo.undo.own_numbers {
        ledger.change(*number, false, |undo| undo.state = RunState::Undone)?;
    }
    Ok(())
}
