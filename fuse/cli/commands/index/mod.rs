//! `nexus-fuse index`.

use clap::Args;

use crate::cli::CommandResult;

/// Placeholder
#[derive(Args, Debug, Clone)]
pub struct IndexArgs {}

/// Runs the command.
pub fn run(_args: &IndexArgs) -> CommandResult {
    Err("not built".into())
}
