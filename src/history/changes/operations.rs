//! The methods of [`SnapshotManager`] that compare, merge, restore and undo: they find the sides, and apply the plans.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use nexus_kernel::command::{HistoryOp, Patch};
use nexus_kernel::model::{MAX_SNAPSHOTS, Snapshot, SnapshotKind};
use nexus_kernel::query::history::{changed_inodes, head, latest_attempt, read};
use nexus_kernel::util::progress;
use nexus_kernel::{Error as KernelError, FileId, Ino, ReadSet, Result as KernelResult, Zone};
use nexus_services::Approval;

use super::delta::{Change, Delta, Purpose};
use super::diff::Diff;
use super::filter::{Filter, LiveTree};
use super::git::unmerged::{Versions, unmerged_refs};
use super::memory::Budget;
use super::plan::{CarriedGrants, Goal, Plan, Sides, Staging};
use super::review::Review;
use super::tree::Tree;
use super::types::{
    Conflict, DiffRequest, MergeOptions, MergeOrigin, MergeReport, PathFilter, RestorePreview, RestoreReport, Side,
    UndoReport, UndoRequest, UnmergedWork,
};
use super::undo::{RunDetails, RunUndo};
use super::view::View;
use super::{job_conflicts, path};
use crate::catalog::Timeline;
use crate::error::{Error, Result};
use crate::manager::expiring;
use crate::{Selector, SnapshotManager, names};

/// How often an operation starts over because the files that it concerns have changed since it read them.
const MAX_ATTEMPTS: usize = 16;

/// How long a merge without conflicts can be undone. Such merges are frequent, and each snapshot holds old content.
const CLEAN_MERGE_KEEP_SECS: u64 = 24 * 60 * 60;

/// What a patch's own snapshot precedes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Before {
    /// A restore or an undo.
    Restore,
    /// A merge that resolves or marks conflicts.
    Discarding,
    /// Any other merge.
    CleanMerge,
}

/// Why an attempt failed.
pub(super) enum Failure {
    Kernel(KernelError),
    /// An error that is ready for the user.
    Refused(Error),
}

impl From<KernelError> for Failure {
    fn from(error: KernelError) -> Failure {
        Failure::Kernel(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Refused(error)
    }
}

pub(super) type Attempt<T> = std::result::Result<T, Failure>;

/// Two views, and a superset of the inodes that differ between them.
pub(super) struct Comparison {
    pub old: View,
    pub new: View,
    pub changed: BTreeSet<Ino>,
    mount_points: Vec<Vec<u8>>,
}

impl Comparison {
    pub(super) fn trees(&self, filter: &PathFilter) -> Attempt<(Tree, Tree)> {
        self.trees_within(filter, LiveTree::default())
    }

    /// Returns the trees, under the ignore rules of the repository around them too.
    fn trees_within(&self, filter: &PathFilter, live: LiveTree) -> Attempt<(Tree, Tree)> {
        let filter = Arc::new(Filter::new(filter, &self.old, &self.new, self.mount_points.clone())?.within(live)?);
        Ok((Tree::new(self.old.clone(), filter.clone())?, Tree::new(self.new.clone(), filter)?))
    }

    /// Returns the differences at and below the mount points, as conflicts.
    fn covered_changes(&self) -> Attempt<Vec<Conflict>> {
        if self.mount_points.is_empty() {
            return Ok(Vec::new());
        }
        let all = PathFilter { all: true, ..PathFilter::default() };
        let filter = Arc::new(Filter::new(&all, &self.old, &self.new, Vec::new())?);
        let (old, new) = (Tree::new(self.old.clone(), filter.clone())?, Tree::new(self.new.clone(), filter)?);
        let delta = Delta::new(&old, &new, self.changed.iter().copied(), Purpose::Compare)?;
        Ok(job_conflicts::below_mount_points(&delta, &self.mount_points))
    }
}

/// A branch and what it merges with.
pub(super) struct Fork {
    pub branch: Timeline,
    pub parent: Timeline,
    /// The snapshot of the parent that the branch started from.
    start: Snapshot,
    /// The merge base, if it has been created. Until then it is `start`.
    base: Option<Timeline>,
}

impl Fork {
    /// Returns the directory that the branch merges into.
    pub fn home(&self) -> Attempt<Ino> {
        Ok(self.parent.find_home(self.start.home, &self.start.path)?.ok_or_else(|| {
            let dir = format!("directory {}", path::quoted(&path::reported(&self.start.path)));
            Error::setting(dir, "the branch was made from it, and it has been deleted: restore or create it first")
        })?)
    }

