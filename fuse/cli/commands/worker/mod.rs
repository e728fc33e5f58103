//! `nexus-fuse worker`.

use clap::Args;

use crate::cli::CommandResult;

/// Placeholder
#[derive(Args, Debug, Clone)]
pub struct WorkerArgs {}

/// Runs the command.
pub fn run(_args: &WorkerArgs) -> CommandResult {
    Err("not built".into())
}
