//! `nexus-fuse trigger`.

use clap::Args;

use crate::cli::CommandResult;

/// Placeholder
#[derive(Args, Debug, Clone)]
pub struct TriggerArgs {}

/// Runs the command.
pub fn run(_args: &TriggerArgs) -> CommandResult {
    Err("not built".into())
}
