//! `nexus-fuse zone restore`: mounts a zone from the trash on an empty directory.

use clap::Args;

use super::mount::ZoneAndPath;
use crate::cli::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone ls --trash
  nexus-fuse zone restore notes /mnt/nexus/notes";

/// Mount a zone from the trash on an empty directory
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, override_usage = "nexus-fuse zone restore [OPTIONS] [ZONE] <PATH>")]
pub struct RestoreArgs {
    #[command(flatten)]
    pub placement: ZoneAndPath,
}

/// Runs the command.
pub fn run(args: &RestoreArgs) -> CommandResult {
    args.placement.mount(true)
}
