//! `nexus-fuse zone audit`: lists the zones that were destroyed or recovered on this node.

use clap::Args;
use nexus_control::calls;
use serde_json::{Value, json};

use super::common::{CommonArgs, volume_of};
use crate::exit::CommandResult;
use crate::output::table;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone audit
  nexus-fuse zone audit --mount /mnt/nexus";

/// List the zones that were destroyed or recovered on this node
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct AuditArgs {
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &AuditArgs) -> CommandResult {
    let text = volume_of(args.common.mount.as_deref())?.call(calls::zone_audit())?;
    let entries = text.lines().filter_map(|line| line.split_once(' '));
    let json: Value = entries.clone().map(|(time, message)| json!({ "time": time, "message": message })).collect();
    let rows = entries.map(|(time, message)| [time.to_owned(), message.to_owned()]);
    args.common.format.print(&if text.is_empty() { Vec::new() } else { table(["TIME", "EVENT"], rows) }, &json)
}
