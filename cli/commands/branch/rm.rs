//! `nexus-fuse branch rm`: unmounts and removes branches.

use clap::Args;
use nexus_control::{PathSample, UnmergedStatus, calls};
use serde_json::json;

use crate::commands::undo::accept::holding_runs;
use crate::exit::CommandResult;
use crate::output::{check_status, count, warn};
use crate::progress::Progress;
use crate::snapshots::{CommonArgs, branch_directory, excludes, first_paths};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse branch rm attempt
  nexus-fuse branch rm --if-merged attempt-1 attempt-2

Changes and git commits that were not merged are lost, and the command names them. A mounted branch is
unmounted first. If one of the branches is in use, none is removed.";

/// Remove branches, with their unmerged changes
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RmArgs {
    /// The branches
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
    /// Remove nothing, and exit with 1, if a branch has changes or git commits that its directory lacks. Ignored files
    /// do not count
    #[arg(long)]
    if_merged: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &RmArgs) -> CommandResult {
    let volume = args.common.volume([])?;
    volume.check_writable()?;
    let names = args.names.clone();
    let excludes_file =
        |name: &String| (name.clone(), excludes::for_directory(&volume, || branch_directory(&volume, name)));
    let excludes_files = names.iter().map(excludes_file).collect();
    let holding: Vec<_> = names.iter().flat_map(|name| holding_runs(&volume, name)).collect();
    let call = calls::discard_branches(names.clone(), args.if_merged, excludes_files);
    let calls::Discarded { removed, unmerged } = Progress::during("removing", || volume.call(call))?;
    let names = if removed { names } else { Vec::new() };
    let lines: Vec<_> = names.iter().map(|name| format!("removed branch {name}")).collect();
    let _ = args.common.format.print(&lines, &json!({ "removed": names, "unmerged": unmerged }))?;
    unmerged.iter().for_each(|status| warn_of_unmerged(status, removed));
    if removed {
        for run in holding {
            warn(&format!(
                "run {run} holds changes that no merge has taken. While that run is kept, `nexus-fuse accept --run {run}` applies them"
            ));
        }
    } else {
        if unmerged.iter().any(|status| status.refs.count > 0) {
            warn("`merge --commits` copies git branches: to keep a stash or a tag, put a git branch on it first");
        }
        if unmerged.iter().flat_map(|status| &status.changes.paths).any(|path| path.0.ends_with(".git/index")) {
            warn("git has staged content that no working file has: check it out or commit it in the branch first");
        }
        warn("nothing was removed: merge that work first, or leave out --if-merged to drop it");
    }
    Ok(check_status(removed))
}

fn warn_of_unmerged(UnmergedStatus { branch, changes, refs, ignored, error }: &UnmergedStatus, removed: bool) {
    let say = |sample: &PathSample, what: String| {
        let paths = first_paths(&sample.paths, sample.count);
        match removed {
            _ if sample.count == 0 => {}
            true => warn(&format!("dropped {what} of branch {branch}: {paths}")),
            false => warn(&format!("branch {branch} has {what}: {paths}")),
        }
    };
    say(changes, count(changes.count, "unmerged change"));
    say(refs, format!("unmerged commits on {}", count(refs.count, "git ref")));
    if removed {
        say(ignored, format!("the changes to {}", count(ignored.count, "ignored path")));
    }
    if let Some(error) = error {
        warn(&format!("it is not known whether all of branch {branch} was merged: {error}"));
    }
}
