//! Shows and undoes a run in the volume, through its snapshots or its branch.

use std::collections::BTreeSet;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nexus::snapshots::{Diff, DiffRequest, PathChange, PathFilter, Selector, SnapshotKind};
use nexus_control::{ChangeCounts, DiffDetail, Parts, PathArgument, PathSelection, RunStatus, denial};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_history::rules::{FileStat, Files};
use nexus_kernel::model::FileKind;
use nexus_services::api::{self, Action, LogFilter, Response, UndoInfo};
use nexus_services::{RunPoint, Services};

use super::Context;
use super::history::{Counted, MAX_COUNTED_FILES, RunHistory, UndoOptions, Version, runnable_notice, version_status};
use crate::snapshots::{Places, changes, guarding_dir};

const CHANGES: [&str; 13] = [
    "write", "continue", "create", "mkdir", "symlink", "link", "unlink", "rmdir", "rename", "exchange", "truncate",
    "setattr", "setxattr",
];

const CHUNK_BYTES: u64 = 1 << 20;

/// A run whose changes are in snapshots or in a branch.
pub(super) struct VolumeHistory<'a> {
    pub context: &'a Context<'a>,
    pub run: &'a RunStatus,
}

impl RunHistory for VolumeHistory<'_> {
    fn diff(
        &self,
        since: u32,
        selection: &PathSelection,
        detail: DiffDetail,
        parts: &mut Parts<'_>,
    ) -> CodedResult<()> {
        for OwnDiff { mut diff, notice } in diffs(self.context, self.run, since, selection)? {
            diff.notes.extend(notice);
            changes::send_diff(&diff, detail, parts)?;
        }
        Ok(())
    }

    fn count(&self) -> CodedResult<Counted> {
        let mut counts = ChangeCounts::default();
        let mut lines = (0, 0);
        let mut notices = Vec::new();
        for OwnDiff { diff, notice } in diffs(self.context, self.run, 0, &PathSelection::default())? {
            notices.extend(notice);
            counts.ignored += diff.left_out.len() as u64;
            for change in
                diff.changes.iter().filter(|change| change.kind != FileKind::Directory || change.old_path.is_some())
            {
                counts.files += 1;
                if counts.files <= MAX_COUNTED_FILES
                    && let Some((added, deleted)) = diff.line_counts(change)
                {
                    lines = (lines.0 + added, lines.1 + deleted);
                }
            }
        }
        counts.lines = (counts.files <= MAX_COUNTED_FILES).then_some(lines);
        Ok(Counted { counts, notices })
    }

    fn undo(&self, options: UndoOptions<'_>, _own_numbers: &mut Vec<u64>) -> CodedResult<UndoInfo> {
        let VolumeHistory { context, run } = *self;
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

    fn checkpoint(&self, keep_sec: u64) -> CodedResult<Vec<String>> {
        let RunStatus { number, agent, generation, branch, .. } = self.run;
        if let Some(branch) = branch {
            return Err(error!(
                Unsupported,
                "run {number} works on the volume's branch {branch}, which has no checkpoints"
            )
            .hint("take a snapshot of the branch instead"));
        }
        Ok(self.context.served.volume.service_manager().add_checkpoint(agent, *generation, keep_sec)?)
    }

    /// Its status has only the first of its directories.
    fn may_concern(&self, _path: &PathArgument) -> bool {
        true
    }

    fn versions(&self, path: &PathArgument) -> CodedResult<Vec<Version>> {
        in_snapshots(self.context, self.run, path)
    }

    /// A snapshot also has the files that its run never touched.
    fn has_changed(&self, path: &PathArgument, versions: &[Version]) -> bool {
        let options = UndoOptions { since: 0, paths: std::slice::from_ref(path), dry_run: true, force: false };
        versions.len() > 1
            || !self.undo(options, &mut Vec::new()).is_ok_and(|undo| undo.restored_count + undo.kept_count == 0)
    }

    fn drop_versions(&self) -> CodedResult<()> {
        let names: Vec<_> = self.run.points.iter().flat_map(|point| &point.snapshots).map(String::as_str).collect();
        Err(error!(Unsupported, "run {} is in a volume, where snapshots have its versions", self.run.number)
            .hint(format!("`nexus-fuse snapshot rm {}` removes its own", names.join(" "))))
    }
}

