//! Gives runs their overlays for held changes, and executes the requests about those.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nexus::remote::messages::status_name;
use nexus_control::{Decision, DiffDetail, HeldBy, HeldOutcome, Parts, PathArgument, RawPath, RunState, RunStatus};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_held::{Action, ClientOrigin, Origin, Outcome, OverlayChange, PathFs, Selection, Which};
use nexus_history::ChangeStatus;
use nexus_hostfs::Span;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::Invalidation;
use nexus_kernel::{Error, FileId};
use nexus_remote::ClientCache;
use nexus_services::api::{Holding, UndoInfo};
use nexus_services::steps::Picker;
use nexus_services::{Caller, UndoAction, UndoChange, View, undo_summary};

use super::diffs::{Changes, RunDiff, send_diff};
use super::history::{Redo, UndoOptions};
use super::ledger::no_such_run;
use super::selection::check_not_moved;
use super::steps::log::{Extent, StepLog};
use super::{Context, Runs, tracked};
use crate::exports::find_root;

/// The most paths in the report of an undo.
const MAX_REPORTED: usize = 1000;

impl Runs {
    /// Gives the view of a run an overlay, if its rules hold anything. `top` is where the run sees the view.
    pub fn with_overlay(&self, view: View, agent: &str, generation: u64, top: &Path) -> CodedResult<View> {
        let holding = view.holding()?;
        let Some(number) = self.number_of(agent, generation) else { return Ok(view) };
        if !holding.needs_overlay() {
            return Ok(view);
        }
        let run = self.ledger.get(number)?;
        let client =
            run.from_root.then(|| ClientOrigin { principal: run.lineage.first().cloned(), ..ClientOrigin::default() });
        let origin = Origin {
            run: number,
            directory: run.directory,
            top: RawPath(top.to_owned()),
            in_volume: (!run.tracked).then(RawPath::default),
            birth_ns: run.identity.map(|identity| identity.birth_ns),
            repository: run.repository,
            branch: run.branch,
            client,
            ..origin_with(holding)
        };
        Ok(view.with_holder(self.held.holder(origin)))
    }

