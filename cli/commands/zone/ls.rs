//! `nexus-fuse zone ls`: lists the zones of this node.

use std::path::PathBuf;

use clap::Args;
use nexus_client::{connect, find, lookup};
use nexus_control::calls::{self, Zones};
use nexus_control::{FailedZoneStatus, SharedZoneStatus, UnjoinedZone};
use nexus_errors::ErrorCode;
use nexus_kernel::Timestamp;
use nexus_mount::daemon::logger::rfc3339;

use super::common::volume_of;
use crate::exit::CommandResult;
use crate::output::{Format, table};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone ls
  nexus-fuse zone ls --trash    # zones that are no longer mounted anywhere
  nexus-fuse zone ls --mount /mnt/nexus";

/// List the zones of this node
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LsArgs {
    /// A path on the mount whose zones to list
    #[arg(conflicts_with = "mount")]
    path: Option<PathBuf>,
    /// List the zones in the trash instead
    #[arg(long)]
    trash: bool,
    /// The volume whose zones to list [default: all mounts]
    #[arg(long, value_name = "VOLUME")]
    mount: Option<PathBuf>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &LsArgs) -> CommandResult {
    let volumes = match (&args.path, &args.mount) {
        (Some(path), _) => vec![lookup::of_path(path)?.0],
        (None, None) if !connect::has_server() && find::mounted()?.len() > 1 => find::mounted()?,
        (None, mount) => vec![volume_of(mount.as_deref())?],
    };
    let mut all = Zones::default();
    let mut answers: Vec<_> = volumes.iter().map(|volume| volume.call(calls::probe_zones())).collect();
    // A user may own zones in only some of the mounts.
    if answers.iter().any(Result::is_ok) {
        answers.retain(|answer| !answer.as_ref().is_err_and(|error| error.code() == ErrorCode::PermissionDenied));
    }
    for listed in answers {
        let listed = listed?;
        all.zones.extend(listed.zones.into_iter().filter(|zone| zone.trashed_since.is_some() == args.trash));
        if !args.trash {
            all.closed.extend(listed.closed);
            all.elsewhere.extend(listed.elsewhere);
        }
    }
    let lines = match args.trash {
        true if all.zones.is_empty() => vec!["nothing is in the trash".to_owned()],
        true => table(["ZONE", "ID", "IN TRASH SINCE"], all.zones.iter().map(trash_row)),
        false if all.zones.is_empty() && all.closed.is_empty() && all.elsewhere.is_empty() => {
            vec!["no zones".to_owned()]
        }
        false => {
            let mut lines = zone_table(&all.zones, &all.closed, &all.elsewhere);
            let notes = all.closed.iter().map(open_error).chain(all.elsewhere.iter().map(UnjoinedZone::advice));
            lines.extend(notes.flat_map(|note| [String::new(), note]));
            lines
        }
    };
    args.format.print(&lines, &all)
}

/// A table of zones, for `zone ls` and `status`.
pub(crate) fn zone_table(
    open: &[SharedZoneStatus],
    failed: &[FailedZoneStatus],
    unjoined: &[UnjoinedZone],
) -> Vec<String> {
    let open = open.iter().map(|zone| {
        let up = zone.members.iter().filter(|member| member.reachable != Some(false)).count();
        let role = if zone.witness { format!("{} (witness)", zone.role) } else { zone.role.clone() };
        [
            zone.name.clone(),
            state(zone).to_owned(),
            format!("{up} of {}", zone.members.len()),
            role,
            zone.mode.clone(),
            paths(&zone.mounts),
        ]
    });
    let inactive = |name: &str, state: &str, paths: String| [name, state, "-", "-", "-", &paths].map(str::to_owned);
    let failed = failed.iter().map(|zone| inactive(&zone.name, "FAILED TO OPEN", paths(&zone.places)));
    let unjoined = unjoined.iter().map(|zone| inactive(&zone.name, "not joined", zone.path.display().to_string()));
    table(["ZONE", "STATE", "MEMBERS UP", "ROLE", "MODE", "MOUNTED AT"], open.chain(failed).chain(unjoined))
}

/// A zone's health in a word or two.
pub(super) fn state(zone: &SharedZoneStatus) -> &'static str {
    match zone {
        SharedZoneStatus { removed: true, .. } => "REMOVED",
        SharedZoneStatus { offline: Some(_), .. } => "OFFLINE",
        SharedZoneStatus { has_quorum: false, .. } => "NO QUORUM",
        SharedZoneStatus { lacks_room: true, .. } => "DISK FULL",
        _ if zone.conditions.iter().any(|condition| condition.is_error()) => "DEGRADED",
        _ => "ok",
    }
}

/// Why a zone failed to open.
pub(super) fn open_error(zone: &FailedZoneStatus) -> String {
    format!("zone {} can't be opened: {}", zone.name, zone.why)
}

fn paths(paths: &[PathBuf]) -> String {
    if paths.is_empty() {
        return "not mounted".to_owned();
    }
    paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
}

fn trash_row(zone: &SharedZoneStatus) -> [String; 3] {
    [zone.name.clone(), zone.id.clone(), rfc3339(Timestamp { sec: zone.trashed_since.unwrap_or(0), nsec: 0 })]
}
