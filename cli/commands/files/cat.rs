//! `nexus-fuse cat`: prints files without a mount.

use std::path::PathBuf;

use clap::Args;

use super::common::{Access, Failures, in_nexus, print_file};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse cat /project/README.md
  nexus-fuse --server hub:7421 --token-file bob.token cat /logs/today | grep error";

/// Print files of a server or of the local daemon, without a mount
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CatArgs {
    /// Files, as paths from the root of the view
    #[arg(required = true)]
    paths: Vec<PathBuf>,
    #[command(flatten)]
    access: Access,
}

/// Runs the command.
pub(crate) fn cat(args: &CatArgs) -> CommandResult {
    let fs = args.access.connect(true)?;
    let mut failures = Failures::default();
    for path in &args.paths {
        failures.report(print_file(&fs, in_nexus(path)));
    }
    failures.status()
}
