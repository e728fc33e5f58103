//! `nexus-fuse snapshot rm`: removes snapshots.

use std::path::PathBuf;

use clap::Args;
use nexus_control::SnapshotRequest;
use serde_json::json;

use crate::exit::CommandResult;
use crate::progress::Progress;
use crate::snapshots::{CommonArgs, hints, name};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse snapshot rm before-upgrade
  nexus-fuse snapshot rm /mnt/nexus/project/.snapshots/auto-*

The content that no other snapshot, branch or file holds is freed in the background. A snapshot that
a branch depends on cannot be removed.";

/// Remove snapshots
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RmArgs {
    /// The snapshots
    #[arg(value_name = "NAME", required = true)]
    names: Vec<PathBuf>,
    /// In a zone, remove a snapshot even if branches of other members depend on it. Those branches become unusable
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Snapshots per request, so that it stays below the size limit of the control protocol.
const BATCH: usize = 64;

/// Runs the command.
pub(super) fn run(args: &RmArgs) -> CommandResult {
    let snapshots = args.names.iter().map(|typed| name(typed)).collect::<Result<Vec<_>, _>>()?;
    let volume = args.common.volume(hints(&snapshots, &[]))?;
    volume.check_writable()?;
    for batch in snapshots.chunks(BATCH) {
        let request = SnapshotRequest::Remove { snapshots: batch.to_vec(), force: args.force };
        Progress::during("removing", || volume.send(request))?;
    }
    let names: Vec<_> = snapshots.iter().map(|snapshot| &snapshot.name).collect();
    let lines: Vec<_> = names.iter().map(|name| format!("removed snapshot {name}")).collect();
    args.common.format.print(&lines, &json!({ "removed": names }))
}
