//! `nexus-fuse skill`.

use clap::Args;

use crate::cli::CommandResult;

/// Placeholder
#[derive(Args, Debug, Clone)]
pub struct SkillArgs {}

/// Runs the command.
pub fn run(_args: &SkillArgs) -> CommandResult {
    Err("not built".into())
}