    /// Returns a superset of the inodes that differ between the merge base and the parent.
    fn changed_in_parent(&self) -> KernelResult<BTreeSet<Ino>> {
        let mut changed = changed_inodes(&*self.parent.zone, self.start.point.id, None)?;
        if let Some((_, overlay)) = self.base.as_ref().and_then(|base| base.branch.as_ref()) {
            changed.append(&mut overlay.changed_inodes()?);
        }
        Ok(changed)
    }
}

/// A request to merge.
pub(super) struct Merge<'a> {
    pub branch: &'a str,
    pub options: &'a MergeOptions,
    pub origin: &'a MergeOrigin,
    pub may_continue: &'a dyn Fn() -> bool,
    /// What errors call it.
    pub action: String,
}

impl Merge<'_> {
    pub fn refusal(&self, why: impl Into<String>) -> Error {
        Error::setting(format!("cannot {}", self.action), why)
    }
}

/// What to do with the plan for merging a snapshot of a branch.
#[derive(Clone, Copy)]
pub(super) enum Stage<'a> {
    /// Only report it. Without a snapshot, it is that of the branch's current state.
    Plan(Option<&'a Snapshot>),
    /// Apply it to a branch of the target.
    Rehearsal(&'a Snapshot, &'a Timeline),
    /// Apply it to the target, with this detail in the journal.
    Commit(&'a Snapshot, &'a str),
}

impl SnapshotManager {
    /// Compares a snapshot with the current state or with another snapshot, or a branch with what has been merged of it.
    /// It takes time proportional to the changes, except for snapshots of different zones or branches.
    pub fn diff(&self, request: &DiffRequest) -> Result<Diff> {
        self.retry("compare the files", || {
            let (comparison, live) = match &request.to {
                Some(to) => {
                    let (timeline, snapshot) = self.catalog.find_snapshot(to)?;
                    let live = LiveTree::around(self, &timeline, snapshot.home, &snapshot.path)?;
                    (self.compare_snapshots(&request.from, to)?, live)
                }
                None if request.from.dir.is_none() && self.catalog.branch_named(&request.from.name)?.is_some() => {
                    let fork = self.fork(&request.from.name)?;
                    (self.compare_with_base(&fork, None)?, self.live_tree(&fork)?)
                }
                None => {
                    let (timeline, snapshot) = self.catalog.find_snapshot(&request.from)?;
                    let live = LiveTree::around(self, &timeline, snapshot.home, &snapshot.path)?;
                    (self.compare_with_live(&timeline, &snapshot)?, live)
                }
            };
            let (old, new) = comparison.trees_within(&request.filter, live)?;
            Ok(Diff::new(old, new, comparison.changed)?)
        })
    }

    /// Compares a directory in a snapshot with one in the snapshot that a branch of the same zone starts from.
    #[doc(hidden)]
    pub fn diff_subtree(
        &self,
        (snapshot, old_dir): (&Selector, &Path),
        (branch, new_dir): (&str, &Path),
        shows: &super::filter::Shows,
    ) -> Result<Diff> {
        self.retry("compare the files", || {
            let ((timeline, from), (.., to)) = (self.catalog.find_snapshot(snapshot)?, self.find_branch(branch)?);
            self.catalog.require_index(&timeline)?;
            let enter = |snapshot, dir: &Path| -> KernelResult<View> {
                let view = self.snapshot_view(&timeline, snapshot)?;
                Ok(match view.resolve(dir.as_os_str().as_encoded_bytes())? {
                    Some(root) if view.inode(root)?.is_some_and(|inode| inode.is_dir()) => View { root, ..view },
                    _ => View { is_empty: true, ..view },
                })
            };
            let (old, new) = (enter(&from, old_dir)?, enter(&to, new_dir)?);
            let (from, to) = (from.point.id, to.point.id);
            let mut changed = changed_inodes(&*timeline.zone, from.min(to), Some(from.max(to)))?;
            if old.is_empty {
                changed.extend(new.list(new.root)?.iter().map(|entry| entry.ino));
            }
            let mut filter = Filter::new(&PathFilter::default(), &old, &new, Vec::new())?;
            filter.shows = Some(shows.clone());
            let filter = Arc::new(filter);
            Ok(Diff::new(Tree::new(old, filter.clone())?, Tree::new(new, filter)?, changed)?)
        })
    }

