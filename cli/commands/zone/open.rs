//! `nexus-fuse zone open`: lets members of a parent zone join without an invitation.

use clap::Args;
use nexus_control::ZoneRequest;

use super::common::{Outcome, ZoneSelector};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone open plans         # members of the parent zone may `join DIRECTORY`
  nexus-fuse zone open plans --no    # require an invitation again

A joining node contacts a member of both zones, which invites it. A zone that is not mounted inside
another zone can only be joined with an invitation.";

/// Let members of a parent zone join without an invitation
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct OpenArgs {
    #[command(flatten)]
    selector: ZoneSelector,
    /// Require an invitation again
    #[arg(long)]
    no: bool,
}

/// Runs the command.
pub(super) fn run(args: &OpenArgs) -> CommandResult {
    args.selector.run("updating the zone", |target, zone| {
        target.send(|name| ZoneRequest::Open { name, open: !args.no })?;
        let message = match args.no {
            true => format!("joining zone {zone} now requires an invitation"),
            false => format!("members of its parent zones may now join zone {zone}"),
        };
        Ok(Outcome::message(zone, message).with("open", !args.no))
    })
}
