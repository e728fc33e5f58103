//! `nexus-fuse zone backup`: includes a zone in the volume's backups, and manages the kept backups of zones.

use clap::Args;
use nexus::zones::{KeptBackup, KeptReason};
use nexus_control::{ZoneRequest, calls};
use nexus_errors::error;
use nexus_kernel::Timestamp;
use nexus_mount::daemon::logger::rfc3339;

use super::common::{Outcome, ZoneSelector, volume_of};
use super::store::show::stores_of;
use crate::exit::CommandResult;
use crate::output::table;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone backup project             # also back up a zone that this node has joined
  nexus-fuse zone backup project --no        # leave it out
  nexus-fuse zone backup --kept              # list the backups of destroyed zones
  nexus-fuse zone backup project --forget    # delete one of those now

A volume with a store backs up the zones that it has shared or created. That includes a copy of
the content that other members wrote. The choice applies to this node alone. A zone with a store of
its own backs itself up there instead (see `zone store`).

When the last member stops backing a zone up, or leaves it, all members warn. --no on a member that
does not back it up ends that warning.

A zone's last backup is kept for 7 days after `zone destroy`. Its last complete backup is kept while
later ones lack content. `nexus-fuse zone restore ZONE PATH --from-backup` restores either.";

/// Include a zone in this volume's backups
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BackupArgs {
    #[command(flatten)]
    selector: ZoneSelector,
    /// Leave the zone out of the next backups
    #[arg(long)]
    no: bool,
    /// List the backups of zones that are kept beside the volume's newest one
    #[arg(long, conflicts_with_all = ["no", "forget", "zone"])]
    kept: bool,
    /// Delete the kept backup of this zone
    #[arg(long, conflicts_with = "no", requires = "zone")]
    forget: bool,
}

/// Runs the command.
pub(super) fn run(args: &BackupArgs) -> CommandResult {
    if args.kept {
        return list_kept(args);
    }
    if args.forget {
        return forget(args);
    }
    args.selector.run("updating the zone", |target, zone| {
        if let Some(store) = stores_of(&target.volume)?.remove(&target.zone.id) {
            let message = format!("zone {zone} backs itself up to its store {}", store.url);
            if args.no {
                return Err(error!(InvalidState, "{message}, which cannot be turned off")
                    .hint("`nexus-fuse zone store --keep-backups 0` keeps only the newest backup"));
            }
            let message = format!("{message}, so nothing was changed; `nexus-fuse flush` waits for a backup");
            return Ok(Outcome::message(zone, message).with("backed_up", true));
        }
        target.send(|name| ZoneRequest::Backup { name, enabled: !args.no })?;
        let message = match args.no {
            true => format!("zone {zone} is left out of the next backups"),
            false => format!("zone {zone} is in the next backups; `nexus-fuse flush` waits for one"),
        };
        Ok(Outcome::message(zone, message).with("backed_up", !args.no))
    })
}

fn list_kept(args: &BackupArgs) -> CommandResult {
    let common = &args.selector.common;
    let backups = volume_of(common.mount.as_deref())?.call(calls::kept_backups())?;
    let row = |backup: &KeptBackup| {
        let reason = match backup.reason {
            KeptReason::Destroyed => "the zone was destroyed",
            _ => "later backups lack content",
        };
        let taken = backup.taken.map_or("the last backup".to_owned(), time);
        [backup.name.clone(), backup.id.clone(), taken, time(backup.expires), reason.to_owned()]
    };
    let lines = match backups.is_empty() {
        true => vec!["no backups of zones are kept".to_owned()],
        false => table(["ZONE", "ID", "AS OF", "KEPT UNTIL", "REASON"], backups.iter().map(row)),
    };
    common.format.print(&lines, &backups)
}

fn forget(args: &BackupArgs) -> CommandResult {
    let common = &args.selector.common;
    let name = args.selector.zone.as_ref().ok_or_else(|| error!(InvalidInput, "give the zone's name"))?;
    let name = name.to_string_lossy();
    volume_of(common.mount.as_deref())?.send(ZoneRequest::ForgetBackup { name: name.to_string() })?;
    Outcome::message(&name, format!("the next backup deletes the kept backup of zone {name}")).print(common.format)
}

/// Formats Unix seconds.
pub(super) fn time(sec: i64) -> String {
    rfc3339(Timestamp { sec, nsec: 0 })
}
