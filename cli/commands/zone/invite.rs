//! `nexus-fuse zone invite`: prints an invitation for one more node.

use std::time::Duration;

use clap::Args;
use nexus_control::calls;
use serde_json::json;

use super::common::{Outcome, ZoneSelector, parse_ttl};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone invite project
  nexus-fuse zone invite project --ttl 30m
  nexus-fuse zone invite project --witness    # for a node that only votes: `join --witness`";

/// Print an invitation for one more node
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct InviteArgs {
    #[command(flatten)]
    selector: ZoneSelector,
    /// How long the invitation is valid, such as 30m, 24h or 7d
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_ttl)]
    ttl: Duration,
    /// Invite a witness, which votes but stores no files
    #[arg(long)]
    witness: bool,
}

/// Runs the command.
pub(super) fn run(args: &InviteArgs) -> CommandResult {
    args.selector.run("creating an invitation", |target, zone| {
        let invite = target.call(|name| calls::invite(name, args.ttl.as_secs(), args.witness))?;
        Ok(Outcome { json: json!({ "zone": zone, "invitation": invite }), line: invite })
    })
}
