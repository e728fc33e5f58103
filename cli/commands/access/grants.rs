//! `nexus-fuse grants`: lists the grants that apply to a file or directory.

use std::path::PathBuf;

use clap::Args;
use nexus_control::calls;
use nexus_kernel::util::text::printable;
use nexus_services::api::GrantInfo;

use crate::exit::CommandResult;
use crate::output::{Format, table};
use crate::services::{MountFlag, or_dash};

/// List the grants on a path and on the directories above it
#[derive(Args, Debug, Clone)]
#[command(after_help = "Examples:\n  nexus-fuse grants /mnt/nexus/deals/acme/loi.docx\n  nexus-fuse grants . --json")]
pub(crate) struct GrantsArgs {
    /// The file or directory
    path: PathBuf,
    #[command(flatten)]
    mount: MountFlag,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(crate) fn run(args: &GrantsArgs) -> CommandResult {
    let (volume, path) = args.mount.locate(&args.path)?;
    let grants = volume.call(calls::list_grants(path))?;
    args.format.print(&table(["WHO", "RELATION", "ON", "CONDITION"], grants.iter().map(row)), &grants)
}

fn row(grant: &GrantInfo) -> [String; 4] {
    let condition = grant.condition.as_ref().map(|(name, context)| format!("{name} {context}"));
    [grant.user.clone(), grant.relation.clone(), printable(&grant.path.0).to_string(), or_dash(condition)]
}
