//! One attempt to undo a run in one zone: chooses between a plain restore and a three-way undo, and applies the result.
//!
//! The live files change only at the end, by one patch, so an error or a crash before it leaves them as they were. The
//! one exception is a deleted top directory, which is first created again, empty.
//!
//! `Conflict` and `Stale` mean "start again" to `Catalog::retry`. An attempt fails with them if files have changed
//! under it, and also if its plan turns out to be unsafe. It then records in [`RunUndo`] what the next attempt must
//! leave out. For example, the first plan would damage a repository. The second leaves that out, undoes the rest, and
//! reports it as kept.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_errors::{ErrorCode, OrCode, error};
use nexus_kernel::command::Patch;
use nexus_kernel::model::Snapshot;
use nexus_kernel::query::history::{all_snapshots, read, snapshot};
use nexus_kernel::{Error as KernelError, FileId, Ino, Result as KernelResult};
use nexus_services::{UndoAction, UndoChange, UndoNote};

use super::intervals::{self, AsFound, Authors, Boundary, ReadLog};
use super::origins::{Corrections, Intervals, work_trees};
use super::revert::{
    REVERT_SUFFIX, RevertOptions, UNDO_SUFFIX, add_boundary, earlier_paths, has_reverts, join_intervals, keep_whole,
    pick_lines,
};
use super::scratch::Scratch;
use super::three_way::{Outcome, Reverter, is_as_at_start};
use super::{Footprint, Selection, Touched, Undo, action_of, in_zone};
use crate::SnapshotManager;
use crate::catalog::Timeline;
use crate::changes::delta::{Delta, Purpose};
use crate::changes::operations::{Attempt, check_mount_points, make_current};
use crate::changes::plan::{CarriedGrants, Goal, Plan, Sides, Staging};
use crate::changes::tree::Tree;
use crate::changes::types::{PathFilter, Side, UndoReport, UndoRequest};
use crate::changes::unit::{repository_kind, repository_of};
use crate::changes::view::View;
use crate::changes::{environment, path};
use crate::error::Error;
use crate::rules::git::checkouts::Checkouts;
use crate::rules::git::staged;
use crate::rules::git::worktrees::{self, UsedWorktree};
use crate::rules::ignore::IgnoreRules;
use crate::rules::outputs::BuildOutputs;
use crate::rules::undo::Generated;
use crate::rules::verify::Violation;
use crate::rules::{Files, Without};

/// What the audit log adds to an [`UndoRequest`].
#[derive(Clone, Copy, Default)]
pub struct RunDetails<'a> {
    /// The paths to undo, from the zone's root. `None` for all.
    pub paths: Option<&'a [PathBuf]>,
    /// Whether they are what an earlier undo has left. A ref among them then does not stand for its whole repository.
    pub is_remainder: bool,
    /// The paths that an earlier undo has finished, from the zone's root.
    pub finished: &'a [PathBuf],
    /// The changes since the run began, if its zone has kept versions for all that time.
    pub read_log: Option<ReadLog<'a>>,
}

/// The undo of one run in one zone, and what its earlier attempts have found out.
pub(crate) struct RunUndo<'a> {
    pub manager: &'a SnapshotManager,
    pub request: &'a UndoRequest<'a>,
    pub details: RunDetails<'a>,
    /// What errors call it.
    pub action: &'a str,
    /// The top directory, if an earlier attempt had to create it again.
    pub new_home: Option<Ino>,
    /// Where a change conflicts, take what the agent found.
    pub force: bool,
    /// It takes back only a step or some hunks.
    pub part: Option<RevertOptions<'a>>,
    /// The units that the plan of an earlier attempt would have damaged, and that are left out.
    pub violations: Vec<Violation>,
    /// The worktrees that are left out for the same reason.
    pub worktrees: BTreeSet<UsedWorktree>,
    /// An earlier attempt could not take back all files of a checkout, so its commits stay too.
    pub pins_checkouts: bool,
}

