//! `nexus-fuse branch`: the subcommands that create, list, mount and remove branches.

mod create;
mod ls;
mod mount;
mod references;
mod rm;
mod with_volume;

use std::path::Path;

use clap::{Args, Subcommand};
use nexus_kernel::util::text::printable;

use crate::CommandResult;
use nexus_control::{BranchStatus, RawPath};

pub(super) use with_volume::{mount_again, unmount_with_volume};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse branch create /mnt/nexus/project attempt --at /mnt/attempt
  nexus-fuse diff attempt --stat
  nexus-fuse merge attempt
  nexus-fuse branch ls
  nexus-fuse umount /mnt/attempt
  nexus-fuse branch mount attempt
  nexus-fuse branch rm attempt";

/// Create, list, mount and remove writable copies of directories
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub struct BranchArgs {
    #[command(subcommand)]
    command: BranchCommand,
}

#[derive(Subcommand, Debug, Clone)]
enum BranchCommand {
    Create(create::CreateArgs),
    Ls(ls::LsArgs),
    Mount(mount::MountArgs),
    Rm(rm::RmArgs),
}

/// Runs the command.
pub fn run(args: &BranchArgs) -> CommandResult {
    match &args.command {
        BranchCommand::Create(args) => create::run(args),
        BranchCommand::Ls(args) => ls::run(args),
        BranchCommand::Mount(args) => mount::run(args),
        BranchCommand::Rm(args) => rm::run(args),
    }
}

/// A mount point for the daemon, which has another current directory.
fn mount_point(typed: &Path) -> Result<RawPath, String> {
    let unusable = |error| format!("cannot use {} as a mount point: {error}", printable(typed));
    std::path::absolute(typed).map(RawPath).map_err(unusable)
}

/// Where a branch is mounted, if it is.
fn mounted_at(branch: &BranchStatus) -> Option<String> {
    branch.mount_point.as_ref().filter(|_| branch.mounted).map(|point| printable(&point.0).to_string())
}
