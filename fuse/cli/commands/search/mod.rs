//! `nexus-fuse search`.

use clap::Args;

use crate::cli::CommandResult;

/// Placeholder
#[derive(Args, Debug, Clone)]
pub struct SearchArgs {}

/// Runs the command.
pub fn run(_args: &SearchArgs) -> CommandResult {
    Err("not built".into())
}
