//! `nexus-fuse store`: the subcommands that manage a volume's stores.

mod add;
mod claim;
mod common;
mod keys;
mod ls;
mod rm;
mod set;
mod test;

use clap::{Args, Subcommand};

use crate::exit::CommandResult;

pub(super) use claim::OTHER_SIDE;
pub(super) use common::{describe_limits, store_table};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse store test s3://bucket/prefix --region eu-west-1
  nexus-fuse store add archive s3://bucket/prefix --region eu-west-1 --mount /mnt/nexus
  nexus-fuse store ls --mount /mnt/nexus
  nexus-fuse place /mnt/nexus/old archive
  nexus-fuse store rm archive --mount /mnt/nexus
  nexus-fuse mount /mnt/far --volume far --store s3://bucket/prefix --region eu-west-1";

/// Manage a volume's stores, and test a bucket
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct StoreArgs {
    #[command(subcommand)]
    command: StoreCommand,
}

/// Runs the command.
pub(super) fn run(args: &StoreArgs) -> CommandResult {
    match &args.command {
        StoreCommand::Test(args) => test::run(args),
        StoreCommand::Add(args) => add::run(args),
        StoreCommand::Set(args) => set::run(args),
        StoreCommand::Claim(args) => claim::run(args),
        StoreCommand::Keys(args) => keys::run(args),
        StoreCommand::Ls(args) => ls::run(args),
        StoreCommand::Rm(args) => rm::run(args),
    }
}

#[derive(Subcommand, Debug, Clone)]
enum StoreCommand {
    Test(test::TestArgs),
    Add(add::AddArgs),
    Set(set::SetArgs),
    Claim(claim::ClaimArgs),
    Keys(keys::KeysArgs),
    Ls(ls::LsArgs),
    Rm(rm::RmArgs),
}