    /// Merges a branch into the directory that it was made from, durably and all or nothing. Conflicts are no error: the
    /// report lists them, and nothing is changed. The branch stays, and a later merge takes only what is new.
    /// A pre-merge hook can refuse it, which is an error.
    pub fn merge(&self, branch: &str, options: &MergeOptions) -> Result<MergeReport> {
        self.merge_for(branch, options, &MergeOrigin::default())
    }

    /// Merges as [`SnapshotManager::merge`] does, on behalf of a principal or a job.
    pub fn merge_for(&self, branch: &str, options: &MergeOptions, origin: &MergeOrigin) -> Result<MergeReport> {
        self.merge_while(branch, options, origin, &|| progress::check().is_ok())
    }

    /// Merges a branch, unless `may_continue` ends the wait for its hooks.
    #[doc(hidden)]
    pub fn merge_while(
        &self,
        branch: &str,
        options: &MergeOptions,
        origin: &MergeOrigin,
        may_continue: &dyn Fn() -> bool,
    ) -> Result<MergeReport> {
        let (catalog, action) = (&self.catalog, format!("merge {}", names::subject("branch", branch)));
        let merge = Merge { branch, options, origin, may_continue, action };
        let open = || self.fork(branch).map(|fork| Fork { base: fork.base.filter(|_| !options.again), ..fork });
        if options.dry_run {
            return self.retry(&merge.action, || self.try_merge(&open()?, &merge, Stage::Plan(None)));
        }
        let guard = self.guard_of(&merge)?;
        let mut claim = Some(self.claim_merge(branch)?);
        let mut fork = open()?;
        catalog.check_not_in_review(fork.branch.id, branch)?;
        // Programs may go on writing to the branch.
        let (timeline, theirs) = (fork.branch.clone(), catalog.take_internal(&fork.branch, fork.branch.top, None)?);
        // A merge into a branch changes no live file.
        let review = guard.as_deref().filter(|_| fork.parent.branch.is_none()).map(|guard| {
            catalog.set_in_review(timeline.id, true);
            drop(claim.take());
            let review = self.review(guard, &merge, (&fork, &theirs));
            let reclaimed = self.claim_merge(branch).map(|again| claim = Some(again));
            catalog.set_in_review(timeline.id, false);
            reclaimed.and(review)
        });
        let report = review.unwrap_or(Ok(Review::Approved(Approval::default()))).and_then(|review| match review {
            Review::Approved(approval) => self.commit(&mut fork, &merge, &theirs, approval.detail.as_deref()),
            Review::Conflicts(report) => Ok(report),
        });
        if let Err(error) = catalog.propose(&timeline, HistoryOp::RemoveSnapshot { id: theirs.point.id, force: false })
        {
            tracing::debug!("the snapshot of a merge will be removed later: {error}");
        }
        report
    }

    /// Merges the snapshot `theirs` of a branch. `detail` replaces the usual one in the journal.
    fn commit(
        &self,
        fork: &mut Fork,
        merge: &Merge<'_>,
        theirs: &Snapshot,
        detail: Option<&str>,
    ) -> Result<MergeReport> {
        let (catalog, action) = (&self.catalog, &merge.action);
        catalog.engine.check_writable()?;
        let old_base = self.merge_base(&fork.branch, false)?.filter(|_| merge.options.again);
        if let Some((old_base, _)) = old_base.and_then(|base| base.branch) {
            let report = self.retry(action, || self.try_merge(fork, merge, Stage::Plan(Some(theirs))))?;
            if !report.conflicts.is_empty() {
                return Ok(report);
            }
            catalog.mark_removed(&old_base).map_err(|error| catalog.error(action, error))?;
        }
        fork.base = self.merge_base(&fork.branch, true)?;
        let usual = merge.origin.job.map_or_else(|| "merge".to_owned(), |(id, _)| format!("merge job {id}"));
        self.retry(action, || self.try_merge(fork, merge, Stage::Commit(theirs, detail.unwrap_or(&usual))))
    }

    /// Makes a snapshot's directory, or one path in it, equal to the snapshot, durably and all or nothing. The same step
    /// takes a snapshot of the state before it.
    pub fn restore(&self, snapshot: &Selector, path: Option<&Path>) -> Result<RestoreReport> {
        let _claim = self.catalog.claim_directory_of(snapshot)?;
        let action = format!("restore {}", names::subject("snapshot", &snapshot.name));
        self.retry(&action, || self.try_restore(snapshot, &restored_paths(path)))
    }

