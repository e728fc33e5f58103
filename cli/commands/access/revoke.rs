//! `nexus-fuse revoke`: takes a grant back.

use std::path::PathBuf;

use clap::Args;
use nexus_kernel::util::text::printable;
use nexus_services::api::Request;

use crate::exit::CommandResult;
use crate::services::{MountFlag, Occasion, change, warn_of_other_grants, warn_of_unshared_rights};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse revoke group:legal editor /mnt/nexus/deals/acme
  nexus-fuse revoke bob /mnt/nexus/handbook    # all of bob's relations to it

Rights that come from a directory above, or from a group, remain: `why` shows them. Once the command
has returned, opens and writes that needed the grant fail on this node. It cannot take back what has
been read or mapped.";

/// Take back a grant on a file or directory
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, allow_missing_positional = true)]
pub(crate) struct RevokeArgs {
    /// A user, group:NAME, or user:*
    who: String,
    /// The relation [default: all]
    relation: Option<String>,
    /// The file or directory that it was granted on
    path: PathBuf,
    #[command(flatten)]
    mount: MountFlag,
}

/// Runs the command.
pub(crate) fn run(args: &RevokeArgs) -> CommandResult {
    let (volume, path) = args.mount.locate(&args.path)?;
    let (user, relation) = (args.who.clone(), args.relation.clone());
    let done = format!("revoked {} on {} from {user}", relation.as_deref().unwrap_or("all grants"), printable(&path.0));
    let status = change(&volume, Request::Revoke { user, relation, path: path.clone() }, &done)?;
    warn_of_unshared_rights(&volume, Occasion::Revoke, &path.0);
    warn_of_other_grants(&volume, &args.who, path);
    Ok(status)
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn the_relation_may_be_left_out() {
        for (line, relation) in
            [("bob editor p", Some("editor")), ("bob p", None), ("bob p --mount m", None), ("--mount m bob p", None)]
        {
            let command = RevokeArgs::augment_args(clap::Command::new("revoke")).no_binary_name(true);
            let args = RevokeArgs::from_arg_matches(&command.try_get_matches_from(line.split(' ')).unwrap()).unwrap();
            assert_eq!((&*args.who, args.relation.as_deref(), args.path), ("bob", relation, "p".into()), "{line}");
        }
    }
}
