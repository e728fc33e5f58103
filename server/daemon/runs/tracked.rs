//! Starts, shows and undoes a run in a tracked directory.

use std::cell::{Cell, LazyCell};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_control::{
    DirectoryIdentity, PathArgument, PathSelection, RawPath, RunKind, RunPart, RunState, RunStatus, StepCause,
};
use nexus_errors::{CodedError, CodedResult, Context as _, error};
use nexus_history::rules::git::reftable::StackChange;
use nexus_hostfs::{
    Diff, FileNumber, Filter, HostFs, LINKED_GIT_DIR, Recorder, Revert, Span, Tree, UndoOutcome, UndoRequest,
    WorkAhead, shown_path,
};
use nexus_kernel::FileId;
use nexus_kernel::util::cold::ColdCollect;
use nexus_kernel::util::text::printable;
use nexus_services::api::{UndoInfo, UndoLine};
use nexus_services::steps::{Picker, TextChange};
use nexus_services::{Tracked, UndoAction, UndoChange, UndoNote, undo_summary};

use super::diffs::{Changes, RunDiff};
use super::history::{LostWork, Reader, Redo, RunHistory, UndoOptions, Version, runnable_notice, version_status};
use super::ledger::{RunBudget, Unlimited};
use super::steps::log::{Extent, StepLog, UndoTrace};
use super::{Context, Runs, TrackedRun, now_sec};
use crate::admission::naming;
use crate::served::open_files::{self, OpenFile};
use crate::snapshots::relative;

/// For how long an undo or merge can itself be undone.
pub(super) const OWN_KEEP_SEC: i64 = 24 * 3600;
/// The most paths and notes of each kind in the report of an undo.
pub(super) const MAX_REPORTED: usize = 1000;
const MAX_NOTES: usize = 50;

/// A run whose changes are in its own record.
pub(super) struct TrackedHistory<'a> {
    pub context: &'a Context<'a>,
    pub run: &'a RunStatus,
}

impl TrackedHistory<'_> {
    fn active_recorder(&self) -> Option<Arc<Recorder>> {
        Some(self.context.runs.active.lock().get(&self.run.number)?.tracked.as_ref()?.recorder.clone())
    }
}