    /// Reports what [`SnapshotManager::restore`] would change, and changes nothing.
    pub fn preview_restore(&self, snapshot: &Selector, path: Option<&Path>) -> Result<RestorePreview> {
        self.retry(&format!("restore {}", names::subject("snapshot", &snapshot.name)), || {
            let (timeline, snapshot) = self.catalog.find_snapshot(snapshot)?;
            let comparison = self.compare_with_live(&timeline, &snapshot)?;
            let (saved, live) = comparison.trees(&restored_paths(path))?;
            let delta = Delta::new(&live, &saved, comparison.changed, Purpose::Restore)?;
            let mut sides = Sides::new(Goal::Restore, &live, &live, &saved);
            let delta = restored_changes(&mut sides, delta)?;
            if plan_restore(&sides, &delta)?.is_empty() {
                return Ok(RestorePreview::default());
            }
            let changes = delta.changes.iter().filter_map(Change::reported).collect();
            Ok(RestorePreview { changes, changed: count_restored(&delta) })
        })
    }

    /// Reports what would be lost with a branch: the changes within `filter` that its directory lacks, and the commits of its
    /// git repositories that the directory's lack.
    pub fn unmerged_work(&self, branch: &str, filter: PathFilter) -> Result<UnmergedWork> {
        let options = MergeOptions { filter, dry_run: true, ..MergeOptions::default() };
        let action = format!("find the unmerged work of {}", names::subject("branch", branch));
        let merge =
            Merge { branch, options: &options, origin: &MergeOrigin::default(), may_continue: &|| true, action };
        self.retry(&merge.action, || {
            let fork = self.fork(branch)?;
            let home = fork.parent.find_home(fork.start.home, &fork.start.path)?;
            let mut report = match home {
                Some(_) => self.try_merge(&fork, &merge, Stage::Plan(None))?,
                None => {
                    let diff =
                        self.diff(&DiffRequest { from: branch.into(), to: None, filter: options.filter.clone() })?;
                    MergeReport { changes: diff.changes, left_out: diff.left_out, ..MergeReport::default() }
                }
            };
            if home.is_some() && fork.base.is_some() {
                // A merge may have been taken back. Conflicts do not show that: the merged files may have been edited since.
                let again = Fork { base: None, ..self.fork(branch)? };
                report.changes.extend(self.try_merge(&again, &merge, Stage::Plan(None))?.changes);
            }
            let parent = home.map(|home| self.view(fork.parent.zone.clone(), home));
            let versions = Versions {
                branch: &self.view(fork.branch.zone.clone(), fork.branch.top),
                start: &self.snapshot_view(&fork.parent, &fork.start)?,
                parent: parent.as_ref(),
            };
            let (repositories, ignored): (Vec<_>, _) =
                report.left_out.into_iter().partition(|path| path.ends_with(".git"));
            let mut refs = Vec::new();
            for repository in repositories {
                refs.extend(unmerged_refs(&versions, repository.as_os_str().as_encoded_bytes())?);
            }
            let changed = report.changes.into_iter().map(|change| change.path);
            let paths: BTreeSet<_> =
                changed.chain(report.conflicts.into_iter().map(|conflict| conflict.path)).collect();
            let refs = refs.iter().map(|path| path::reported(path)).collect();
            Ok(UnmergedWork { paths: Vec::from_iter(paths), refs, ignored })
        })
    }

    /// Restores those differences between a snapshot and its directory that one agent alone caused, durably and all or
    /// nothing. What others have changed, even while this runs, stays. The same step takes a snapshot of the state
    /// before it.
    pub fn undo(&self, request: &UndoRequest<'_>) -> Result<UndoReport> {
        self.undo_run(request, RunDetails::default())
    }

    /// Undoes a run as [`SnapshotManager::undo`] does. With its log, it also separates the changes within a file.
    #[doc(hidden)]
    pub fn undo_run(&self, request: &UndoRequest<'_>, details: RunDetails<'_>) -> Result<UndoReport> {
        let _claim = (!request.dry_run).then(|| self.catalog.claim_directory_of(request.snapshot)).transpose()?;
        let action = format!("undo the changes since {}", names::subject("snapshot", &request.snapshot.name));
        let mut undo = RunUndo { manager: self, request, details, action: &action, new_home: None };
        self.retry(&action, || undo.attempt())
    }

