//! `nexus-fuse store rm`: removes an unused store.

use std::path::PathBuf;

use clap::Args;
use nexus_client::find;
use nexus_control::{Reply, Request};

use super::common::TIMEOUT;
use crate::exit::CommandResult;
use crate::output::print_line;
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse place /mnt/nexus default      # first send new content to the default store
  nexus-fuse migrate /mnt/nexus default    # then move the existing content
  nexus-fuse store rm archive --mount /mnt/nexus

Fails while any file has content in the store, or any file or directory is placed there. The
prefix is emptied, so that another volume can use it; the command reports anything left behind.";

/// Remove an unused store
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RmArgs {
    /// The store's name
    name: String,
    /// A mount point, data directory or volume name [default: the default volume, else the nearest mount]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
}

/// Runs the command.
pub(super) fn run(args: &RmArgs) -> CommandResult {
    let volume = find::by_name(args.mount.as_deref(), None)?;
    volume.check_writable()?;
    let request = Request::StoreRemove { name: args.name.clone() };
    let note = match Progress::during("emptying the store", || volume.request(&request, TIMEOUT))? {
        Reply::Text { text } => text,
        _ => "its location is free for another volume".to_owned(),
    };
    print_line(&format!("removed store {} from {}; {note}", args.name, volume.name()))
}