impl RunHistory for TrackedHistory<'_> {
    fn reader(&self) -> CodedResult<Reader<'_>> {
        let TrackedHistory { context, run } = *self;
        let runs = context.runs;
        let reading = runs.ledger.read(run.number)?;
        let recorder = recorder(runs, run)?;
        Ok(Box::new(move |extent, selection| {
            let _reading = &reading;
            let selection = PathSelection { paths: in_tree(run, &selection.paths), ..selection.clone() };
            let filter = filter(&selection, &run.directory.0, &format!("run {}", run.number))?;
            let mut diff = Diff::of_span(&recorder, extent.span(), &filter)?;
            if let Some(counted) = runs.counted_ahead.lock().take_if(|counted| counted.number == run.number) {
                counted.lines.apply(&mut diff);
            }
            if run.state == RunState::Undone {
                diff.notes.push(format!("run {} has been undone", run.number));
            }
            diff.notes.extend(run.plain_notes.iter().cloned());
            let notice = runnable_notice(run, &diff.runnable);
            Ok(vec![RunDiff { changes: Changes::OnHost(Box::new(diff)), top: run.directory.0.clone(), notice }])
        }))
    }

    fn undo(
        &self,
        options: UndoOptions<'_>,
        own_numbers: &mut Vec<u64>,
        trace: &mut UndoTrace,
    ) -> CodedResult<UndoInfo> {
        undo(self.context, self.run, options, own_numbers, trace)
    }

    fn redo(&self, redo: Redo<'_>, own_numbers: &mut Vec<u64>, _trace: &mut UndoTrace) -> CodedResult<UndoInfo> {
        let TrackedHistory { context, run } = *self;
        let runs = context.runs;
        // Without a number, it has taken back only held changes.
        let (Some(&number), Some(entries)) = (redo.undo.own_numbers.first(), redo.trace.positions.clone()) else {
            return Ok(UndoInfo::default());
        };
        runs.write_back(&run.directory.0)?;
        let _reading = runs.ledger.read(number).context("cannot redo, since an undo is kept for a day at most")?;
        let of_undo = recorder(runs, &runs.ledger.get(number)?)?;
        let of_run = recorder(runs, run)?;
        let mut own = OwnChanges::of_undo(runs, run, format!("redo --run {}", run.number));
        own.status.undoes = Some(number);
        own.status.is_revert = true;
        let request = UndoRequest {
            paths: &[],
            since: 0,
            dry_run: redo.dry_run,
            is_open: &open_file_test(),
            new_recorder: &|| own.begin(),
        };
        let outcome = nexus_hostfs::redo(&of_run, &of_undo, entries, &request);
        own_numbers.extend(own.finish()?);
        let outcome = outcome.with_context(|| format!("cannot redo run {}", run.number))?;
        runs.ledger.change(number, false, |undo| undo.saved_bytes = of_undo.saved_bytes())?;
        if run.state != RunState::Running {
            runs.ledger.change(run.number, false, |run| run.saved_bytes = of_run.saved_bytes())?;
        }
        check_applied("redo", run, &outcome)?;
        Ok(report(run, outcome, &[], None))
    }

    fn check_room(&self, cause: StepCause) -> CodedResult<()> {
        let Some(recorder) = self.active_recorder() else { return Ok(()) };
        // A change fails if its old version cannot be saved, which a mere pause must not bring about.
        let saved_bytes = if cause == StepCause::Pause { recorder.saved_bytes() } else { 0 };
        let spare_bytes = self.context.runs.ledger.spare_bytes();
        if saved_bytes > spare_bytes || recorder.has_left_more_than(spare_bytes)? {
            return Err(error!(LimitExceeded, "the versions of further steps would take too much space")
                .hint("start a new run, free some space, or raise `nexus-fuse runs --expire-above`"));
        }
        Ok(())
    }

    fn add_point(&self, _cause: StepCause, _keep_sec: u64) -> CodedResult<Vec<String>> {
        let recorder =
            self.active_recorder().ok_or_else(|| error!(InvalidState, "run {} has ended", self.run.number))?;
        recorder.checkpoint()?;
        Ok(Vec::new())
    }

    fn last_point(&self) -> Option<u32> {
        Some(self.active_recorder()?.checkpoints())
    }

    fn may_concern(&self, path: &PathArgument) -> bool {
        let dir = &self.run.directory.0;
        let path = in_repository(self.run, path).or_else(|| path.absolute.clone());
        path.is_some_and(|RawPath(path)| path.starts_with(dir) || dir.starts_with(path))
    }

    fn versions(&self, path: &PathArgument) -> CodedResult<Vec<Version>> {
        let TrackedHistory { context, run } = *self;
        let _reading = context.runs.ledger.read(run.number)?;
        let recorder = recorder(context.runs, run)?;
        let path = relative_paths(
            &in_tree(run, std::slice::from_ref(path)),
            &run.directory.0,
            &format!("run {}", run.number),
        )?
        .concat();
        let mut all = Vec::new();
        let log = StepLog::read(&context.runs.ledger, run)?;
        for saved in nexus_hostfs::saved_versions(&recorder, &path)? {
            let mut status = version_status(run, &all, saved.stat());
            status.is_left = saved.is_left;
            status.checkpoint = log.checkpoint_at(saved.checkpoint);
            status.is_saved = saved.is_saved();
            all.push(Version {
                status,
                send: Box::new(move |out| Ok(std::io::copy(&mut saved.open()?, out).map(drop)?)),
            });
        }
        Ok(all)
    }

    /// Only a change saves a version.
    fn has_changed(&self, _path: &PathArgument, versions: &[Version]) -> bool {
        !versions.is_empty()
    }

    fn losses(&self, since: u32) -> CodedResult<Vec<LostWork>> {
        let TrackedHistory { context, run } = *self;
        // A run on a branch has changed only its own copy, and an undo destroys nothing by itself.
        if run.branch.is_some() || run.kind != RunKind::Run {
            return Ok(Vec::new());
        }
        let _reading = context.runs.ledger.read(run.number)?;
        let losses = nexus_hostfs::losses(&*recorder(context.runs, run)?, since)?;
        Ok(losses.into_iter().map(|loss| LostWork::below(&run.directory.0, loss)).collect())
    }

    fn reftable_changes(&self, extent: Extent<'_>, git_dir: &Path) -> CodedResult<Vec<Option<StackChange>>> {
        let TrackedHistory { context, run } = *self;
        let recorder = recorder(context.runs, run)?;
        let inner = match git_dir.strip_prefix(&run.directory.0) {
            Ok(inner) => inner.as_os_str().as_encoded_bytes(),
            Err(_) => LINKED_GIT_DIR,
        };
        Ok(nexus_hostfs::reftable_changes(&recorder, extent.span(), inner)?)
    }

    fn git_head(&self) -> Option<Vec<u8>> {
        tree(self.context.runs, self.run).ok()?.git_head()
    }

    fn drop_versions(&self) -> CodedResult<()> {
        let TrackedHistory { context, run } = *self;
        if run.state == RunState::Running {
            return Err(error!(Busy, "run {} is still running", run.number).hint("end it first"));
        }
        let _reading = context.runs.ledger.pin(Vec::new);
        context.runs.ledger.expire(run.number);
        Ok(())
    }
}

