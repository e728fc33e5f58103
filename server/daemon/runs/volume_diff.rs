//! Finds what a part of a run has changed in the volume, from its snapshots and the log.
//!
//! A step lasts until the next one begins, so the owner often edits a file, or undoes the step, before its end. The zone takes
//! a snapshot whenever a file changes hands. Such a file is therefore compared between the snapshots closest to the run's
//! own changes, and all others between those of the step.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use nexus::snapshots::{DiffRequest, PathChange, PathFilter, Selector, SnapshotInfo, SnapshotKind};
use nexus_control::{PathSelection, RawPath, RunStatus, denial};
use nexus_errors::{CodedResult, error};
use nexus_kernel::ZoneIndex;
use nexus_kernel::model::FileKind;
use nexus_kernel::util::cold::ColdCollect;
use nexus_kernel::util::text::printable;
use nexus_services::Caller;
use nexus_services::api::{Action, Event, LogFilter};

use super::diffs::{Changes, RunDiff};
use super::history::runnable_notice;
use super::steps::log::Extent;
use super::{Context, nanoseconds};
use crate::snapshots::{Places, changes, guarding_dir};

const CHANGES: [&str; 13] = [
    "write", "continue", "create", "mkdir", "symlink", "link", "unlink", "rmdir", "rename", "exchange", "truncate",
    "setattr", "setxattr",
];

/// Compares each of the snapshots at the start of a part with the state that it has left, at the paths that it has touched.
/// `all` has the volume's snapshots, oldest first.
pub(super) fn diffs(
    context: &Context<'_>,
    run: &RunStatus,
    all: &[SnapshotInfo],
    extent: Extent<'_>,
    selection: &PathSelection,
) -> CodedResult<Vec<RunDiff>> {
    if let Some(branch) = &run.branch {
        let from = Selector::from(branch.as_str());
        let filter = changes::filter(context.served, &[&from], selection)?;
        let diff = context.served.volume.snapshots().diff(&DiffRequest { from, to: None, filter })?;
        return Ok(vec![RunDiff {
            changes: Changes::InVolume(Box::new(diff)),
            top: run.directory.0.clone(),
            notice: None,
        }]);
    }
    // A run that has changed nothing in a zone has lost its snapshot there.
    let own: Vec<_> = all.iter().filter(|snapshot| extent.from.snapshots.contains(&snapshot.name)).collect();
    let touched = Touched::read(context, run, extent)?;
    let mut diffs = Vec::new();
    let lacks_snapshot = own.is_empty() || own.len() < extent.from.snapshots.len();
    if lacks_snapshot && !paths_outside(context, &own, touched.paths_during(run)).is_empty() {
        if own.is_empty() && extent.is_step {
            return Err(error!(NotFound, "the snapshot of step {} is gone", extent.from.step));
        }
        let notice = Some(no_snapshot_notice(run));
        diffs.push(RunDiff { changes: Changes::OnHost(Box::default()), top: run.directory.0.clone(), notice });
    }
    for start in own {
        if !context.caller.is_admin() {
            let dir = guarding_dir(&start.place).ok_or_else(|| denial("the run's directory is gone"))?;
            context.served.volume.service_manager().require_subtree(context.caller, dir, Action::Read)?;
        }
        let later = all.iter().skip_while(|other| !std::ptr::eq(*other, start));
        let snapshots: Vec<_> = later.filter(|other| other.place == start.place).collect();
        // Before anybody else changes a file that the run has left, the zone takes such a snapshot.
        let is_after_run = |other: &SnapshotInfo| {
            matches!(other.kind, SnapshotKind::Versions | SnapshotKind::BeforeRestore)
                && run.ended_ns.is_some_and(|ended| nanoseconds(other.created) >= ended)
        };
        let is_end = |other: &&SnapshotInfo| {
            is_after_run(other) || extent.to.is_some_and(|to| to.snapshots.contains(&other.name))
        };
        let whole = Ends { from: 0, to: snapshots.iter().position(is_end).unwrap_or(snapshots.len()) };
        let top = Places::new(context.served).describe(&start.place).directory.0;
        // A checkpoint loses its snapshot by itself only if nothing has changed after it.
        if let Some(to) = extent.to
            && !snapshots.iter().any(|one| to.snapshots.contains(&one.name))
            && Touched::read(context, run, Extent { from: to, to: None, is_step: false })?.overlaps(&touched, &top)
        {
            return Err(error!(NotFound, "the snapshot at the end of step {} is gone", extent.from.step));
        }
        let directory = Directory { context, run, touched: &touched, snapshots, whole, top };
        let paths = touched.paths.keys().filter(|path| path.starts_with(&directory.top));
        let all_ends: BTreeSet<_> = paths.filter_map(|path| directory.ends_of(path)).chain([whole]).cold_collect();
        for ends in all_ends {
            diffs.extend(directory.compare(ends, selection)?);
        }
    }
    Ok(diffs)
}