    pub(super) fn retry<T>(&self, action: &str, mut attempt: impl FnMut() -> Attempt<T>) -> Result<T> {
        let refuse = |problem: &str| Err(Error::setting(format!("cannot {action}"), problem));
        let budget = Budget::of(self.catalog.memory_bytes);
        for _ in 0..MAX_ATTEMPTS {
            return match attempt() {
                Ok(done) => Ok(done),
                Err(Failure::Kernel(KernelError::Conflict | KernelError::Stale)) => continue,
                Err(Failure::Kernel(KernelError::NotPermitted)) => {
                    refuse("it would change a file that is immutable or append-only: clear that with chattr first")
                }
                Err(Failure::Kernel(KernelError::Interrupted)) => refuse("it was interrupted, and has changed nothing"),
                Err(Failure::Kernel(error)) => {
                    budget.refusal().map_or_else(|| Err(self.catalog.error(action, error)), |why| refuse(&why))
                }
                Err(Failure::Refused(error)) => Err(error),
            };
        }
        refuse("the files keep changing: stop the programs that write to them, and try again")
    }

    /// Plans a merge, and applies it where `stage` says.
    pub(super) fn try_merge(&self, fork: &Fork, merge: &Merge<'_>, stage: Stage<'_>) -> Attempt<MergeReport> {
        let (parent, options) = (&fork.parent, merge.options);
        let is_commit = matches!(stage, Stage::Commit(..));
        self.catalog.write_back(parent)?;
        make_current(parent, is_commit)?;
        let completes = merge.origin.job.map(|(_, attempt)| attempt);
        if let Some(attempt) = completes
            && read(&*parent.zone, |state| latest_attempt(state, attempt.job))? != completes
        {
            return Err(Error::setting("cannot merge the job's result", "the attempt has been replaced").into());
        }
        let (theirs, target, home) = match stage {
            Stage::Plan(theirs) => (theirs, parent, fork.home()?),
            Stage::Rehearsal(theirs, trial) => (Some(theirs), trial, trial.top),
            Stage::Commit(theirs, _) => (Some(theirs), parent, fork.home()?),
        };
        let comparison = self.compare_with_base(fork, theirs)?;
        let (base, theirs) = comparison.trees_within(&options.filter, self.live_tree(fork)?)?;
        let ours = Tree::new(self.view(target.zone.clone(), home), base.filter.clone())?;
        let covered = if completes.is_some() { comparison.covered_changes()? } else { Vec::new() };
        let delta = Delta::new(&base, &theirs, comparison.changed, Purpose::Compare)?;
        let mut sides = Sides::new(Goal::Merge, &base, &ours, &theirs);
        sides.marks_conflicts = options.markers;
        sides.follow_our_renames(&delta, || fork.changed_in_parent())?;
        let rest = sides.keep_units_whole(&delta, options.prefer)?;
        let plan = Plan::new(&sides, &rest, options.prefer)?;
        drop(rest);
        check_mount_points(&plan)?;
        let mut conflicts = plan.conflicts();
        if completes.is_some() && conflicts.is_empty() {
            conflicts = [covered, job_conflicts::following_renames(&plan, &delta, &base, &ours)?].concat();
            conflicts.sort();
        }
        let mut report = MergeReport {
            changes: delta.changes.iter().filter(|change| plan.applies(change)).filter_map(Change::reported).collect(),
            conflicts,
            resolved: plan.resolved(),
            marked: plan.marked(),
            conflict_lines: plan.conflict_lines()?,
            undo: None,
            notes: base.filter.notes(),
            left_out: delta.left_out.iter().map(|path| path::reported(path)).collect(),
        };
        let new_staging = || Staging::new(&self.catalog.engine.fs, Some(FileId::new(target.index, home)));
        let reason = match stage {
            _ if !report.conflicts.is_empty() || delta.changes.is_empty() && completes.is_none() => return Ok(report),
            Stage::Plan(_) => return Ok(report),
            Stage::Rehearsal(..) => {
                let mut staging = new_staging();
                self.apply(target, Patch { reason: "merge".into(), ..plan.patch(&mut staging)? })?;
                return Ok(report);
            }
            Stage::Commit(_, detail) => detail.to_owned(),
        };

        if !plan.is_empty() || completes.is_some() {
            let mut staging = new_staging();
            let patch = plan.patch(&mut staging)?;
            let _grants = CarriedGrants::new(self, parent, &plan.replacements(&patch))?;
            drop(plan);
            self.check_open_databases(parent, &patch)?;
            let patch = Patch { source: Some(fork.start.point.id), reason, completes, ..patch };
            if !report.resolved.is_empty() || !report.marked.is_empty() {
                report.undo = Some(self.apply_with_snapshot(parent, home, Before::Discarding, patch)?);
            } else if completes.is_none() && replaces_files(&patch) && has_room_for_snapshots(parent)? {
                report.undo = Some(self.apply_with_snapshot(parent, home, Before::CleanMerge, patch)?);
            } else {
                self.apply(parent, patch)?;
            }
        }
        progress::commit();
        // Planned only now, so that the two plans are not in memory together.
        let advance = self.plan_advance(&base, &theirs, &delta);
        drop(delta);
        advance.and_then(|advance| self.record_merge(fork, advance)).map_err(|error| {
            self.catalog.error("record the merge, although the files have been merged: run it again", error)
        })?;
        Ok(report)
    }

