//! Takes a directory back to a snapshot: a restore does so for paths, and an undo for one agent's changes.

use std::borrow::Cow;
use std::path::Path;

use nexus_errors::error;
use nexus_kernel::Ino;
use nexus_kernel::command::Patch;
use nexus_kernel::model::Snapshot;

use super::apply::{Before, apply_with_snapshot, check_mount_points};
use super::attempt::{Attempt, make_current};
use super::compare::check_not_shared;
use crate::catalog::Timeline;
use crate::changes::delta::{Change, Delta, Purpose};
use crate::changes::path;
use crate::changes::plan::{CarriedGrants, Goal, Plan, Ranges, RestoredFiles, Sides, Staging};
use crate::changes::types::{PathFilter, RestorePreview, RestoreReport, Side, UndoReport, UndoRequest};
use crate::changes::undo::{RevertOptions, RunDetails, RunUndo};
use crate::changes::unit::check_open_databases;
use crate::changes::view::View;
use crate::error::{Error, Result};
use crate::manager::SnapshotManager;
use crate::names;
use crate::types::Selector;

impl SnapshotManager {
    /// Makes a snapshot's directory, or one path in it, equal to the snapshot, durably and all or nothing. The same step
    /// takes a snapshot of the state before it.
    pub fn restore(&self, snapshot: &Selector, path: Option<&Path>) -> Result<RestoreReport> {
        let _claim = self.catalog.claim_directory_of(snapshot)?;
        let action = format!("restore {}", names::subject("snapshot", &snapshot.name));
        let mut next = Ranges::Changed;
        self.catalog.retry(&action, || {
            // A restore must also succeed while a program keeps writing to a file.
            let ranges = std::mem::replace(&mut next, Ranges::All);
            self.try_restore(snapshot, &restored_paths(path), ranges)
        })
    }

    /// Reports what [`SnapshotManager::restore`] would change, and changes nothing.
    pub fn preview_restore(&self, snapshot: &Selector, path: Option<&Path>) -> Result<RestorePreview> {
        self.catalog.retry(&format!("restore {}", names::subject("snapshot", &snapshot.name)), || {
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

    /// Restores those differences between a snapshot and its directory that one agent alone caused, durably and all or
    /// nothing. What others have changed, even while this runs, stays. The same step takes a snapshot of the state
    /// before it.
    pub fn undo(&self, request: &UndoRequest<'_>) -> Result<UndoReport> {
        self.undo_run(request, RunDetails::default())
    }

    /// Undoes a run as [`SnapshotManager::undo`] does. With its log, it also separates the changes within a file.
    pub fn undo_run(&self, request: &UndoRequest<'_>, details: RunDetails<'_>) -> Result<UndoReport> {
        self.run_undo(request, details, None, false)
    }

    /// Undoes a run, and where its changes conflict with those of others, takes what it found.
    pub fn force_undo_run(&self, request: &UndoRequest<'_>, details: RunDetails<'_>) -> Result<UndoReport> {
        self.run_undo(request, details, None, true)
    }

    /// Takes back a step or some hunks of a run, always as a three-way undo.
    pub fn revert(
        &self,
        request: &UndoRequest<'_>,
        details: RunDetails<'_>,
        part: RevertOptions<'_>,
        force: bool,
    ) -> Result<UndoReport> {
        self.run_undo(request, details, Some(part), force)
    }

    fn run_undo(
        &self,
        request: &UndoRequest<'_>,
        details: RunDetails<'_>,
        part: Option<RevertOptions<'_>>,
        force: bool,
    ) -> Result<UndoReport> {
        let _claim = (!request.dry_run).then(|| self.catalog.claim_directory_of(request.snapshot)).transpose()?;
        let action = format!("undo the changes since {}", names::subject("snapshot", &request.snapshot.name));
        let mut undo = RunUndo {
            manager: self,
            request,
            details,
            action: &action,
            new_home: None,
            force,
            part,
            violations: Vec::new(),
            worktrees: Default::default(),
            pins_checkouts: false,
        };
        self.catalog.retry(&action, || undo.attempt())
    }

    /// Returns the files of a snapshot.
    pub fn files_of(&self, snapshot: &Selector) -> Result<impl crate::rules::Files + use<>> {
        let (timeline, found) = self.catalog.find_snapshot(snapshot)?;
        self.snapshot_view(&timeline, &found).map_err(|error| self.catalog.error("read the snapshot", error))
    }

    /// Returns the live files of a snapshot's directory.
    pub fn live_files_of(&self, snapshot: &Selector) -> Result<impl crate::rules::Files + use<>> {
        let (timeline, found) = self.catalog.find_snapshot(snapshot)?;
        let home = timeline
            .find_home(found.home, &found.path)
            .map_err(|error| self.catalog.error("read the directory", error))?;
        Ok(View::new(self.catalog.engine.fs.clone(), timeline.zone.clone(), found.home).at(home))
    }

    fn try_restore(&self, selector: &Selector, filter: &PathFilter, ranges: Ranges) -> Attempt<RestoreReport> {
        let (timeline, snapshot) = self.catalog.find_snapshot(selector)?;
        make_current(&timeline, true)?;
        check_not_shared(&timeline, &snapshot)?;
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
        let mut restored = RestoredFiles::of(&delta);
        restored.add(snapshot.home, home);
        if plan.is_empty() {
            restored.bring_back_grants(self, &timeline)?;
            return Ok(RestoreReport::default());
        }
        let changed = count_restored(&delta);
        drop(delta);
        let patch = plan.patch_of(ranges, &mut Staging::new(&self.catalog.engine.fs, None))?;
        let patch = Patch { reason: "restore".into(), ..patch };
        let _grants = CarriedGrants::new(self, &timeline, &plan.replacements(&patch))?;
        for (saved, new) in plan.renumbered(&patch) {
            restored.add(saved, new);
        }
        drop(plan);
        let undo = self.apply_restore(&timeline, &snapshot, home, patch)?;
        // Afterwards, so that a restore which fails gives nobody access.
        restored.bring_back_grants(self, &timeline)?;
        Ok(RestoreReport { undo: Some(undo), changed })
    }

    /// Durably applies a patch that restores files of `source` in `home`. Returns the name of the snapshot that it takes
    /// first.
    pub(crate) fn apply_restore(
        &self,
        timeline: &Timeline,
        source: &Snapshot,
        home: Ino,
        patch: Patch,
    ) -> Attempt<String> {
        check_open_databases(&self.catalog, timeline, &patch)?;
        let patch = Patch { source: Some(source.point.id), ..patch };
        let name = apply_with_snapshot(self, timeline, home, Before::Restore, patch)?;
        timeline.zone.sync().map_err(|error| self.catalog.error("sync the restored files", error))?;
        Ok(name)
    }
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
        let problem = error!(Conflict, "{} is no longer a directory", path::quoted(&conflict.path))
            .hint("restore that as a whole");
        return Err(Error::refused("cannot restore the path", problem).into());
    }
    Ok(plan)
}

/// Counts the changes of a restore. The time of a directory follows from its entries, and is none.
fn count_restored(delta: &Delta) -> u64 {
    delta.changes.iter().filter(|change| !change.entry().is_dir() || change.reported().is_some()).count() as u64
}
