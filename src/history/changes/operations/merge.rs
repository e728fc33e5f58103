//! Merges a branch into its parent, and records that in the merge base.

use std::collections::BTreeSet;

use nexus_errors::error;
use nexus_kernel::command::{HistoryOp, Patch};
use nexus_kernel::model::{MAX_SNAPSHOTS, Snapshot};
use nexus_kernel::query::history::{head, latest_attempt, read};
use nexus_kernel::util::progress;
use nexus_kernel::{Error as KernelError, FileId, Result as KernelResult};
use nexus_services::Approval;

use super::apply::{Before, apply_with_snapshot, check_mount_points};
use super::attempt::{Attempt, make_current};
use super::fork::{Fork, Merge, Stage};
use super::review::{Review, guard_of, review};
use super::rights::{MergeRights, check_patch, check_paths};
use crate::catalog::Timeline;
use crate::changes::delta::{Change, Delta, Purpose};
use crate::changes::half_written::{OpenAtSnapshot, Suspects, Unfinished};
use crate::changes::plan::{CarriedGrants, Goal, Plan, Sides, Staging};
use crate::changes::tree::Tree;
use crate::changes::typed_note::TypedNote;
use crate::changes::types::{DiffRequest, MergeOptions, MergeOrigin, MergeReport, PathFilter, Side, UnmergedWork};
use crate::changes::unit::check_open_databases;
use crate::changes::{job_conflicts, path};
use crate::error::{Error, Result};
use crate::manager::SnapshotManager;
use crate::names;
use crate::rules::git::unmerged::{Versions, unmerged_index, unmerged_refs};

impl SnapshotManager {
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
    pub fn merge_while(
        &self,
        branch: &str,
        options: &MergeOptions,
        origin: &MergeOrigin,
        may_continue: &dyn Fn() -> bool,
    ) -> Result<MergeReport> {
        let action = format!("merge {}", names::subject("branch", branch));
        self.run_merge(Merge { branch, options, origin, may_continue, rights: None, action })
    }

    /// Merges as [`SnapshotManager::merge_for`] does, but fails and changes nothing unless `rights` allow every change.
    pub fn merge_within(
        &self,
        branch: &str,
        options: &MergeOptions,
        origin: &MergeOrigin,
        rights: &dyn MergeRights,
    ) -> Result<MergeReport> {
        let action = format!("merge {}", names::subject("branch", branch));
        let may_continue = &|| progress::check().is_ok();
        self.run_merge(Merge { branch, options, origin, may_continue, rights: Some(rights), action })
    }

    fn run_merge(&self, merge: Merge<'_>) -> Result<MergeReport> {
        let catalog = &self.catalog;
        let Merge { branch, options, .. } = merge;
        let open = || self.fork(branch).map(|fork| Fork { base: fork.base.filter(|_| !options.again), ..fork });
        if options.dry_run {
            return self.catalog.retry(&merge.action, || self.try_merge(&open()?, &merge, Stage::Plan(None)));
        }
        catalog.check_complete(&open()?.branch)?;
        let guard = guard_of(self, &merge)?;
        let mut claim = Some(self.claim_merge(branch)?);
        let mut fork = open()?;
        catalog.check_not_in_review(fork.branch.id, branch)?;
        // Programs may go on writing to the branch.
        let timeline = fork.branch.clone();
        let table = &catalog.clients_of(fork.id().map_err(|error| catalog.error(&merge.action, error))?).open_files;
        let mut suspects = Suspects::find(catalog, &timeline, table);
        let (theirs, files) = table.during(|| catalog.take_internal(&timeline, timeline.top, None));
        let theirs = theirs?;
        let remove_snapshot = || {
            let remove = HistoryOp::RemoveSnapshot { id: theirs.point.id, force: false };
            if let Err(error) = catalog.propose(&timeline, remove) {
                tracing::debug!("the snapshot of a merge will be removed later: {error}");
            }
        };
        let open = OpenAtSnapshot { files, table, branch: &timeline };
        let warning = self.check_open_files(&fork, &merge, &theirs, &open).inspect_err(|_| remove_snapshot())?;
        // A writer may have begun just before the snapshot, or have been killed during the wait for its close.
        suspects.add(Suspects::find(catalog, &timeline, table));
        // A merge into a branch changes no live file.
        let review = guard.as_deref().filter(|_| fork.parent.branch.is_none()).map(|guard| {
            catalog.set_in_review(timeline.id, true);
            drop(claim.take());
            let review = review(self, guard, &merge, &fork, &theirs);
            let reclaimed = self.claim_merge(branch).map(|again| claim = Some(again));
            catalog.set_in_review(timeline.id, false);
            reclaimed.and(review)
        });
        let report = review.unwrap_or(Ok(Review::Approved(Approval::default()))).and_then(|review| match review {
            Review::Approved(approval) => self.commit(&mut fork, &merge, &theirs, approval.detail.as_deref()),
            Review::Conflicts(report) => Ok(report),
        });
        let mut taken = None;
        if let (Ok(report), Ok(view)) = (&report, self.snapshot_view(&timeline, &theirs)) {
            taken = Some(suspects.among(&view, &report.changes));
        }
        remove_snapshot();
        let mut report = report?;
        if let Some(taken) = taken {
            report.add_notes(taken.warnings);
            if report.conflicts.is_empty() {
                table.forget_interrupted(&taken.interrupted);
            }
        }
        report.add_notes(warning);
        Ok(report)
    }