/// Opens the directory of a new run, and returns it also as its view will show it.
pub(super) fn open(context: &Context<'_>, run: &RunStatus, frozen: bool) -> CodedResult<(TrackedRun, Tracked)> {
    let runs = context.runs;
    let dir = &run.directory.0;
    let private = runs
        .private
        .as_ref()
        .ok_or_else(|| error!(Unsupported, "only a private volume tracks directories of the host"))?;
    Tree::open(dir, None).with_context(|| format!("cannot track {}", printable(dir)))?;
    let linked = Path::new(OsStr::from_bytes(LINKED_GIT_DIR));
    if run.repository.is_some()
        && let Some(taken) = dir.join(linked).parent().filter(|holder| holder.symlink_metadata().is_ok())
    {
        return Err(error!(AlreadyExists, "cannot track the repository, because {} is in the way", printable(taken))
            .hint("rename or remove that"));
    }
    if let Some(name) = &run.branch {
        runs.branches.prepare(runs, name, run, frozen)?;
    }
    runs.ledger.keep_reserve();
    let budget = Arc::new(RunBudget { ledger: runs.ledger.clone(), number: run.number });
    let recorder = Recorder::open(tree(runs, run)?, &runs.ledger.home(run.number), budget)?;
    let fs = HostFs::new(recorder.clone())?;
    // The volume has an empty directory at the same path, so that paths in the log and in rules are the host's.
    let mut site = FileId::ROOT;
    for above in dir.ancestors().collect::<Vec<_>>().into_iter().rev() {
        site = naming::make_directory(&context.served.volume, context.served.mounts.exports(), above)?;
    }
    let marker = private.marker(dir);
    if !marker.exists() {
        let write = || {
            std::fs::create_dir_all(marker.parent().unwrap_or(&private.0))
                .and_then(|()| std::fs::write(&marker, dir.as_os_str().as_bytes()))
        };
        write().with_context(|| format!("cannot write {}", marker.display()))?;
    }
    let mut shown = Tracked::new(site, fs.clone())?;
    if let Some(RawPath(repository)) = &run.repository {
        shown.link_repository(dir, linked, repository);
    }
    let ahead = Arc::new(WorkAhead::start(recorder.clone())?);
    Ok((TrackedRun { recorder, fs, ahead }, shown))
}