/// What one attempt has read.
struct Context<'a> {
    timeline: &'a Timeline,
    /// The run's snapshot.
    snapshot: &'a Snapshot,
    saved: &'a Tree,
    live: &'a Tree,
    /// The live directory's path in its zone.
    top: &'a Path,
    /// The paths to undo, from the live directory. Empty for all.
    paths: &'a [Vec<u8>],
    /// The paths to leave out.
    finished: &'a [Vec<u8>],
}

impl Context<'_> {
    fn footprint<'a>(&'a self, touched: &'a Touched) -> Footprint<'a> {
        Footprint::new(touched, [self.top.as_os_str().as_encoded_bytes(), &self.snapshot.path])
    }
}

/// Reports that a run's changes below a directory stay, because they are not in this zone any more.
fn keep_covered(report: &mut UndoReport, dir: PathBuf) {
    let text = "it has become a zone or bucket since the run, so the changes in it cannot be undone".to_owned();
    report.notes.push(UndoNote { path: dir.clone(), text });
    report.kept.push(dir);
}

impl RunUndo<'_> {
    pub(in crate::changes) fn attempt(&mut self) -> Attempt<UndoReport> {
        let manager = self.manager;
        let dry_run = self.request.dry_run;
        let (timeline, snapshot) = manager.catalog.find_snapshot(self.request.snapshot)?;
        make_current(&timeline, !dry_run)?;
        let top = manager.catalog.place(&timeline, snapshot.home, &snapshot.path)?.path;
        if timeline.is_shared_since(&snapshot)? {
            let mut report = UndoReport::default();
            keep_covered(&mut report, in_zone(&top, b""));
            return Ok(report);
        }
        let comparison = manager.compare_with_live(&timeline, &snapshot)?;
        let (saved, live) = comparison.trees(&PathFilter { all: true, ..PathFilter::default() })?;
        let Some(paths) = self.paths_below(&top, &[&live, &saved])? else { return Ok(UndoReport::default()) };
        let root = in_zone(&top, b"");
        let below = |path: &PathBuf| {
            if root.starts_with(path) { Some(Vec::new()) } else { path::parse(path.strip_prefix(&root).ok()?) }
        };
        let mut finished: Vec<_> = self.details.finished.iter().filter_map(below).collect();
        finished.extend(self.violations.iter().flat_map(|violation| violation.unit.tops()));
        finished.extend(self.worktrees.iter().flat_map(UsedWorktree::tops).map(<[u8]>::to_vec));
        let context = Context {
            timeline: &timeline,
            snapshot: &snapshot,
            saved: &saved,
            live: &live,
            top: &top,
            paths: &paths,
            finished: &finished,
        };
        if self.part.is_some() && live.view.is_empty {
            let problem = error!(InvalidState, "its directory is gone").hint("undo the whole run");
            return Err(Error::refused("cannot undo a part of the run", problem).into());
        }
        let delta = Delta::new(&live, &saved, comparison.changed, Purpose::Undo)?;
        // The files are read before the journal, so a concurrent change is either in the journal or fails the patch's
        // check of ctimes. The flush between them is for buffered writes, which show in the ctime before they reach the
        // journal.
        make_current(&timeline, !dry_run)?;
        let (agent, others) = self.touched()?;
        let sides = Sides::new(Goal::Undo, &live, &live, &saved);
        let undo = Undo {
            live: &live,
            saved: &saved,
            matchers: &sides.to_theirs,
            agent: context.footprint(&agent),
            others: context.footprint(&others),
            since: snapshot.created,
            first_new_ino: snapshot.point.usage.next_ino,
            removed_unsaved_file: Default::default(),
            new_home: self.new_home,
            paths: &paths,
            finished: &finished,
        };
        if live.view.is_empty && !dry_run && undo.restores_top() {
            self.new_home = Some(manager.restore_home(&timeline, &snapshot)?);
            // Start again, with a directory to restore into.
            return Err(KernelError::Stale.into());
        }
        let mut report = if !live.view.is_empty
            && (self.force
                || self.part.is_some()
                || !self.worktrees.is_empty()
                || self.may_split_checkout(&context, &undo)
                || self.shares_files(&context, &undo, &agent)?)
        {
            drop(delta);
            self.undo_three_way(&context)?
        } else {
            let selection = Selection::new(&undo, delta)?;
            let plan = Plan::new(&sides, &selection.delta, Some(Side::Ours))?;
            self.verify(&plan, &[&saved.view])?;
            let mut report = selection.report(&undo, &plan, &top)?;
            // Here, an index that the agent has changed is its alone, and is restored with the rest.
            if !report.restored.iter().any(|path| path.ends_with(".git/index")) {
                report.notes = staged::notes(staged::Start::Files(&saved.view), &live.view, &report.changes, &root)?;
            }
            drop(selection);
            self.commit(&context, plan, report)?
        };
        self.excuse_generated(&context, &mut report)?;
        for point in saved.filter.selected_mount_points().filter(|point| undo.agent.has_path_below(point)) {
            let overlaps = |named: &Vec<u8>| path::is_within(named, point) || path::is_within(point, named);
            if paths.is_empty() || paths.iter().any(overlaps) {
                keep_covered(&mut report, in_zone(&top, point));
            }
        }
        for violation in &self.violations {
            let path = in_zone(&top, &violation.unit.path);
            report.notes.push(UndoNote { path: path.clone(), text: violation.note() });
            report.kept.push(path);
        }
        for worktree in &self.worktrees {
            report.notes.push(UndoNote { path: in_zone(&top, &worktree.dir), text: UsedWorktree::NOTE.to_owned() });
            report.kept.extend(worktree.tops().map(|dir| in_zone(&top, dir)));
        }
        report.successors.extend(self.new_home.filter(|_| report.undo.is_some()).map(|home| (saved.root.ino, home)));
        let is_gone = |ino| timeline.zone.inode(ino).is_ok_and(|old| old.is_none_or(|old| old.nlink == 0));
        report.successors.retain(|(old, _)| is_gone(*old));
        Ok(report)
    }

    /// Whether a plain restore could take back the files of a checkout without its commits, or the other way round.
    fn may_split_checkout(&self, context: &Context<'_>, undo: &Undo<'_>) -> bool {
        let is_partial = !context.paths.is_empty() && !self.details.is_remainder;
        is_partial && !work_trees(&context.live.view, undo.agent.dirs_above()).is_empty()
    }

    /// The generated files among those in the live directory.
    fn generated(&self, context: &Context<'_>) -> KernelResult<Generated> {
        let Context { timeline, snapshot, saved, live, .. } = *context;
        let files = Arc::new(live.view.clone());
        let around = environment::around(self.manager, timeline, snapshot.home, &snapshot.path)?;
        let ignore = IgnoreRules::new(Arc::new(saved.view.clone()), files.clone(), None).within(around)?;
        Ok(Generated(BuildOutputs::new(files, ignore)))
    }

    /// Reports the generated files that an undo keeps in a note, and not as conflicts.
    fn excuse_generated(&self, context: &Context<'_>, report: &mut UndoReport) -> KernelResult<()> {
        if report.kept.is_empty() {
            return Ok(());
        }
        let root = in_zone(context.top, b"");
        let inner = |path: &PathBuf| path::parse(path.strip_prefix(&root).ok()?);
        // A dry run has not removed them.
        let removed = report.changes.iter().filter(|change| change.action == UndoAction::Removed);
        let removed = removed.filter_map(|change| inner(&change.path)).collect();
        let result = Without { files: &context.live.view, removed: &removed };
        if let Some(text) = self.generated(context)?.excuse(&result, &mut report.kept, inner) {
            report.notes.push(UndoNote { path: root.clone(), text });
        }
        Ok(())
    }

    /// Starts the undo again without the units that a plan would damage, if there are any.
    fn verify(&mut self, plan: &Plan<'_>, sources: &[&dyn Files]) -> KernelResult<()> {
        let found = plan.verify(sources)?;
        if found.is_empty() {
            return Ok(());
        }
        self.violations.extend(found);
        Err(KernelError::Conflict)
    }

    fn touched(&self) -> Attempt<(Touched, Touched)> {
        Ok((self.request.touched)()
            .or_code(ErrorCode::InvalidState)
            .map_err(|why| Error::refused(format!("cannot {}", self.action), why))?)
    }

    /// Returns the named paths as seen from the directory at `top`, or `None` if none concerns it. A part of a
    /// repository in one of the trees stands for all of it.
    fn paths_below(&self, top: &Path, trees: &[&Tree]) -> KernelResult<Option<Vec<Vec<u8>>>> {
        let Some(named) = self.details.paths else { return Ok(Some(Vec::new())) };
        let top = Path::new("/").join(top);
        if named.iter().any(|path| top.starts_with(path)) {
            return Ok(Some(Vec::new()));
        }
        let mut paths = Vec::new();
        for path in named.iter().filter_map(|path| path::parse(path.strip_prefix(&top).ok()?)) {
            for tree in trees {
                for (dir, _) in path::ancestors(&path) {
                    let Some(dir) = tree.dir_at(dir)? else { continue };
                    paths.extend(repository_of(tree, &dir)?.map(|repository| repository.dir.path.clone()));
                    break;
                }
            }
            paths.push(path);
        }
        Ok(Some(paths).filter(|paths| !paths.is_empty()))
    }

    /// Returns whether others have changed a file or a unit that the agent has changed.
    fn shares_files(&self, context: &Context<'_>, undo: &Undo<'_>, agent: &Touched) -> Attempt<bool> {
        if undo.agent.shares_database_with(&undo.others) {
            return Ok(true);
        }
        for path in undo.agent.dirs_above() {
            for tree in [context.live, context.saved] {
                let Some(dir) = tree.dir_at(path)? else { continue };
                if repository_kind(tree, &dir)?.is_none() {
                    continue;
                }
                // Others may know it by another name.
                let is_live = std::ptr::eq(tree, context.live);
                let other = if is_live { undo.matchers.new_of(&dir)? } else { undo.matchers.old_of(&dir)? };
                if other.iter().chain([&dir]).any(|dir| undo.others.has_path_below(&dir.path)) {
                    return Ok(true);
                }
            }
        }
        let Some(read_log) = self.details.read_log else { return Ok(false) };
        Ok(undo.agent.inodes().any(|ino| undo.others.has_inode(ino))
            || !versions_since(context)?.is_empty() && intervals::has_shared_file(agent, read_log)?)
    }

    /// Prepares a three-way undo in a hidden branch, and applies what that ends with.
    fn undo_three_way(&mut self, context: &Context<'_>) -> Attempt<UndoReport> {
        let Context { timeline, saved, live, .. } = *context;
        let scratch = Scratch::new(&self.manager.catalog, timeline, live.root.ino)?;
        let end = match self.part.and_then(|part| part.to) {
            Some(to) => self.manager.catalog.find_snapshot(to)?.1,
            None => scratch.start().clone(),
        };
        let mut boundaries = self.boundaries(context, &end)?;
        let has_reverts = has_reverts(&boundaries);
        // Read after the branch's snapshot was taken, so that it has every change in there.
        let (agent, others) = self.touched()?;
        let changed_dirs: Vec<_> = context.footprint(&agent).dirs_above().map(<[u8]>::to_vec).collect();
        let authors = match self.details.read_log {
            Some(read_log) => {
                drop(agent);
                let split = |boundaries: &[Boundary]| {
                    let first_entries: Vec<_> =
                        boundaries.iter().filter_map(|at| at.snapshot.first_entry_after()).collect();
                    intervals::split(&first_entries, read_log)
                };
                if has_reverts {
                    let authors = split(&boundaries)?;
                    join_intervals(&mut boundaries, &authors);
                }
                split(&boundaries)?
            }
            None => vec![Authors::of_whole_run(agent, others.clone())],
        };
        let remainder = if self.details.is_remainder { self.paths_below(context.top, &[])? } else { None };
        let mut paths = context.paths.to_vec();
        if self.part.is_some_and(|part| part.pick.is_some()) {
            paths.extend(earlier_paths(live, context.paths, &boundaries)?);
        }
        let tree = |view: View| Tree::new(view, live.filter.clone());
        let before = tree(self.manager.snapshot_view(timeline, scratch.start())?)?;
        let intervals = Intervals { boundaries: &boundaries, authors: &authors };
        let checkouts =
            intervals.checkouts(&before.view, changed_dirs.iter().map(Vec::as_slice), self.pins_checkouts)?;
        let mut reverter = Reverter {
            zone: &*timeline.zone,
            scratch: &scratch,
            filter: live.filter.clone(),
            start: saved,
            others: &context.footprint(&others),
            paths: &paths,
            finished: context.finished,
            exact_paths: remainder.as_deref().unwrap_or(context.paths),
            force: self.force,
            follows_content: self.part.is_some_and(|part| part.to.is_some() && part.pick.is_none()),
            checkouts: &checkouts,
            outcome: Outcome::default(),
        };
        for (ends, authors) in boundaries.windows(2).zip(&authors).rev() {
            if let [from, to] = ends
                && !authors.agent.inodes.is_empty()
            {
                reverter.revert_interval(from, to, authors)?;
            }
        }
        let mut outcome = reverter.finish()?;
        if !self.force {
            let is_kept = |path: &[u8]| outcome.kept.contains(path);
            let is_split = |one: &Checkouts| one.is_split(&before.view, &scratch.view, &is_kept);
            // Some files of a checkout had to stay although its commits went. Start again, and keep the commits too.
            if !self.pins_checkouts && !outcome.kept.is_empty() && checkouts.iter().any(is_split) {
                self.pins_checkouts = true;
                return Err(KernelError::Conflict.into());
            }
            let mut corrections = Corrections { intervals, scratch: &scratch, before: &before, outcome: &mut outcome };
            for one in &checkouts {
                corrections.keep_checked_out(one)?;
            }
            corrections.keep_rebuilt(&saved.view, &mut self.generated(context)?)?;
        }
        if has_reverts {
            keep_whole(&scratch, &before, &outcome.kept)?;
        }
        if let Some(pick) = self.part.and_then(|part| part.pick) {
            pick_lines(&scratch, &before, context.top, pick)?;
        }
        let after = tree(scratch.view.clone())?;
        let now = tree(live.view.clone())?;
        let delta = Delta::new(&before, &after, scratch.changed_inodes()?, Purpose::Restore)?;
        let sides = Sides::new(Goal::Revert, &before, &now, &after);
        let plan = Plan::new(&sides, &delta, None)?;
        // Start again if live files have changed in conflict with the result, or a snapshot is gone whose content it
        // uses.
        let exists = |at: &Boundary| read(&*timeline.zone, |state| snapshot(state, at.snapshot.point.id));
        if !plan.conflicts().is_empty() || boundaries.iter().any(|at| !matches!(exists(at), Ok(Some(_)))) {
            return Err(KernelError::Conflict.into());
        }
        let ends = boundaries.iter().zip(boundaries.iter().skip(1)).zip(&authors);
        let found: Vec<_> =
            ends.map(|((from, to), authors)| AsFound { start: &from.view, end: &to.view, authors }).collect();
        let sources = boundaries.iter().map(|at| &at.view as &dyn Files).chain(found.iter().map(|state| state as _));
        self.verify(&plan, &sources.collect::<Vec<_>>())?;
        let mut report = report(context, &delta, &after, &outcome)?;
        report.notes.extend(staged::notes(
            staged::Start::Files(&saved.view),
            &after.view,
            &report.changes,
            &in_zone(context.top, b""),
        )?);
        drop(delta);
        let mut report = self.commit(context, plan, report)?;
        let in_branch: HashMap<_, _> = report.successors.drain(..).collect();
        let successors = outcome.renumbered.iter().filter_map(|(old, new)| Some((*old, *in_branch.get(new)?)));
        report.successors.extend(successors);
        Ok(report)
    }

    /// Returns the run's directory when the run began, at each change of hands, and in the snapshot `end`.
    fn boundaries(&self, context: &Context<'_>, end: &Snapshot) -> KernelResult<Vec<Boundary>> {
        let Context { timeline, snapshot, saved, live, .. } = *context;
        let mut boundaries = vec![Boundary { snapshot: snapshot.clone(), view: saved.view.clone() }];
        let versions = if self.details.read_log.is_some() { versions_since(context)? } else { Vec::new() };
        for version in versions.into_iter().filter(|version| version.point.id < end.point.id) {
            // It may be of a directory above the run's, or of an unrelated one.
            let whole = Tree::new(self.manager.snapshot_view(timeline, &version)?, Default::default())?;
            if let Some(dir) = whole.dir(saved.root.ino)?.or(whole.dir(live.root.ino)?) {
                boundaries.push(Boundary { view: View { root: dir.ino, ..whole.view }, snapshot: version });
            }
        }
        boundaries.push(Boundary { view: self.manager.snapshot_view(timeline, end)?, snapshot: end.clone() });
        Ok(boundaries)
    }

    /// Applies a plan to the live directory, unless this is a dry run, and completes its report.
    fn commit(&mut self, context: &Context<'_>, plan: Plan<'_>, report: UndoReport) -> Attempt<UndoReport> {
        check_mount_points(&plan)?;
        let broken =
            worktrees::broken_by(&context.live.view, &report.changes, &report.kept, &in_zone(context.top, b""))?;
        // Start again without the worktrees that this plan would break.
        if !self.force && !broken.is_subset(&self.worktrees) {
            self.worktrees.extend(broken);
            return Err(KernelError::Conflict.into());
        }
        if self.request.dry_run || plan.is_empty() {
            return Ok(report);
        }
        let home = context.live.root.ino;
        let mark_boundary = || {
            // A redo needs the undo's changes apart from the owner's.
            if self.details.read_log.is_some() {
                let suffix = if self.part.is_some() { REVERT_SUFFIX } else { UNDO_SUFFIX };
                add_boundary(&self.manager.catalog, context.timeline, home, suffix);
            }
        };
        // Before the patch gets its time, by which the diff of a step finds this snapshot.
        mark_boundary();
        let mut staging = Staging::new(&context.live.view.fs, Some(FileId::new(context.timeline.index, home)));
        let patch = Patch { reason: self.request.reason.clone(), ..plan.patch(&mut staging)? };
        let successors = plan.renumbered(&patch);
        // Held across the patch, so that neither a reader nor a crash finds a replaced file without its grants.
        let _grants = CarriedGrants::new(self.manager, context.timeline, &plan.replacements(&patch))?;
        drop(plan);
        let undo = Some(self.manager.apply_restore(context.timeline, context.snapshot, home, patch)?);
        mark_boundary();
        Ok(UndoReport { undo, successors, ..report })
    }
}