    /// Returns the patch that makes the merged changes part of the merge base.
    fn plan_advance(&self, base: &Tree, theirs: &Tree, delta: &Delta) -> KernelResult<Patch> {
        let sides = Sides::new(Goal::AdvanceBase, base, base, theirs);
        let mut plan = Plan::new(&sides, delta, Some(Side::Theirs))?;
        if !plan.conflicts().is_empty() {
            // Something that the filter hides is in the way. The changes that it blocks stay unmerged.
            plan = Plan::new(&sides, delta, Some(Side::Ours))?;
        }
        plan.patch(&mut Staging::new(&self.catalog.engine.fs, None))
    }

    /// Advances the merge base, and makes the merge durable.
    fn record_merge(&self, fork: &Fork, advance: Patch) -> KernelResult<()> {
        // The base must never be ahead of the target. All but replicated zones share one log, which ensures that.
        if fork.parent.zone.is_replicated() {
            fork.parent.zone.sync()?;
        }
        let base = fork.base.as_ref().ok_or(KernelError::Stale)?;
        let advanced = self.catalog.engine.fs.apply_patch_piecemeal(base.index, advance);
        self.catalog.engine.root.sync().and(advanced)
    }

    fn try_restore(&self, selector: &Selector, filter: &PathFilter) -> Attempt<RestoreReport> {
        let (timeline, snapshot) = self.catalog.find_snapshot(selector)?;
        make_current(&timeline, true)?;
        if timeline.find_home(snapshot.home, &snapshot.path)? != Some(snapshot.home) {
            // A bad path must be refused before the directory is created again.
            self.compare_with_live(&timeline, &snapshot)?.trees(filter)?;
        }
        let home = self.restore_home(&timeline, &snapshot)?;
        let comparison = self.compare_with_live(&timeline, &Snapshot { home, ..snapshot.clone() })?;
        let (saved, live) = comparison.trees(filter)?;
        let delta = Delta::new(&live, &saved, comparison.changed, Purpose::Restore)?;
        let mut sides = Sides::new(Goal::Restore, &live, &live, &saved);
        let delta = restored_changes(&mut sides, delta)?;
        let plan = plan_restore(&sides, &delta)?;
        if plan.is_empty() {
            return Ok(RestoreReport::default());
        }
        let changed = count_restored(&delta);
        drop(delta);
        let patch = Patch { reason: "restore".into(), ..plan.patch(&mut Staging::new(&self.catalog.engine.fs, None))? };
        let _grants = CarriedGrants::new(self, &timeline, &plan.replacements(&patch))?;
        drop(plan);
        Ok(RestoreReport { undo: Some(self.apply_restore(&timeline, &snapshot, home, patch)?), changed })
    }

    /// Durably applies a patch that restores files of `source` in `home`. Returns the name of the snapshot that it takes
    /// first.
    pub(super) fn apply_restore(
        &self,
        timeline: &Timeline,
        source: &Snapshot,
        home: Ino,
        patch: Patch,
    ) -> Attempt<String> {
        self.check_open_databases(timeline, &patch)?;
        let patch = Patch { source: Some(source.point.id), ..patch };
        let name = self.apply_with_snapshot(timeline, home, Before::Restore, patch)?;
        timeline.zone.sync().map_err(|error| self.catalog.error("sync the restored files", error))?;
        Ok(name)
    }