/// Identifies a directory, if its file system knows when it was created.
pub(super) fn identity(dir: &Path) -> Option<DirectoryIdentity> {
    let metadata = dir.metadata().ok()?;
    let birth = metadata.created().ok()?.duration_since(std::time::UNIX_EPOCH).ok()?;
    Some(DirectoryIdentity { inode: metadata.ino(), birth_ns: birth.as_nanos() as u64 })
}

/// Fails if a directory of the run has been moved away. `then` identified it at the start.
fn check_directory(run: &RunStatus, dir: &Path, then: Option<DirectoryIdentity>) -> CodedResult<()> {
    // Some file systems change one of the two by themselves.
    let is_other =
        |(then, now): (DirectoryIdentity, DirectoryIdentity)| then.inode != now.inode && then.birth_ns != now.birth_ns;
    if !dir.is_dir() || run.branch.is_none() && then.zip(identity(dir)).is_some_and(is_other) {
        return Err(error!(InvalidState, "the directory of run {} is no longer at {}", run.number, printable(dir))
            .hint("move it back"));
    }
    Ok(())
}

fn tree(runs: &Runs, run: &RunStatus) -> CodedResult<Tree> {
    let dir = &run.directory.0;
    check_directory(run, dir, run.identity)?;
    if let Some(name) = &run.branch {
        return runs.branches.tree(name);
    }
    let Some(RawPath(repository)) = &run.repository else {
        return Tree::open(dir, None).with_context(|| format!("cannot open {}", printable(dir)));
    };
    check_directory(run, repository, run.repository_identity)?;
    Tree::open_linked(dir, repository)
        .with_context(|| format!("cannot open {} with its repository {}", printable(dir), printable(repository)))
}

/// The record of a run. If that has ended, the caller must have pinned it with [`Ledger::pin`](super::Ledger::pin).
pub(super) fn recorder(runs: &Runs, run: &RunStatus) -> CodedResult<Arc<Recorder>> {
    if let Some(active) = runs.active.lock().get(&run.number).and_then(|active| active.tracked.as_ref()) {
        return Ok(active.recorder.clone());
    }
    // Opening would start a new journal, in which the run has changed nothing.
    let journal = runs.ledger.home(run.number).join("journal");
    if run.saved_bytes > 0 && journal.metadata().is_ok_and(|file| file.len() == 0) {
        return Err(error!(Damaged, "{} is damaged: it is empty", printable(&journal)));
    }
    let budget = Arc::new(Unlimited(Some(runs.ledger.clone())));
    Recorder::open(tree(runs, run)?, &runs.ledger.home(run.number), budget)
        .with_context(|| format!("cannot read the record of run {}", run.number))
}

/// Completes the record of a run that did not end, and returns the space that it takes.
pub(super) fn recover(runs: &Runs, run: &RunStatus) -> CodedResult<u64> {
    let recorder = recorder(runs, run)?;
    for path in nexus_hostfs::finish_interrupted(&recorder, &runs.ledger.home(run.number))? {
        tracing::warn!("run {} was interrupted, and {} has changed since, so it stays", run.number, printable(&path));
    }
    recorder.sync()?;
    Ok(recorder.saved_bytes())
}

/// Returns where a run's tree has a path of its linked repository.
fn in_repository(run: &RunStatus, path: &PathArgument) -> Option<RawPath> {
    let dir = &run.directory.0;
    let RawPath(path) = path.absolute.as_ref()?;
    let RawPath(repository) = run.repository.as_ref()?;
    if path.starts_with(dir) {
        return None;
    }
    let linked = dir.join(OsStr::from_bytes(LINKED_GIT_DIR));
    Some(RawPath(linked.iter().chain(path.strip_prefix(repository).ok()?).collect()))
}

/// Gives the paths in a run's linked repository those that its tree has for them. `.git` stands for all of it too.
fn in_tree(run: &RunStatus, paths: &[PathArgument]) -> Vec<PathArgument> {
    let mut all = paths.to_vec();
    for path in &mut all {
        if run.repository.is_some() && path.absolute == Some(RawPath(run.directory.0.join(".git"))) {
            path.absolute.clone_from(&run.repository);
        }
        if let Some(inner) = in_repository(run, path) {
            path.absolute = Some(inner);
        }
    }
    all
}

