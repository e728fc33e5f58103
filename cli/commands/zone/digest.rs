//! `nexus-fuse zone digest`: prints a checksum of a zone's state.

use clap::Args;
use nexus_control::calls;
use serde_json::json;

use super::common::{Outcome, ZoneSelector};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone digest project
  nexus-fuse zone digest 4f2a --mount /mnt/nexus

Members that have applied the same log index print the same checksum.";

/// Print a checksum of a zone's state
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DigestArgs {
    #[command(flatten)]
    selector: ZoneSelector,
}

/// Runs the command.
pub(super) fn run(args: &DigestArgs) -> CommandResult {
    args.selector.run("computing the checksum", |target, zone| {
        let line = target.call(calls::zone_digest)?;
        let (digest, index) = line.split_once(" at ").unwrap_or((&line, ""));
        let json = json!({ "zone": zone, "digest": digest, "index": index.parse::<u64>().ok() });
        Ok(Outcome { line, json })
    })
}
