//! `nexus-fuse branch mount`: mounts an existing branch.

use std::path::PathBuf;

use clap::Args;

use super::references::warn_of_references;
use super::{mount_point, mounted_at};
use crate::CommandResult;
use crate::args::typed_path;
use crate::snapshots::{CommonArgs, ask, unexpected};
use nexus_control::{SnapshotReply, SnapshotRequest};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse branch mount attempt                 # where it was last
  nexus-fuse branch mount attempt /mnt/attempt

A branch is mounted in one place at a time, with the options of the volume's first mount.
`nexus-fuse umount MOUNTPOINT` unmounts it, and so does unmounting the volume.";

/// Mount a branch
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct MountArgs {
    /// The branch
    name: String,
    /// An empty directory, which is created if it is missing [default: where the branch was mounted last]
    mountpoint: Option<PathBuf>,
    /// The same as MOUNTPOINT
    #[arg(long, value_name = "MOUNTPOINT", value_parser = typed_path(), conflicts_with = "mountpoint")]
    at: Option<PathBuf>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub fn run(args: &MountArgs) -> CommandResult {
    let volume = args.common.volume([])?;
    let at = args.mountpoint.as_deref().or(args.at.as_deref()).map(mount_point).transpose()?;
    let read_only = volume.check_writable().is_err();
    match ask(&volume, SnapshotRequest::MountBranch { name: args.name.clone(), at, read_only })? {
        SnapshotReply::Branch(branch) => {
            warn_of_references(&volume, &branch, None);
            let (point, how) =
                (mounted_at(&branch).unwrap_or_default(), if branch.read_only { ", read-only" } else { "" });
            args.common.format.print(&[format!("branch {} is mounted at {point}{how}", branch.name)], &branch)
        }
        other => Err(unexpected(other)),
    }
}
