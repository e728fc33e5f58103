//! `nexus-fuse snapshot restore`: returns a directory, or a part of it, to the state of a snapshot.

use std::path::PathBuf;

use clap::Args;
use nexus_client::find::Volume;
use nexus_control::calls::{self, Restored};
use nexus_control::{DirectoryStatus, NameRef, PathArgument, SnapshotRequest};
use serde_json::json;

use crate::commands::diff::summary::name_status;
use crate::exit::CommandResult;
use crate::output::{count, shell_word};
use crate::progress::Progress;
use crate::review::Before;
use crate::snapshots::zones::InnerZones;
use crate::snapshots::{CommonArgs, ask_with_report, describe, hints, name, path_argument, snapshot_directory};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse snapshot restore before-upgrade                 # the whole directory
  nexus-fuse snapshot restore before-upgrade --dry-run       # only list the changes
  nexus-fuse snapshot restore before-upgrade src/main.rs     # one file
  nexus-fuse snapshot restore before-upgrade /mnt/nexus/project/docs

Files that were created since the snapshot are removed. The previous state is first saved in a new
snapshot, so restoring that one undoes the restore. Running programs keep their code.
A snapshot follows its directory: if that has been renamed, it is restored under its new name.";

/// Return a directory, or one file or subtree of it, to the state of a snapshot
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RestoreArgs {
    /// The snapshot
    name: PathBuf,
    /// Restore only this path, which need not exist any more. Outside the snapshot's directory, a relative path starts
    /// at the top of the snapshot
    path: Option<PathBuf>,
    /// Only list the changes: A comes back, D is removed, M is changed, R is renamed, T changes its type
    #[arg(short = 'n', long)]
    dry_run: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(super) fn run(args: &RestoreArgs) -> CommandResult {
    let snapshot = name(&args.name)?;
    let volume = args.common.volume(hints([&snapshot], args.path.as_slice()))?;
    let path = args.path.as_deref().map(path_argument);
    // First, because it also explains why a path in a zone is not found.
    InnerZones::below(&volume, &snapshot_directory(&volume, &snapshot)).near(path.as_slice()).warn_not_restored();
    if args.dry_run {
        return preview(args, &volume, &snapshot, path);
    }
    volume.check_writable()?;
    let call = calls::restore_snapshot(snapshot.clone(), path);
    let before = Before::note(&volume);
    let Restored { undo, changed } = Progress::during("restoring", || volume.call(call))?;
    before.report();
    let name = &snapshot.name;
    let directory = snapshot_directory(&volume, &snapshot);
    let place = location(directory.as_ref());
    let line = match &undo {
        Some(undo) => format!(
            "restored {name} with {}{place}; `nexus-fuse snapshot restore {}` undoes it",
            count(changed, "change"),
            shell_word(undo)
        ),
        None => format!("nothing to restore: the files{place} are the same as in {name}"),
    };
    let directory = directory.map(|dir| dir.directory);
    let json = json!({ "snapshot": name, "directory": directory, "changed": changed, "undo": undo, "dry_run": false });
    args.common.format.print(&[line], &json)
}

fn preview(args: &RestoreArgs, volume: &Volume, snapshot: &NameRef, path: Option<PathArgument>) -> CommandResult {
    let request = SnapshotRequest::PreviewRestore { snapshot: snapshot.clone(), path };
    let (report, reply) = Progress::during("comparing", || ask_with_report(volume, request, |_| Ok(())))?;
    let changes = report.changes;
    let changed = Restored::read(reply)?.changed;
    let name = &snapshot.name;
    let directory = snapshot_directory(volume, snapshot);
    let place = location(directory.as_ref());
    let line = match changed.saturating_sub(changes.len() as u64) {
        _ if changed == 0 => format!("nothing to restore: the files{place} are the same as in {name}"),
        0 => format!("would restore {name} with {}{place}", count(changed, "change")),
        unlisted => format!(
            "would restore {name} with {}{place}, {unlisted} of them only of times or hard links",
            count(changed, "change")
        ),
    };
    if !args.common.format.json {
        changes.iter().for_each(|change| println!("{}", name_status(change)));
    }
    let json = json!({
        "snapshot": name, "directory": directory.map(|dir| dir.directory), "changed": changed, "undo": null,
        "dry_run": true, "changes": changes,
    });
    args.common.format.print(&[line], &json)
}

/// Says where a restore takes place. A snapshot follows its directory, so that may not be where it was taken.
fn location(directory: Option<&DirectoryStatus>) -> String {
    directory.map(|dir| format!(" in {}", describe(dir))).unwrap_or_default()
}
