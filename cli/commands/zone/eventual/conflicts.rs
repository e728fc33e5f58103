//! `nexus-fuse zone conflicts` and `zone resolve`: list and resolve the conflicts of an eventual zone.

use std::path::PathBuf;

use clap::Args;
use nexus::config::input;
use nexus::zones::KeptVersion;
use nexus_control::{ZoneConflictStatus, calls};
use nexus_errors::{CodedResult, error};
use serde_json::json;

use crate::commands::zone::common::{CommonArgs, Outcome, ZonePath, ZoneSelector};
use crate::exit::CommandResult;
use crate::output::table;

const LIST_EXAMPLES: &str = "\
Examples:
  nexus-fuse zone conflicts project
  nexus-fuse zone conflicts project --json

PATH has the version that reached the zone first, and COPY that of MEMBER, which was offline. A
conflict ends with `zone resolve`, or when its copy is removed or renamed.";

const RESOLVE_EXAMPLES: &str = "\
Examples:
  nexus-fuse zone resolve notes.txt --keep mine
  nexus-fuse zone resolve .git --keep theirs
  nexus-fuse zone resolve notes.conflict-bob-2030-01-02.txt --keep theirs

The kept version gets the original name, and the other is deleted for all members, in one atomic
change. That includes a directory's contents, and a file's -wal, -journal and -shm files.

mine is the conflict copy on the member that made it, and the file with the original name on all
others. A conflict without a copy needs no --keep: it is dismissed, and no file changes.";

/// List the conflicts from offline changes
#[derive(Args, Debug, Clone)]
#[command(after_help = LIST_EXAMPLES)]
pub(crate) struct ConflictsArgs {
    #[command(flatten)]
    selector: ZoneSelector,
}

/// Keep one version of a conflict, and delete the other
#[derive(Args, Debug, Clone)]
#[command(after_help = RESOLVE_EXAMPLES)]
pub(crate) struct ResolveArgs {
    /// The path of the conflict, or of its copy
    path: PathBuf,
    /// The version to keep: mine or theirs
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    keep: Option<KeptVersion>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs `zone conflicts`.
pub(crate) fn list(args: &ConflictsArgs) -> CommandResult {
    let target = args.selector.find_eventual()?;
    let conflicts = target.call(calls::list_conflicts)?;
    let row = |conflict: &ZoneConflictStatus| {
        let copy = conflict.copy.as_ref().and_then(|copy| copy.0.file_name());
        [
            target.show(&conflict.path.0),
            conflict.kind.clone(),
            format!("{}{}", conflict.member, if conflict.here { " (this node)" } else { "" }),
            copy.map_or_else(|| "-".to_owned(), |name| name.to_string_lossy().into_owned()),
        ]
    };
    let object = |conflict: &ZoneConflictStatus| {
        json!({
            "zone": target.zone.name,
            "path": target.show(&conflict.path.0),
            "copy": conflict.copy.as_ref().map(|copy| target.show(&copy.0)),
            "kind": conflict.kind,
            "member": conflict.member,
            "here": conflict.here,
            "time": conflict.time,
        })
    };
    let lines = match conflicts.is_empty() {
        true => vec!["no conflicts".to_owned()],
        false => table(["PATH", "KIND", "MEMBER", "COPY"], conflicts.iter().map(row)),
    };
    args.selector.common.format.print(&lines, &conflicts.iter().map(object).collect::<Vec<_>>())
}

/// Runs `zone resolve`.
pub(crate) fn resolve(args: &ResolveArgs) -> CommandResult {
    let ZonePath { target, path } = ZonePath::find(&args.path, false, args.common.mount.as_deref())?;
    args.common.run_on(&target, "resolving the conflict", |target, zone| {
        let mut resolved = target.call(|name| calls::resolve_conflict(name, path, args.keep))?;
        let conflict =
            resolved.pop().ok_or_else(|| error!(Protocol, "the daemon did not say which conflict it resolved"))?;
        let (path, member) = (target.show(&conflict.path.0), &conflict.member);
        let message = match conflict.copy {
            None => format!("dismissed the conflict at {path}; no file was changed"),
            Some(_) if (args.keep == Some(KeptVersion::Mine)) == conflict.here => {
                format!("{path} now has the version that {member} made offline")
            }
            Some(_) => format!("kept {path}, and deleted the version that {member} made offline"),
        };
        Ok(Outcome::message(zone, message).with("path", path))
    })
}

fn parse_version(text: &str) -> CodedResult<KeptVersion> {
    match &*input::keyword(text) {
        "mine" => Ok(KeptVersion::Mine),
        "theirs" => Ok(KeptVersion::Theirs),
        _ => Err(error!(InvalidInput, "expected mine or theirs")),
    }
}
