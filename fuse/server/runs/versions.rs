//! Lists, sends and drops the versions that a run has saved.

use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::rc::Rc;

use nexus::snapshots::{Selector, SnapshotKind};
use nexus_control::{Parts, PathArgument, RunSelector, RunState, RunStatus, VersionStatus};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_history::rules::{FileStat, Files};
use nexus_kernel::model::FileKind;
use nexus_kernel::util::text::printable;
use nexus_services::api::Action;

use super::requests::{find, usable};
use super::undo::UndoOptions;
use super::{Context, in_volume, tracked};
use crate::snapshots::{Places, changes, guarding_dir};

/// How many of a directory's last runs are searched for a file.
const MAX_SEARCHED_RUNS: usize = 50;
const CHUNK_BYTES: u64 = 1 << 20;

type WriteContent = Box<dyn Fn(&mut dyn Write) -> CodedResult<()>>;

struct Version {
    status: VersionStatus,
    send: WriteContent,
}

fn status(run: &RunStatus, earlier: &[Version], stat: FileStat) -> VersionStatus {
    let mut status = VersionStatus::default();
    status.run = run.number;
    status.version = earlier.len() as u32 + 1;
    status.size_bytes = stat.size_bytes;
    status.modified = stat.mtime.sec;
    status.is_saved = true;
    status
}

/// Returns the versions from the last of the selected runs that has any.
pub(super) fn list(
    context: &Context<'_>,
    selector: &RunSelector,
    path: &PathArgument,
) -> CodedResult<Vec<VersionStatus>> {
    let found = find(context, selector)?;
    let runs = usable(if let RunSelector::LastIn(dir) = selector { context.runs_in(dir) } else { found }, 0)?;
    for run in runs.iter().rev().take(MAX_SEARCHED_RUNS) {
        let versions = of_run(context, run, path)?;
        // A snapshot also has the files that its run never touched.
        let is_bystander = !run.tracked && runs.len() > 1 && versions.len() == 1 && !has_changed(context, run, path);
        if !versions.is_empty() && !is_bystander {
            return Ok(versions.into_iter().map(|version| version.status).collect());
        }
    }
    let who = if let [only] = &runs[..] { format!("run {} has", only.number) } else { "these runs have".to_owned() };
    Err(error!(NotFound, "{who} saved no version of a regular file {}", printable(&path.typed.0))
        .hint("`nexus-fuse diff --all --name-status` lists what a run has changed"))
}

fn has_changed(context: &Context<'_>, run: &RunStatus, path: &PathArgument) -> bool {
    let options = UndoOptions { since: 0, paths: std::slice::from_ref(path), dry_run: true, force: false };
    !in_volume::undo(context, run, options).is_ok_and(|undo| undo.restored_count + undo.kept_count == 0)
}

/// Compares a file in two snapshots in which it has the same size.
fn has_same_content(sides: [&dyn Files; 2], path: &[u8], size_bytes: u64) -> bool {
    let [one, other] = sides;
    let mut offsets = (0..size_bytes).step_by(CHUNK_BYTES as usize);
    offsets.all(|offset| one.read_at(path, offset, CHUNK_BYTES) == other.read_at(path, offset, CHUNK_BYTES))
}

pub(super) fn send(
    context: &Context<'_>,
    run: &RunStatus,
    path: &PathArgument,
    number: u32,
    parts: &mut Parts<'_>,
) -> CodedResult<()> {
    usable(vec![run.clone()], 0)?;
    let subject = format!("version {number} of {}", printable(&path.typed.0));
    let version = of_run(context, run, path)?.into_iter().find(|version| version.status.version == number);
    let version =
        version.ok_or_else(|| error!(NotFound, "run {} has no {subject}", run.number).hint("--list shows them"))?;
    if !version.status.is_saved {
        return Err(error!(NotFound, "run {} has not kept the content of {subject}", run.number));
    }
    let mut out = changes::patch_sender(parts);
    (version.send)(&mut out)?;
    Ok(out.flush()?)
}

fn of_run(context: &Context<'_>, run: &RunStatus, path: &PathArgument) -> CodedResult<Vec<Version>> {
    if !run.tracked {
        return in_snapshots(context, run, path);
    }
    let _reading = context.runs.ledger.reading.lock();
    let recorder = tracked::recorder(context.runs, run)?;
    let path =
        tracked::relative_paths(std::slice::from_ref(path), &run.directory.0, &format!("run {}", run.number))?.concat();
    let mut all = Vec::new();
    for saved in nexus_hostfs::saved_versions(&recorder, &path)? {
        let mut status = status(run, &all, saved.stat());
        status.is_left = saved.is_left;
        status.checkpoint = saved.checkpoint;
        status.is_saved = saved.is_saved();
        all.push(Version { status, send: Box::new(move |out| Ok(std::io::copy(&mut saved.open()?, out).map(drop)?)) });
    }
    Ok(all)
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
            let mut status = status(run, &all, stat);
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

pub(super) fn drop_all(context: &Context<'_>, run: &RunStatus) -> CodedResult<()> {
    if !run.tracked {
        let names: Vec<_> = run.points.iter().flat_map(|point| &point.snapshots).map(String::as_str).collect();
        return Err(error!(Unsupported, "run {} is in a volume, where snapshots have its versions", run.number)
            .hint(format!("`nexus-fuse snapshot rm {}` removes its own", names.join(" "))));
    }
    if run.state == RunState::Running {
        return Err(error!(Busy, "run {} is still running", run.number).hint("end it first"));
    }
    let _reading = context.runs.ledger.reading.lock();
    context.runs.ledger.expire(run.number);
    Ok(())
}
