//! `nexus-fuse store set`: changes the backups and the limits of a store, or the limits of an attached bucket.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus::backup::KeepPolicy;
use nexus_client::find;
use nexus_control::{BackupRequest, Request, calls};
use nexus_errors::{CodedResult, Context, error};

use super::common::{TIMEOUT, describe_limits, limits_of};
use crate::args::LimitArgs;
use crate::backup_args::KEEP_HELP;
use crate::commands::attach;
use crate::commands::flush::flush_all;
use crate::commands::zone::store::show::kept_backups;
use crate::exit::CommandResult;
use crate::output::print_lines;
use crate::progress::Progress;

/// The help of `--backups`.
pub(super) const BACKUPS_HELP: &str = "Back up a volume that was created without --store to this store. The content of \
    its data directory moves there for good, as if it had been created with it";

const EXAMPLES: &str = "\
Examples:
  nexus-fuse store set archive --upload-limit 2M --download-limit 10M --mount /mnt/nexus
  nexus-fuse store set default --max-requests 4
  nexus-fuse store set archive --upload-limit none
  nexus-fuse store set default --keep-backups 30d
  nexus-fuse store set default --keep-backups 2d,daily:90d,monthly:730d
  nexus-fuse store set archive --backups    # for a volume that was created without --store

Takes effect at once, even for queued requests, and is saved for later mounts. Limits that you do
not give stay unchanged. Rates are bytes per second, in binary units. Reads that a program is
waiting for take priority over prefetching.";

/// Change a store's backups or limits, or an attached bucket's limits
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SetArgs {
    /// The store's name (`default` is the store that the volume was created with), or the path of an attached bucket
    name: String,
    #[command(flatten)]
    limits: LimitArgs,
    #[arg(long, help = BACKUPS_HELP)]
    backups: bool,
    #[arg(long, help = KEEP_HELP, value_name = "TIME", value_parser = KeepPolicy::parse)]
    keep_backups: Option<KeepPolicy>,
    /// A mount point, data directory or volume name [default: the default volume, else the nearest mount]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
}

/// Runs the command.
pub(super) fn run(args: &SetArgs) -> CommandResult {
    let mut lines = Vec::new();
    if args.backups {
        lines.push(begin_backups(&find::by_name(args.mount.as_deref(), None)?, &args.name)?);
    }
    if let Some(keep) = &args.keep_backups {
        let request =
            BackupRequest::Keep { name: args.name.clone(), keep_sec: keep.keep_seconds(), keep_tiers: keep.tiers() };
        find::by_name(args.mount.as_deref(), None)?.send(request)?;
        lines.push(format!("store {}: {}", args.name, kept_backups(keep.keep_seconds(), &keep.tiers())));
    }
    if !args.limits.change().is_empty() {
        lines.push(set_limits(args)?);
    }
    if lines.is_empty() {
        return Err(error!(InvalidInput, "nothing to change")
            .hint("give --backups, --keep-backups, --max-requests, --upload-limit or --download-limit"));
    }
    print_lines(&lines)
}

/// Makes a store that of the volume's backups, and waits for the first one.
pub(super) fn begin_backups(volume: &find::Volume, name: &str) -> CodedResult<String> {
    let progress = Progress::spinner("moving the content to the store");
    let total = volume.call(calls::back_up_to(name.to_owned()))?.left_bytes;
    let mut left = total;
    while left > 0 {
        progress.set_bytes(total.saturating_sub(left), total);
        left = volume.call(calls::back_up_to(name.to_owned())).context("the daemon goes on trying")?.left_bytes;
    }
    drop(progress);
    flush_all(volume).context("the first backup failed, and the daemon goes on trying")?;
    Ok(format!(
        "{} is backed up to store {name}. Its content is there from now on, and this disk is a cache",
        volume.name()
    ))
}

fn set_limits(args: &SetArgs) -> CodedResult<String> {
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
    Ok(format!("limits of {name}: {}", describe_limits(limits)))
}
