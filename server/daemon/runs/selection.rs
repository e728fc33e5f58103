//! Finds the runs that a request means, and the size of their changes.

use std::collections::BTreeSet;
use std::path::Path;

use nexus_control::{PathSelection, RawPath, RunKind, RunPart, RunPointStatus, RunSelector, RunState, RunStatus};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;

use super::commits::GitChanges;
use super::diffs::RunDiff;
use super::ledger::{Unreadable, versions_gone};
use super::steps::log::StepLog;
use super::{Context, losses, tracked};
use crate::snapshots::Places;

/// The most runs whose changes one list counts.
pub(super) const MAX_COUNTED: usize = 20;

pub(super) fn find(context: &Context<'_>, selector: &RunSelector) -> CodedResult<Vec<RunStatus>> {
    let unreadable = context.runs.ledger.unreadable()?;
    let mut all = context.all_runs().into_iter();
    let (found, missing): (Vec<_>, _) = match selector {
        RunSelector::Number(number) => return Ok(vec![context.run(*number)?]),
        RunSelector::Numbers(numbers) => {
            let found = BTreeSet::from_iter(numbers).into_iter().map(|number| context.run(*number));
            (found.collect::<CodedResult<_>>()?, "no run was named".to_owned())
        }
        RunSelector::LastIn(dir) if context.is_of_server() => {
            (Vec::from_iter(context.runs_in(dir).pop()), "you have had no run on this server".to_owned())
        }
        RunSelector::LastIn(dir) => {
            check_not_moved(context, dir)?;
            (Vec::from_iter(context.runs_in(dir).pop()), format!("there has been no run in {}", printable(&dir.0)))
        }
        RunSelector::Agent(name) => {
            (all.filter(|run| run.agent == *name).collect(), format!("agent {name} has no run"))
        }
        RunSelector::LastOf(name) => {
            (Vec::from_iter(all.rfind(|run| run.agent == *name)), format!("agent {name} has no run"))
        }
    };
    let may_be_meant = |run: &&Unreadable| match selector {
        RunSelector::Number(_) | RunSelector::Numbers(_) => false,
        RunSelector::Agent(_) => true,
        RunSelector::LastIn(_) | RunSelector::LastOf(_) => found.iter().all(|last| last.number < run.number),
    };
    if let Some(run) = unreadable.iter().find(may_be_meant) {
        return Err(run.error().context("cannot tell which run is meant without --run"));
    }
    if found.is_empty() { Err(error!(NotFound, "{missing}").hint("`nexus-fuse runs` lists them")) } else { Ok(found) }
}

/// Fails if a directory has no runs, but its project has had some at another path.
pub(super) fn check_not_moved(context: &Context<'_>, dir: &RawPath) -> CodedResult<()> {
    if !context.runs_in(dir).is_empty() {
        return Ok(());
    }
    let snapshots = context.served.volume.snapshots().list(false)?;
    let mut places = Places::new(context.served);
    for run in context.all_runs().iter().rev().filter(|run| run.kind == RunKind::Run && !run.from_root) {
        let number = run.number;
        let then = &run.directory.0;
        let moved = |now: &Path| {
            error!(NotFound, "the project of run {number} has moved from {} to {}", printable(then), printable(now))
        };
        if run.identity.is_some()
            && let Some(now) = dir.0.ancestors().find(|above| tracked::identity(above) == run.identity)
        {
            return Err(moved(now).hint("move it back to review or undo its runs"));
        }
        // In a volume, a snapshot follows its directory.
        if let Some(RunPointStatus { snapshots: names, .. }) = run.points.first()
            && let [name] = &names[..]
            && let Some(snapshot) = snapshots.iter().find(|snapshot| snapshot.name == *name)
        {
            let now = places.describe(&snapshot.place).directory.0;
            if dir.0.starts_with(&now) && !then.starts_with(&now) {
                return Err(moved(&now).hint(format!("give --run {number}")));
            }
        }
    }
    Ok(())
}

/// If a selector means the last run in a directory, and that is empty or undone, returns the last that is neither.
pub(super) fn run_before(context: &Context<'_>, selector: &RunSelector) -> Option<u64> {
    let RunSelector::LastIn(dir) = selector else { return None };
    let has_changes = |run: &RunStatus| {
        !matches!(run.state, RunState::Undone | RunState::Expired)
            && (run.held.is_some()
                || counted(context, run.clone()).changes.is_none_or(|counts| counts.files + counts.ignored > 0))
    };
    let mut runs = context.runs_in(dir);
    let last = runs.pop()?;
    if runs.is_empty() || has_changes(&last) {
        return None;
    }
    runs.into_iter().rev().take(MAX_COUNTED).find(has_changes).map(|run| run.number)
}

