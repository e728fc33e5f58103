//! Keeps build output from blocking a rewind or its redo. The owner usually builds or tests before going back.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use nexus_control::format::count;
use nexus_control::{PathArgument, PathSelection, RawPath, RunPart, RunStatus};
use nexus_errors::CodedResult;
use nexus_history::rules::ignore::build_directory_above;
use nexus_services::api::{UndoInfo, UndoLine};

use crate::runs::Context;
use crate::runs::steps::log::{Extent, StepLog};

/// The extensions of what compilers write beside their sources. Programs have none.
const COMPILED: [&str; 9] = ["a", "class", "d", "lo", "o", "pyc", "so", "tsbuildinfo", "wasm"];

/// The ignored build output that a run has changed from a step on.
pub(super) fn outputs(context: &Context<'_>, run: &RunStatus, step: u32) -> CodedResult<Vec<PathBuf>> {
    let log = StepLog::read(&context.runs.ledger, run)?;
    let extent = Extent { to: None, ..log.extent(RunPart::Step(step))? };
    let history = context.history(run);
    let reader = history.reader()?;
    let diffs = reader(extent, &PathSelection::default())?;
    let mut found = Vec::new();
    let mut others = Vec::new();
    for diff in &diffs {
        for path in diff.left_out().iter().filter(|path| path.is_relative() && !path.ends_with(".git")) {
            // The path may be the build directory itself.
            if build_directory_above(path.join("file").as_os_str().as_bytes()).is_some() {
                found.push(diff.top.join(path));
            } else if path.file_name().is_some_and(|name| !name.as_bytes().starts_with(b".")) {
                others.push(diff.top.join(path));
            }
        }
    }
    // Listing versions opens the record again.
    drop(diffs);
    drop(reader);
    for path in others {
        let is_compiled = match path.extension() {
            Some(extension) => COMPILED.iter().any(|known| extension == *known),
            None => {
                let file = PathArgument { typed: RawPath(path.clone()), absolute: Some(RawPath(path.clone())) };
                history.versions(&file).is_ok_and(|versions| !versions.is_empty())
            }
        };
        if is_compiled {
            found.push(path);
        }
    }
    Ok(found)
}

/// If all that an undo keeps is among `outputs`, reports that as a note instead of as conflicts.
pub(super) fn excuse(info: &mut UndoInfo, outputs: &[PathBuf]) {
    let is_kept = |line: &UndoLine| ["kept", UndoLine::NOT_SAVED, UndoLine::OFFLINE].contains(&line.action.as_str());
    let is_output = |line: &UndoLine| outputs.iter().any(|output| line.path.0.starts_with(output));
    if info.kept_count == 0 || outputs.is_empty() || info.summary.iter().any(|line| is_kept(line) && !is_output(line)) {
        return;
    }
    info.notes.push(format!("build output stays as it is at {}: build again", count(info.kept_count, "path")));
    info.summary.retain(|line| !is_kept(line));
    info.kept.clear();
    info.kept_count = 0;
}
