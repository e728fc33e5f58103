//! `nexus-fuse restore`: restores a lost volume from the backup in its store.

use std::path::PathBuf;

use clap::Args;
use nexus::Config;
use nexus::backup::{BackupChoice, RestoreOptions, list_backups, lost_files_path, restore_with};
use nexus::config::{KeySource, StoreUrl, input};
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::logger::rfc3339;
use serde_json::json;

use crate::args::{NO_FENCING_HELP, hidden_mount_flag};
use crate::backup_args::{AT_HELP, parse_choice};
use crate::exit::CommandResult;
use crate::output::{Format, count, table};
use crate::progress::Progress;
use crate::volume_args::VolumeArgs;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse restore s3://bucket/prefix --list
  nexus-fuse restore s3://bucket/prefix --region eu-west-1 --volume far
  nexus-fuse mount /mnt/far --volume far
  nexus-fuse restore s3://bucket/prefix --store-key file:/root/key --data /srv/far --at 2h

This takes the store over. To get files back, or to rehearse, use `nexus-fuse mount DIR --from URL`.

A volume created with --store backs up its metadata to that store: every minute if it has changed
(--store-backup), at a `flush` of the whole mount, and at unmount. `nexus-fuse status` shows the age
of the newest backup. A restore brings back all files as they were then, including their content.
Credentials come from the same places as for `mount`.

Anything written after the newest backup is lost with the machine, even if it was synced. With
--store-backup fsync, fsync also waits for a backup, so nothing that was synced is lost.

Files whose content is missing or damaged in the store are listed, and reading those parts fails.

If the volume is still mounted somewhere, that daemon is fenced and can no longer change the store.
For 7 days nothing that was there is deleted, and `nexus-fuse store claim` there takes it back.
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
    /// zones. What is left out is deleted from the store after 7 days
    #[arg(long)]
    salvage: bool,
    #[arg(long, help = AT_HELP, value_name = "TIME|NUMBER", value_parser = parse_choice)]
    at: Option<BackupChoice>,
    /// List the backups in the store of a volume or a zone, and change nothing
    #[arg(long, conflicts_with_all = ["at", "salvage"])]
    list: bool,
    #[command(flatten)]
    format: Format,
}

/// Says what a restore has done to the `kind` of owner that the store had, and how `claim` undoes that.
pub(super) fn takeover_notice(kind: &str, url: &StoreUrl, claim: &str) -> String {
    format!(
        "{url} is taken over: if the {kind} still runs elsewhere, it can no longer upload or back up. For 7 days, \
         `nexus-fuse {claim}` there takes the store back. To only read a backup, use `nexus-fuse mount DIR --from {url}`"
    )
}

fn list(config: &Config, format: Format) -> CommandResult {
    let mut rows = Vec::new();
    let mut backups = Vec::new();
    for backup in Progress::during("listing the backups", || list_backups(config))? {
        let time = rfc3339(backup.time());
        backups.push(json!({ "number": backup.number, "time": time, "complete": backup.is_complete }));
        let state = if backup.is_complete { "complete" } else { "lacks content" };
        rows.push([time, backup.number.to_string(), state.to_owned()]);
    }
    format.print(&table(["TIME", "NUMBER", "STATE"], rows), &json!({ "backups": backups }))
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
    if args.list {
        return list(&config, args.format);
    }
    let progress = Progress::spinner("restoring the metadata");
    let mut options = RestoreOptions::default();
    options.salvage = args.salvage;
    options.at = args.at;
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
        takeover_notice("volume", &args.url, "store claim"),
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
    let json = json!({
        "time": rfc3339(restored.taken),
        "inodes": restored.inodes,
        "incomplete_files": restored.lossy,
        "notes": restored.notes,
    });
    args.format.print(&lines, &json)
}
