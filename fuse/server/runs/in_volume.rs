//! Shows and undoes a run in the volume, through its snapshots or its branch.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nexus::snapshots::{Diff, DiffRequest, PathChange, PathFilter, Selector, SnapshotKind};
use nexus_control::{ChangeCounts, DiffDetail, Parts, PathSelection, RunStatus, denial};
use nexus_errors::{CodedResult, error};
use nexus_kernel::model::FileKind;
use nexus_services::api::{self, Action, LogFilter, Response, UndoInfo};
use nexus_services::{RunPoint, Services};

use super::Context;
use super::tracked::MAX_COUNTED_FILES;
use super::undo::UndoOptions;
use crate::snapshots::{Places, changes, guarding_dir};

const CHANGES: [&str; 13] = [
    "write", "continue", "create", "mkdir", "symlink", "link", "unlink", "rmdir", "rename", "exchange", "truncate",
    "setattr", "setxattr",
];

pub(super) fn diff(
    context: &Context<'_>,
    run: &RunStatus,
    since: u32,
    selection: &PathSelection,
    detail: DiffDetail,
    parts: &mut Parts<'_>,
) -> CodedResult<()> {
    diffs(context, run, since, selection)?.iter().try_for_each(|diff| changes::send_diff(diff, detail, parts).map(drop))
}

pub(super) fn count(context: &Context<'_>, run: &RunStatus) -> CodedResult<ChangeCounts> {
    let mut counts = ChangeCounts { lines: Some((0, 0)), ..ChangeCounts::default() };
    for diff in diffs(context, run, 0, &PathSelection::default())? {
        counts.ignored += diff.left_out.len() as u64;
        for change in
            diff.changes.iter().filter(|change| change.kind != FileKind::Directory || change.old_path.is_some())
        {
            counts.files += 1;
            counts.lines = counts
                .lines
                .filter(|_| counts.files <= MAX_COUNTED_FILES)
                .map(|sum| diff.line_counts(change).map_or(sum, |(added, deleted)| (sum.0 + added, sum.1 + deleted)));
        }
    }
    Ok(counts)
}

pub(super) fn undo(context: &Context<'_>, run: &RunStatus, options: UndoOptions<'_>) -> CodedResult<UndoInfo> {
    let UndoOptions { since, paths, dry_run, force } = options;
    if let Some(branch) = &run.branch {
        return Err(error!(InvalidState, "run {} has changed only the branch {branch}", run.number)
            .hint(format!("`nexus-fuse branch rm {branch}` discards it")));
    }
    let snapshots = run.points.get(since as usize).map_or(&[][..], |point| &point.snapshots);
    let point = RunPoint { agent: &run.agent, generation: run.generation, snapshots };
    let paths: Vec<_> = paths.iter().filter_map(|path| path.absolute.clone()).collect();
    let undo = if force { Services::force_undo_from } else { Services::undo_from };
    Ok(undo(context.served.volume.service_manager(), context.caller, point, &paths, dry_run, context.mounts)?)
}

/// Compares each of the run's snapshots with the state that the run has left, at the paths that it has touched.
fn diffs(context: &Context<'_>, run: &RunStatus, since: u32, selection: &PathSelection) -> CodedResult<Vec<Diff>> {
    let manager = context.served.volume.snapshots();
    if let Some(branch) = &run.branch {
        let from = Selector::from(branch.as_str());
        let filter = changes::filter(context.served, &[&from], selection)?;
        return Ok(vec![manager.diff(&DiffRequest { from, to: None, filter })?]);
    }
    let Some(point) = run.points.get(since as usize) else { return Ok(Vec::new()) };
    let all = manager.list(true)?;
    // A run that has changed nothing in a zone has lost its snapshot there.
    let own: Vec<_> = all.iter().filter(|snapshot| point.snapshots.contains(&snapshot.name)).collect();
    let touched = if own.is_empty() { Touched::default() } else { Touched::read(context, run, point.after_event)? };
    let mut diffs = Vec::new();
    for snapshot in own {
        if !context.caller.is_admin() {
            let dir = guarding_dir(&snapshot.place).ok_or_else(|| denial("the run's directory is gone"))?;
            context.served.volume.service_manager().require_subtree(context.caller, dir, Action::Read)?;
        }
        let selector = |name: &str| Selector { name: name.to_owned(), dir: snapshot.place.dir };
        // Before anybody else changes a file that the run has left, the zone takes such a snapshot.
        let later = all.iter().filter(|other| {
            let created_ns = other.created.sec.saturating_mul(1_000_000_000) + i64::from(other.created.nsec);
            matches!(other.kind, SnapshotKind::Versions | SnapshotKind::BeforeRestore)
                && other.place == snapshot.place
                && run.ended_ns.is_some_and(|ended| created_ns >= ended)
        });
        let from = selector(&snapshot.name);
        let to = later.min_by_key(|other| other.created).map(|other| selector(&other.name));
        let filter = changes::filter(context.served, &[&from], selection)?;
        let top = Places::new(context.served).describe(&snapshot.place).directory.0;
        let is_own = |change: &&PathChange| {
            change.old_path.iter().chain([&change.path]).any(|path| touched.has(&top.join(path)))
        };
        let mut diff = manager.diff(&DiffRequest { from: from.clone(), to: to.clone(), filter: filter.clone() })?;
        let mut left_out = std::mem::take(&mut diff.left_out);
        left_out.retain(|path| touched.has_below(&top.join(path)));
        if !diff.changes.iter().all(|change| is_own(&change)) {
            let is_leaf = |change: &&PathChange| change.kind != FileKind::Directory || change.old_path.is_some();
            let own = diff.changes.iter().filter(is_own).filter(is_leaf);
            let paths: Vec<_> = own.flat_map(|change| change.old_path.iter().chain([&change.path])).cloned().collect();
            let exclude = if paths.is_empty() { vec!["*".to_owned()] } else { filter.exclude.clone() };
            diff = manager.diff(&DiffRequest { from, to, filter: PathFilter { paths, exclude, ..filter } })?;
        }
        diff.left_out = left_out;
        diffs.push(diff);
    }
    Ok(diffs)
}

/// The paths that a run has changed, as the sender sees them.
#[derive(Default)]
struct Touched {
    paths: BTreeSet<PathBuf>,
    /// Both names of each rename, which stand for all below them.
    renamed: BTreeSet<PathBuf>,
}

impl Touched {
    fn read(context: &Context<'_>, run: &RunStatus, mut after: u64) -> CodedResult<Touched> {
        let principal = format!("agent:{}", run.agent);
        let filter = LogFilter {
            principal: Some(principal.clone()),
            ops: CHANGES.map(str::to_owned).into(),
            ..LogFilter::default()
        };
        let mut touched = Touched::default();
        while let Response::Events(page) =
            context.ask(api::Request::ReadLog { filter: filter.clone(), after: Some(after), wait_ms: 0 })?
        {
            for event in page.events {
                if event.principal == principal && event.generation > run.generation {
                    return Ok(touched);
                }
                let paths = event.path.iter().chain(&event.target).map(|path| path.0.clone());
                touched.renamed.extend(paths.clone().filter(|_| event.target.is_some()));
                touched.paths.extend(paths);
            }
            after = page.next;
            if !page.more {
                break;
            }
        }
        Ok(touched)
    }

    fn has(&self, path: &Path) -> bool {
        self.paths.contains(path) || path.ancestors().any(|above| self.renamed.contains(above))
    }

    fn has_below(&self, dir: &Path) -> bool {
        self.paths.range(dir.to_owned()..).next().is_some_and(|path| path.starts_with(dir))
    }
}