/// Returns the snapshots that have kept versions in the zone since the run began, oldest first.
fn versions_since(context: &Context<'_>) -> KernelResult<Vec<Snapshot>> {
    let mut found = read(&*context.timeline.zone, all_snapshots)?;
    found.retain(|other| other.point.id > context.snapshot.point.id && other.first_entry_after().is_some());
    Ok(found)
}

/// Describes a three-way undo. `delta` leads from the live directory to the tree `after`.
fn report(context: &Context<'_>, delta: &Delta, after: &Tree, outcome: &Outcome) -> KernelResult<UndoReport> {
    let whole = |path: &Vec<u8>| in_zone(context.top, path);
    let mut changes = BTreeSet::new();
    for change in delta.changes.iter().filter(|change| change.reported().is_some()) {
        let entry = change.entry();
        let action = match action_of(change, context.top) {
            UndoAction::Reverted if !entry.is_dir() && !is_as_at_start(context.saved, after, &entry.path)? => {
                UndoAction::Merged
            }
            action => action,
        };
        changes.insert(UndoChange { path: whole(&entry.path), action });
    }
    let restored: BTreeSet<_> = changes.iter().map(|change| change.path.clone()).collect();
    Ok(UndoReport {
        restored: restored.into_iter().collect(),
        kept: outcome.kept.iter().map(whole).collect(),
        changes: changes.into_iter().collect(),
        notes: outcome.notes.iter().map(|(path, text)| UndoNote { path: whole(path), text: text.clone() }).collect(),
        ..UndoReport::default()
    })
}