    /// Fails if a merge would take a file that a client is writing. Returns a warning if somebody has accepted that,
    /// or if the client is the one who merges.
    fn check_open_files(
        &self,
        fork: &Fork,
        merge: &Merge<'_>,
        theirs: &Snapshot,
        open: &OpenAtSnapshot<'_>,
    ) -> Result<Option<TypedNote>> {
        let is_accepted = open.table.take_acceptance();
        if open.files.is_empty() {
            return Ok(None);
        }
        let principal = merge.origin.principal.as_deref().unwrap_or("owner");
        let unfinished = self.catalog.retry(&merge.action, || {
            let planned = self.try_merge(fork, merge, Stage::Plan(Some(theirs)))?;
            Ok(open.describe(&self.snapshot_view(&fork.branch, theirs)?, &planned.changes, principal)?)
        })?;
        match unfinished {
            Some(Unfinished { note, are_own: false }) if !is_accepted => {
                let why = note.text;
                Err(merge.refusal(error!(Busy, "{why}").hint(
                    "try again later, leave that out with --exclude, or take it as it is with --accept-incomplete",
                )))
            }
            unfinished => Ok(unfinished.map(|files| files.note)),
        }
    }

    /// Merges the snapshot `theirs` of a branch. `detail` replaces the usual one in the journal.
    fn commit(
        &self,
        fork: &mut Fork,
        merge: &Merge<'_>,
        theirs: &Snapshot,
        detail: Option<&str>,
    ) -> Result<MergeReport> {
        let catalog = &self.catalog;
        let action = &merge.action;
        catalog.engine.check_writable()?;
        let old_base = self.merge_base(&fork.branch, false)?.filter(|_| merge.options.again);
        if let Some((old_base, _)) = old_base.and_then(|base| base.branch) {
            let report = self.catalog.retry(action, || self.try_merge(fork, merge, Stage::Plan(Some(theirs))))?;
            if !report.conflicts.is_empty() {
                return Ok(report);
            }
            catalog.mark_removed(&old_base).map_err(|error| catalog.error(action, error))?;
        }
        fork.base = self.merge_base(&fork.branch, true)?;
        let usual = merge.origin.job.map_or_else(|| "merge".to_owned(), |(id, _)| format!("merge job {id}"));
        self.catalog.retry(action, || self.try_merge(fork, merge, Stage::Commit(theirs, detail.unwrap_or(&usual))))
    }

