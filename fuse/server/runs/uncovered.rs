//! Adds to the report of an undo in a volume the changes that it cannot reach, so that they do not count as undone.

use nexus_control::{RawPath, RunState, RunStatus};
use nexus_errors::CodedResult;
use nexus_services::api::{UndoInfo, UndoLine};
use nexus_services::undo_summary;

use super::Context;
use super::history::UndoOptions;
use super::steps::log::StepLog;
use super::tracked::MAX_REPORTED;
use super::volume_diff::{Touched, no_snapshot_notice};

/// The files have changed already, so a failure is a note.
pub(super) fn report(context: &Context<'_>, run: &RunStatus, options: UndoOptions<'_>, info: &mut UndoInfo) {
    // Reading the log takes time, and the services add a note whenever they leave out a part of a run that they know.
    if info.runs > 0 && info.notes.is_empty() || run.state == RunState::Undone || run.branch.is_some() {
        return;
    }
    if let Err(problem) = add_paths(context, run, options, info) {
        info.notes.push(format!("cannot check that no change of run {} is left: {problem}", run.number));
    }
}

fn add_paths(context: &Context<'_>, run: &RunStatus, options: UndoOptions<'_>, info: &mut UndoInfo) -> CodedResult<()> {
    let Some(start) = run.points.get(options.checkpoint().unwrap_or(0) as usize) else { return Ok(()) };
    let snapshots = context.served.volume.snapshots().list(false)?;
    let is_lost = info.runs == 0 && snapshots.iter().all(|one| !start.snapshots.contains(&one.name));
    let log = StepLog::read(&context.runs.ledger, run)?;
    let touched = Touched::read(context, run, log.extent(options.part)?)?;
    let mut paths = if is_lost { touched.paths_during(run) } else { touched.offline_paths() };
    if !options.paths.is_empty() {
        let named: Vec<_> = options.paths.iter().flat_map(|path| &path.absolute).collect();
        paths.retain(|RawPath(path)| named.iter().any(|named| path.starts_with(&named.0)));
    }
    paths.retain(|path| !info.kept.contains(path));
    if is_lost && !paths.is_empty() {
        info.notes.push(no_snapshot_notice(run));
    }
    let action = if is_lost { UndoLine::NOT_SAVED } else { UndoLine::OFFLINE };
    for line in undo_summary::of_kept(&paths) {
        info.summary.push(UndoLine { action: action.to_owned(), ..line });
    }
    info.kept_count += paths.len() as u64;
    info.kept.extend(paths);
    info.kept.truncate(MAX_REPORTED);
    Ok(())
}
