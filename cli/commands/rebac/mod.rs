//! `nexus-fuse rebac`: the subcommands that work on the authorization model and its tuples.

mod model;
mod test;
mod tuples;

use clap::{Args, Subcommand};

use crate::exit::CommandResult;
use crate::services::MountFlag;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse rebac model > model.fga
  nexus-fuse rebac test model.fga.yaml
  nexus-fuse rebac model --set model.fga
  nexus-fuse rebac write user:bob member project:apollo
  nexus-fuse rebac check user:bob can_read file:/mnt/nexus/apollo

Models and tuples are in OpenFGA's notation. file:PATH stands for the file at a path that starts with
a slash or a dot.";

/// Change, query and test the authorization model
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct RebacArgs {
    #[command(subcommand)]
    command: RebacCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum RebacCommand {
    Model(model::ModelArgs),
    Test(test::TestArgs),
    #[command(flatten)]
    Tuples(tuples::TupleCommand),
}

/// Runs the command.
pub(super) fn run(args: &RebacArgs) -> CommandResult {
    match &args.command {
        RebacCommand::Model(model) => model::run(model, &args.mount),
        RebacCommand::Test(test) => test::run(test),
        RebacCommand::Tuples(command) => tuples::run(command.clone(), &args.mount),
    }
}
