//! `nexus-fuse hook`.

use clap::Args;

use crate::cli::CommandResult;

/// Placeholder
#[derive(Args, Debug, Clone)]
pub struct HookArgs {}

/// Runs the command.
pub fn run(_args: &HookArgs) -> CommandResult {
    Err("not built".into())
}
