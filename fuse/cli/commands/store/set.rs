//! `nexus-fuse store set`: changes the limits of a store or an attached bucket.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus_client::find;
use nexus_control::{Request, calls};
use nexus_errors::error;

use super::common::{TIMEOUT, describe_limits, limits_of};
use crate::args::LimitArgs;
use crate::commands::attach;
use crate::exit::CommandResult;
use crate::output::print_line;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse store set archive --upload-limit 2M --download-limit 10M --mount /mnt/nexus
  nexus-fuse store set default --max-requests 4
  nexus-fuse store set archive --upload-limit none

Takes effect at once, even for queued requests, and is saved for later mounts. Limits that you do
not give stay unchanged. Rates are bytes per second, in binary units. Reads that a program is
waiting for take priority over prefetching.";

/// Change the limits of a store or an attached bucket
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub struct SetArgs {
    /// The store's name (`default` is the store that the volume was created with), or the path of an attached bucket
    name: String,
    #[command(flatten)]
    limits: LimitArgs,
    /// A mount point, data directory or volume name [default: the default volume, else the nearest mount]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
}

/// Runs the command.
pub fn run(args: &SetArgs) -> CommandResult {
    if args.limits.change().is_empty() {
        return Err(
            error!(InvalidInput, "nothing to change").hint("give --max-requests, --upload-limit or --download-limit")
        );
    }
    let (name, limits) = (&args.name, args.limits.to_text());
    let limits = if name.contains('/') {
        let target = attach::resolve(Path::new(name))?;
        attach::volume_at(&target)?.call_within(calls::set_attachment(target, limits), attach::TIMEOUT)?
    } else {
        let volume = find::by_name(args.mount.as_deref(), None)?;
        volume.request(&Request::StoreSet { name: name.clone(), limits }, TIMEOUT)?;
        let status = volume.status(TIMEOUT)?;
        status.store.iter().chain(&status.stores).find(|store| store.name == *name).map(limits_of).unwrap_or_default()
    };
    print_line(&format!("limits of {name}: {}", describe_limits(limits)))
}