/// Makes paths relative to a directory. The directory itself, or one above it, stands for all.
pub(super) fn relative_paths(paths: &[PathArgument], dir: &Path, of: &str) -> CodedResult<Vec<Vec<u8>>> {
    if paths.iter().any(|path| path.absolute.as_ref().is_some_and(|path| dir.starts_with(&path.0))) {
        return Ok(Vec::new());
    }
    paths.iter().map(|path| Ok(relative(path, &[dir.to_owned()], of)?.as_os_str().as_bytes().to_vec())).collect()
}

pub(super) fn filter(selection: &PathSelection, dir: &Path, of: &str) -> CodedResult<Filter> {
    nexus_history::rules::filter::parse_excludes(&selection.exclude)?;
    Ok(Filter {
        paths: relative_paths(&selection.paths, dir, of)?,
        exclude: selection.exclude.clone(),
        all: selection.all,
        user_rules: selection.excludes_file.as_ref().map(|file| file.rules.clone()).unwrap_or_default(),
    })
}

/// Says whether a program has a file open. It asks Linux once, and only when it is called.
pub(super) fn open_file_test() -> impl Fn(FileNumber) -> bool {
    let open = LazyCell::new(|| WorkAhead::with_files_closed(open_files::all));
    move |file| open.contains(&OpenFile { device: file.device, inode: file.inode })
}

pub(super) fn database_in_use(path: &Path) -> CodedError {
    nexus_history::rules::units::in_use_error(path).into()
}

/// The changes that an undo or merge makes itself. They get a number once there are any.
pub(super) struct OwnChanges<'a> {
    runs: &'a Runs,
    pub status: RunStatus,
    begun: Cell<Option<(u64, Arc<Recorder>)>>,
}

impl<'a> OwnChanges<'a> {
    pub(super) fn new(
        runs: &'a Runs,
        kind: RunKind,
        dir: &Path,
        branch: Option<&str>,
        command: String,
    ) -> OwnChanges<'a> {
        let status = RunStatus {
            kind,
            directory: RawPath(dir.to_owned()),
            tracked: true,
            identity: identity(dir),
            branch: branch.map(str::to_owned),
            command,
            expires: now_sec() + OWN_KEEP_SEC,
            ..RunStatus::default()
        };
        OwnChanges { runs, status, begun: Cell::new(None) }
    }

    fn of_undo(runs: &'a Runs, run: &RunStatus, command: String) -> OwnChanges<'a> {
        let mut own = OwnChanges::new(runs, RunKind::Undo, &run.directory.0, run.branch.as_deref(), command);
        own.status.undoes = Some(run.number);
        own.status.repository.clone_from(&run.repository);
        own.status.repository_identity = run.repository_identity;
        own
    }

    /// Returns their recorder and its directory.
    pub(super) fn begin(&self) -> nexus_kernel::Result<(Arc<Recorder>, PathBuf)> {
        let begin = || -> CodedResult<_> {
            let run = self.runs.ledger.add(self.status.clone(), true)?;
            let recorder = recorder(self.runs, &run)?;
            self.begun.set(Some((run.number, recorder.clone())));
            Ok((recorder, self.runs.ledger.home(run.number)))
        };
        begin().map_err(|error| nexus_kernel::Error::Io(error.to_string()))
    }

    /// Returns their number, if there were any. The runs in the same directory see them from now on.
    pub(super) fn finish(self) -> CodedResult<Option<u64>> {
        let Some((number, recorder)) = self.begun.take() else { return Ok(None) };
        let open: Vec<_> =
            self.runs.active.lock().values().filter_map(|run| Some(run.tracked.as_ref()?.fs.clone())).collect();
        open.iter().for_each(|fs| fs.refresh());
        // After an error, the intent may be left, or staged files without one.
        nexus_hostfs::finish_interrupted(&recorder, &self.runs.ledger.home(number))?;
        if recorder.is_empty() {
            self.runs.ledger.remove(number);
            return Ok(None);
        }
        self.runs.ledger.change(number, true, |run| {
            run.state = RunState::Finished;
            run.saved_bytes = recorder.saved_bytes();
        })?;
        Ok(Some(number))
    }
}

