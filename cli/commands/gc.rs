//! `nexus-fuse gc`: frees the space of deleted content now.

use std::io::IsTerminal;

use clap::Args;
use nexus::state::ConditionKind;
use nexus_client::{find, notice};
use nexus_control::format::rfc3339;
use nexus_control::{BackupRequest, calls};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use serde_json::json;

use crate::args::VolumeSelector;
use crate::commands::zone::store::show::{kept_backups, old_content, stores_of};
use crate::exit::CommandResult;
use crate::output::{Format, count, duration, size, table};
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse gc /mnt/nexus
  nexus-fuse gc --dry-run /mnt/nexus    # only show what would be freed

The daemon also collects garbage in the background.

To free their content, it drops the volume's earlier backups, unless --keep-backups was set.";

/// Free the space of deleted content now
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct GcArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    /// Only show what would be freed
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Also free what is kept for 7 days after a restore, so that the other side can no longer take its store back
    #[arg(long, conflicts_with = "dry_run")]
    end_takeover: bool,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &GcArgs) -> CommandResult {
    let volume = find::by_name(args.volume.name(), None)?;
    if !args.dry_run {
        if args.volume.name().is_none() && std::io::stdin().is_terminal() {
            check_is_meant(&volume)?;
        }
        if args.end_takeover {
            volume.send(BackupRequest::EndTakeovers)?;
        }
        // The list only adds to the report, so a failure to get it does not stop the collection.
        let backups = || volume.call(calls::list_backups()).unwrap_or_default();
        let mut dropped = backups();
        let copied_before = copied_bytes(&volume);
        let bytes = Progress::during("collecting garbage", || volume.call(calls::gc()))?;
        let copied = copied_bytes(&volume).zip(copied_before).map_or(0, |(after, before)| after.saturating_sub(before));
        warn_of_garbage(&volume);
        let kept = backups();
        dropped.retain(|backup| kept.iter().all(|kept| kept.number != backup.number));
        let times: Vec<String> = dropped.iter().map(|backup| rfc3339(backup.time())).collect();
        let mut lines = vec![format!("freed {}", size(bytes.saturating_sub(copied)))];
        if copied > 0 {
            lines.push(format!(
                "deleted {} of blobs, and copied {} of live content to new ones",
                size(bytes),
                size(copied)
            ));
        }
        if let (Some(first), Some(last)) = (times.first(), times.last()) {
            lines.push(format!("dropped {}, from {first} to {last}", count(times.len() as u64, "backup")));
        }
        lines.extend(still_kept(&volume, args));
        let json = json!({ "freed_bytes": bytes, "copied_bytes": copied, "dropped_backups": times });
        return args.format.print(&lines, &json);
    }
    let calls::Garbage { dead, dead_bytes, sparse, sparse_bytes, unknown } =
        Progress::during("looking for garbage", || volume.call(calls::garbage()))?;
    let rows = [
        ["dead blobs".to_owned(), dead.to_string(), size(dead_bytes)],
        ["blobs to compact".to_owned(), sparse.to_string(), size(sparse_bytes)],
        ["blobs awaiting deletion".to_owned(), unknown.to_string(), "-".to_owned()],
    ];
    let json = json!({
        "dead_blobs": dead,
        "dead_bytes": dead_bytes,
        "compactable_blobs": sparse,
        "compactable_bytes": sparse_bytes,
        "unknown_files": unknown,
    });
    let mut lines = table(["TYPE", "COUNT", "RECLAIMABLE"], rows);
    lines.extend(still_kept(&volume, args));
    args.format.print(&lines, &json)
}

/// Refuses to drop the default volume's backups from inside another volume. Unattended scripts may rely on that default,
/// so this is only for a terminal.
fn check_is_meant(volume: &find::Volume) -> CodedResult<()> {
    let Some(other) = find::other_around_here(volume) else { return Ok(()) };
    let kept = volume.call(calls::status())?.backup.and_then(|backup| backup.kept);
    if kept.is_some_and(|kept| kept.is_default && kept.count > 1) {
        return Err(error!(InvalidInput, "this would drop the earlier backups of the default volume").hint(format!(
            "name the volume that you mean: {} or {}",
            other.name(),
            volume.name()
        )));
    }
    Ok(())
}

/// The live content that the daemon has copied in compactions so far, if it says.
fn copied_bytes(volume: &find::Volume) -> Option<u64> {
    let own = volume.call(calls::status()).ok()?.activity.gc_copied_bytes;
    let of_zones: u64 = stores_of(volume).ok()?.values().map(|store| store.gc_copied_bytes).sum();
    Some(own.saturating_add(of_zones))
}

/// Says what the stores keep for backups and takeovers.
fn still_kept(volume: &find::Volume, args: &GcArgs) -> Vec<String> {
    let kept = volume.call(calls::status()).ok().and_then(|status| status.backup?.kept).unwrap_or_default();
    let zone_stores = stores_of(volume).unwrap_or_default();
    let of_zones = zone_stores.values().filter_map(|store| store.takeover_seconds);
    let mut lines = Vec::new();
    if let Some(sec) = of_zones.chain(kept.takeover_seconds).max() {
        lines
            .push(format!("all from before the takeover stays for another {}, or until --end-takeover", duration(sec)));
    }
    let old = size(kept.old_bytes());
    if kept.is_default && args.dry_run && (kept.count > 1 || kept.old_bytes() > 0) {
        lines.push(format!("to free space in a store, gc drops the earlier backups, with about {old} of old content"));
    } else if !kept.is_default && kept.keep_seconds > 0 && kept.old_bytes() > 0 {
        lines.push(format!(
            "about {old} of old content stays, since {}",
            kept_backups(kept.keep_seconds, &kept.keep_tiers)
        ));
    }
    for store in zone_stores.values().filter(|store| store.retained_bytes > 0 || store.dead_bytes > 0) {
        let rule = kept_backups(store.keep_backups_seconds, &store.keep_tiers);
        lines.push(format!("the zone store {} has {}; {rule}", printable(&store.url), old_content(store)));
    }
    lines
}

/// Says so if space does not come back. The collection has succeeded even if there is no status.
fn warn_of_garbage(volume: &find::Volume) {
    let Ok(status) = volume.call(calls::status()) else { return };
    for condition in &status.health.conditions {
        if matches!(condition.kind, ConditionKind::StoreKeepsVersions | ConditionKind::StoreHasArchived) {
            notice::warn(&condition.message);
        }
    }
}
