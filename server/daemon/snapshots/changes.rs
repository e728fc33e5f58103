//! Executes diff, merge and restore, and streams their results to the command line.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine};
use nexus::remote::messages::{conflict_name, status_name};
use nexus::snapshots::{
    Conflict, ConflictLines, Diff, DiffRequest, ExcludesFile, MergeOptions, MergeOrigin, MergeRights, NoteKind,
    PathChange, PathFilter, Selector, Side, TypedNote,
};
use nexus_control::{
    ChangeReport, ChangedPath, ConflictLinesStatus, ConflictStatus, DiffDetail, MergeSide, NameRef, OmittedPath, Parts,
    PathArgument, PathSample, PathSelection, RawPath, Reply, SnapshotReply, SnapshotRequest, UnmergedStatus,
};
use nexus_errors::CodedResult;
use nexus_kernel::FileId;
use nexus_kernel::model::FileKind;
use nexus_services::{Caller, WriteRights};

use super::places::{Places, relative, selector};
use crate::served::Served;

/// The most items in one part of a report. Even the longest paths keep it below the size limit of a reply.
const ITEMS_PER_PART: usize = 256;
/// The most bytes of a patch in one part.
const PATCH_PART_BYTES: usize = 256 << 10;
/// The most paths of a [`PathSample`].
const SAMPLED_PATHS: usize = 20;

/// Fails if a request is a restore that the guard of a hook vetoes.
pub(crate) fn check_guards(served: &Served, caller: &Caller, request: &SnapshotRequest) -> CodedResult<()> {
    let SnapshotRequest::Restore { snapshot, path } = request else { return Ok(()) };
    let (snapshot, path) = restored(served, snapshot, path.as_ref())?;
    Ok(served.volume.check_restore(caller, &snapshot, path.as_deref())?)
}

/// The snapshot of a restore, and the path in it unless all is restored.
fn restored(
    served: &Served,
    snapshot: &NameRef,
    path: Option<&PathArgument>,
) -> CodedResult<(Selector, Option<PathBuf>)> {
    let snapshot = selector(served, snapshot)?;
    let path = resolve(served, &[&snapshot], path.into_iter())?.pop().filter(|path| !path.as_os_str().is_empty());
    Ok((snapshot, path))
}

pub(super) fn restore(served: &Served, snapshot: &NameRef, path: Option<&PathArgument>) -> CodedResult<SnapshotReply> {
    let (snapshot, path) = restored(served, snapshot, path)?;
    let report = served.volume.snapshots().restore(&snapshot, path.as_deref())?;
    Ok(SnapshotReply::Restored { undo: report.undo, changed: report.changed })
}

pub(super) fn preview_restore(
    served: &Served,
    snapshot: &NameRef,
    path: Option<&PathArgument>,
    parts: &mut Parts<'_>,
) -> CodedResult<SnapshotReply> {
    let (snapshot, path) = restored(served, snapshot, path)?;
    let preview = served.volume.snapshots().preview_restore(&snapshot, path.as_deref())?;
    send(parts, preview.changes.iter().map(|change| changed_path(change, None)), |report| &mut report.changes)?;
    Ok(SnapshotReply::Restored { undo: None, changed: preview.changed })
}

pub(crate) fn sample(paths: Vec<PathBuf>) -> PathSample {
    PathSample { count: paths.len() as u64, paths: paths.into_iter().take(SAMPLED_PATHS).map(RawPath).collect() }
}

/// Describes what only a branch has, if there is anything. A branch that cannot be read must still be removable.
pub(super) fn unmerged(served: &Served, name: &str, excludes_file: Option<ExcludesFile>) -> Option<UnmergedStatus> {
    let branch = name.to_owned();
    let status =
        match served.volume.snapshots().unmerged_work(name, PathFilter { excludes_file, ..PathFilter::default() }) {
            Ok(work) => UnmergedStatus {
                branch,
                changes: sample(work.paths),
                refs: sample(work.refs),
                ignored: sample(work.ignored),
                error: missing_changes(served, name).map(|note| note.text),
            },
            Err(error) => UnmergedStatus { branch, error: Some(error.to_string()), ..UnmergedStatus::default() },
        };
    (status.has_work() || status.ignored.count > 0).then_some(status)
}

