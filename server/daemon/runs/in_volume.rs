//! Shows and undoes a run in the volume, through its snapshots or its branch.

use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use nexus::snapshots::{Selector, SnapshotKind};
use nexus_control::{PathArgument, RunStatus, StepCause};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_history::rules::git::reftable::StackChange;
use nexus_history::rules::git::work_tree::WorkTree;
use nexus_history::rules::units::GIT;
use nexus_history::rules::{FileStat, Files};
use nexus_kernel::model::FileKind;
use nexus_kernel::util::cold::ColdSort;
use nexus_services::api::{Action, UndoInfo};
use nexus_services::steps::Revert;
use nexus_services::{RunPoint, UndoExtent};

use super::history::{LostWork, Reader, Redo, RunHistory, UndoOptions, Version, version_status};
use super::steps::log::{Extent, StepLog, UndoTrace};
use super::{Context, nanoseconds, volume_diff, volume_losses};
use crate::snapshots::{Places, guarding_dir};

/// In a zone with this many snapshots, no prompt begins a step, and with half as many no pause. At twice as many, the zone
/// would keep no versions for undo.
const MAX_SNAPSHOTS_WITH_STEPS: u32 = 4096;
const MEASURE_TIMEOUT: Duration = Duration::from_secs(1);
const CHUNK_BYTES: u64 = 1 << 20;

/// A run whose changes are in snapshots or in a branch.
pub(super) struct VolumeHistory<'a> {
    pub context: &'a Context<'a>,
    pub run: &'a RunStatus,
}

/// What the trace of an undo needs from the time before it.
pub(super) struct BeforeUndo {
    last_event: u64,
    records: Vec<String>,
}

impl BeforeUndo {
    pub(super) fn read(context: &Context<'_>, run: &RunStatus) -> CodedResult<BeforeUndo> {
        let records = context.served.volume.service_manager().undo_records(&run.agent, run.generation)?;
        Ok(BeforeUndo { last_event: context.log_end()?, records })
    }

    /// Fills in a trace. The files have changed already, so a failure is a note.
    pub(super) fn complete(self, context: &Context<'_>, run: &RunStatus, info: &mut UndoInfo, trace: &mut UndoTrace) {
        trace.snapshots.clone_from(&info.snapshots);
        match BeforeUndo::read(context, run) {
            Ok(now) => {
                trace.positions = Some(self.last_event + 1..=now.last_event);
                trace.records = self.records;
                trace.records.retain(|record| !now.records.contains(record));
            }
            Err(problem) => info.notes.push(format!("a redo cannot take this back: {problem}")),
        }
    }
}

impl VolumeHistory<'_> {
    fn point(&self, checkpoint: u32) -> RunPoint<'_> {
        let snapshots = self.run.points.get(checkpoint as usize).map_or(&[][..], |point| &point.snapshots);
        RunPoint { agent: &self.run.agent, generation: self.run.generation, snapshots }
    }

    fn take_back(&self, options: UndoOptions<'_>) -> CodedResult<UndoInfo> {
        let VolumeHistory { context, run } = *self;
        let UndoOptions { paths, dry_run, force, picker, .. } = options;
        let since = options.checkpoint().unwrap_or(0);
        if let Some(branch) = &run.branch {
            return Err(error!(InvalidState, "run {} has changed only the branch {branch}", run.number)
                .hint(format!("`nexus-fuse branch rm {branch}` discards it")));
        }
        let point = self.point(since);
        let paths: Vec<_> = paths.iter().filter_map(|path| path.absolute.clone()).collect();
        let services = context.served.volume.service_manager();
        if options.checkpoint().is_some() {
            let extent = if force { UndoExtent::Forced } else { UndoExtent::All };
            return Ok(services.undo_from(context.caller, point, extent, &paths, dry_run, context.mounts)?);
        }
        let log = StepLog::read(&context.runs.ledger, run)?;
        let extent = options.extent(&log)?;
        let all = context.served.volume.snapshots().list(false)?;
        let exists = |name: &String| all.iter().any(|snapshot| snapshot.name == *name);
        let part = Revert {
            from: &extent.from.snapshots,
            to: extent.to.map(|to| &*to.snapshots).filter(|names| names.iter().all(exists)),
            after_event: extent.from.after_event,
            last_event: extent.is_step.then(|| extent.to.map_or(u64::MAX, |to| to.last_event)),
            undos: options.rewind.unwrap_or_default(),
            records: None,
            force,
            picker,
        };
        Ok(services.undo_from(context.caller, point, UndoExtent::Part(part), &paths, dry_run, context.mounts)?)
    }
}

