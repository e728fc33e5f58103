//! Takes back a run's changes, and keeps those of others.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_history::ConflictKind;
use nexus_history::plain::{ancestors, is_within, names, reported};
use nexus_history::units::{GIT, OTHER_REPOSITORIES, stem};
use nexus_kernel::{Error, Result};
use nexus_services::{UndoAction, UndoChange, UndoNote};

use super::apply::{Manner, apply};
use super::file::{File, Source};
use super::plan::{IsOpen, Plan};
use super::steps::{RunVersions, Steps};
use super::three_way::{Outcome, Policy};
use crate::ignore::Ignore;
use crate::record::{Blob, Record, Version};
use crate::recorder::{Recorder, Recording};

/// What to undo.
pub struct UndoRequest<'a> {
    /// Only what is at and below these paths. Without any, all.
    pub paths: &'a [Vec<u8>],
    /// The checkpoint to return to.
    pub since: u32,
    /// Only report what would happen.
    pub dry_run: bool,
    /// Finds the databases that must not change.
    pub is_open: &'a IsOpen<'a>,
    /// Makes the recorder for the undo's own changes, and returns it with the directory that it is stored in.
    pub new_recorder: &'a dyn Fn() -> Result<(Arc<Recorder>, PathBuf)>,
}

/// What an undo has done. Paths start at the tracked directory.
#[derive(Default)]
pub struct UndoOutcome {
    /// What was changed.
    pub changes: Vec<UndoChange>,
    /// What was left, because others have changed it too.
    pub kept: Vec<PathBuf>,
    /// What else the user should know.
    pub notes: Vec<UndoNote>,
    /// The paths that could not be changed, each with the cause.
    pub failures: Vec<UndoNote>,
    /// A database that a program has open. Nothing was changed then.
    pub open_database: Option<PathBuf>,
}

/// Undoes the run of a recorder. If that is still running, its changes wait meanwhile.
pub fn undo(run: &Recorder, request: &UndoRequest<'_>) -> Result<UndoOutcome> {
    let mut recording = run.lock();
    recording.settle_all()?;
    let steps = select(&recording, request)?;
    let mut plan = Plan::new(&run.tree, &steps, Policy::default())?;
    keep_moved_files(&mut plan);
    if let Some(database) = plan.open_database(request.is_open)? {
        return Ok(UndoOutcome { open_database: Some(reported(&database)), ..UndoOutcome::default() });
    }
    let mut outcome = describe(&plan, recording.record());
    if request.dry_run {
        return Ok(outcome);
    }
    let remaining = |record: &Record, path: &[u8], outcome: &Outcome| {
        let taken = outcome.taken.min(steps.get(path).map_or(0, Vec::len));
        record.paths.get(path).map_or(0, Vec::len) - taken
    };
    let mut counts: HashMap<_, _> =
        plan.outcomes.iter().map(|(path, one)| (&**path, remaining(recording.record(), path, one))).collect();
    if plan.changes().next().is_some() {
        let consumed = unneeded(recording.record(), &counts).into_iter().map(|blob| run.store.path(blob)).collect();
        let (own, home) = (request.new_recorder)()?;
        for failure in apply_undo(&plan, &own, &home, &consumed)? {
            counts.remove(&*failure.path);
            let path = reported(&failure.path);
            outcome.changes.retain(|change| change.path != path);
            let text = if failure.error == Error::Conflict {
                "it changed during the undo".to_owned()
            } else {
                failure.error.to_string()
            };
            outcome.failures.push(UndoNote { path, text });
        }
    }
    let unneeded = unneeded(recording.record(), &counts);
    for (path, count) in counts {
        if recording.record().paths.get(path).is_some_and(|all| all.len() > count) {
            recording.forget(path, count)?;
        }
    }
    recording.discard(&unneeded);
    Ok(outcome)
}

fn apply_undo(
    plan: &Plan<'_>,
    own: &Recorder,
    home: &Path,
    consumed: &BTreeSet<PathBuf>,
) -> Result<Vec<super::apply::Failure>> {
    let mut ignore = Ignore::default();
    let number = |file: &File| file.version.stored().map(|stored| stored.number);
    apply(plan, own, home, consumed, &mut |path, outcome| {
        let step = plan.steps.get(path).and_then(|steps| steps.first());
        let is_same_file = step.is_some_and(|step| step.base.as_ref().map(number) == step.target.as_ref().map(number));
        // A build's results must not look newer than their sources.
        let is_ignored = ignore.top(path, false, &|path| plan.tree.read(path)).is_some();
        let is_in_git = names(path).any(|name| name == GIT);
        Manner {
            in_place: is_same_file && !is_in_git,
            keeps_time: outcome.now.is_none() || is_ignored && !outcome.is_combined && !is_in_git,
        }
    })
}

