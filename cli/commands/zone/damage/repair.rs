//! `nexus-fuse zone repair`: checks a zone, and makes the repairs that need the operator's consent.

use clap::Args;
use nexus_control::calls;
use serde_json::json;

use crate::commands::zone::common::{Target, ZoneSelector};
use crate::exit::CommandResult;
use crate::output::check_status;
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone repair project          # check, and show what --yes would do
  nexus-fuse zone repair project --yes

Missing and damaged copies are replaced without this command. It is for two cases, which `status`
reports: this node withholds content that a release before 0.3.0 shared or copied, or its state
differs from another member's. All members must be reachable. Exits with 1 if a problem remains.
`zone audit` keeps a record of each repair.";

/// Check a zone, and repair this node's part of it
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RepairArgs {
    #[command(flatten)]
    selector: ZoneSelector,
    /// Make the repairs
    #[arg(long)]
    yes: bool,
}

/// Runs the command.
pub(crate) fn run(args: &RepairArgs) -> CommandResult {
    let target = Target::find(args.selector.zone.as_deref(), args.selector.common.mount.as_deref())?;
    let user = rustix::process::getuid().as_raw();
    let report =
        Progress::during("checking the zone", || target.call(|name| calls::repair_zone(name, args.yes, user)))?;
    let mut lines = report.done.clone();
    lines.extend(report.problems.iter().map(|problem| format!("problem: {problem}")));
    if report.problems.is_empty() {
        lines.push(format!("zone {}: all members have the same state, and all content has a copy", target.zone.name));
    }
    let json = json!({
        "zone": target.zone.name,
        "id": target.zone.id,
        "repaired": report.done,
        "problems": report.problems,
        "saved": report.saved.as_ref().map(|path| path.0.to_string_lossy()),
    });
    let _ = args.selector.common.format.print(&lines, &json)?;
    Ok(check_status(report.problems.is_empty()))
}