/// Warns if a branch that has just been compared may lack changes of a client.
fn missing_changes(served: &Served, name: &str) -> Option<TypedNote> {
    let notes = Places::new(served).notes(name);
    if let Some(why) = notes.incomplete {
        let has_abandoned_files = served.volume.snapshots().notes().has_abandoned_files(name);
        let kind = if has_abandoned_files { NoteKind::SessionLost } else { NoteKind::Incomplete };
        return Some(TypedNote::new(
            kind,
            format!("{name} is incomplete: {why}. A merge will need --accept-incomplete"),
        ));
    }
    if !notes.is_behind_client {
        return None;
    }
    Some(TypedNote::new(NoteKind::ClientSilent, format!("{name} may lack changes: its client does not answer")))
}

pub(crate) fn diff(
    served: &Served,
    from: &NameRef,
    to: Option<&NameRef>,
    selection: &PathSelection,
) -> CodedResult<Diff> {
    let from = selector(served, from)?;
    let to = to.map(|to| selector(served, to)).transpose()?;
    let filter = filter(served, &[&from].into_iter().chain(&to).collect::<Vec<_>>(), selection)?;
    let name = from.name.clone();
    let mut diff = served.volume.snapshots().diff(&DiffRequest { from, to, filter })?;
    diff.add_notes(missing_changes(served, &name));
    diff.add_notes(served.volume.snapshots().notes().open_files_warning(&name, &diff.changes));
    Ok(diff)
}

/// Streams a diff.
pub(crate) fn send_diff(diff: &Diff, detail: DiffDetail, parts: &mut Parts<'_>) -> CodedResult<SnapshotReply> {
    if matches!(detail, DiffDetail::Patch | DiffDetail::BinaryPatch) {
        let mut out = patch_sender(parts);
        let omitted = match detail {
            DiffDetail::BinaryPatch => diff.write_binary_patch(&mut out)?,
            _ => diff.write_patch(&mut out).map(|()| Vec::new())?,
        };
        out.flush()?;
        drop(out);
        let omitted = omitted.into_iter().map(|one| OmittedPath { path: RawPath(one.path), what: one.what.to_owned() });
        send(parts, omitted, |report| &mut report.omitted)?;
    } else {
        let lines = |change: &PathChange| (detail == DiffDetail::Lines).then(|| diff.line_counts(change)).flatten();
        let changes = diff.changes.iter().map(|change| changed_path(change, lines(change)));
        send(parts, changes, |report| &mut report.changes)?;
    }
    send_notes(parts, &diff.notes, &diff.typed_notes)?;
    send(parts, diff.left_out.iter().cloned().map(RawPath), |report| &mut report.left_out)?;
    Ok(SnapshotReply::Done)
}

pub(crate) fn side(side: MergeSide) -> Side {
    if side == MergeSide::Ours { Side::Ours } else { Side::Theirs }
}

struct ViewRights(WriteRights);

impl MergeRights for ViewRights {
    fn may_change_path(&self, dir: FileId, path: &Path) -> bool {
        self.0.may_change_path(dir, path)
    }

    fn may_move_directory(&self, dir: FileId, from: &Path, to: &Path) -> bool {
        self.0.may_move_directory(dir, from, to)
    }

    fn may_change(&self, file: FileId) -> bool {
        self.0.may_change(file)
    }
}

/// Merges the paths of `selection`, which replaces the filter of `options`.
pub(super) fn merge(
    served: &Served,
    name: &str,
    caller: &Caller,
    selection: &PathSelection,
    options: MergeOptions,
    parts: &mut Parts<'_>,
) -> CodedResult<SnapshotReply> {
    let options = MergeOptions { filter: filter(served, &[&Selector::from(name)], selection)?, ..options };
    let origin = MergeOrigin { principal: caller.principal.clone(), job: None };
    let manager = served.volume.snapshots();
    let mut merged = match caller.is_admin() {
        true => manager.merge_for(name, &options, &origin)?,
        false => {
            let rights = ViewRights(served.volume.service_manager().write_rights(caller)?);
            manager.merge_within(name, &options, &origin, &rights)?
        }
    };
    if options.dry_run {
        merged.add_notes(missing_changes(served, name));
        merged.add_notes(manager.notes().open_files_warning(name, &merged.changes));
    }
    send(parts, merged.changes.iter().map(|change| changed_path(change, None)), |report| &mut report.changes)?;
    send(parts, merged.conflicts.into_iter().map(conflict_status), |report| &mut report.conflicts)?;
    send(parts, merged.resolved.into_iter().map(conflict_status), |report| &mut report.resolved)?;
    send(parts, super::commits::left_out(served, name, &merged.left_out).into_iter(), |report| &mut report.commits)?;
    send(parts, merged.left_out.into_iter().map(RawPath), |report| &mut report.left_out)?;
    send(parts, merged.marked.into_iter().map(RawPath), |report| &mut report.marked)?;
    send(parts, merged.conflict_lines.into_iter().map(conflict_lines), |report| &mut report.conflict_lines)?;
    send_notes(parts, &merged.notes, &merged.typed_notes)?;
    if merged.undo.is_some() {
        let report = ChangeReport { undo: merged.undo, ..ChangeReport::default() };
        parts(Reply::Snapshots { answer: SnapshotReply::Report(report) })?;
    }
    Ok(SnapshotReply::Done)
}

