//! `nexus-fuse mcp`.

use crate::cli::CommandResult;

/// Mcp
#[derive(clap::Args, Debug)]
pub struct McpArgs {}

pub fn run(_: &McpArgs) -> CommandResult {
    Err("this command is not built yet".to_owned())
}
