//! `nexus-fuse branch mount`: mounts an existing branch.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus_client::values::typed_path;
use nexus_control::{BranchStatus, RawPath, calls};
use nexus_errors::{CodedError, CodedResult};
use nexus_kernel::util::text::printable;

use super::references::warn_of_references;
use crate::exit::CommandResult;
use crate::snapshots::CommonArgs;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse branch mount attempt                 # where it was last
  nexus-fuse branch mount attempt /mnt/attempt

A branch is mounted in one place at a time, with the options of the volume's first mount.
`nexus-fuse umount MOUNTPOINT` unmounts it, and so does unmounting the volume.";

/// Mount a branch
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct MountArgs {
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
pub(super) fn run(args: &MountArgs) -> CommandResult {
    let volume = args.common.volume([])?;
    let at = args.mountpoint.as_deref().or(args.at.as_deref()).map(mount_point).transpose()?;
    let read_only = volume.check_writable().is_err();
    let branch = volume.call(calls::mount_branch(args.name.clone(), at, read_only))?;
    warn_of_references(&volume, &branch, None);
    let point = mounted_at(&branch).unwrap_or_default();
    let how = if branch.read_only { ", read-only" } else { "" };
    args.common.format.print(&[format!("branch {} is mounted at {point}{how}", branch.name)], &branch)
}

/// A mount point for the daemon, which has another current directory.
pub(super) fn mount_point(typed: &Path) -> CodedResult<RawPath> {
    let unusable = |error: std::io::Error| {
        CodedError::from(error).context(format!("cannot use {} as a mount point", printable(typed)))
    };
    std::path::absolute(typed).map(RawPath).map_err(unusable)
}

/// Where a branch is mounted, if it is.
pub(super) fn mounted_at(branch: &BranchStatus) -> Option<String> {
    branch.mount_point.as_ref().filter(|_| branch.mounted).map(|point| printable(&point.0).to_string())
}
