//! `nexus-fuse store claim`: takes a store back after a restore elsewhere.

use std::path::PathBuf;

use clap::Args;
use nexus_client::find;
use nexus_control::calls;
use nexus_errors::Context;

use crate::commands::flush::flush_all;
use crate::exit::CommandResult;
use crate::output::print_lines;
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse store claim --mount /mnt/nexus    # after somebody has restored this volume elsewhere
  nexus-fuse store claim archive               # after restoring from a copy of the backups

The other side is fenced. Its backups stay for 7 days, and `nexus-fuse mount --from` shows them.
For the store of a zone, use `nexus-fuse zone store ZONE --claim`.";

/// What the other side of a claim is left with.
pub(crate) const OTHER_SIDE: &str =
    "The other side is fenced. Its backups stay for 7 days: `nexus-fuse mount DIR --from URL --at TIME` shows them";

/// Take a store back from another copy of the volume
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ClaimArgs {
    /// The store's name. If a restore has taken that of the backups, all stores come back
    #[arg(default_value = "default")]
    name: String,
    /// Claim it although it lacks content of files here
    #[arg(long)]
    force: bool,
    /// A mount point, data directory or volume name [default: the default volume, else the nearest mount]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
}

/// Runs the command.
pub(super) fn run(args: &ClaimArgs) -> CommandResult {
    let volume = find::by_name(args.mount.as_deref(), None)?;
    let names =
        Progress::during("checking the store", || volume.call(calls::claim_store(args.name.clone(), args.force)))?;
    flush_all(&volume).context("the store is claimed, but the first backup failed")?;
    print_lines(&[format!("claimed store {names}, and backed {} up", volume.name()), OTHER_SIDE.to_owned()])
}
