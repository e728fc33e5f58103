//! `nexus-fuse why`: explains whether a user or agent may read, write or share a file.

use std::path::PathBuf;

use clap::Args;
use nexus_control::calls;
use nexus_services::api::Action;

use crate::exit::CommandResult;
use crate::output::Format;
use crate::services::{MountFlag, check};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse why agent:reviewer read /mnt/nexus/deals/acme/loi.docx
  nexus-fuse why bob write . --json

Prints `allowed` and the chain of relations, or `denied` and the reason. The exit status is 1 if it
is denied. Mode bits and ACLs apply as well, and are not part of the answer.";

/// Explain whether a user or agent may read, write or share a file
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct WhyArgs {
    /// NAME, user:NAME or agent:NAME
    principal: String,
    /// read, write or share
    action: Action,
    /// The file or directory
    path: PathBuf,
    #[command(flatten)]
    mount: MountFlag,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(crate) fn run(args: &WhyArgs) -> CommandResult {
    let (volume, path) = args.mount.locate(&args.path)?;
    check(&volume, calls::why(args.principal.clone(), args.action, path), args.format)
}