/// Makes paths relative to the top of the snapshots or the branch `names`.
fn resolve<'a>(
    served: &Served,
    names: &[&Selector],
    paths: impl ExactSizeIterator<Item = &'a PathArgument>,
) -> CodedResult<Vec<PathBuf>> {
    let Some(first) = names.first().filter(|_| paths.len() > 0) else { return Ok(Vec::new()) };
    let mut places = Places::new(served);
    let tops = names.iter().map(|name| places.tops(name)).collect::<Result<Vec<_>, _>>()?.concat();
    paths.map(|path| relative(path, &tops, &first.name)).collect()
}

pub(crate) fn filter(served: &Served, names: &[&Selector], selection: &PathSelection) -> CodedResult<PathFilter> {
    let mut paths = resolve(served, names, selection.paths.iter())?;
    if paths.iter().any(|path| path.as_os_str().is_empty()) {
        // The top directory covers the others.
        paths.clear();
    }
    Ok(PathFilter {
        paths,
        exclude: selection.exclude.clone(),
        all: selection.all,
        excludes_file: selection.excludes_file.clone(),
    })
}

/// Sends `items` as one list of a report.
pub(crate) fn send<T>(
    parts: &mut Parts<'_>,
    items: impl Iterator<Item = T>,
    list: fn(&mut ChangeReport) -> &mut Vec<T>,
) -> CodedResult<()> {
    let mut items = items.peekable();
    while items.peek().is_some() {
        let mut report = ChangeReport::default();
        list(&mut report).extend(items.by_ref().take(ITEMS_PER_PART));
        parts(Reply::Snapshots { answer: SnapshotReply::Report(report) })?;
    }
    Ok(())
}

/// Sends notes as text, and again with their kinds. `--json` prints both.
fn send_notes(parts: &mut Parts<'_>, notes: &[String], known: &[TypedNote]) -> CodedResult<()> {
    send(parts, notes.iter().cloned(), |report| &mut report.notes)?;
    send(parts, TypedNote::of_all(notes, known).into_iter(), |report| &mut report.typed_notes)
}

/// Returns a writer for the parts of a patch.
pub(crate) fn patch_sender<'a>(parts: &'a mut Parts<'_>) -> impl Write + 'a {
    BufWriter::with_capacity(PATCH_PART_BYTES, PatchSender(parts))
}

/// Sends what is written to it as the parts of a patch.
struct PatchSender<'a>(&'a mut Parts<'a>);

impl Write for PatchSender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = bytes.get(..PATCH_PART_BYTES).unwrap_or(bytes);
        let answer = SnapshotReply::Patch(BASE64_STANDARD.encode(part));
        (self.0)(Reply::Snapshots { answer }).map(|()| part.len()).map_err(io::Error::from)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Regular => "file",
        FileKind::Directory | FileKind::Mount => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => "special",
    }
}

pub(crate) fn changed_path(change: &PathChange, lines: Option<(u64, u64)>) -> ChangedPath {
    ChangedPath {
        status: status_name(change.status).to_owned(),
        path: RawPath(change.path.clone()),
        old_path: change.old_path.clone().map(RawPath),
        kind: kind_name(change.kind).to_owned(),
        added_lines: lines.map(|(added, _)| added),
        deleted_lines: lines.map(|(_, deleted)| deleted),
    }
}

fn conflict_lines(ConflictLines { path, line, ours, theirs, .. }: ConflictLines) -> ConflictLinesStatus {
    ConflictLinesStatus { path: RawPath(path), line, ours, theirs }
}

pub(crate) fn conflict_status(conflict: Conflict) -> ConflictStatus {
    let kind = conflict_name(conflict.kind);
    ConflictStatus { path: RawPath(conflict.path), kind: kind.to_owned(), message: conflict.kind.to_string() }
}