    /// Applies a patch that first takes a snapshot of `home`, and returns the snapshot's name.
    fn apply_with_snapshot(&self, timeline: &Timeline, home: Ino, what: Before, patch: Patch) -> Attempt<String> {
        let catalog = &self.catalog;
        let prefix = if what == Before::Restore { "before-restore-" } else { "before-merge-" };
        let name = names::from_time(catalog, prefix, timeline.zone.now())?;
        let before = catalog.describe(timeline, home, name.clone(), SnapshotKind::BeforeRestore)?;
        let before = if what == Before::CleanMerge { expiring(before, CLEAN_MERGE_KEEP_SECS) } else { before };
        match self.apply(timeline, Patch { snapshot: Some(before), ..patch }) {
            // Another member has taken the name.
            Err(KernelError::Exists) => return Err(KernelError::Conflict.into()),
            Err(error @ KernelError::TooManyLinks) => return Err(catalog.snapshot_error(&name, error).into()),
            applied => applied?,
        }
        progress::commit();
        Ok(name)
    }

    pub(super) fn fork(&self, name: &str) -> Result<Fork> {
        let (branch, parent, start) = self.find_branch(name)?;
        self.catalog.require_index(&parent)?;
        Ok(Fork { base: self.merge_base(&branch, false)?, branch, parent, start })
    }

    /// Returns the live files around the directory of a branch.
    fn live_tree(&self, Fork { parent, start, .. }: &Fork) -> KernelResult<LiveTree> {
        let mut live = LiveTree::around(self, parent, start.home, &start.path)?;
        live.start = Some(self.snapshot_view(parent, start)?);
        Ok(live)
    }

    /// Compares a branch's merge base with a snapshot of the branch, or else with its current state.
    pub(super) fn compare_with_base(&self, fork: &Fork, snapshot: Option<&Snapshot>) -> KernelResult<Comparison> {
        let Fork { branch, parent, start, base } = fork;
        if snapshot.is_none() {
            self.catalog.write_back(branch)?;
        }
        let mut changed = BTreeSet::new();
        for (_, overlay) in base.iter().chain([branch]).filter_map(|timeline| timeline.branch.as_ref()) {
            changed.append(&mut overlay.changed_inodes()?);
        }
        let old = match base {
            Some(base) => self.view(base.zone.clone(), base.top),
            None => self.snapshot_view(parent, start)?,
        };
        let new = match snapshot {
            Some(snapshot) => {
                // The branch keeps no trace of a file that it created, and has deleted since the snapshot.
                changed.append(&mut changed_inodes(&*branch.zone, snapshot.point.id, None)?);
                self.snapshot_view(branch, snapshot)?
            }
            None => self.view(branch.zone.clone(), branch.top),
        };
        let home = parent.find_home(start.home, &start.path)?;
        let mount_points = home.map_or(Ok(Vec::new()), |home| self.mount_points(parent, home))?;
        Ok(Comparison { old, new, changed, mount_points })
    }

    /// Compares a snapshot with its directory. One that has been deleted counts as empty.
    pub(super) fn compare_with_live(&self, timeline: &Timeline, snapshot: &Snapshot) -> Attempt<Comparison> {
        self.catalog.write_back(timeline)?;
        make_current(timeline, false)?;
        self.catalog.require_index(timeline)?;
        let old = self.snapshot_view(timeline, snapshot)?;
        let Some(home) = timeline.find_home(snapshot.home, &snapshot.path)? else {
            let changed = old.list(old.root)?.iter().map(|entry| entry.ino).collect();
            return Ok(Comparison {
                new: View { is_empty: true, ..old.clone() },
                old,
                changed,
                mount_points: Vec::new(),
            });
        };
        let changed = changed_inodes(&*timeline.zone, snapshot.point.id, None)?;
        let (new, mount_points) = (self.view(timeline.zone.clone(), home), self.mount_points(timeline, home)?);
        Ok(Comparison { old, new, changed, mount_points })
    }

    fn compare_snapshots(&self, from: &Selector, to: &Selector) -> Attempt<Comparison> {
        let ((timeline, from), (other, to)) = (self.catalog.find_snapshot(from)?, self.catalog.find_snapshot(to)?);
        self.catalog.require_index(&timeline)?;
        self.catalog.require_index(&other)?;
        let (old, new) = (self.snapshot_view(&timeline, &from)?, self.snapshot_view(&other, &to)?);
        let (from, to) = (from.point.id, to.point.id);
        let changed = match timeline.id == other.id {
            true => changed_inodes(&*timeline.zone, from.min(to), Some(from.max(to)))?,
            false => old.all_inodes()?.into_iter().chain(new.all_inodes()?).collect(),
        };
        Ok(Comparison { old, new, changed, mount_points: Vec::new() })
    }