impl RunHistory for VolumeHistory<'_> {
    fn reader(&self) -> CodedResult<Reader<'_>> {
        let VolumeHistory { context, run } = *self;
        let all = context.served.volume.snapshots().list(false)?;
        Ok(Box::new(move |extent, selection| volume_diff::diffs(context, run, &all, extent, selection)))
    }

    fn undo(
        &self,
        options: UndoOptions<'_>,
        _own_numbers: &mut Vec<u64>,
        trace: &mut UndoTrace,
    ) -> CodedResult<UndoInfo> {
        if options.dry_run {
            return self.take_back(options);
        }
        let before = BeforeUndo::read(self.context, self.run)?;
        let mut info = self.take_back(options)?;
        before.complete(self.context, self.run, &mut info, trace);
        Ok(info)
    }

    fn redo(&self, redo: Redo<'_>, _own_numbers: &mut Vec<u64>, trace: &mut UndoTrace) -> CodedResult<UndoInfo> {
        let VolumeHistory { context, run } = *self;
        let UndoTrace { positions, snapshots, records, .. } = redo.trace;
        if snapshots.is_empty() {
            return Ok(UndoInfo::default());
        }
        let events = positions.as_ref().ok_or_else(|| error!(NotFound, "the events of the undo were not recorded"))?;
        let all = context.served.volume.snapshots().list(false)?;
        if let Some(gone) = snapshots.iter().find(|name| all.iter().all(|snapshot| snapshot.name != **name)) {
            return Err(error!(NotFound, "cannot redo, because snapshot {gone} is gone"));
        }
        let after_event = events.start().saturating_sub(1);
        // A step without any event of its own leaves just the undo to take back.
        let part = Revert {
            from: snapshots,
            to: None,
            after_event,
            last_event: Some(after_event),
            undos: std::slice::from_ref(events),
            records: if redo.undo.is_revert { None } else { Some(records) },
            force: false,
            picker: None,
        };
        let before = BeforeUndo::read(context, run)?;
        let services = context.served.volume.service_manager();
        let mut info = services.undo_from(
            context.caller,
            self.point(0),
            UndoExtent::Part(part),
            &[],
            redo.dry_run,
            context.mounts,
        )?;
        before.complete(context, run, &mut info, trace);
        Ok(info)
    }

    fn last_point(&self) -> Option<u32> {
        None
    }

    fn check_room(&self, cause: StepCause) -> CodedResult<()> {
        let runs = self.context.runs;
        let snapshots = self.context.served.volume.snapshots();
        if cause == StepCause::Checkpoint && snapshots.list(false)?.len() >= MAX_SNAPSHOTS_WITH_STEPS as usize {
            return Err(error!(LimitExceeded, "the volume has {MAX_SNAPSHOTS_WITH_STEPS} snapshots or more"));
        }
        let spare_bytes = runs.ledger.spare_disk_bytes();
        let first_spare_bytes = runs.active.lock().get(&self.run.number).map_or(0, |run| run.first_spare_bytes);
        // Measuring is slow, so it waits until the disk has filled noticeably.
        if spare_bytes < first_spare_bytes / 4 * 3 && snapshots.space(MEASURE_TIMEOUT)?.held_bytes > spare_bytes {
            return Err(error!(LimitExceeded, "the versions of further steps would take too much space")
                .hint("free some space, or remove some of `nexus-fuse snapshot ls --all`"));
        }
        Ok(())
    }

    fn add_point(&self, cause: StepCause, keep_sec: u64) -> CodedResult<Vec<String>> {
        let RunStatus { number, agent, generation, branch, .. } = self.run;
        if let Some(branch) = branch {
            return Err(error!(
                Unsupported,
                "run {number} works on the volume's branch {branch}, which has no checkpoints"
            )
            .hint("take a snapshot of the branch instead"));
        }
        let volume = &self.context.served.volume;
        if cause == StepCause::Checkpoint {
            return Ok(volume.service_manager().add_checkpoint(agent, *generation, keep_sec)?);
        }
        let max_snapshots = MAX_SNAPSHOTS_WITH_STEPS / if cause == StepCause::Pause { 2 } else { 1 };
        let mut names = Vec::new();
        for dir in volume.service_manager().versioned_dirs(agent, *generation)? {
            names.push(volume.snapshots().create_for_step(dir, Duration::from_secs(keep_sec), max_snapshots)?);
        }
        Ok(names)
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
        let options = UndoOptions::since(0, std::slice::from_ref(path), true);
        versions.len() > 1 || !self.take_back(options).is_ok_and(|undo| undo.restored_count + undo.kept_count == 0)
    }

    fn losses(&self, since: u32) -> CodedResult<Vec<LostWork>> {
        if self.run.branch.is_some() { Ok(Vec::new()) } else { volume_losses::losses(self.context, self.run, since) }
    }

    fn reftable_changes(&self, extent: Extent<'_>, git_dir: &Path) -> CodedResult<Vec<Option<StackChange>>> {
        volume_losses::reftable_changes(self.context, self.run, extent, git_dir)
    }

    fn git_head(&self) -> Option<Vec<u8>> {
        let snapshots = self.context.served.volume.snapshots();
        // An undo of the whole run may have removed its own snapshot, but then has taken one.
        let mut places = Places::new(self.context.served);
        let all = snapshots.list(false).ok()?;
        let own = all.iter().rfind(|one| {
            let top = places.describe(&one.place).directory.0;
            one.place.branch.is_none() && top == self.run.directory.0
                || self.point(0).snapshots.contains(&one.name) && self.run.directory.0.starts_with(top)
        })?;
        let live = snapshots.live_files_of(&Selector { name: own.name.clone(), dir: own.place.dir }).ok()?;
        let top = places.describe(&own.place).directory.0;
        let inner = self.run.directory.0.strip_prefix(top).ok()?.as_os_str().as_bytes();
        WorkTree::around(&live, &nexus_history::rules::path::join(inner, GIT))?.head(&live)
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
    let mut snapshots = volume.snapshots().list(false)?;
    snapshots.cold_sort_by_key(|snapshot| snapshot.created);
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
        let created_ns = nanoseconds(snapshot.created);
        let is_after_run = run.ended_ns.is_some_and(|ended_ns| created_ns >= ended_ns);
        let files =
            Rc::new(volume.snapshots().files_of(&Selector { name: snapshot.name.clone(), dir: snapshot.place.dir })?);
        let inner = inner.as_os_str().as_bytes().to_vec();
        let is_repeated = |stat: &FileStat| {
            previous.as_deref().is_some_and(|previous| {
                previous.stat(&inner) == Ok(Some(*stat)) && previous.has_same_file(&*files, &inner) == Ok(true)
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
