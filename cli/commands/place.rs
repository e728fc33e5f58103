//! `nexus-fuse place`: sets or shows the store and fsync level for a directory's new content.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus::config::{fsync_name, parse_fsync};
use nexus_client::{find, lookup};
use nexus_control::calls;
use nexus_errors::Context;
use nexus_kernel::model::FsyncLevel;
use nexus_kernel::util::text::printable;
use serde_json::json;

use crate::exit::CommandResult;
use crate::output::{Format, table};
use crate::progress::Progress;
use crate::walk::walk;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse place /mnt/nexus/old                 # show the current placement
  nexus-fuse place /mnt/nexus/old archive         # new content goes to the store named archive
  nexus-fuse place /mnt/nexus/db --fsync local    # fsync waits only for the local disk
  nexus-fuse place /mnt/nexus/old default         # back to the volume's default store

Existing content stays where it is; `nexus-fuse migrate` moves it. New files and directories
inherit the placement of their parent directory. Renaming does not change a placement.";

/// Set or show the store and fsync level for a directory's new content
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct PlaceArgs {
    /// A file, or a directory with everything below it
    pub path: PathBuf,
    /// The store's name; `default` is the store that the volume was created with
    store: Option<String>,
    /// What fsync waits for: local (the local disk), remote (the upload) or store (the store's own setting)
    #[arg(long, value_name = "LEVEL", value_parser = parse_fsync)]
    fsync: Option<FsyncLevel>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &PlaceArgs) -> CommandResult {
    let (volume, path) = lookup::containing(&args.path)?;
    let fsync = args.fsync.map(|level| fsync_name(level).to_owned());
    if args.store.is_none() && fsync.is_none() {
        return show(&volume, &path, args.format);
    }
    volume.check_writable()?;
    let (mut total, mut changed) = (0u64, 0u64);
    let progress = Progress::spinner("setting the placement");
    walk(&path, &mut |inodes, _| {
        changed += volume.call(calls::place(inodes.to_vec(), args.store.clone(), fsync.clone()))?;
        total += inodes.len() as u64;
        progress.set_phase(&format!("setting the placement: {total} files and directories"));
        Ok(())
    })?;
    drop(progress);
    let mut lines = vec![format!("changed the placement of {changed} of {total} files and directories")];
    if let Some(store) = &args.store {
        lines.push(format!("new content goes to store {store}; `nexus-fuse migrate` moves existing content"));
    }
    args.format.print(&lines, &json!({ "changed": changed, "total": total, "store": args.store, "fsync": fsync }))
}

fn show(volume: &find::Volume, path: &Path, format: Format) -> CommandResult {
    let inode = path.symlink_metadata().with_context(|| format!("cannot read {}", path.display()))?.ino();
    let calls::Placement { store, fsync } = volume.call(calls::placement(inode))?;
    let json = json!({ "path": path.to_string_lossy(), "store": store, "fsync": fsync });
    let fsync = if fsync == "store" { "as the store".to_owned() } else { fsync };
    format.print(&table(["STORE", "FSYNC", "PATH"], [[store, fsync, printable(path).to_string()]]), &json)
}