/// Returns the steps of the requested paths, and of those without which they make no sense.
fn select(recording: &Recording<'_>, request: &UndoRequest<'_>) -> Result<Steps> {
    let record = recording.record();
    let versions = RunVersions::new(recording.tree, recording.store, record);
    let mut named: Vec<_> = request.paths.iter().map(|path| repository_of(path).unwrap_or(path)).collect();
    named.extend(request.paths.is_empty().then_some(&b""[..]));
    let is_named = |path: &[u8]| named.iter().any(|top| is_within(path, top) || stem(path) == stem(top));
    let mut selected: BTreeSet<&[u8]> = record.paths.keys().map(Vec::as_slice).filter(|path| is_named(path)).collect();
    if !request.paths.is_empty() {
        // A rename is undone under both its names.
        for (path, intervals) in &record.paths {
            let blob = intervals.last().and_then(|last| last.left.as_ref()?.stored()).map(|stored| stored.blob);
            let is_vacated = |origin: &&&[u8]| record.last(origin).is_some_and(|last| last.left.is_none());
            if let Some(origin) = blob
                .and_then(|blob| versions.origins.get(&blob))
                .filter(is_vacated)
                .filter(|origin| is_named(path) || is_named(origin))
            {
                selected.extend([&**path, *origin]);
            }
        }
        let is_deleted =
            |dir: &&[u8]| record.last(dir).is_some_and(|last| !last.left.as_ref().is_some_and(Version::is_dir));
        let above: Vec<_> =
            selected.iter().flat_map(|path| ancestors(path)).map(|(dir, _)| dir).filter(is_deleted).collect();
        selected.extend(above);
    }
    let mut steps = Steps::new();
    for path in selected {
        let of_path = versions.reverting(path, record.paths.get(path).map_or(&[], Vec::as_slice), request.since)?;
        if !of_path.is_empty() {
            steps.insert(path.to_vec(), of_path);
        }
    }
    Ok(steps)
}

/// The outermost repository that a path is in.
fn repository_of(path: &[u8]) -> Option<&[u8]> {
    let is_repository =
        |dir: &&[u8]| names(dir).last().is_some_and(|name| name == GIT || OTHER_REPOSITORIES.contains(&name));
    ancestors(path).map(|(dir, _)| dir).filter(is_repository).last()
}

/// Keeps a file that the run has moved, if it cannot move back. There is no other copy of it.
fn keep_moved_files(plan: &mut Plan<'_>) {
    let live = |file: &File| if let Source::Live { path, .. } = &file.source { Some(path.clone()) } else { None };
    let mut stranded = Vec::new();
    for (path, outcome) in &plan.outcomes {
        let untaken = plan.steps.get(path).into_iter().flatten().skip(outcome.taken);
        stranded.extend(untaken.filter_map(|step| live(step.target.as_ref()?)).filter(|holder| holder != path));
    }
    for holder in stranded {
        plan.refuse(&holder, ConflictKind::TwoRenames);
        for (dir, _) in ancestors(&holder) {
            if plan.outcomes.get(dir).is_some_and(|outcome| !outcome.result.as_ref().is_some_and(File::is_dir)) {
                plan.refuse(dir, ConflictKind::TwoRenames);
            }
        }
    }
}

fn describe(plan: &Plan<'_>, record: &Record) -> UndoOutcome {
    let mut described = UndoOutcome { notes: plan.notes.clone(), ..UndoOutcome::default() };
    let origin = |path: &[u8], outcome: &Outcome| match &outcome.result.as_ref()?.source {
        Source::Live { path: from, .. }
            if from != path && plan.outcomes.get(from).is_some_and(|old| old.result.is_none()) =>
        {
            Some(from.clone())
        }
        _ => None,
    };
    let vacated: BTreeSet<_> = plan.outcomes.iter().filter_map(|(path, outcome)| origin(path, outcome)).collect();
    for (path, outcome) in plan.changes().filter(|(path, _)| !vacated.contains(*path)) {
        let is_in_returning_dir = || plan.outcomes.get(crate::disk::split(path).0).is_some_and(|dir| dir.now.is_none());
        let action = match (&outcome.now, &outcome.result, origin(path, outcome)) {
            (None, _, Some(from)) if !is_in_returning_dir() => UndoAction::MovedBack(reported(&from)),
            (None, ..) => UndoAction::BroughtBack,
            (_, None, _) => UndoAction::Removed,
            _ if outcome.is_combined => UndoAction::Merged,
            _ => UndoAction::Reverted,
        };
        described.changes.push(UndoChange { path: reported(path), action });
    }
    for (path, outcome) in plan.outcomes.iter().filter(|(_, outcome)| outcome.is_blocked()) {
        described.kept.push(reported(path));
        if outcome.is_lost {
            let text = "its old content is gone, because the run moved it and others removed it there".to_owned();
            described.notes.push(UndoNote { path: reported(path), text });
        }
    }
    if record.had_power_cut {
        let is_uncertain = |path: &&Vec<u8>| record.paths.get(*path).into_iter().flatten().any(|one| one.is_uncertain);
        let text = "the machine went down after it changed, so the result may not be exact";
        let uncertain =
            plan.steps.keys().filter(is_uncertain).map(|path| UndoNote { path: reported(path), text: text.to_owned() });
        described.notes.extend(uncertain);
        let text =
            "the machine went down during the run, so its last changes may be missing from the record".to_owned();
        described.notes.push(UndoNote { path: reported(b""), text });
    }
    described
}

/// The blobs that no interval needs once each path in `counts` has only that many.
fn unneeded(record: &Record, counts: &HashMap<&[u8], usize>) -> BTreeSet<Blob> {
    let [mut needed, mut all] = [BTreeSet::new(), BTreeSet::new()];
    for (path, intervals) in &record.paths {
        for (at, interval) in intervals.iter().enumerate() {
            let blobs =
                interval.found.iter().chain(&interval.left).filter_map(Version::stored).map(|stored| stored.blob);
            if counts.get(&**path).is_none_or(|count| at < *count) { &mut needed } else { &mut all }.extend(blobs);
        }
    }
    &all - &needed
}
