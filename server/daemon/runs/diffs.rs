//! [`RunDiff`]: a run's changes in one directory, wherever they are recorded, and the forms in which they are sent.

use std::io::Write;
use std::path::{Path, PathBuf};

use nexus::remote::messages::status_name;
use nexus_control::{
    ChangeCounts, ChangedPath, DiffDetail, FileSides, OmittedPath, Parts, RawPath, Reply, RunReply, StepFile,
};
use nexus_errors::CodedResult;
use nexus_hostfs::{Change, Diff, shown_path};
use nexus_kernel::model::FileKind;

use crate::snapshots::changes;

/// The lines of more files are not counted.
pub(super) const MAX_COUNTED_FILES: u64 = 2000;

pub(crate) struct RunDiff {
    pub changes: Changes,
    /// Where its paths start.
    pub top: PathBuf,
    /// Names the ignored files that have changed and that their owner may run.
    pub notice: Option<String>,
}

pub(crate) enum Changes {
    InVolume(Box<nexus::snapshots::Diff>),
    OnHost(Box<Diff>),
}

#[derive(Clone, Copy)]
pub(crate) enum Format {
    Report(DiffDetail),
    /// Both versions of each file.
    Sides,
}

/// A directory counts only if it was renamed.
fn is_counted(change: &ChangedPath) -> bool {
    change.kind != changes::kind_name(FileKind::Directory) || change.old_path.is_some()
}

impl RunDiff {
    pub(super) fn paths(&self, with_lines: bool) -> Box<dyn Iterator<Item = ChangedPath> + '_> {
        match &self.changes {
            Changes::InVolume(diff) => Box::new(diff.changes.iter().map(move |change| {
                changes::changed_path(change, if with_lines { diff.line_counts(change) } else { None })
            })),
            Changes::OnHost(diff) => Box::new(diff.changes.iter().map(move |change| {
                changed_path(change, if with_lines { change.line_counts() } else { None }, diff.repository.as_deref())
            })),
        }
    }

    pub(super) fn texts(&self, index: usize) -> Option<[Vec<u8>; 2]> {
        match &self.changes {
            Changes::InVolume(diff) => diff.texts(diff.changes.get(index)?),
            Changes::OnHost(diff) => diff.changes.get(index)?.whole_texts(),
        }
    }

    pub(super) fn left_out(&self) -> &[PathBuf] {
        match &self.changes {
            Changes::InVolume(diff) => &diff.left_out,
            Changes::OnHost(diff) => &diff.left_out,
        }
    }

    /// Its files, without their programs.
    pub(super) fn files(&self) -> impl Iterator<Item = StepFile> {
        self.paths(true).filter(is_counted).map(|change| StepFile {
            absolute_path: RawPath(self.top.join(&change.path.0)),
            change,
            programs: Vec::new(),
        })
    }

    pub(super) fn count(diffs: &[RunDiff]) -> ChangeCounts {
        let all = |with_lines| diffs.iter().flat_map(move |diff| diff.paths(with_lines)).filter(is_counted);
        let files = all(false).count() as u64;
        let add = |sum: (u64, u64), one: ChangedPath| {
            (sum.0 + one.added_lines.unwrap_or(0), sum.1 + one.deleted_lines.unwrap_or(0))
        };
        let lines = (files <= MAX_COUNTED_FILES).then(|| all(true).fold((0, 0), add));
        ChangeCounts { files, lines, ignored: diffs.iter().map(|diff| diff.left_out().len() as u64).sum() }
    }

    pub(super) fn send(self, format: Format, parts: &mut Parts<'_>) -> CodedResult<()> {
        let detail = match format {
            Format::Report(detail) => detail,
            Format::Sides => self.send_sides(parts).map(|()| DiffDetail::Names)?,
        };
        match self.changes {
            Changes::InVolume(diff) => drop(changes::send_diff(&diff, detail, parts)?),
            Changes::OnHost(diff) => send_diff(*diff, detail, parts)?,
        }
        changes::send(parts, self.notice.into_iter(), |report| &mut report.notes)
    }

    fn send_sides(&self, parts: &mut Parts<'_>) -> CodedResult<()> {
        for (index, change) in self.paths(false).enumerate().filter(|(_, change)| is_counted(change)) {
            let texts = if change.kind == changes::kind_name(FileKind::Directory) { None } else { self.texts(index) };
            let sizes_bytes = texts.as_ref().map(|texts| texts.each_ref().map(|text| text.len() as u64));
            parts(Reply::Runs { answer: RunReply::Sides(Box::new(FileSides { change, sizes_bytes })) })?;
            let mut out = changes::patch_sender(parts);
            texts.iter().flatten().try_for_each(|text| out.write_all(text))?;
            out.flush()?;
        }
        Ok(())
    }
}

pub(super) fn changed_path(change: &Change, lines: Option<(u64, u64)>, repository: Option<&Path>) -> ChangedPath {
    let raw = |path: &[u8]| RawPath(shown_path(path, repository));
    ChangedPath {
        status: status_name(change.status()).to_owned(),
        path: raw(&change.path),
        old_path: change.old_path.as_deref().map(raw),
        kind: changes::kind_name(change.kind()).to_owned(),
        added_lines: lines.map(|(added, _)| added),
        deleted_lines: lines.map(|(_, deleted)| deleted),
    }
}

pub(super) fn send_diff(diff: Diff, detail: DiffDetail, parts: &mut Parts<'_>) -> CodedResult<()> {
    if matches!(detail, DiffDetail::Patch | DiffDetail::BinaryPatch) {
        let mut out = changes::patch_sender(parts);
        let omitted = diff.write_patch(&mut out, detail == DiffDetail::BinaryPatch)?;
        out.flush()?;
        drop(out);
        let omitted =
            omitted.into_iter().map(|(path, what)| OmittedPath { path: RawPath(path), what: what.to_owned() });
        if detail == DiffDetail::BinaryPatch {
            changes::send(parts, omitted, |report| &mut report.omitted)?;
        }
    } else {
        let lines = |change: &Change| (detail == DiffDetail::Lines).then(|| change.line_counts()).flatten();
        let all = diff.changes.iter().map(|change| changed_path(change, lines(change), diff.repository.as_deref()));
        changes::send(parts, all, |report| &mut report.changes)?;
    }
    changes::send(parts, diff.notes.into_iter(), |report| &mut report.notes)?;
    changes::send(parts, diff.left_out.into_iter().map(RawPath), |report| &mut report.left_out)
}
