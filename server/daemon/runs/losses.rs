//! Says what a run has destroyed that its diff does not show: the work of others, and ignored files.

use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus::remote::messages::status_name;
use nexus_control::format::count;
use nexus_control::{PathArgument, PathSelection, RawPath, RunStatus, StepNews};
use nexus_errors::CodedResult;
use nexus_held::shell_word;
use nexus_history::ChangeStatus;
use nexus_history::rules::undo::{has_generated_name, is_compiled};
use nexus_kernel::model::FileKind;
use nexus_kernel::util::text::printable;

use super::Context;
use super::diffs::RunDiff;
use super::history::{LostWork, Reader, RunHistory, flags_for};
use super::steps::log::{Extent, StepLog};
use crate::snapshots::changes::kind_name;

/// The most paths, and the most steps, that are named.
const MAX_NAMED: usize = 5;
const MAX_NEWS_PATHS: usize = 100;

fn listed(mut names: Vec<String>) -> String {
    if names.len() > MAX_NAMED {
        let more = format!("and {} more", names.len() - MAX_NAMED);
        names.splice(MAX_NAMED.., [more]);
    }
    names.join(", ")
}

fn shown<'a>(run: &RunStatus, path: &'a Path) -> &'a Path {
    path.strip_prefix(&run.directory.0).unwrap_or(path)
}

/// Returns a notice for each of the last steps that have destroyed something, with the command that brings that back.
pub(super) fn notices(run: &RunStatus, log: &StepLog, losses: &[LostWork]) -> Vec<String> {
    let steps: Vec<_> = losses.chunk_by(|one, next| log.step_at(one.point) == log.step_at(next.point)).collect();
    let mut notices = Vec::new();
    let flags = flags_for(run);
    if steps.len() > MAX_NAMED {
        notices
            .push(format!("{} destroyed work of others too", count((steps.len() - MAX_NAMED) as u64, "earlier step")));
    }
    for of_step in steps.iter().rev().take(MAX_NAMED).rev() {
        let step = of_step.first().map_or(1, |loss| log.step_at(loss.point));
        let mut names = Vec::new();
        let mut words = Vec::new();
        for LostWork { path, lines, replaced_by, .. } in *of_step {
            let size = lines.map(|lines| format!(" ({})", count(lines as u64, "line"))).unwrap_or_default();
            names.push(format!("{}{size}", printable(shown(run, path))));
            words.extend(replaced_by.iter().chain([path]).map(shell_word));
        }
        // Without paths, the command undoes the whole step.
        let paths = if words.len() > MAX_NAMED { String::new() } else { format!(" {}", words.join(" ")) };
        notices.push(format!(
            "step {step} destroyed work that this run did not write, and that git does not have: {}. \
             `nexus-fuse undo {flags} --step {step}{paths}` brings it back. If a later step is in the way, \
             `nexus-fuse show {flags} --list FILE` has the versions",
            listed(names),
        ));
    }
    notices
}

/// Returns what a run has held or destroyed since the prompt before its last.
pub(super) fn take_news(context: &Context<'_>, number: u64) -> CodedResult<StepNews> {
    let run = context.run(number)?;
    let log = StepLog::read(&context.runs.ledger, &run)?;
    let lost = context.history(&run).losses(log.point_of_previous_prompt())?;
    // It comes last, since it forgets what it returns.
    let held = context.runs.held.take_news(number)?;
    Ok(StepNews {
        notices: [notices(&run, &log, &lost), held.notices].concat(),
        held: held.paths.into_iter().take(MAX_NEWS_PATHS).map(RawPath).collect(),
        destroyed: lost.into_iter().take(MAX_NEWS_PATHS).map(|loss| RawPath(loss.path)).collect(),
    })
}

/// Returns the ignored files that a run has deleted, as far as their names do not show them to be build output.
pub(super) fn deleted_ignored(
    run: &RunStatus,
    reader: &Reader<'_>,
    extent: Extent<'_>,
    diffs: &[RunDiff],
) -> CodedResult<Vec<DeletedFile>> {
    let mut tops = Vec::new();
    for diff in diffs {
        let is_searched = |top: &&PathBuf| {
            top.is_relative() && !top.ends_with(".git") && !has_generated_name(top.as_os_str().as_bytes())
        };
        tops.extend(diff.left_out().iter().filter(is_searched).map(|top| diff.top.join(top)));
    }
    let mut deleted = Vec::new();
    // A run on a branch has changed only its own copy.
    if tops.is_empty() || run.branch.is_some() {
        return Ok(deleted);
    }
    let paths = tops.iter().map(|top| argument(top)).collect();
    for diff in reader(extent, &PathSelection { all: true, paths, ..PathSelection::default() })? {
        let gone: Vec<_> = diff.paths(false).filter(|one| one.status == status_name(ChangeStatus::Deleted)).collect();
        for file in gone.iter().filter(|one| one.kind == kind_name(FileKind::Regular)) {
            let path = diff.top.join(&file.path.0);
            let Some(top) = tops.iter().find(|top| path.starts_with(top)) else { continue };
            if !has_generated_name(file.path.0.as_os_str().as_bytes()) {
                let is_top_gone = path != *top && gone.iter().any(|one| diff.top.join(&one.path.0) == *top);
                deleted.push(DeletedFile { directory: is_top_gone.then(|| top.clone()), path });
            }
        }
    }
    Ok(deleted)
}

pub(super) struct DeletedFile {
    path: PathBuf,
    /// The ignored directory that has gone with it.
    directory: Option<PathBuf>,
}

fn argument(path: &Path) -> PathArgument {
    PathArgument { typed: RawPath(path.to_owned()), absolute: Some(RawPath(path.to_owned())) }
}

/// Whether a deleted file was a program, which has no extension to tell by.
fn was_program(history: &dyn RunHistory, path: &Path) -> bool {
    let Some(version) = history.versions(&argument(path)).ok().and_then(|all| all.into_iter().next()) else {
        return false;
    };
    let mut start = [0; 4];
    // It fails once the buffer is full.
    let _ = (version.send)(&mut start.as_mut_slice() as &mut dyn Write);
    is_compiled(&start)
}

/// Names some deleted ignored files. No reader of the run may be open.
pub(super) fn deleted_notice(run: &RunStatus, history: &dyn RunHistory, deleted: &[DeletedFile]) -> Option<String> {
    let mut names = Vec::new();
    for (index, DeletedFile { path, directory }) in deleted.iter().enumerate() {
        let name = match directory {
            Some(dir) => format!("{}/", printable(shown(run, dir))),
            // Each look reads the run's record.
            None if index < 4 * MAX_NAMED && path.extension().is_none() && was_program(history, path) => continue,
            None => printable(shown(run, path)).to_string(),
        };
        if names.last() != Some(&name) {
            names.push(name);
        }
    }
    (!names.is_empty()).then(|| {
        let size = count(names.len() as u64, "ignored path");
        format!("{size} deleted: {}. `nexus-fuse undo {} PATH` brings one back", listed(names), flags_for(run))
    })
}
