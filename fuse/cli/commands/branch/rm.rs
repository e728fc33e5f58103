//! `nexus-fuse branch rm`: unmounts and removes branches.

use clap::Args;
use serde_json::json;

use crate::cli::CommandResult;
use crate::cli::snapshots::{CommonArgs, ask};
use crate::control::SnapshotRequest;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse branch rm attempt
  nexus-fuse branch rm attempt-1 attempt-2

Changes that were not merged are lost. A mounted branch is unmounted first. If one of the branches is
in use, none is removed.";

/// Remove branches, with their unmerged changes
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct RmArgs {
    /// The branches
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub fn run(args: &RmArgs) -> CommandResult {
    let volume = args.common.volume([])?;
    volume.check_writable()?;
    ask(&volume, SnapshotRequest::RemoveBranches { names: args.names.clone() })?;
    let lines: Vec<_> = args.names.iter().map(|name| format!("removed branch {name}")).collect();
    args.common.format.print(&lines, &json!({ "removed": args.names }))
}