    /// Sets who is told when a run's overlay changes other than by the run's own calls.
    pub fn follow_overlay(
        &self,
        agent: &str,
        generation: u64,
        listener: impl Fn(&Invalidation<'_>) + Send + Sync + 'static,
    ) {
        if let Some(number) = self.number_of(agent, generation) {
            self.held.set_listener(number, listener);
        }
    }

    /// Keeps the cache of a run's client in step with its overlay.
    pub(crate) fn follow_in_client(&self, number: u64, cache: ClientCache) {
        self.held.set_client_listener(number, move |change| match change {
            // A delegation would expect the call to have had its ordinary effect.
            OverlayChange::ByRun => cache.recall(),
            OverlayChange::Renewed => cache.revoke_all(),
        });
    }

    /// Whether an id of a view is that of a held file.
    pub fn is_held_file(file: FileId) -> bool {
        nexus_held::is_held_file(file)
    }

    /// The notice for an interrupted run that has held changes. A remote run gets none, because its client may resume it.
    pub(super) fn held_notice_after_crash(&self, run: &RunStatus) -> Option<String> {
        if run.from_root {
            return None;
        }
        let number = run.number;
        let selection = Selection { which: Which::Run { run: number, since: 0 }, paths: &[], is_allowed: &|_, _| true };
        let is_empty = self.held.diff(&selection).is_ok_and(|diff| diff.changes.is_empty());
        (!is_empty).then(|| {
            format!("it was interrupted, so changes may still be held: see `nexus-fuse diff --held --run {number}`")
        })
    }

    /// Applies a run's safe changes, and notes those that stay held. It must come before its view is closed.
    pub fn finish_overlay(&self, agent: &str, generation: u64) {
        let _ending = self.ending.lock();
        let Some(number) = self.number_of(agent, generation) else { return };
        let Some(finished) = self.held.finish(number).transpose() else { return };
        let noted = self.ledger.change(number, false, |run| match finished {
            Ok(report) => {
                run.held = (report.held_count > 0).then_some(report.held_count);
                run.notices.extend(report.notices);
            }
            Err(error) => {
                run.notices.push(format!(
                    "cannot settle the held changes ({error}). They are kept: see `nexus-fuse diff --held --run {number}`"
                ));
                run.notices.dedup();
            }
        });
        noted.unwrap_or_else(|error| tracing::error!("{error}"));
    }
}

/// The part of an origin that follows from the rules of its run.
pub(super) fn origin_with(holding: Holding) -> Origin {
    let Holding { untrusted, masked, unmasked, secrets, redaction, .. } = holding;
    Origin { untrusted, masked, unmasked, secrets, redaction, ..Origin::default() }
}

/// Calls `act` with a way to the real files.
fn with_action<T>(
    context: &Context<'_>,
    force: bool,
    dry_run: bool,
    act: impl FnOnce(Action<'_>) -> nexus_kernel::Result<T>,
) -> CodedResult<T> {
    let mounts = &context.served.mounts;
    let sessions = RefCell::new(Vec::new());
    let open = |dir: &Path| {
        // The volume's own mount drops what it has cached only while there is a session.
        sessions.borrow_mut().push(mounts.add_session(dir).map_err(|error| Error::Unavailable(error.to_string()))?);
        if !context.caller.is_admin() {
            // Through its own view, the caller can do no more than by writing the files itself.
            let services = context.served.volume.service_manager();
            let view = services.open_own_view(context.caller).map_err(|_| Error::AccessDenied)?;
            let wrapped = view.wrap(mounts.exports().own_tree(Some(&view)).table, dir);
            let (tree, root) = wrapped.map_err(|_| Error::AccessDenied)?;
            return Ok(PathFs::new(tree, root));
        }
        let tree = mounts.exports().guard(mounts.exports().own_tree(None).table);
        let root = find_root(&*tree, dir)?;
        Ok(PathFs::new(tree, root))
    };
    act(Action { open: &open, force, dry_run, undo_id: None }).map_err(|problem| match problem {
        Error::Busy => error!(Busy, "a run has a held file open for writing")
            .hint("try again once it has closed that, or has ended"),
        problem => CodedError::from(problem).context("cannot reach the held changes or their project"),
    })
}

/// Calls `act` with the changes that a request means.
fn with_selection<T>(
    context: &Context<'_>,
    by: &HeldBy,
    paths: &[RawPath],
    act: impl FnOnce(&Selection<'_>) -> CodedResult<T>,
) -> CodedResult<T> {
    let volume = &context.served.volume;
    let from_root = |path: &RawPath| context.mounts.to_volume(&path.0).ok();
    if let HeldBy::Project(dir) = by
        && !context.is_of_server()
    {
        check_not_moved(context, dir)?;
    }
    let mut branch_id = None;
    let mut places = Vec::from_iter(paths.iter().filter_map(from_root));
    let paths: Vec<_> = paths.iter().map(|path| path.0.clone()).chain(places.clone()).collect();
    match by {
        HeldBy::Branch(name) => {
            branch_id = volume.snapshots().branch_ids()?.into_iter().find(|(other, _)| other == name).map(|(_, id)| id);
        }
        // The current directory of a server's client says nothing, so it means the project of its last run.
        HeldBy::Project(dir) if context.served.paths_from_root => {
            places.extend(context.runs_in(dir).pop().map(|run| run.directory.0));
            if places.is_empty() && !context.runs.is_private() {
                return Err(error!(NotFound, "you have had no run in the live files").hint("give --run, or a path"));
            }
        }
        HeldBy::Project(dir) => places.extend(from_root(dir)),
        HeldBy::Run(_) => {}
    }
    let is_chosen = |origin: &Origin| match (by, &origin.client) {
        (HeldBy::Project(_), Some(_)) => {
            origin.branch.is_none() && places.iter().any(|place| place.starts_with(&origin.directory.0))
        }
        (HeldBy::Project(RawPath(dir)), None) => {
            let is_same = |birth_ns| {
                tracked::identity(&origin.directory.0).is_some_and(|now| now.birth_ns == birth_ns)
                    || nexus_hostfs::HostTraits::at(&origin.directory.0).is_some_and(|traits| !traits.keeps_birth)
            };
            origin.branch.is_none() && dir.starts_with(&origin.directory.0) && origin.birth_ns.is_none_or(is_same)
        }
        (HeldBy::Branch(_), Some(client)) => branch_id.is_some() && client.branch_id == branch_id,
        (HeldBy::Branch(name), None) => origin.branch.as_ref() == Some(name),
        (HeldBy::Run(_), _) => false,
    };
    let rights =
        if context.caller.is_admin() { None } else { Some(volume.service_manager().write_rights(context.caller)?) };
    let is_allowed = |origin: &Origin, path: &Path| match &rights {
        Some(rights) => {
            origin.client.is_some() && rights.may_change_path(FileId::ROOT, path.strip_prefix("/").unwrap_or(path))
        }
        None => true,
    };
    let which = if let HeldBy::Run(run) = *by { Which::Run { run, since: 0 } } else { Which::Pending(&is_chosen) };
    act(&Selection { which, paths: &paths, is_allowed: &is_allowed })
}

/// Removes the records that have expired, and drops what was held on an earlier branch of a new one's name.
pub(super) fn prepare_start(context: &Context<'_>, run: &RunStatus) -> CodedResult<()> {
    let Runs { held, ledger, branches, .. } = context.runs;
    let in_volume = context.served.volume.snapshots().branch_ids()?;
    let exists = |name: &str| branches.exists(name) || in_volume.iter().any(|(other, _)| other == name);
    held.forget_accepted(exists)?;
    held.remove_expired(|number| !ledger.is_kept(number))?;
    if let Some(name) = &run.branch
        && !exists(name)
    {
        decide(context, &HeldBy::Branch(name.clone()), &[], Decision::Discard, false)?;
    }
    Ok(())
}

/// Drops what was held on an earlier branch with the name of one that has just been created.
pub(crate) fn forget_earlier_branch(context: &Context<'_>, name: &str) -> CodedResult<()> {
    context.runs.held.forget_accepted(|other| other != name)?;
    // That branch may have been somebody else's.
    let context = Context { caller: &Caller::OWNER, ..*context };
    decide(&context, &HeldBy::Branch(name.to_owned()), &[], Decision::Discard, false).map(drop)
}

pub(super) fn diff(
    context: &Context<'_>,
    by: &HeldBy,
    paths: &[RawPath],
    detail: DiffDetail,
    parts: &mut Parts<'_>,
) -> CodedResult<()> {
    let diff = with_selection(context, by, paths, |selection| Ok(context.runs.held.diff(selection)?))?;
    send_diff(diff, detail, parts)
}

/// An absolute path of the sender as a run's held changes have it.
fn path_in_run(context: &Context<'_>, run: &RunStatus, path: &Path) -> PathBuf {
    match context.mounts.to_volume(path) {
        Ok(from_root) if run.from_root => from_root,
        _ => path.to_owned(),
    }
}

/// Outside a run's directory, a relative path starts there.
fn absolute_paths(context: &Context<'_>, run: &RunStatus, paths: &[PathArgument]) -> Vec<PathBuf> {
    let mut all = Vec::new();
    for path in paths {
        let absolute = path.absolute.as_ref().map(|path| path_in_run(context, run, &path.0));
        if !absolute.as_ref().is_some_and(|path| path.starts_with(&run.directory.0)) {
            all.push(run.directory.0.join(&path.typed.0));
        }
        all.extend(absolute);
    }
    all
}

/// Returns what a part of a run has held.
pub(super) fn diff_of_run(
    context: &Context<'_>,
    run: &RunStatus,
    extent: Extent<'_>,
    paths: &[PathArgument],
) -> CodedResult<RunDiff> {
    let diff = context.runs.held.diff_of_span(run.number, extent.span(), &absolute_paths(context, run, paths))?;
    Ok(RunDiff { changes: Changes::OnHost(Box::new(diff)), top: run.directory.0.clone(), notice: None })
}

pub(super) fn decide(
    context: &Context<'_>,
    by: &HeldBy,
    paths: &[RawPath],
    decision: Decision,
    dry_run: bool,
) -> CodedResult<Vec<HeldOutcome>> {
    let held = &context.runs.held;
    let outcomes = with_selection(context, by, paths, |selection| {
        // A decision renews the overlays of its runs, which a stranger to them must not cause.
        if !context.caller.is_admin() && held.diff(selection)?.changes.is_empty() {
            return Ok(Vec::new());
        }
        with_action(context, decision == Decision::Force, dry_run, |action| match decision {
            Decision::Accept | Decision::Force => held.accept(selection, action),
            Decision::Discard => held.discard(selection, action),
        })
    })?;
    if let HeldBy::Run(number) = by
        && outcomes.is_empty()
        && !(context.caller.is_admin() && context.runs.ledger.is_kept(*number))
    {
        context.run(*number)?;
    }
    let convert = |Outcome { run, path, is_from_root, key, status, obstacle }| HeldOutcome {
        run,
        path: if is_from_root { context.mounts.show(&path) } else { RawPath(path) },
        key,
        status: status_name(status).to_owned(),
        obstacle: obstacle.map(|obstacle| obstacle.to_string()),
    };
    Ok(outcomes.into_iter().map(convert).collect())
}

/// Takes back what a run has held. That comes before the rest of its undo, which may remove the directories around it.
pub(super) fn undo(context: &Context<'_>, run: &RunStatus, options: UndoOptions<'_>, id: i64) -> CodedResult<UndoInfo> {
    // A volume's branch is not undone.
    if !run.tracked && run.branch.is_some() {
        return Ok(UndoInfo::default());
    }
    let paths = absolute_paths(context, run, options.paths);
    let span = options.extent(&StepLog::read(&context.runs.ledger, run)?)?.span();
    undo_span(context, run.number, span, &paths, options, Some(id))
}

/// Takes back what a run in a workspace has held, for a caller who could have accepted all of that.
pub(super) fn undo_of_workspace(context: &Context<'_>, number: u64, options: UndoOptions<'_>) -> CodedResult<UndoInfo> {
    let held = &context.runs.held;
    let paths: Vec<_> =
        options.paths.iter().map(|path| path.absolute.as_ref().unwrap_or(&path.typed).clone()).collect();
    let mut info = with_selection(context, &HeldBy::Run(number), &paths, |selection| {
        let allowed = held.diff(selection)?.changes.len();
        if allowed == 0 || allowed < held.diff_of_span(number, Span::since(0), selection.paths)?.changes.len() {
            return Err(no_such_run(number));
        }
        undo_span(context, number, Span::since(0), selection.paths, options, None)
    })?;
    info.runs = 1;
    info.notes.push("the run worked in a workspace, so only its held changes are undone".to_owned());
    Ok(info)
}

fn undo_span(
    context: &Context<'_>,
    number: u64,
    span: Span,
    paths: &[PathBuf],
    options: UndoOptions<'_>,
    undo_id: Option<i64>,
) -> CodedResult<UndoInfo> {
    let outcomes = with_action(context, options.force, options.dry_run, |action| {
        context.runs.held.undo(number, span, paths, Action { undo_id, ..action })
    })?;
    let mut info = report(context, outcomes, options.picker);
    if info.restored_count > 0 && !options.dry_run {
        let unreviewed =
            if span.until.is_some() { ", and then go back to a version that you may not have reviewed" } else { "" };
        info.notes.push(format!(
            "that includes held changes, which were in your project only if you had accepted them{unreviewed}. `nexus-fuse accept --run {number}` can still apply them"
        ));
    }
    Ok(info)
}

/// After the rest of an undo, holds the pulled files again whose commits have stayed. `of_held` is the report of [`undo`].
pub(super) fn keep_checked_out(context: &Context<'_>, run: &RunStatus, id: i64, of_held: &mut UndoInfo) {
    let held = &context.runs.held;
    let staying = match with_action(context, false, false, |action| held.keep_checked_out(run.number, id, action)) {
        Ok(outcomes) => report(context, outcomes, None),
        Err(error) => {
            of_held.notes.push(format!("`git status` may show the reversal of a held file that was pulled: {error}"));
            return;
        }
    };
    if staying.restored_count == 0 {
        return;
    }
    of_held.summary.retain(|line| !staying.summary.contains(line));
    of_held.restored.retain(|path| !staying.restored.contains(path));
    of_held.restored_count = of_held.restored_count.saturating_sub(staying.restored_count);
    if of_held.restored_count == 0 {
        of_held.notes.clear();
    }
    of_held
        .notes
        .push("held changes that the run only pulled or switched to stay, because their commits do".to_owned());
}

/// Takes back what an undo has done to a run's held changes.
pub(super) fn redo(context: &Context<'_>, run: &RunStatus, redo: Redo<'_>) -> CodedResult<UndoInfo> {
    let number = run.number;
    let outcomes =
        with_action(context, false, redo.dry_run, |action| context.runs.held.redo(number, redo.trace.id, action))?;
    let mut info = report(context, outcomes, None);
    if info.restored_count > 0 {
        info.notes
            .push(format!("what you had not accepted is held again: see `nexus-fuse diff --held --run {number}`"));
    }
    Ok(info)
}

fn report(context: &Context<'_>, outcomes: Vec<Outcome>, picker: Option<Picker<'_>>) -> UndoInfo {
    let mut info = UndoInfo::default();
    let mut seen = BTreeSet::new();
    let mut changes = Vec::new();
    for Outcome { path, is_from_root, status, obstacle, .. } in outcomes {
        let path = if is_from_root { context.mounts.show(&path).0 } else { path };
        if obstacle.is_some() {
            info.kept.push(RawPath(path));
        } else if seen.insert(path.clone()) {
            let action = match status {
                ChangeStatus::Added => UndoAction::Removed,
                ChangeStatus::Deleted => UndoAction::BroughtBack,
                _ => UndoAction::Reverted,
            };
            changes.push(UndoChange { path, action });
        }
    }
    changes.cold_sort();
    if let Some(picker) = picker {
        (picker.changes)(&changes);
    }
    info.kept.dedup();
    info.summary = [undo_summary::of_changes(&changes), undo_summary::of_kept(&info.kept)].concat();
    info.kept_count = info.kept.len() as u64;
    info.restored_count = changes.len() as u64;
    info.restored = changes.into_iter().take(MAX_REPORTED).map(|change| RawPath(change.path)).collect();
    info
}

/// Corrects a dry run, in which accepted files have stayed, and so seem to be in the way of their directory's removal.
pub(super) fn free_directories(
    context: &Context<'_>,
    run: &RunStatus,
    of_held: &UndoInfo,
    info: &mut UndoInfo,
) -> CodedResult<()> {
    let in_run = |path: &RawPath| path_in_run(context, run, &path.0);
    let mut removed: BTreeSet<_> = of_held.restored.iter().chain(&info.restored).map(in_run).collect();
    let above: BTreeSet<_> = of_held.restored.iter().flat_map(|path| path.0.ancestors().skip(1)).collect();
    let listed = undo_summary::of_kept(&info.kept);
    let mut freed = Vec::new();
    for dir in above.into_iter().rev().map(|dir| RawPath(dir.to_owned())) {
        let held = &context.runs.held;
        if info.kept.contains(&dir)
            && with_action(context, false, true, |action| held.has_only(run.number, &in_run(&dir), &removed, action))?
        {
            removed.insert(in_run(&dir));
            info.kept.retain(|other| *other != dir);
            freed.push(dir);
        }
    }
    if !freed.is_empty() {
        info.summary.retain(|line| !listed.contains(line));
        info.summary.extend(undo_summary::of_kept(&info.kept));
        info.kept_count -= freed.len() as u64;
        info.restored_count += freed.len() as u64;
        info.restored.extend(freed);
    }
    Ok(())
}

/// Has git go on overlooking the committed held files after an undo. Returns a warning if that fails.
pub(super) fn restore_flags(context: &Context<'_>, run: &RunStatus) -> Option<String> {
    let error =
        with_action(context, false, false, |action| context.runs.held.restore_flags(&run.directory.0, action)).err()?;
    Some(format!("`git commit -a` may revert held files that are committed, so accept them first: {error}"))
}

/// Has a run that goes on see the real files as they are after an undo.
pub(super) fn renew(context: &Context<'_>, run: &RunStatus) {
    if run.state == RunState::Running
        && let Err(error) = with_action(context, false, false, |action| context.runs.held.renew(run.number, action))
    {
        tracing::warn!("run {} may see outdated settings: {error}", run.number);
    }
}

pub(super) fn lift(context: &Context<'_>, run: &RunStatus, rules: &[String]) -> CodedResult<()> {
    let held = &context.runs.held;
    let is_file = |rule: &&String| rule.starts_with('/') && !rule.contains(['*', '?', '{']);
    let files: Vec<_> =
        rules.iter().filter(is_file).map(|rule| RawPath(path_in_run(context, run, rule.as_ref()))).collect();
    for file in &files {
        if held.is_guarded(run.number, file) == Some(false) {
            return Err(error!(NotFound, "no pattern of run {} applies to {}", run.number, printable(&file.0)));
        }
    }
    context.served.volume.service_manager().lift_in_run(&run.agent, run.generation, rules, context.mounts)?;
    held.settle(run.number, None)?;
    renew(context, run);
    match files.iter().find(|file| held.is_guarded(run.number, file) == Some(true)) {
        Some(RawPath(file)) => Err(error!(
            InvalidState,
            "{} stays guarded: by a flag, by git's guard, or as part of its directory",
            printable(file)
        )
        .hint("lift the pattern, or protect-git")),
        None => Ok(()),
    }
}