/// The runs that a diff or undo reads.
pub(super) struct Covered {
    pub runs: Vec<RunStatus>,
    /// Names those that have expired.
    pub note: Option<String>,
}

pub(super) fn covered(context: &Context<'_>, selector: &RunSelector, since: u32) -> CodedResult<Covered> {
    let found = find(context, selector)?;
    if since > 0 {
        usable(context, found.clone(), since)?;
    }
    let all = with_repeats(context, found, since);
    let expired: Vec<_> =
        all.iter().filter(|run| run.state == RunState::Expired).map(|run| format!("run {}", run.number)).collect();
    let note = format!("left out {}, whose saved versions have expired or been dropped", expired.join(", "));
    Ok(Covered { runs: usable(context, all, 0)?, note: (!expired.is_empty()).then_some(note) })
}

/// A repeat has no checkpoints, and counts as a whole.
pub(super) fn since_for(run: &RunStatus, since: u32) -> u32 {
    if run.undoes.is_some() { 0 } else { since }
}

/// Adds the *repeats* after the checkpoint `since`: the undos that have taken back an undo of one of `runs`, and so hold its
/// changes now.
pub(super) fn with_repeats(context: &Context<'_>, mut runs: Vec<RunStatus>, since: u32) -> Vec<RunStatus> {
    let all = context.runs.ledger.all();
    for later in all.iter().filter(|run| run.undoes.is_some() && run.after_checkpoint >= since) {
        let first = all.iter().find(|undo| Some(undo.number) == later.undoes).and_then(|undo| undo.undoes);
        let lacks_it = |run: &RunStatus| Some(run.number) == first && !(later.is_revert && run.kind == RunKind::Run);
        if runs.iter().any(lacks_it) && runs.iter().all(|run| run.number != later.number) {
            runs.push(later.clone());
        }
    }
    runs
}

/// Leaves out the runs that have expired. Fails if that leaves none, or if one lacks the checkpoint `since`.
pub(super) fn usable(context: &Context<'_>, mut runs: Vec<RunStatus>, since: u32) -> CodedResult<Vec<RunStatus>> {
    let last = runs.last().map_or(0, |run| run.number);
    runs.retain(|run| run.state != RunState::Expired);
    if runs.is_empty() {
        return Err(versions_gone(last));
    }
    match runs.iter().find(|run| since > 0 && run.points.get(since as usize).is_none_or(|point| point.is_undone)) {
        Some(run) if run.points.len() <= since as usize => {
            let number = run.number;
            if since > StepLog::read(&context.runs.ledger, run)?.last().step {
                return Err(error!(NotFound, "run {number} has no checkpoint {since}"));
            }
            Err(error!(NotFound, "{since} is a step: run {number} has no checkpoint {since}").hint(format!(
                "use `nexus-fuse rewind {since} --run {number}`, or see `nexus-fuse diff --run {number} --step {since}`"
            )))
        }
        Some(run) => Err(error!(InvalidState, "run {} has been undone to before its checkpoint {since}", run.number)),
        None => Ok(runs),
    }
}

/// Adds the size of its diff to a run, and remembers it if the run has ended.
pub(super) fn counted(context: &Context<'_>, mut run: RunStatus) -> RunStatus {
    if run.changes.is_none() && run.state != RunState::Expired {
        if let Err(error) = count(context, &mut run) {
            tracing::warn!("cannot count the changes of run {}: {error}", run.number);
        }
        if run.state != RunState::Running {
            let _ = context.runs.ledger.change(run.number, false, |stored| {
                stored.changes = run.changes;
                stored.git = run.git;
                stored.notices.clone_from(&run.notices);
            });
        }
    }
    run
}

/// Adds the size of a run's whole diff, and the notices about it.
fn count(context: &Context<'_>, status: &mut RunStatus) -> CodedResult<()> {
    let run = &status.clone();
    let log = StepLog::read(&context.runs.ledger, run)?;
    let extent = log.extent(RunPart::Since(0))?;
    let history = context.history(run);
    let reader = history.reader()?;
    let diffs = reader(extent, &PathSelection::default())?;
    status.notices.extend(diffs.iter().filter_map(|diff| diff.notice.clone()));
    status.changes = Some(RunDiff::count(&diffs));
    let mut git = GitChanges::read(run, &*history, &reader, extent, &diffs);
    if let Some(git) = &mut git {
        git.add_deleted_tags(&reader, extent);
    }
    status.notices.extend(git.as_ref().and_then(|git| git.notice(run)));
    status.git = git.map(|git| git.counts);
    let deleted = losses::deleted_ignored(run, &reader, extent, &diffs);
    // The calls below open the record again.
    drop(diffs);
    drop(reader);
    status.notices.extend(losses::notices(run, &log, &history.losses(0)?));
    status.notices.extend(losses::deleted_notice(run, &*history, &deleted?));
    Ok(())
}