    /// Returns the paths of the zones and attached buckets below a live directory.
    fn mount_points(&self, timeline: &Timeline, dir: Ino) -> KernelResult<Vec<Vec<u8>>> {
        let front_end = self.catalog.front_end();
        let mut mounted = front_end.covered(timeline.index);
        if timeline.branch.is_none() {
            mounted.extend(self.catalog.engine.fs.zone_mounts(timeline.index)?.iter().map(|mount| mount.node));
        }
        let tree = Tree::new(self.view(timeline.zone.clone(), dir), Arc::default())?;
        let mut paths = Vec::new();
        for mount_point in mounted.into_iter().filter(|mount_point| mount_point.ino() != dir) {
            paths.extend(tree.dir(mount_point.ino())?.map(|entry| entry.path.clone()));
        }
        Ok(paths)
    }

    pub(super) fn view(&self, zone: Arc<dyn Zone>, root: Ino) -> View {
        View { fs: self.catalog.engine.fs.clone(), zone, root, is_empty: false }
    }

    pub(super) fn snapshot_view(&self, timeline: &Timeline, snapshot: &Snapshot) -> KernelResult<View> {
        Ok(self.view(Arc::new(timeline.open_snapshot(snapshot)?), snapshot.point.top))
    }
}

/// Returns whether a patch overwrites or deletes anything, as opposed to only adding and moving files.
fn replaces_files(patch: &Patch) -> bool {
    let linked: BTreeSet<_> = patch.link.iter().map(|name| name.ino).collect();
    patch.unlink.iter().any(|name| !linked.contains(&name.ino))
        || patch.inodes.iter().any(|inode| !inode.is_new && inode.content.is_some())
}

/// Returns whether a snapshot that nobody asked for leaves enough room for those that somebody does.
fn has_room_for_snapshots(timeline: &Timeline) -> KernelResult<bool> {
    Ok(read(&*timeline.zone, head)?.is_none_or(|head| head.snapshots < MAX_SNAPSHOTS / 2))
}

fn restored_paths(path: Option<&Path>) -> PathFilter {
    PathFilter { paths: path.into_iter().map(Path::to_owned).collect(), all: true, ..PathFilter::default() }
}

/// Returns the changes that a restore plans. Fails if they are only a part of a unit's.
fn restored_changes(sides: &mut Sides<'_>, delta: Delta) -> Attempt<Delta> {
    if let Cow::Owned(rest) = sides.keep_units_whole(&delta, Some(Side::Theirs))? {
        return Ok(rest);
    }
    Ok(delta)
}

fn plan_restore<'a>(sides: &'a Sides<'a>, delta: &Delta) -> Attempt<Plan<'a>> {
    let plan = Plan::new(sides, delta, Some(Side::Theirs))?;
    check_mount_points(&plan)?;
    if let Some(conflict) = plan.conflicts().first() {
        let problem = format!("{} is no longer a directory: restore that as a whole", path::quoted(&conflict.path));
        return Err(Error::setting("cannot restore the path", problem).into());
    }
    Ok(plan)
}

/// Counts the changes of a restore. The time of a directory follows from its entries, and is none.
fn count_restored(delta: &Delta) -> u64 {
    delta.changes.iter().filter(|change| !change.entry().is_dir() || change.reported().is_some()).count() as u64
}

/// Makes reads of a replicated zone see the other members' changes, and with `flush`, this node's buffered writes.
pub(super) fn make_current(timeline: &Timeline, flush: bool) -> KernelResult<()> {
    if flush && timeline.zone.is_replicated() {
        // Without a quorum this fails promptly, whereas a buffered change waits for the whole quorum timeout.
        timeline.zone.confirm_quorum()?;
        timeline.zone.sync()?;
    }
    timeline.zone.catch_up(ReadSet::Anything).map(drop)
}

pub(super) fn check_mount_points(plan: &Plan<'_>) -> Result<()> {
    plan.displaced_mount_point().map_or(Ok(()), |mount_point| {
        let subject = format!("path {}", path::quoted(&path::reported(mount_point)));
        let problem = "a zone, bucket or branch is mounted there, and a directory above it would be moved or removed: unmount \
                       it, or name the other paths";
        Err(Error::setting(subject, problem))
    })
}
