//! `nexus-fuse zone watch`: prints changes in a zone as they happen.

use std::io::Write;
use std::process::ExitCode;

use clap::Args;
use nexus::config::input;
use nexus_control::{ZoneChange, calls};
use nexus_errors::{ErrorCode, OrCode};
use nexus_kernel::util::text::printable;

use super::common::{Target, ZoneSelector};
use crate::exit::CommandResult;
use crate::output::escape_json;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone watch /mnt/nexus/project     # until interrupted
  nexus-fuse zone watch project --from 1042    # resume after the line that began with 1042
  nexus-fuse zone watch project --member bob --json --count 10

Prints a line for each name that was `made` or `removed`, and for each file that was `changed`, with
its path in the zone. Each line starts with a cursor for --from. `missed` means that changes were
dropped, because the watcher was too slow or --from is too old: rescan the zone. A slow watcher
never delays the zone.";

/// Print changes in a zone as they happen
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    selector: ZoneSelector,
    /// Resume after the line that began with this cursor [default: now]
    #[arg(long, value_name = "CURSOR", value_parser = input::count)]
    from: Option<u64>,
    /// Watch through this member: its name, or a prefix of its id [default: this node]
    #[arg(long)]
    member: Option<String>,
    /// Exit after this many lines
    #[arg(long, value_name = "N", value_parser = input::count)]
    count: Option<u64>,
}

/// Runs the command.
pub(super) fn run(args: &WatchArgs) -> CommandResult {
    /// How long one request waits for a change.
    const WAIT_MS: u64 = 5000;
    let ZoneSelector { zone, common } = &args.selector;
    let target = Target::find(zone.as_deref(), common.mount.as_deref())?;
    let json = common.format.json;
    let (mut from, mut left) = (args.from, args.count.unwrap_or(u64::MAX));
    let mut out = std::io::stdout().lock();
    while left > 0 {
        // The first request only fetches the zone's current position.
        let wait_ms = if from.is_none() { 0 } else { WAIT_MS };
        let calls::Changes { next, changes } =
            target.call(|name| calls::zone_changes(name, from, args.member.clone(), wait_ms))?;
        if from.is_none() && !json {
            eprintln!("watching from {next}");
        }
        from = Some(next);
        for change in changes.iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
            left -= 1;
            let line = if json {
                serde_json::to_string(change).map(|json| escape_json(&json)).or_code(ErrorCode::Protocol)?
            } else {
                line(change)
            };
            // The reader has closed the pipe.
            if writeln!(out, "{line}").and_then(|()| out.flush()).is_err() {
                return Ok(ExitCode::SUCCESS);
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn line(change: &ZoneChange) -> String {
    let what = match (&change.path, change.inode) {
        (Some(path), _) if path.is_empty() => "/".to_owned(),
        (Some(path), _) => printable(path).to_string(),
        (None, Some(inode)) => format!("inode {inode}"),
        (None, None) => "changes were dropped: rescan the zone".to_owned(),
    };
    format!("{}  {}  {what}", change.next, change.change)
}