/// The error of an undo or merge that has changed some paths, but not these.
pub(super) fn partial_failure(verb: &str, dir: &Path, failures: &[UndoNote]) -> CodedResult<()> {
    let Some(UndoNote { path, text }) = failures.first() else { return Ok(()) };
    let more = if failures.len() > 1 { format!(", and {} more paths", failures.len() - 1) } else { String::new() };
    Err(error!(Io, "cannot {verb} {} ({text}){more}; the rest is done", printable(&dir.join(path)))
        .hint(format!("remove the cause, and {verb} again")))
}

fn undo(
    context: &Context<'_>,
    run: &RunStatus,
    options: UndoOptions<'_>,
    own_numbers: &mut Vec<u64>,
    trace: &mut UndoTrace,
) -> CodedResult<UndoInfo> {
    let UndoOptions { part, rewind, paths, dry_run, force, picker } = options;
    let runs = context.runs;
    let Span { since, until } = options.extent(&StepLog::read(&runs.ledger, run)?)?.span();
    let dir = &run.directory.0;
    runs.write_back(dir)?;
    let _reading = runs.ledger.read(run.number)?;
    let recorder = recorder(runs, run)?;
    let command = match part {
        RunPart::Step(step) if rewind.is_some() => format!("rewind --run {} {step}", run.number),
        RunPart::Step(step) => format!("undo --run {} --step {step}", run.number),
        RunPart::Since(_) => format!("undo --run {}", run.number),
    };
    let mut own = OwnChanges::of_undo(runs, run, command);
    own.status.is_forced = force;
    let undone = std::iter::successors(Some(run.clone()), |run| runs.ledger.get(run.undoes?).ok());
    let original = undone.last().unwrap_or_else(|| run.clone());
    own.status.after_checkpoint = original.points.len().saturating_sub(1) as u32;
    // The original's record has the revert, so it must have what takes that back too. It cannot follow a directory's move.
    let is_open = original.kind == RunKind::Run && !matches!(original.state, RunState::Undone | RunState::Expired);
    let of_original =
        if run.is_revert && is_open && !recorder.has_moves() { Some(self::recorder(runs, &original)?) } else { None };
    own.status.is_revert = of_original.is_some() || run.kind == RunKind::Run && options.checkpoint().is_none();
    let named = relative_paths(&in_tree(run, paths), dir, &format!("run {}", run.number))?;
    let is_counted = !recorder.is_empty();
    let request =
        UndoRequest { paths: &named, since, dry_run, is_open: &open_file_test(), new_recorder: &|| own.begin() };
    let pick = picker.map(|picker| {
        move |change: TextChange<'_>| (picker.text)(TextChange { path: &place(run, change.path), ..change })
    });
    let first_entry = recorder.position() + 1;
    let outcome = if options.checkpoint().is_none() || of_original.is_some() {
        let pick = pick.as_ref().map(|pick| pick as _);
        nexus_hostfs::revert(
            &recorder,
            &request,
            Revert { until, reverts: rewind.unwrap_or_default(), force, pick, original: of_original.as_deref() },
        )
    } else if force {
        nexus_hostfs::force_undo(&recorder, &request)
    } else {
        nexus_hostfs::undo(&recorder, &request)
    };
    trace.positions = Some(first_entry..=recorder.position());
    own_numbers.extend(own.finish()?);
    let outcome = outcome.with_context(|| format!("cannot undo run {}", run.number))?;
    if run.state != RunState::Running {
        runs.ledger.change(run.number, false, |run| run.saved_bytes = recorder.saved_bytes())?;
    }
    if let Some(recorder) = of_original
        && original.state != RunState::Running
    {
        runs.ledger.change(original.number, false, |run| run.saved_bytes = recorder.saved_bytes())?;
    }
    check_applied(if rewind.is_some() { "rewind" } else { "undo" }, run, &outcome)?;
    Ok(UndoInfo { runs: u64::from(is_counted), ..report(run, outcome, &named, picker) })
}

