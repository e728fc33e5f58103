//! `nexus-fuse snapshot create`: takes a snapshot of a directory.

use std::path::PathBuf;

use clap::Args;
use nexus_control::calls;
use nexus_kernel::util::text::printable;

use crate::exit::CommandResult;
use crate::snapshots::CommonArgs;
use crate::snapshots::zones::InnerZones;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse snapshot create /mnt/nexus/project before-upgrade
  nexus-fuse snapshot create .    # named after the time

The snapshot holds every write that has returned on this machine, and copies no content. It appears,
read-only, as DIR/.snapshots/NAME. Zones and attached buckets below DIR are not part of it.";

/// Take a snapshot of a directory
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CreateArgs {
    /// A directory in a volume, zone or branch
    dir: PathBuf,
    /// The snapshot's name [default: the current time]
    name: Option<String>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &CreateArgs) -> CommandResult {
    let (volume, dir) = args.common.directory(&args.dir)?;
    volume.check_writable()?;
    let path = dir.path.0.clone();
    let snapshot = volume.call(calls::create_snapshot(dir, args.name.clone()))?;
    InnerZones::below(&volume, [&snapshot.of]).warn_not_in_snapshot();
    let line = format!("created snapshot {} of {}", snapshot.name, printable(&path));
    args.common.format.print(&[line], &snapshot)
}
