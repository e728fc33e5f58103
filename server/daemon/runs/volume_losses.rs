//! Lists the edits of a run in the volume, for the search for work and refs that it has destroyed.
//!
//! The zone takes a snapshot whenever a file changes hands. So the snapshots around one of the run's changes have the file
//! as the run found and left it.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus::snapshots::{Selector, SnapshotInfo};
use nexus_control::{RunPart, RunStatus};
use nexus_errors::CodedResult;
use nexus_history::rules::git::reftable::{self, Sections, Stack, StackChange};
use nexus_history::rules::git::work_tree::WorkTree;
use nexus_history::rules::ignore::{IgnoreRules, SharedFiles};
use nexus_history::rules::undo::{Edit, EditedFile, Saved, find_losses};
use nexus_history::rules::{Files, MAX_TEXT_BYTES, Subtree, path};
use nexus_kernel::Timestamp;
use nexus_kernel::model::FileKind;
use nexus_services::api::Action;

use super::history::LostWork;
use super::steps::log::{Extent, StepLog};
use super::volume_diff::each_change;
use super::{Context, nanoseconds};
use crate::snapshots::{Places, guarding_dir};

/// A change of a path by the run.
struct Change {
    time_ns: i64,
    point: u32,
    /// The path that the file had before, if the change is a rename.
    earlier_name: Option<PathBuf>,
}

fn own_changes(
    context: &Context<'_>,
    run: &RunStatus,
    log: &StepLog,
    extent: Extent<'_>,
) -> CodedResult<BTreeMap<PathBuf, Vec<Change>>> {
    let principal = format!("agent:{}", run.agent);
    let mut all = BTreeMap::<_, Vec<_>>::new();
    each_change(context, Some(&principal), extent, &mut |event| {
        if event.principal == principal && event.generation > run.generation {
            return false;
        }
        let point = log.point_of_event(event.seq);
        let mut earlier_name = None;
        for path in event.path.iter().chain(&event.target) {
            let earlier_name = earlier_name.replace(path.0.clone());
            all.entry(path.0.clone()).or_default().push(Change { time_ns: event.time_ns, point, earlier_name });
        }
        true
    })?;
    Ok(all)
}

/// The paths that the run has changed since a point, and those from which it has renamed files to them.
fn paths_to_examine(changes: &BTreeMap<PathBuf, Vec<Change>>, since: u32) -> BTreeSet<PathBuf> {
    let recent = changes.iter().filter(|(_, of_path)| of_path.last().is_some_and(|last| last.point >= since));
    let mut waiting: Vec<_> = recent.map(|(path, _)| path).collect();
    let mut paths = BTreeSet::new();
    while let Some(path) = waiting.pop() {
        if paths.insert(path.clone()) {
            waiting.extend(changes.get(path).into_iter().flatten().filter_map(|change| change.earlier_name.as_ref()));
        }
    }
    paths
}

fn is_ignored(rules: &IgnoreRules, file: &[u8]) -> bool {
    let mut lineage = path::lineage(file).into_iter().skip(1);
    lineage.any(|at| rules.ignores(at, at != file) == Ok(true)) && rules.tracks(file) != Ok(true)
}

fn saved<'a>(files: &'a dyn Files, file: &[u8]) -> Option<Saved<'a>> {
    let stat = files.stat(file).ok()??;
    let file = file.to_vec();
    let read = move || files.content(&file, MAX_TEXT_BYTES).ok()?;
    (stat.kind == FileKind::Regular).then(|| Saved { mtime: stat.mtime, read: Box::new(read) })
}

