//! `nexus-fuse branch ls`: lists the branches of a volume.

use clap::Args;
use nexus_control::{BranchStatus, calls};

use super::mount::mounted_at;
use crate::exit::CommandResult;
use crate::output::{duration, table, warn};
use crate::services::time;
use crate::snapshots::{CommonArgs, describe};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse branch ls
  nexus-fuse branch ls --mount /mnt/nexus --json";

/// List the branches of a volume
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LsArgs {
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &LsArgs) -> CommandResult {
    let branches = args.common.volume([])?.call(calls::list_branches())?;
    let lines = table(["NAME", "PARENT", "FROM", "AGE", "MOUNTED AT"], branches.iter().map(row));
    let notes = branches.iter().flat_map(|branch| {
        let expires = branch.expires.map(|expires| {
            // The daemon's clock decides.
            if expires <= branch.created.saturating_add_unsigned(branch.age_sec) {
                format!(
                    "expired at {}, and is kept for three days: `nexus-fuse branch set --ttl` brings it back",
                    time(expires)
                )
            } else {
                format!("expires at {}", time(expires))
            }
        });
        let incomplete = branch.incomplete.iter().map(|why| format!("is incomplete: {why}"));
        expires.into_iter().chain(incomplete).map(|note| format!("{} {note}", branch.name))
    });
    if !args.common.format.json {
        notes.for_each(|note| warn(&note));
    }
    args.common.format.print(&lines, &branches)
}

fn row(branch: &BranchStatus) -> [String; 5] {
    [
        branch.name.clone(),
        branch.parent.as_ref().map_or("(in a zone that is not open)".to_owned(), describe),
        branch.from.clone().unwrap_or("-".to_owned()),
        duration(branch.age_sec),
        mounted_at(branch).unwrap_or("-".to_owned()),
    ]
}
