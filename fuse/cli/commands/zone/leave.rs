//! `nexus-fuse zone leave`: leaves a zone, which the other members keep.

use clap::Args;
use nexus_control::ZoneRequest;

use super::common::{Outcome, ZoneSelector};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone leave project

A quorum of the remaining members must be reachable, and so must every member that this node keeps
replicas for.";

/// Leave a zone, which the other members keep
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct LeaveArgs {
    #[command(flatten)]
    selector: ZoneSelector,
}

/// Runs the command.
pub fn run(args: &LeaveArgs) -> CommandResult {
    args.selector.run("leaving the zone", |target, zone| {
        target.send(|name| ZoneRequest::Leave { name })?;
        Ok(Outcome::message(zone, format!("this node has left zone {zone}")))
    })
}