/// Returns those of `paths` whose zone has none of the snapshots.
pub(super) fn paths_outside(
    context: &Context<'_>,
    snapshots: &[&SnapshotInfo],
    mut paths: Vec<RawPath>,
) -> Vec<RawPath> {
    let roots = Places::new(context.served).zone_roots();
    paths.retain(|RawPath(path)| {
        let zone = path.ancestors().find_map(|dir| roots.get(dir)).unwrap_or(&ZoneIndex(0));
        snapshots.iter().all(|snapshot| snapshot.place.zone != *zone)
    });
    paths
}

pub(super) fn no_snapshot_notice(run: &RunStatus) -> String {
    format!(
        "run {0} has changes that cannot be counted, shown or undone: its snapshot has expired, was removed, or never \
         covered them. `nexus-fuse log --run {0}` lists them",
        run.number
    )
}

/// Two positions in [`Directory::snapshots`]. That after the last stands for the live files.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ends {
    from: usize,
    to: usize,
}

/// One of a run's directories.
struct Directory<'a> {
    context: &'a Context<'a>,
    run: &'a RunStatus,
    touched: &'a Touched,
    /// From the start of the part on.
    snapshots: Vec<&'a SnapshotInfo>,
    whole: Ends,
    top: PathBuf,
}

impl Directory<'_> {
    /// The snapshots that have only the run's changes of a path between them, if there are such.
    fn exact_ends(&self, times: &Times) -> Option<Ends> {
        let between = |after_ns: i64, until_ns: i64| {
            let first = self.snapshots.partition_point(|one| nanoseconds(one.created) <= after_ns);
            (nanoseconds(self.snapshots.get(first)?.created) <= until_ns).then_some(first)
        };
        let from = times.others_before_ns.map_or(Some(0), |before_ns| between(before_ns, times.first_ns))?;
        let to = times.others_after_ns.map_or(Some(self.whole.to), |after_ns| between(times.last_ns, after_ns))?;
        Some(Ends { from, to })
    }

    fn ends_of(&self, path: &Path) -> Option<Ends> {
        Some(self.exact_ends(self.touched.times(path)?).unwrap_or(self.whole))
    }

    /// Returns the run's changes at the paths that have these ends.
    fn compare(&self, ends: Ends, selection: &PathSelection) -> CodedResult<Option<RunDiff>> {
        let Directory { context, touched, top, .. } = self;
        let manager = context.served.volume.snapshots();
        let selector =
            |at: usize| self.snapshots.get(at).map(|one| Selector { name: one.name.clone(), dir: one.place.dir });
        let Some(from) = selector(ends.from) else { return Ok(None) };
        let to = selector(ends.to);
        let filter = changes::filter(context.served, &[&from], selection)?;
        let is_own = |change: &&PathChange| {
            [&change.path].into_iter().chain(&change.old_path).find_map(|path| self.ends_of(&top.join(path)))
                == Some(ends)
        };
        let mut diff = manager.diff(&DiffRequest { from: from.clone(), to: to.clone(), filter: filter.clone() })?;
        let notice = runnable_notice(self.run, &diff.runnable(&|path| self.ends_of(&top.join(path)) == Some(ends))?);
        let mut left_out = std::mem::take(&mut diff.left_out);
        left_out.retain(|path| ends == self.whole && touched.has_below(&top.join(path)));
        if !diff.changes.iter().all(|change| is_own(&change)) {
            let is_leaf = |change: &&PathChange| change.kind != FileKind::Directory || change.old_path.is_some();
            let own = diff.changes.iter().filter(is_own).filter(is_leaf);
            let paths: Vec<_> = own.flat_map(|change| change.old_path.iter().chain([&change.path])).cloned().collect();
            let exclude = if paths.is_empty() { vec!["*".to_owned()] } else { filter.exclude.clone() };
            diff = manager.diff(&DiffRequest { from, to, filter: PathFilter { paths, exclude, ..filter } })?;
        }
        diff.left_out = left_out;
        for PathChange { path, .. } in &diff.changes {
            if touched.times(&top.join(path)).is_some_and(|times| times.is_mixed || self.exact_ends(times).is_none()) {
                diff.notes.push(format!("{} includes changes that others made during the step", printable(path)));
            }
        }
        // No snapshot separates a deletion from a new file of that name.
        for (path, times) in &touched.paths {
            if ends == self.whole
                && self.exact_ends(times).is_none()
                && let Ok(path) = path.strip_prefix(top)
                && path.iter().all(|name| name != ".git")
                && !diff.left_out.iter().any(|ignored| path.starts_with(ignored))
                && diff.changes.iter().all(|change| change.path != path)
            {
                diff.notes
                    .push(format!("{} may be missing, because others changed it during the step too", printable(path)));
            }
        }
        Ok(Some(RunDiff { changes: Changes::InVolume(Box::new(diff)), top: top.clone(), notice }))
    }
}

