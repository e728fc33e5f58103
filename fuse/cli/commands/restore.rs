//! `nexus-fuse restore`: restores a lost volume from the backup in its store.

use std::path::PathBuf;

use clap::Args;
use nexus::Config;
use nexus::backup::{RestoreOptions, lost_files_path, restore_with};
use nexus::config::{KeySource, StoreUrl, input};
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::logger::rfc3339;

use crate::args::{NO_FENCING_HELP, hidden_mount_flag};
use crate::exit::CommandResult;
use crate::output::{count, print_lines};
use crate::progress::Progress;
use crate::volume_args::VolumeArgs;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse restore s3://bucket/prefix --region eu-west-1 --volume far
  nexus-fuse mount /mnt/far --volume far
  nexus-fuse restore s3://bucket/prefix --store-key file:/root/key --data /srv/far

A volume created with --store backs up its metadata to that store: every minute if it has changed
(--store-backup), at a `flush` of the whole mount, and at unmount. `nexus-fuse status` shows the age
of the newest backup. A restore brings back all files as they were then, including their content.
Credentials come from the same places as for `mount`.

Anything written after the newest backup is lost with the machine, even if it was synced. With
--store-backup fsync, fsync also waits for a backup, so nothing that was synced is lost.

Files whose content is missing or damaged in the store are listed, and reading those parts fails.

If the volume is still mounted somewhere, that daemon is fenced and can no longer change the store.
A zone that was backed up returns as a new zone with one member. If other members still have the
old one, remove the lost machine there (`zone remove-member`), and join again.";

/// Restore a lost volume from the backup in its store
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, arg = hidden_mount_flag())]
pub struct RestoreArgs {
    /// The volume's store: s3://BUCKET/PREFIX, gs://..., az://... or file:///PATH
    #[arg(value_parser = input::store_url)]
    url: StoreUrl,
    /// The data directory to restore into [default: that of the volume named "default"]
    #[arg(long, value_name = "DIR", conflicts_with = "volume")]
    data: Option<PathBuf>,
    /// The restored volume's name. Its data directory is /var/lib/nexus/NAME for root, otherwise
    /// ~/.local/state/nexus/NAME
    #[arg(long, value_name = "NAME")]
    volume: Option<PathBuf>,
    /// The URL of the store's service, if it is not the provider's default
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// The store's region, if the service needs one
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    #[arg(long, help = NO_FENCING_HELP)]
    no_fencing: bool,
    /// The key of an encrypted store: file:/PATH, env:NAME or command:COMMAND
    #[arg(long, value_name = "SOURCE")]
    store_key: Option<KeySource>,
    /// If the newest backup of the metadata is damaged, restore the newest intact one, or else leave out the damaged
    /// zones. What is left out is then deleted from the store
    #[arg(long)]
    salvage: bool,
}

/// Runs the command.
pub fn run(args: &RestoreArgs) -> CommandResult {
    /// Longer lists of incomplete files are truncated.
    const MAX_LISTED: usize = 20;
    let flags = VolumeArgs {
        data: args.data.clone(),
        volume: args.volume.clone(),
        store: Some(args.url.clone()),
        endpoint: args.endpoint.clone(),
        region: args.region.clone(),
        no_fencing: args.no_fencing,
        store_key: args.store_key.clone(),
        ..VolumeArgs::default()
    };
    let config = flags.settings().and_then(|settings| Config::load(None, settings))?;
    let progress = Progress::spinner("restoring the metadata");
    let mut options = RestoreOptions::default();
    options.salvage = args.salvage;
    let restored = restore_with(&config, options, &mut |text| progress.suspend(|| eprintln!("{text}")));
    drop(progress);
    let restored = restored?;
    let data = printable(&config.data);
    let selector = match (&args.volume, &args.data) {
        (Some(name), _) => format!(" --volume {}", printable(name)),
        (None, Some(_)) => format!(" --data {data}"),
        (None, None) => String::new(),
    };
    let mut lines = vec![
        format!("restored {} files and directories as of {} into {data}", restored.inodes, rfc3339(restored.taken)),
        format!("Mount them with `nexus-fuse mount DIR{selector}`"),
    ];
    lines.extend(restored.notes.iter().map(|note| format!("note: {note}")));
    if !restored.lossy.is_empty() {
        let files = count(restored.lossy.len() as u64, "file");
        lines
            .push(format!("{files} had content that is not in the store; reading the missing parts returns an error:"));
        lines.extend(restored.lossy.iter().take(MAX_LISTED).map(|path| format!("  {}", printable(path))));
        if restored.lossy.len() > MAX_LISTED {
            lines.push(format!("  ... ({} lists them all)", printable(&lost_files_path(&config.data))));
        }
    }
    print_lines(&lines)
}
