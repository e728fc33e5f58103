//! `nexus-fuse zone watch`: a zone's changes, as lines.

use std::io::Write;

use nexus_kernel::text::printable;

use super::target::Target;
use crate::cli::commands::status::json_text;
use crate::cli::find;
use crate::cli::zone_args::WatchArgs;
use crate::control::{Reply, ZoneChange, ZoneRequest};

/// How long one question waits for a change.
const WAIT_MS: u64 = 5000;

/// Prints changes until there were as many as are wanted.
pub fn watch(args: &WatchArgs) -> Result<String, String> {
    let (target, json) = (Target::find(args.zone.as_deref(), args.on.mount.as_deref())?, args.on.json);
    let (mut from, mut left) = (args.from, args.count.unwrap_or(u64::MAX));
    let mut out = std::io::stdout().lock();
    while left > 0 {
        // The first question only tells where the zone is.
        let wait_ms = if from.is_none() { 0 } else { WAIT_MS };
        let ask = |name| ZoneRequest::Changes { name, from, member: args.member.clone(), wait_ms };
        let (next, changes) = match target.ask(ask)? {
            Reply::Changes { next, changes } => (next, changes),
            other => return Err(find::unexpected(&other)),
        };
        if from.is_none() && !json {
            eprintln!("from {next} on:");
        }
        from = Some(next);
        for change in changes.iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
            left -= 1;
            let line = if json {
                serde_json::to_string(change).map(json_text).map_err(|e| e.to_string())?
            } else {
                line(change)
            };
            // Who does not read any more has seen enough.
            if writeln!(out, "{line}").and_then(|()| out.flush()).is_err() {
                return Ok(String::new());
            }
        }
    }
    Ok(String::new())
}

fn line(change: &ZoneChange) -> String {
    let what = match (&change.path, change.inode) {
        (Some(path), _) if path.is_empty() => "/".to_owned(),
        (Some(path), _) => printable(path).to_string(),
        (None, Some(inode)) => format!("inode {inode}"),
        (None, None) => "changes were left out: look anew".to_owned(),
    };
    format!("{}  {}  {what}", change.next, change.change)
}
