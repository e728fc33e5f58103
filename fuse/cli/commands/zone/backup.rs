//! `nexus-fuse zone backup`: includes a zone in the volume's backups.

use clap::Args;
use nexus_control::ZoneRequest;

use super::common::{Outcome, ZoneSelector};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone backup project         # also back up a zone that this node has joined
  nexus-fuse zone backup project --no    # leave it out

A volume with a store backs up the zones that it has shared or created. That includes a copy of
the content that other members wrote. The choice applies to this node alone.";

/// Include a zone in this volume's backups
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct BackupArgs {
    #[command(flatten)]
    selector: ZoneSelector,
    /// Leave the zone out of the next backups
    #[arg(long)]
    no: bool,
}

/// Runs the command.
pub fn run(args: &BackupArgs) -> CommandResult {
    args.selector.run("updating the zone", |target, zone| {
        target.send(|name| ZoneRequest::Backup { name, enabled: !args.no })?;
        let message = match args.no {
            true => format!("zone {zone} is left out of the next backups"),
            false => format!("zone {zone} is in the next backups; `nexus-fuse flush` waits for one"),
        };
        Ok(Outcome::message(zone, message).with("backed_up", !args.no))
    })
}
