//! `nexus-fuse zone lost`: lists the files with content that no member serves.

use clap::Args;
use nexus::config::ByteSize;
use nexus_control::{LostFileStatus, LostFiles, calls};
use nexus_errors::{CodedResult, ErrorCode};
use serde_json::{Value, json};

use crate::commands::zone::common::{Target, ZoneSelector};
use crate::exit::CommandResult;
use crate::output::{check_status, table, warn};
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone lost project
  nexus-fuse zone lost project --json

Asks every member what it has, and exits with 1 if anything is missing. CAUSE is one of:
  lost         no member has a good copy: replace the file from a backup or a removed member
  unreachable  only a member that does not respond may have it
  withheld     its writer has it, and serves it after `zone repair` there";
/// How many files `remove-member` names.
const MAX_FILES_AFTER_REMOVAL: usize = 50;

/// List the files with content that no member serves
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LostArgs {
    #[command(flatten)]
    selector: ZoneSelector,
}

/// Runs the command.
pub(crate) fn run(args: &LostArgs) -> CommandResult {
    let target = Target::find(args.selector.zone.as_deref(), args.selector.common.mount.as_deref())?;
    let lost = Progress::during("counting copies", || fetch(&target))?;
    let mut lines = describe(&target, &lost, usize::MAX);
    if lost.is_empty() {
        lines.push(format!("all content of zone {} has a copy", target.zone.name));
    }
    let json = json!({
        "zone": target.zone.name,
        "id": target.zone.id,
        "files": files_as_json(&target, &lost),
        "snapshot_bytes": lost.snapshot_bytes,
        "unreachable_members": lost.absent,
    });
    let _ = args.selector.common.format.print(&lines, &json)?;
    Ok(check_status(lost.is_empty()))
}

/// What a zone lacks after a member was removed.
pub(crate) struct AfterRemoval {
    /// The files and how to save them. Empty if nothing is missing.
    pub lines: Vec<String>,
    pub files: Value,
    /// Whether any content is lost, and not just on members that do not respond.
    pub has_lost: bool,
}

/// Counts the copies in a zone from which `member` was just removed.
pub(crate) fn after_removal(target: &Target, member: &str) -> CodedResult<AfterRemoval> {
    let lost = match fetch(target) {
        // A witness has no files.
        Err(error) if matches!(error.code(), ErrorCode::Unsupported | ErrorCode::InvalidState) => {
            warn(&format!(
                "{member} may have had the last copy of some files: check with `nexus-fuse zone lost {}` on a full member",
                target.zone.name
            ));
            LostFiles::default()
        }
        lost => lost?,
    };
    let mut lines = Vec::new();
    if !lost.is_empty() {
        lines.push(format!("in zone {}, no remaining member serves all of these files:", target.zone.name));
        lines.extend(describe(target, &lost, MAX_FILES_AFTER_REMOVAL));
        lines.push(format!(
            "{member} may have the only copy. To save them, mount its volume, where the zone stays readable, and copy them \
             from there into the zone. Do not delete its data before that"
        ));
    }
    let has_lost =
        lost.files.iter().any(|file| file.cause == "lost") || lost.snapshot_bytes > 0 && lost.absent.is_empty();
    Ok(AfterRemoval { lines, files: files_as_json(target, &lost), has_lost })
}

/// Gets all pages of the list.
pub(crate) fn fetch(target: &Target) -> CodedResult<LostFiles> {
    let mut all = target.call(|name| calls::lost_files(name, 0))?;
    while all.has_more {
        let page = target.call(|name| calls::lost_files(name, all.files.len() as u64))?;
        all.files.extend(page.files);
        all.has_more = page.has_more;
    }
    Ok(all)
}

/// Returns a table of at most `max_files` files, and notes on the rest.
fn describe(target: &Target, lost: &LostFiles, max_files: usize) -> Vec<String> {
    let row = |file: &LostFileStatus| [target.show(&file.path.0), ByteSize(file.bytes).to_string(), file.cause.clone()];
    let mut lines = Vec::new();
    if !lost.files.is_empty() {
        lines = table(["PATH", "MISSING", "CAUSE"], lost.files.iter().take(max_files).map(row));
    }
    if lost.files.len() > max_files {
        let more = lost.files.len() - max_files;
        lines.push(format!("and {more} more, which `nexus-fuse zone lost {}` lists", target.zone.name));
    }
    if lost.snapshot_bytes > 0 {
        lines.push(format!(
            "{} of snapshots or branches are missing. If no member brings them back, delete the snapshots and branches that have the lost files: see `nexus-fuse snapshot ls` and `nexus-fuse snapshot rm`",
            ByteSize(lost.snapshot_bytes)
        ));
    }
    if !lost.absent.is_empty() {
        lines.push(format!("no response from {}", lost.absent.join(", ")));
    }
    lines
}

/// Returns the files as a JSON array.
fn files_as_json(target: &Target, lost: &LostFiles) -> Value {
    let object =
        |file: &LostFileStatus| json!({ "path": target.show(&file.path.0), "bytes": file.bytes, "cause": file.cause });
    lost.files.iter().map(object).collect()
}
