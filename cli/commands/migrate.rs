//! `nexus-fuse migrate`: moves existing content to another store.

use std::path::PathBuf;

use clap::Args;
use nexus_client::lookup;
use nexus_control::calls;

use crate::exit::CommandResult;
use crate::output::{count, print_line, size};
use crate::progress::Progress;
use crate::walk::walk_files;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse migrate /mnt/nexus/old archive
  nexus-fuse migrate /mnt/nexus/old default

The files stay usable throughout. An interrupted migration loses nothing: run it again to resume.
Content is copied to the local disk and uploaded from there; `nexus-fuse flush` waits for that.";

/// Move existing content to another store
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct MigrateArgs {
    /// A file, or a directory with everything below it
    pub path: PathBuf,
    /// The store's name; `default` is the store that the volume was created with
    store: String,
}

/// Runs the command.
pub(super) fn run(args: &MigrateArgs) -> CommandResult {
    let (volume, path) = lookup::containing(&args.path)?;
    volume.check_writable()?;
    let store = &args.store;
    let step = |inodes: &[u64]| volume.call(calls::migrate(inodes.to_vec(), store.clone()));
    // Reports an unknown store even if there are no files.
    step(&[])?;
    let (mut files, mut moved) = (0u64, 0u64);
    let progress = Progress::spinner("migrating");
    walk_files(&path, |inodes| {
        loop {
            let calls::Migrated { bytes, more } = step(inodes)?;
            moved += bytes;
            progress.set_phase(&format!("migrating: {} moved, {} done", size(moved), count(files, "file")));
            if !more {
                files += inodes.len() as u64;
                return Ok(());
            }
        }
    })?;
    drop(progress);
    let (moved, files) = (size(moved), count(files, "file"));
    print_line(&format!("{moved} of {files} moved to store {store}; `nexus-fuse flush` waits for the upload"))
}
