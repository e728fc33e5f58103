//! `nexus-fuse zone remove-member`: removes a member, even if it is down.

use clap::Args;
use nexus_control::ZoneRequest;

use super::common::MemberSelector;
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone remove-member project bob

The member's certificate is rejected from then on, and unused invitations are revoked. A quorum of
the remaining members must be reachable.";

/// Remove a member, even if it is down
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, override_usage = "nexus-fuse zone remove-member [OPTIONS] [ZONE] <MEMBER>")]
pub struct RemoveMemberArgs {
    #[command(flatten)]
    selector: MemberSelector,
}

/// Runs the command.
pub fn run(args: &RemoveMemberArgs) -> CommandResult {
    args.selector.run("removing the member", |target, zone, member| {
        target.send(|name| ZoneRequest::RemoveMember { name, member: member.to_owned() })?;
        Ok(format!("removed {member} from zone {zone}; unused invitations are revoked"))
    })
}