/// Reads the run's own snapshots, those that kept versions meanwhile, and the first such one after it.
fn in_snapshots(context: &Context<'_>, run: &RunStatus, path: &PathArgument) -> CodedResult<Vec<Version>> {
    let volume = &context.served.volume;
    let mut snapshots = volume.snapshots().list(true)?;
    snapshots.sort_by_key(|snapshot| snapshot.created);
    let mut all = Vec::new();
    let mut checkpoint = None;
    let mut previous: Option<Rc<dyn Files>> = None;
    for snapshot in snapshots {
        let point = run.points.iter().position(|point| point.snapshots.contains(&snapshot.name));
        let keeps_versions = matches!(snapshot.kind, SnapshotKind::Versions | SnapshotKind::BeforeRestore);
        if point.is_none() && (checkpoint.is_none() || !keeps_versions) || snapshot.place.branch.is_some() {
            continue;
        }
        let top = Places::new(context.served).describe(&snapshot.place).directory.0;
        let Some(inner) = path.absolute.as_ref().and_then(|path| path.0.strip_prefix(&top).ok()) else { continue };
        let may_read = |dir| volume.service_manager().require_subtree(context.caller, dir, Action::Read).is_ok();
        if !context.caller.is_admin() && !guarding_dir(&snapshot.place).is_some_and(may_read) {
            continue;
        }
        checkpoint = point.or(checkpoint);
        let created_ns = snapshot.created.sec.saturating_mul(1_000_000_000) + i64::from(snapshot.created.nsec);
        let is_after_run = run.ended_ns.is_some_and(|ended_ns| created_ns >= ended_ns);
        let files =
            Rc::new(volume.snapshots().files_of(&Selector { name: snapshot.name.clone(), dir: snapshot.place.dir })?);
        let inner = inner.as_os_str().as_bytes().to_vec();
        let is_repeated = |stat: &FileStat| {
            previous.as_deref().is_some_and(|previous| {
                previous.stat(&inner) == Ok(Some(*stat))
                    && has_same_content([previous, &*files], &inner, stat.size_bytes)
            })
        };
        if let Some(stat) = files.stat(&inner)?.filter(|stat| stat.kind == FileKind::Regular && !is_repeated(stat)) {
            previous = Some(files.clone());
            let mut status = version_status(run, &all, stat);
            status.is_left = is_after_run;
            status.checkpoint = checkpoint.unwrap_or(0) as u32;
            status.snapshot = Some(snapshot.name);
            let send = move |out: &mut dyn Write| {
                for offset in (0..stat.size_bytes).step_by(CHUNK_BYTES as usize) {
                    out.write_all(&files.read_at(&inner, offset, CHUNK_BYTES)?)?;
                }
                Ok::<_, CodedError>(())
            };
            all.push(Version { status, send: Box::new(send) });
        }
        if is_after_run {
            break;
        }
    }
    Ok(all)
}

/// Compares a file in two snapshots in which it has the same size.
fn has_same_content(sides: [&dyn Files; 2], path: &[u8], size_bytes: u64) -> bool {
    let [one, other] = sides;
    let mut offsets = (0..size_bytes).step_by(CHUNK_BYTES as usize);
    offsets.all(|offset| one.read_at(path, offset, CHUNK_BYTES) == other.read_at(path, offset, CHUNK_BYTES))
}

/// A run's changes in one of its directories.
struct OwnDiff {
    diff: Diff,
    /// See [`runnable_notice`].
    notice: Option<String>,
}

/// Compares each of the run's snapshots with the state that the run has left, at the paths that it has touched.
fn diffs(context: &Context<'_>, run: &RunStatus, since: u32, selection: &PathSelection) -> CodedResult<Vec<OwnDiff>> {
    let manager = context.served.volume.snapshots();
    if let Some(branch) = &run.branch {
        let from = Selector::from(branch.as_str());
        let filter = changes::filter(context.served, &[&from], selection)?;
        return Ok(vec![OwnDiff { diff: manager.diff(&DiffRequest { from, to: None, filter })?, notice: None }]);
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
        let notice = runnable_notice(run, &diff.runnable(&|path| touched.has(&top.join(path)))?);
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
        diffs.push(OwnDiff { diff, notice });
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
                if event.target.is_some() {
                    touched.renamed.extend(paths.clone());
                }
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
