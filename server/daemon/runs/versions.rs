//! Lists and sends the versions that a run has saved.

use std::io::Write;

use nexus_control::{Parts, PathArgument, RunSelector, RunStatus, VersionStatus};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;

use super::Context;
use super::selection::{find, usable};
use crate::snapshots::changes;

/// How many of a directory's last runs are searched for a file.
const MAX_SEARCHED_RUNS: usize = 50;

/// Returns the versions from the last of the selected runs that has any.
pub(super) fn list(
    context: &Context<'_>,
    selector: &RunSelector,
    path: &PathArgument,
) -> CodedResult<Vec<VersionStatus>> {
    let found = find(context, selector)?;
    let runs = usable(context, if let RunSelector::LastIn(dir) = selector { context.runs_in(dir) } else { found }, 0)?;
    for run in runs.iter().rev().take(MAX_SEARCHED_RUNS) {
        let history = context.history(run);
        let versions = history.versions(path)?;
        if !versions.is_empty() && (runs.len() == 1 || history.has_changed(path, &versions)) {
            return Ok(versions.into_iter().map(|version| version.status).collect());
        }
    }
    let last = runs.last().map_or(0, |run| run.number);
    let who = if let [only] = &runs[..] { format!("run {} has", only.number) } else { "these runs have".to_owned() };
    Err(error!(NotFound, "{who} saved no version of a regular file {}", printable(&path.typed.0))
        .hint(format!("`nexus-fuse diff --run {last} --all --name-status` lists what that run has changed")))
}

pub(super) fn send(
    context: &Context<'_>,
    run: &RunStatus,
    path: &PathArgument,
    number: u32,
    parts: &mut Parts<'_>,
) -> CodedResult<()> {
    usable(context, vec![run.clone()], 0)?;
    let subject = format!("version {number} of {}", printable(&path.typed.0));
    let version = context.history(run).versions(path)?.into_iter().find(|version| version.status.version == number);
    let version =
        version.ok_or_else(|| error!(NotFound, "run {} has no {subject}", run.number).hint("--list shows them"))?;
    if !version.status.is_saved {
        return Err(error!(NotFound, "run {} has not kept the content of {subject}", run.number)
            .hint("if an undo has restored that version, it was moved back into the project"));
    }
    let mut out = changes::patch_sender(parts);
    (version.send)(&mut out)?;
    Ok(out.flush()?)
}
