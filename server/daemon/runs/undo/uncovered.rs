//! Adds to the report of an undo in a volume the changes that it cannot reach, so that they do not count as undone.

use nexus_control::{RawPath, RunState, RunStatus};
use nexus_errors::CodedResult;
use nexus_services::api::{UndoInfo, UndoLine};
use nexus_services::undo_summary;

use crate::runs::Context;
use crate::runs::history::UndoOptions;
use crate::runs::steps::log::StepLog;
use crate::runs::tracked::MAX_REPORTED;
use crate::runs::volume_diff::{Touched, no_snapshot_notice, paths_outside};

/// The files have changed already, so a failure is a note.
pub(super) fn report(context: &Context<'_>, run: &RunStatus, options: UndoOptions<'_>, info: &mut UndoInfo) {
    if run.state == RunState::Undone || run.branch.is_some() {
        return;
    }
    if let Err(problem) = add_paths(context, run, options, info) {
        info.notes.push(format!("cannot check that no change of run {} is left: {problem}", run.number));
    }
}

fn add_paths(context: &Context<'_>, run: &RunStatus, options: UndoOptions<'_>, info: &mut UndoInfo) -> CodedResult<()> {
    let Some(start) = run.points.get(options.checkpoint().unwrap_or(0) as usize) else { return Ok(()) };
    let snapshots = context.served.volume.snapshots().list(false)?;
    let snapshots: Vec<_> = snapshots.iter().filter(|one| start.snapshots.contains(&one.name)).collect();
    let lacks_snapshot = snapshots.len() < start.snapshots.len() || snapshots.is_empty();
    // Reading the log takes time, and the services add a note whenever they leave out changes that were made offline.
    if !lacks_snapshot && info.runs > 0 && info.notes.is_empty() {
        return Ok(());
    }
    let log = StepLog::read(&context.runs.ledger, run)?;
    let touched = Touched::read(context, run, options.extent(&log)?)?;
    let lost = if snapshots.len() < start.snapshots.len() || lacks_snapshot && info.runs == 0 {
        paths_outside(context, &snapshots, touched.paths_during(run))
    } else {
        Vec::new()
    };
    let earlier_count = info.kept_count;
    add_kept(lost, UndoLine::NOT_SAVED, options, info);
    if info.kept_count > earlier_count {
        info.notes.push(no_snapshot_notice(run));
    }
    add_kept(touched.offline_paths(), UndoLine::OFFLINE, options, info);
    Ok(())
}

fn add_kept(mut paths: Vec<RawPath>, action: &str, options: UndoOptions<'_>, info: &mut UndoInfo) {
    if !options.paths.is_empty() {
        let named: Vec<_> = options.paths.iter().flat_map(|path| &path.absolute).collect();
        paths.retain(|RawPath(path)| named.iter().any(|named| path.starts_with(&named.0)));
    }
    paths.retain(|path| !info.kept.contains(path));
    for line in undo_summary::of_kept(&paths) {
        info.summary.push(UndoLine { action: action.to_owned(), ..line });
    }
    info.kept_count += paths.len() as u64;
    info.kept.extend(paths);
    info.kept.truncate(MAX_REPORTED);
}
