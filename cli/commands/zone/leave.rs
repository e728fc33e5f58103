//! `nexus-fuse zone leave`: leaves a zone, which the other members keep.

use clap::Args;
use nexus_control::ZoneRequest;

use super::common::{Outcome, ZoneSelector};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone leave project

A quorum of the remaining members must be reachable. They first take over what this node wrote.
Without --force, the command fails if this node may have the last copy of anything else, also after
it was removed. `zone lost` on a member lists what the zone lacks.";

/// Leave a zone, which the other members keep
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LeaveArgs {
    #[command(flatten)]
    selector: ZoneSelector,
    /// Leave even if that deletes the last copy of some content
    #[arg(long)]
    force: bool,
}

/// Runs the command.
pub(super) fn run(args: &LeaveArgs) -> CommandResult {
    args.selector.run("leaving the zone", |target, zone| {
        let user = rustix::process::getuid().as_raw();
        target.send(
            |name| if args.force { ZoneRequest::ForceLeave { name, user } } else { ZoneRequest::Leave { name } },
        )?;
        Ok(Outcome::message(zone, format!("this node has left zone {zone}")))
    })
}
