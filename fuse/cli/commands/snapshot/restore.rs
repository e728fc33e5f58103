//! `nexus-fuse snapshot restore`: returns a directory, or a part of it, to the state of a snapshot.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use crate::cli::CommandResult;
use crate::cli::output::count;
use crate::cli::progress::Progress;
use crate::cli::snapshots::{CommonArgs, ask, hints, name, path_argument, unexpected, write_back_mappings};
use crate::control::{SnapshotReply, SnapshotRequest};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse snapshot restore before-upgrade                 # the whole directory
  nexus-fuse snapshot restore before-upgrade src/main.rs     # one file
  nexus-fuse snapshot restore before-upgrade /mnt/nexus/project/docs

Files that were created since the snapshot are removed. The previous state is first saved in a new
snapshot, so restoring that one undoes the restore. Running programs keep their code.";

/// Return a directory, or one file or subtree of it, to the state of a snapshot
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct RestoreArgs {
    /// The snapshot
    name: PathBuf,
    /// Restore only this path, which need not exist any more. Outside the snapshot's directory, a relative path starts
    /// at the top of the snapshot
    path: Option<PathBuf>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub fn run(args: &RestoreArgs) -> CommandResult {
    let snapshot = name(&args.name)?;
    let volume = args.common.volume(hints([&snapshot], args.path.as_slice()))?;
    volume.check_writable()?;
    write_back_mappings(&volume);
    let name = snapshot.name.clone();
    let request = SnapshotRequest::Restore { snapshot, path: args.path.as_deref().map(path_argument) };
    let (undo, changed) = match Progress::during("restoring", || ask(&volume, request))? {
        SnapshotReply::Restored { undo, changed } => (undo, changed),
        other => return Err(unexpected(other)),
    };
    let line = match &undo {
        Some(undo) => {
            format!("restored {name} with {}; `nexus-fuse snapshot restore {undo}` undoes it", count(changed, "change"))
        }
        None => format!("nothing to restore: the files are the same as in {name}"),
    };
    args.common.format.print(&[line], &json!({ "snapshot": name, "changed": changed, "undo": undo }))
}
