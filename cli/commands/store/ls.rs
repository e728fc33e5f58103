//! `nexus-fuse store ls`: lists the stores of a mounted volume.

use std::path::PathBuf;

use clap::Args;
use nexus::stores::DEFAULT_STORE;
use nexus_client::find;
use nexus_control::StoreStatus;

use super::common::{TIMEOUT, store_table};
use crate::exit::CommandResult;
use crate::output::Format;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse store ls
  nexus-fuse store ls --mount /mnt/nexus --json";

/// List the stores of a mounted volume
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LsArgs {
    /// A mount point, data directory or volume name [default: the default volume, else the nearest mount]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &LsArgs) -> CommandResult {
    let status = find::by_name(args.mount.as_deref(), None)?.status(TIMEOUT)?;
    let default = status.store.unwrap_or_else(|| StoreStatus {
        name: DEFAULT_STORE.to_owned(),
        url: format!("{} (in the data directory)", status.object_store),
        ..StoreStatus::default()
    });
    let stores: Vec<_> = std::iter::once(default).chain(status.stores).collect();
    args.format.print(&store_table(stores.iter()), &stores)
}
