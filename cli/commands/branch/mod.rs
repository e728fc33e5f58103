//! `nexus-fuse branch`: the subcommands that create, list, mount and remove branches.

mod create;
mod ls;
mod mount;
mod references;
mod rm;
mod set;
mod with_volume;

use clap::{Args, Subcommand};

use crate::exit::CommandResult;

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
pub(crate) struct BranchArgs {
    #[command(subcommand)]
    command: BranchCommand,
}

#[derive(Subcommand, Debug, Clone)]
enum BranchCommand {
    Create(create::CreateArgs),
    Ls(ls::LsArgs),
    Mount(mount::MountArgs),
    Rm(rm::RmArgs),
    Set(set::SetArgs),
}

/// Runs the command.
pub(super) fn run(args: &BranchArgs) -> CommandResult {
    match &args.command {
        BranchCommand::Create(args) => create::run(args),
        BranchCommand::Ls(args) => ls::run(args),
        BranchCommand::Mount(args) => mount::run(args),
        BranchCommand::Rm(args) => rm::run(args),
        BranchCommand::Set(args) => set::run(args),
    }
}
