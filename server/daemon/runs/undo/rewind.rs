//! Takes back a step and all later ones, as one revert.

use nexus_control::{RunPart, RunReply, RunSelector, RunState};
use nexus_errors::CodedResult;
use nexus_services::api::UndoInfo;

use super::{undo_one, way_back_note};
use crate::runs::Context;
use crate::runs::history::UndoOptions;
use crate::runs::steps::log::StepLog;
use crate::runs::timeline::{is_in_effect, is_undone, only_run, repeats_note, run_before_note};

pub(crate) fn answer(context: &Context<'_>, selector: &RunSelector, step: u32, dry_run: bool) -> CodedResult<RunReply> {
    let run = only_run(context, selector, RunPart::Step(step))?;
    let log = StepLog::read(&context.runs.ledger, &run)?;
    log.extent(RunPart::Step(step))?;
    let first = (step..=log.last().step).find(|step| !is_undone(context, &run, &log, *step));
    let mut info = UndoInfo::default();
    if let Some(first) = first
        && run.state != RunState::Undone
    {
        // The undos of these steps go with them. One that reaches further back is an edit of the owner's, and stays.
        let mut undos = Vec::new();
        for undo in &log.undos {
            if let Some(trace) = &undo.trace
                && trace.first_step >= first
                && (undo.is_redone || undo.record.is_redo || is_in_effect(context, undo))
            {
                undos.extend(trace.positions.clone());
            }
        }
        let options =
            UndoOptions { part: RunPart::Step(first), rewind: Some(&undos), ..UndoOptions::since(0, &[], dry_run) };
        let mut own_numbers = Vec::new();
        info = undo_one(context, &run, options, &mut own_numbers)?;
        info.notes.extend(way_back_note(std::slice::from_ref(&run), &own_numbers, &info));
    } else {
        info.notes.push(format!("step {step} and all later ones have been undone already"));
    }
    info.notes.extend(repeats_note(context, &run));
    if info.restored_count == 0 {
        info.notes.extend(run_before_note(context, selector));
    }
    Ok(RunReply::Undone { runs: vec![run.number], info: Box::new(info) })
}
