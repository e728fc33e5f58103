//! `nexus-fuse snapshot`: the subcommands that take, list, restore and remove snapshots.

mod auto;
mod create;
mod ls;
mod restore;
mod rm;

use clap::{Args, Subcommand};

use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse snapshot create /mnt/nexus/project before-upgrade
  ls /mnt/nexus/project/.snapshots/before-upgrade/
  nexus-fuse snapshot ls
  nexus-fuse snapshot restore before-upgrade src/main.rs
  nexus-fuse snapshot rm before-upgrade
  nexus-fuse snapshot auto /mnt/nexus/project --every 15m --keep 7d

Wherever a snapshot is named, DIR/.snapshots/NAME works too.";

/// Take, list, restore and remove snapshots of directories
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct SnapshotArgs {
    #[command(subcommand)]
    command: SnapshotCommand,
}

#[derive(Subcommand, Debug, Clone)]
enum SnapshotCommand {
    Create(create::CreateArgs),
    Ls(ls::LsArgs),
    Restore(restore::RestoreArgs),
    Rm(rm::RmArgs),
    Auto(auto::AutoArgs),
}

/// Runs the command.
pub(super) fn run(args: &SnapshotArgs) -> CommandResult {
    match &args.command {
        SnapshotCommand::Create(args) => create::run(args),
        SnapshotCommand::Ls(args) => ls::run(args),
        SnapshotCommand::Restore(args) => restore::run(args),
        SnapshotCommand::Rm(args) => rm::run(args),
        SnapshotCommand::Auto(args) => auto::run(args),
    }
}
