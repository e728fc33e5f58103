//! `nexus-fuse grant`: gives a user or group a relation to a file or directory.

use std::path::PathBuf;

use clap::Args;
use nexus_kernel::util::text::printable;
use nexus_services::api::Request;

use crate::exit::CommandResult;
use crate::services::{ConditionArgs, MountFlag, Occasion, change, warn_of_unshared_rights};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse grant group:legal editor /mnt/nexus/deals/acme
  nexus-fuse grant bob viewer /mnt/nexus/handbook
  nexus-fuse grant 'user:*' viewer /mnt/nexus/public    # every user

A viewer reads, an editor also writes, and an owner also grants and revokes. A grant on a directory
covers everything below it. It follows renames, so one on a single file is lost when a program saves
by replacing that file: prefer directories.";

/// Give a user or group rights on a file or directory
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct GrantArgs {
    /// A user, group:NAME, or user:* for all users
    who: String,
    /// viewer, editor, owner, or a relation that was added to the model
    relation: String,
    /// The file or directory
    path: PathBuf,
    #[command(flatten)]
    condition: ConditionArgs,
    #[command(flatten)]
    mount: MountFlag,
}

/// Runs the command.
pub(crate) fn run(args: &GrantArgs) -> CommandResult {
    let (volume, path) = args.mount.locate(&args.path)?;
    let (user, relation) = (args.who.clone(), args.relation.clone());
    let done = format!("granted {relation} on {} to {user}", printable(&path.0));
    let status =
        change(&volume, Request::Grant { user, relation, path: path.clone(), condition: args.condition.get() }, &done)?;
    warn_of_unshared_rights(&volume, Occasion::Grant, &path.0);
    Ok(status)
}
