//! `nexus-fuse snapshot ls`: lists snapshots.

use std::path::PathBuf;

use clap::Args;
use nexus_control::{SnapshotStatus, calls};

use crate::exit::CommandResult;
use crate::output::{duration, size, table};
use crate::snapshots::zones::InnerZones;
use crate::snapshots::{CommonArgs, describe, directory};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse snapshot ls
  nexus-fuse snapshot ls /mnt/nexus/project --json

EXCLUSIVE is the content that only this snapshot holds, and that removing it would free.";

/// List snapshots, with their age and the space that each alone holds
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LsArgs {
    /// List only the snapshots of this directory and of the directories below it
    dir: Option<PathBuf>,
    /// Also list the internal snapshots that branches are based on, and the versions that undo keeps
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &LsArgs) -> CommandResult {
    let dir = args.dir.as_deref().map(directory).transpose()?;
    let volume = args.common.volume(dir.iter().map(|dir| dir.path.0.as_path()))?;
    let snapshots = volume.call(calls::list_snapshots(dir, args.all))?;
    InnerZones::below(&volume, snapshots.iter().map(|snapshot| &snapshot.of)).warn_without_snapshots(&snapshots);
    // A caller who may not ask for the total gets no note.
    if !snapshots.is_empty()
        && let Some(age) = volume.call(calls::snapshot_space()).ok().and_then(|space| space.measured_seconds_ago)
    {
        crate::output::warn(&format!("the sizes were measured {} ago, and files have changed since", duration(age)));
    }
    let lines = table(["NAME", "DIRECTORY", "AGE", "EXCLUSIVE", "EXPIRES"], snapshots.iter().map(row));
    args.common.format.print(&lines, &snapshots)
}

fn row(snapshot: &SnapshotStatus) -> [String; 5] {
    let left = |expires: i64| expires.abs_diff(snapshot.created).saturating_sub(snapshot.age_sec);
    [
        snapshot.name.clone(),
        describe(&snapshot.of),
        duration(snapshot.age_sec),
        snapshot.exclusive_bytes.map_or("-".to_owned(), size),
        snapshot.expires.map_or("never".to_owned(), |expires| format!("in {}", duration(left(expires)))),
    ]
}
