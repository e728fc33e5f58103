//! `nexus-fuse restore`: restores a lost volume from the backup in its store.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus::Config;
use nexus::backup::{
    BackupChoice, JudgedBackup, ListedBackup, RestoreOptions, Verdict, list_backups, list_versions, lost_files_path,
    restore,
};
use nexus::config::{KeySource, StoreUrl, input};
use nexus_errors::error;
use nexus_kernel::model::FileKind;
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::logger::rfc3339;
use serde_json::json;

use crate::args::{NO_FENCING_HELP, hidden_mount_flag};
use crate::backup_args::{AT_HELP, parse_choice};
use crate::exit::CommandResult;
use crate::output::{Format, count, size, table, warn};
use crate::progress::Progress;
use crate::volume_args::VolumeArgs;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse restore s3://bucket/prefix --list
  nexus-fuse restore s3://bucket/prefix --list --path docs/report.odt
  nexus-fuse restore s3://bucket/prefix --region eu-west-1 --volume far
  nexus-fuse mount /mnt/far --volume far
  nexus-fuse restore s3://bucket/prefix --store-key file:/root/key --data /srv/far --at 2h

This takes the store over. To get files back, or to rehearse, use `nexus-fuse mount DIR --from URL`.

A volume created with --store backs up its metadata to that store: every minute if it has changed
(--store-backup), at a `flush` of the whole mount, and at unmount. `nexus-fuse status` shows the age
of the newest backup. A restore brings back all files as they were then, including their content.
Credentials come from the same places as for `mount`.

Anything written after the newest backup is lost with the machine, even if it was synced. With
--store-backup fsync, fsync also waits for a backup, so nothing that was synced is lost. SQLite
syncs each commit only in WAL mode, or with PRAGMA synchronous=EXTRA.

Files whose content is missing or damaged in the store are listed, and reading those parts fails.

If the volume is still mounted somewhere, that daemon is fenced and can no longer change the store.
For 7 days nothing that was there is deleted, and `nexus-fuse store claim` there takes it back.
A zone that was backed up returns as a new zone with one member. If other members still have the
old one, remove the lost machine there (`zone remove-member`), and join again.";

/// Restore a lost volume from the backup in its store
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, arg = hidden_mount_flag())]
pub(crate) struct RestoreArgs {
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
    /// zones. What is left out stays in the store for at least 7 days
    #[arg(long)]
    salvage: bool,
    #[arg(long, help = AT_HELP, value_name = "TIME|NUMBER", value_parser = parse_choice)]
    at: Option<BackupChoice>,
    /// List the backups in the store of a volume or a zone, and change nothing
    #[arg(long, conflicts_with_all = ["at", "salvage"])]
    list: bool,
    /// List the versions of this file instead. The path begins at the root of the volume or zone
    #[arg(long, value_name = "PATH", requires = "list")]
    path: Option<PathBuf>,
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
    for JudgedBackup { backup, verdict } in Progress::during("listing the backups", || list_backups(config))? {
        let time = rfc3339(backup.time());
        backups.push(json!({
            "number": backup.number,
            "time": time,
            "complete": verdict == Verdict::Complete,
            "state": verdict.state().replace(' ', "_"),
            "cause": verdict.cause(),
        }));
        rows.push([time, backup.number.to_string(), verdict.to_string()]);
    }
    format.print(&table(["TIME", "NUMBER", "STATE"], rows), &json!({ "backups": backups }))
}

fn list_path(config: &Config, path: &Path, format: Format) -> CommandResult {
    let found = Progress::during("searching the backups", || list_versions(config, path))?;
    if found.unreadable > 0 {
        warn(&format!(
            "{} could not be searched: `nexus-fuse scrub` on the mounted volume names the damage",
            count(found.unreadable, "damaged backup")
        ));
    }
    if found.versions.is_empty() && found.unreadable > 0 {
        return Err(error!(Damaged, "none of the readable backups has {}", printable(path)));
    }
    if found.versions.is_empty() {
        return Err(error!(NotFound, "no backup has {}", printable(path))
            .hint("give the path from the root of the volume or zone, without the mount point or symbolic links"));
    }
    let describe = |backup: ListedBackup| json!({ "number": backup.number, "time": rfc3339(backup.time()) });
    let mut rows = Vec::new();
    let mut versions = Vec::new();
    for version in found.versions {
        let (kind, size_text) = match version.kind {
            FileKind::Regular => ("file", size(version.size)),
            FileKind::Directory => ("directory", "directory".to_owned()),
            FileKind::Symlink => ("symlink", "symlink".to_owned()),
            _ => ("special", "special".to_owned()),
        };
        let modified = rfc3339(version.modified);
        versions.push(json!({
            "kind": kind,
            "size": version.size,
            "modified": modified,
            "first_backup": describe(version.first),
            "last_backup": describe(version.last),
        }));
        rows.push([modified, size_text, rfc3339(version.last.time()), version.last.number.to_string()]);
    }
    let lines = table(["MODIFIED", "SIZE", "LAST BACKUP", "NUMBER"], rows);
    format.print(&lines, &json!({ "versions": versions, "unreadable_backups": found.unreadable }))
}

/// Runs the command.
pub(super) fn run(args: &RestoreArgs) -> CommandResult {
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
    if let Some(path) = &args.path {
        return list_path(&config, path, args.format);
    }
    if args.list {
        return list(&config, args.format);
    }
    let progress = Progress::spinner("restoring the metadata");
    let options = RestoreOptions { salvage: args.salvage, at: args.at };
    let restored = restore(&config, options, &mut |text| progress.suspend(|| eprintln!("{text}")));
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