/// Returns where the host has a path of a run's tree.
fn place(run: &RunStatus, path: &Path) -> PathBuf {
    let repository = run.repository.as_ref().map(|path| &*path.0);
    run.directory.0.join(shown_path(path.as_os_str().as_bytes(), repository)).components().collect()
}

fn check_applied(verb: &str, run: &RunStatus, outcome: &UndoOutcome) -> CodedResult<()> {
    if let Some(database) = &outcome.open_database {
        return Err(database_in_use(&place(run, database)));
    }
    let mut failures = outcome.failures.clone();
    for failure in &mut failures {
        failure.path = place(run, &failure.path);
    }
    partial_failure(verb, &run.directory.0, &failures)
}

fn report(run: &RunStatus, outcome: UndoOutcome, named: &[Vec<u8>], picker: Option<Picker<'_>>) -> UndoInfo {
    let place = |path: &Path| place(run, path);
    let shown = outcome.changes.into_iter().map(|UndoChange { path, action }| UndoChange {
        path: place(&path),
        action: if let UndoAction::MovedBack(from) = action { UndoAction::MovedBack(place(&from)) } else { action },
    });
    let shown: Vec<_> = shown.collect();
    if let Some(picker) = picker {
        (picker.changes)(&shown);
    }
    let kept: Vec<_> = outcome.kept.iter().map(|path| RawPath(place(path))).collect();
    let mut notes: Vec<_> = outcome
        .notes
        .iter()
        .rev()
        .take(MAX_NOTES)
        .rev()
        .map(|note| format!("{}: {}", printable(&place(&note.path)), note.text))
        .collect();
    notes.extend(
        (outcome.notes.len() > MAX_NOTES).then(|| format!("and {} more such paths", outcome.notes.len() - MAX_NOTES)),
    );
    for path in named.iter().map(|path| place(Path::new(OsStr::from_bytes(path)))) {
        let vacated = shown.iter().filter_map(|change| match &change.action {
            UndoAction::MovedBack(from) => Some(from),
            _ => None,
        });
        if !shown
            .iter()
            .map(|change| &change.path)
            .chain(vacated)
            .chain(kept.iter().map(|kept| &kept.0))
            .any(|done| done.starts_with(&path))
        {
            notes.push(format!("run {} has no change to undo at {}", run.number, printable(&path)));
        }
    }
    if !run.plain_notes.is_empty() {
        notes.push(format!(
            "run {} had --plain-builds, so install or build again if you need its build directories",
            run.number
        ));
    }
    notes.extend(run.branch.iter().map(|branch| {
        format!("run {} worked on the branch {branch}, so its paths here are those of that branch", run.number)
    }));
    let unsaved: BTreeSet<_> = outcome.unsaved.iter().map(|path| place(path)).cold_collect();
    let (unsaved, conflicting): (Vec<_>, Vec<_>) = kept.iter().cloned().partition(|path| unsaved.contains(&path.0));
    let mut summary = [undo_summary::of_changes(&shown), undo_summary::of_kept(&conflicting)].concat();
    summary.extend(
        undo_summary::of_kept(&unsaved)
            .into_iter()
            .map(|line| UndoLine { action: UndoLine::NOT_SAVED.to_owned(), ..line }),
    );
    UndoInfo {
        runs: 1,
        restored_count: shown.len() as u64,
        restored: shown.iter().take(MAX_REPORTED).map(|change| RawPath(change.path.clone())).collect(),
        kept_count: kept.len() as u64,
        summary,
        kept: kept.into_iter().take(MAX_REPORTED).collect(),
        snapshots: Vec::new(),
        notes,
    }
}
