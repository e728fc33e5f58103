//! `nexus-fuse zone digest`: prints a checksum of a zone's state.

use clap::Args;
use serde_json::json;

use super::{Outcome, ZoneSelector, text_of};
use crate::CommandResult;
use nexus_control::ZoneRequest;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone digest project
  nexus-fuse zone digest 4f2a --mount /mnt/nexus

Members that have applied the same log index print the same checksum.";

/// Print a checksum of a zone's state
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct DigestArgs {
    #[command(flatten)]
    selector: ZoneSelector,
}

/// Runs the command.
pub fn run(args: &DigestArgs) -> CommandResult {
    args.selector.run("computing the checksum", |target, zone| {
        let line = text_of(target.send(|name| ZoneRequest::Digest { name })?)?;
        let (digest, index) = line.split_once(" at ").unwrap_or((&line, ""));
        let json = json!({ "zone": zone, "digest": digest, "index": index.parse::<u64>().ok() });
        Ok(Outcome { line, json })
    })
}
