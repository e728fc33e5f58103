//! `nexus-fuse zone transfer-leader`: makes another member the leader.

use clap::Args;
use nexus_control::ZoneRequest;

use super::common::MemberSelector;
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone transfer-leader project bob
  nexus-fuse zone transfer-leader project 3fa9

Run this on the current leader.";

/// Make another member the leader
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, override_usage = "nexus-fuse zone transfer-leader [OPTIONS] [ZONE] <MEMBER>")]
pub(crate) struct TransferLeaderArgs {
    #[command(flatten)]
    selector: MemberSelector,
}

/// Runs the command.
pub(super) fn run(args: &TransferLeaderArgs) -> CommandResult {
    args.selector.run("transferring leadership", |target, zone, member| {
        target.send(|name| ZoneRequest::TransferLeader { name, member: member.to_owned() })?;
        Ok(format!("{member} is now the leader of zone {zone}"))
    })
}