    /// Reports what would be lost with a branch: the changes within `filter` that its directory lacks, and the commits of its
    /// git repositories that the directory's lack.
    pub fn unmerged_work(&self, branch: &str, filter: PathFilter) -> Result<UnmergedWork> {
        let options = MergeOptions { filter, dry_run: true, ..MergeOptions::default() };
        let action = format!("find the unmerged work of {}", names::subject("branch", branch));
        let merge = Merge {
            branch,
            options: &options,
            origin: &MergeOrigin::default(),
            may_continue: &|| true,
            rights: None,
            action,
        };
        self.catalog.retry(&merge.action, || {
            let fork = self.fork(branch)?;
            let is_shared = fork.parent.is_shared_since(&fork.start)?;
            let home = fork.parent.find_home(fork.start.home, &fork.start.path)?.filter(|_| !is_shared);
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
                parent: parent.as_ref().map(|view| view as _),
            };
            // No merge takes what a zone or bucket covers.
            let comparison = self.compare_with_base(&fork, None)?;
            report.conflicts.extend(comparison.covered_changes()?);
            report.left_out.retain(|path| !comparison.is_mount_point(path));
            let (repositories, ignored): (Vec<_>, _) =
                report.left_out.into_iter().partition(|path| path.ends_with(".git"));
            let mut refs = Vec::new();
            let mut indexes = Vec::new();
            for repository in repositories {
                let git_dir = repository.as_os_str().as_encoded_bytes();
                refs.extend(unmerged_refs(&versions, git_dir)?);
                indexes.extend(unmerged_index(&versions, git_dir)?.map(|index| path::reported(&index)));
            }
            let changed = report.changes.into_iter().map(|change| change.path).chain(indexes);
            let paths: BTreeSet<_> =
                changed.chain(report.conflicts.into_iter().map(|conflict| conflict.path)).collect();
            let refs = refs.iter().map(|path| path::reported(path)).collect();
            Ok(UnmergedWork { paths: Vec::from_iter(paths), refs, ignored })
        })
    }

    /// Plans a merge, and applies it where `stage` says.
    pub(super) fn try_merge(&self, fork: &Fork, merge: &Merge<'_>, stage: Stage<'_>) -> Attempt<MergeReport> {
        let parent = &fork.parent;
        let options = merge.options;
        let is_commit = matches!(stage, Stage::Commit(..));
        self.catalog.write_back(parent)?;
        make_current(parent, is_commit)?;
        let completes = merge.origin.job.map(|(_, attempt)| attempt);
        if let Some(attempt) = completes
            && read(&*parent.zone, |state| latest_attempt(state, attempt.job))? != completes
        {
            return Err(Error::refused(
                "cannot merge the job's result",
                error!(Conflict, "the attempt has been replaced"),
            )
            .into());
        }
        let (theirs, target, home) = match stage {
            Stage::Plan(theirs) => (theirs, parent, fork.home()?),
            Stage::Rehearsal(theirs, trial) => (Some(theirs), trial, trial.top),
            Stage::Commit(theirs, _) => (Some(theirs), parent, fork.home()?),
        };
        let comparison = self.compare_with_base(fork, theirs)?;
        let (base, theirs) = comparison.trees_within(&options.filter, self.live_tree(fork)?)?;
        let ours = Tree::new(self.view(target.zone.clone(), home), base.filter.clone())?;
        let covered = comparison.covered_changes()?;
        let mut notes = Vec::from_iter(covered.first().map(|first| {
            format!(
                "the branch's changes below a zone or bucket, such as {}, cannot be merged: copy them out of the branch",
                path::quoted(&first.path)
            )
        }));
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
        if conflicts.is_empty()
            && let Some(violation) = plan.verify(&[&theirs.view])?.first()
        {
            return Err(violation.refusal().into());
        }
        notes.extend(base.filter.notes());
        let mut report = MergeReport {
            changes: delta.changes.iter().filter(|change| plan.applies(change)).filter_map(Change::reported).collect(),
            conflicts,
            resolved: plan.resolved(),
            marked: plan.marked(),
            conflict_lines: plan.conflict_lines()?,
            undo: None,
            notes,
            typed_notes: Vec::new(),
            left_out: delta.left_out.iter().map(|path| path::reported(path)).collect(),
        };
        if let Some(rights) = merge.rights {
            check_paths(rights, FileId::new(parent.index, fork.home()?), &report.changes)?;
        }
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
            merge.rights.map_or(Ok(()), |rights| check_patch(rights, parent.index, &patch))?;
            let _grants = CarriedGrants::new(self, parent, &plan.replacements(&patch))?;
            drop(plan);
            check_open_databases(&self.catalog, parent, &patch)?;
            let patch = Patch { source: Some(fork.start.point.id), reason, completes, ..patch };
            if !report.resolved.is_empty() || !report.marked.is_empty() {
                report.undo = Some(apply_with_snapshot(self, parent, home, Before::Discarding, patch)?);
            } else if completes.is_none() && replaces_files(&patch) && has_room_for_snapshots(parent)? {
                report.undo = Some(apply_with_snapshot(self, parent, home, Before::CleanMerge, patch)?);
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