/// Returns the work of others that a run has destroyed since one of its points, and that is still gone.
pub(super) fn losses(context: &Context<'_>, run: &RunStatus, since: u32) -> CodedResult<Vec<LostWork>> {
    let manager = context.served.volume.snapshots();
    let log = StepLog::read(&context.runs.ledger, run)?;
    let mut changes = own_changes(context, run, &log, log.extent(RunPart::Since(0))?)?;
    let examined = paths_to_examine(&changes, since);
    changes.retain(|path, _| examined.contains(path));
    let mut found = Vec::new();
    if changes.is_empty() {
        return Ok(found);
    }
    let all = manager.list(false)?;
    let starts = &log.extent(RunPart::Since(0))?.from.snapshots;
    for (at, start) in all.iter().enumerate().filter(|(_, one)| starts.contains(&one.name)) {
        let may_read = |dir| context.served.volume.service_manager().require_subtree(context.caller, dir, Action::Read);
        if !context.caller.is_admin() && guarding_dir(&start.place).is_none_or(|dir| may_read(dir).is_err()) {
            continue;
        }
        let selector = |one: &SnapshotInfo| Selector { name: one.name.clone(), dir: one.place.dir };
        let snapshots: Vec<_> = all.iter().skip(at).filter(|other| other.place == start.place).collect();
        let live: SharedFiles = Arc::new(manager.live_files_of(&selector(start))?);
        let rules = IgnoreRules::new(Arc::new(manager.files_of(&selector(start))?), live.clone(), None);
        let top = Places::new(context.served).describe(&start.place).directory.0;

        // For each file, the run's first point before each snapshot. The position after the last stands for the live files.
        let mut ends = BTreeMap::<&[u8], BTreeMap<usize, u32>>::new();
        for (absolute, of_path) in &changes {
            let Ok(file) = absolute.strip_prefix(&top).map(|file| file.as_os_str().as_bytes()) else { continue };
            if is_ignored(&rules, file) {
                continue;
            }
            for Change { time_ns, point, .. } in of_path {
                let end = snapshots.partition_point(|one| nanoseconds(one.created) <= *time_ns).max(1);
                ends.entry(file).or_default().entry(end).or_insert(*point);
            }
        }
        let needed: BTreeSet<_> = ends.values().flat_map(BTreeMap::keys).flat_map(|end| [end - 1, *end]).collect();
        let mut states = BTreeMap::<usize, SharedFiles>::new();
        for position in needed {
            let files = snapshots.get(position).map(|one| manager.files_of(&selector(one))).transpose()?;
            states.insert(position, files.map_or(live.clone(), |files| Arc::new(files)));
        }
        let mut files = Vec::new();
        for (file, ends) in ends {
            let side = |position: usize| saved(&**states.get(&position)?, file);
            let edits = ends.iter().map(|(end, point)| Edit { point: *point, found: side(end - 1), left: side(*end) });
            files.push(EditedFile { path: file.to_vec(), edits: edits.collect() });
        }
        let started: Timestamp = start.created;
        let losses = find_losses(&*live, files, started, since, &|file| WorkTree::around(&*live, file));
        found.extend(losses.into_iter().map(|loss| LostWork::below(&top, loss)));
    }
    Ok(found)
}

/// Compares the reftable of a git directory between the snapshots around the changes that a part of a run has made to it.
pub(super) fn reftable_changes(
    context: &Context<'_>,
    run: &RunStatus,
    extent: Extent<'_>,
    git_dir: &Path,
) -> CodedResult<Vec<Option<StackChange>>> {
    let manager = context.served.volume.snapshots();
    let list = git_dir.join(path::reported(reftable::LIST));
    let changes = own_changes(context, run, &StepLog::read(&context.runs.ledger, run)?, extent)?.remove(&list);
    let Some(changes) = changes else { return Ok(Vec::new()) };
    let all = manager.list(false)?;
    let mut found = Vec::new();
    for (at, start) in all.iter().enumerate().filter(|(_, one)| extent.from.snapshots.contains(&one.name)) {
        let top = Places::new(context.served).describe(&start.place).directory.0;
        let Ok(dir) = git_dir.strip_prefix(&top).map(|dir| dir.as_os_str().as_bytes()) else { continue };
        let snapshots: Vec<_> = all.iter().skip(at).filter(|other| other.place == start.place).collect();
        let stack_at = |position: usize| {
            let selector = |one: &SnapshotInfo| Selector { name: one.name.clone(), dir: one.place.dir };
            let files: SharedFiles = match snapshots.get(position) {
                Some(one) => Arc::new(manager.files_of(&selector(one)).ok()?),
                None => Arc::new(manager.live_files_of(&selector(start)).ok()?),
            };
            let git_dir = Subtree { files: &*files, dir };
            if git_dir.exists(reftable::LIST) == Ok(false) {
                return Some(Stack::default());
            }
            Stack::read(&git_dir, Sections::RefsAndLogs).ok()
        };
        let end_of =
            |change: &Change| snapshots.partition_point(|one| nanoseconds(one.created) <= change.time_ns).max(1);
        for end in BTreeSet::from_iter(changes.iter().map(end_of)) {
            found.push(stack_at(end - 1).zip(stack_at(end)).map(|(found, left)| StackChange { found, left }));
        }
    }
    Ok(found)
}