/// When a run has changed a path, and for a step, the closest changes of others.
#[derive(Default)]
struct Times {
    first_ns: i64,
    last_ns: i64,
    others_before_ns: Option<i64>,
    others_after_ns: Option<i64>,
    /// Others have changed it in between.
    is_mixed: bool,
    /// It is a name of a rename, and stands for all below it.
    is_renamed: bool,
    /// Its zone was offline at one of the changes.
    was_offline: bool,
}

/// The paths that a run has changed, as the sender sees them.
#[derive(Default)]
pub(super) struct Touched {
    paths: BTreeMap<PathBuf, Times>,
}

impl Touched {
    pub(super) fn read(context: &Context<'_>, run: &RunStatus, extent: Extent<'_>) -> CodedResult<Touched> {
        let principal = format!("agent:{}", run.agent);
        let mut touched = Touched::default();
        let mut own_events = BTreeSet::new();
        each_change(context, Some(&principal), extent, &mut |event| {
            if event.principal == principal && event.generation > run.generation {
                return false;
            }
            own_events.insert(event.seq);
            for path in event.path.iter().chain(&event.target) {
                let first = Times { first_ns: event.time_ns, ..Times::default() };
                let times = touched.paths.entry(path.0.clone()).or_insert(first);
                times.last_ns = event.time_ns;
                times.is_renamed |= event.target.is_some();
                times.was_offline |= event.was_offline();
            }
            true
        })?;
        if !extent.is_step || touched.paths.is_empty() {
            return Ok(touched);
        }
        // These events only choose among snapshots that the sender may read.
        each_change(&Context { caller: &Caller::OWNER, ..*context }, None, extent, &mut |event| {
            if !own_events.contains(&event.seq) && event.branch.is_none() {
                event.path.iter().chain(&event.target).for_each(|path| touched.add_foreign(&path.0, event.time_ns));
            }
            run.ended_ns.is_none_or(|ended_ns| event.time_ns < ended_ns)
        })?;
        Ok(touched)
    }

    /// Leaves out what the run's agent has changed only afterwards.
    pub(super) fn paths_during(&self, run: &RunStatus) -> Vec<RawPath> {
        self.paths_where(|times| run.ended_ns.is_none_or(|ended_ns| times.first_ns <= ended_ns))
    }

    pub(super) fn offline_paths(&self) -> Vec<RawPath> {
        self.paths_where(|times| times.was_offline)
    }

    fn paths_where(&self, is_chosen: impl Fn(&Times) -> bool) -> Vec<RawPath> {
        self.paths.iter().filter(|(_, times)| is_chosen(times)).map(|(path, _)| RawPath(path.clone())).collect()
    }

    fn add_foreign(&mut self, path: &Path, time_ns: i64) {
        let Some(times) = self.paths.get_mut(path) else { return };
        if time_ns < times.first_ns {
            times.others_before_ns = Some(time_ns);
        } else if time_ns > times.last_ns {
            times.others_after_ns.get_or_insert(time_ns);
        } else {
            times.is_mixed = true;
        }
    }

    fn times(&self, path: &Path) -> Option<&Times> {
        self.paths
            .get(path)
            .or_else(|| path.ancestors().filter_map(|above| self.paths.get(above)).find(|times| times.is_renamed))
    }

    fn overlaps(&self, other: &Touched, dir: &Path) -> bool {
        other.paths.keys().any(|path| path.starts_with(dir) && self.times(path).is_some())
    }

    fn has_below(&self, dir: &Path) -> bool {
        self.paths.range(dir.to_owned()..).next().is_some_and(|(path, _)| path.starts_with(dir))
    }
}

/// Visits the changes during a part of a run, for as long as `visit` returns true. An agent includes its sub-agents.
pub(super) fn each_change(
    context: &Context<'_>,
    principal: Option<&str>,
    extent: Extent<'_>,
    visit: &mut dyn FnMut(Event) -> bool,
) -> CodedResult<()> {
    let filter = LogFilter {
        principal: principal.map(str::to_owned),
        ops: CHANGES.map(str::to_owned).into(),
        ..LogFilter::default()
    };
    let last = extent.to.map_or(u64::MAX, |to| to.last_event);
    let mut after = extent.from.after_event;
    let services = context.served.volume.service_manager();
    loop {
        let page = services.read_log_until(context.caller, &filter, after, last, context.mounts)?;
        if !page.events.into_iter().all(&mut *visit) || !page.more {
            return Ok(());
        }
        after = page.next;
    }
}
