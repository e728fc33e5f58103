//! `nexus-fuse zone status`: shows a zone's health and members.

use clap::Args;
use nexus::zones::ZoneStoreStatus;
use nexus_control::{OfflineWork, SharedZoneStatus, ZoneMember, calls};
use nexus_errors::{CodedError, ErrorCode, error};
use nexus_kernel::Timestamp;
use nexus_mount::daemon::logger::rfc3339;
use serde::Serialize;

use super::common::{Target, ZoneSelector, volume_of};
use super::ls::{open_error, state};
use super::mode::{describe_ids, describe_mode};
use super::owner::describe_owner;
use super::store::show::{self, stores_of};
use crate::exit::CommandResult;
use crate::output::{condition_line, count, duration, field, section, size, table};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone status project
  nexus-fuse zone status project --verbose
  nexus-fuse zone status /mnt/nexus/project/docs --json

LAG is the number of log entries that a member is behind. If several zones match, all are shown.";

/// Show a zone's health and members
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    selector: ZoneSelector,
    /// Also show the Raft term and storage internals
    #[arg(short, long)]
    verbose: bool,
}

/// Runs the command.
pub(super) fn run(args: &StatusArgs) -> CommandResult {
    let (word, mount) = (args.selector.zone.as_deref(), args.selector.common.mount.as_deref());
    let (listed, volume, wanted, error) = match Target::find(word, mount) {
        Ok(target) => (target.volume.call(calls::probe_zones())?, target.volume, Some(target.key), None),
        Err(error) => {
            let volume = volume_of(mount).map_err(|_| error.clone())?;
            let listed = volume.call(calls::probe_zones()).map_err(|_| error.clone())?;
            (listed, volume, word.map(|word| word.to_string_lossy().into_owned()), Some(error))
        }
    };
    let matches = |name: &str, id: &str| wanted.as_ref().is_none_or(|wanted| name == wanted || id.starts_with(wanted));
    let mut zones: Vec<&SharedZoneStatus> = listed.zones.iter().filter(|zone| matches(&zone.name, &zone.id)).collect();
    if error.is_none() && zones.len() > 1 {
        // A short name can also be a prefix of another zone's id.
        zones.retain(|zone| [&zone.name, &zone.id].into_iter().any(|key| Some(key) == wanted.as_ref()));
    }
    let closed = listed.closed.iter().filter(|zone| matches(&zone.name, zone.id.as_deref().unwrap_or_default()));
    let mut lines: Vec<String> = closed.map(open_error).collect();
    if zones.is_empty() {
        return Err(lines
            .pop()
            .map(|why| CodedError::new(ErrorCode::InvalidState, why))
            .or(error)
            .unwrap_or_else(|| error!(NotFound, "the zone no longer exists").hint("see `nexus-fuse zone ls`")));
    }
    let stores = stores_of(&volume)?;
    // Only administrators may ask.
    let owner_of = |zone: &SharedZoneStatus| volume.call(calls::zone_owner(zone.id.clone())).ok().flatten();
    let zones: Vec<_> =
        zones.into_iter().map(|zone| ShownZone { zone, store: stores.get(&zone.id), owner: owner_of(zone) }).collect();
    lines.extend(zones.iter().map(|zone| describe(zone, args.verbose)).collect::<Vec<_>>().join(&String::new()));
    args.selector.common.format.print(&lines, &zones)
}

/// A zone with its store, as `--json` prints it.
#[derive(Serialize)]
struct ShownZone<'a> {
    #[serde(flatten)]
    zone: &'a SharedZoneStatus,
    store: Option<&'a ZoneStoreStatus>,
    owner: Option<nexus::zones::Account>,
}

fn describe(&ShownZone { zone, store, owner }: &ShownZone<'_>, verbose: bool) -> Vec<String> {
    let advice = match zone {
        SharedZoneStatus { offline: Some(_), .. } => "",
        SharedZoneStatus { removed: true, .. } => {
            " by another member: `nexus-fuse zone leave` deletes this node's copy"
        }
        SharedZoneStatus { has_quorum: false, .. } => ": changes wait or fail",
        SharedZoneStatus { lacks_room: true, .. } => ": replication to this node and local changes wait for disk space",
        _ => "",
    };
    let mut lines = vec![format!("{} ({}): {}{advice}", zone.name, zone.id, state(zone))];
    lines.extend(zone.conditions.iter().map(condition_line));
    lines.push(field("Role", format!("{}{}", zone.role, if zone.witness { " (witness)" } else { "" })));
    lines.extend(zone.mounts.iter().map(|path| field("Mounted at", path.display())));
    if let Some(sec) = zone.trashed_since {
        let since = rfc3339(Timestamp { sec, nsec: 0 });
        lines.push(field("In trash", format!("since {since}; `nexus-fuse zone restore` brings it back")));
    }
    lines.push(field("Mode", describe_mode(&zone.mode)));
    lines.extend(zone.offline.iter().map(|offline| field("Sync", describe_offline(offline))));
    if let Some(sec) = zone.retention_sec {
        lines.push(field("Retention", format!("{} for the changes of absent members", duration(sec))));
    }
    lines.push(field("Owners", describe_ids(&zone.ids)));
    lines.extend(owner.map(|owner| field("Owner", describe_owner(owner))));
    lines.push(field("Replicas", replicas(zone)));
    lines.extend(store.into_iter().flat_map(show::fields));
    lines.push(field(
        "Joining",
        if zone.open { "open to members of parent zones, or by invitation" } else { "by invitation" },
    ));
    let index = |index: Option<u64>| index.map_or_else(|| "none".to_owned(), |index| index.to_string());
    let (last, committed, applied) = (index(zone.last), index(zone.committed), index(zone.applied));
    lines.push(field("Log", format!("last {last}, committed {committed}, applied {applied}")));
    if verbose {
        lines.push(field("Raft", format!("term {}, {}", zone.term, if zone.resting { "quiescent" } else { "active" })));
        lines.push(field(
            "Checkpoint",
            format!("{}; {} of log retained for other members", zone.checkpoint, size(zone.log_bytes)),
        ));
        lines.push(field("Metadata", size(zone.metastore_bytes)));
        lines.push(field("Content", format!("{} of replicas stored for other members", size(zone.mirror_bytes))));
        if zone.bucket_objects > 0 {
            let objects = count(zone.bucket_objects, "object");
            lines.push(field("In buckets", format!("{objects}, which members with the same bucket read directly")));
        }
        lines.push(field("Commands", format!("up to version {}, which all members support", zone.commands)));
    }
    lines.extend(section(table(
        ["MEMBER", "ID", "ROLE", "STATE", "LAG", "ADDRESS"],
        zone.members.iter().map(member_row),
    )));
    lines
}

/// Such as "offline for 2 h, 214 changes to send".
pub(in crate::commands) fn describe_offline(offline: &OfflineWork) -> String {
    format!("offline for {}, {} to send", duration(offline.seconds), count(offline.changes, "change"))
}

fn replicas(zone: &SharedZoneStatus) -> String {
    let mut text = zone.replicas.to_string();
    if zone.members.iter().filter(|member| !member.witness).count() < zone.replicas as usize {
        text += " (more than there are members that store files)";
    }
    match zone.under_replicated_bytes.max(zone.lacking_bytes) {
        0 => text,
        bytes => format!("{text}; {} under-replicated", size(bytes)),
    }
}

fn member_row(member: &ZoneMember) -> [String; 6] {
    let role = match member {
        ZoneMember { leads: true, .. } => "leader",
        ZoneMember { votes: true, .. } => "voter",
        _ => "learner",
    };
    let state = match member.reachable {
        _ if member.here => "this node",
        Some(true) => "up",
        Some(false) => "UNREACHABLE",
        None => "unknown",
    };
    let delegation = match member.alone.as_deref() {
        Some("all") => ", write delegation",
        Some(_) => ", partial write delegation",
        None => "",
    };
    [
        member.name.clone(),
        member.id.clone(),
        format!("{role}{}", if member.witness { " (witness)" } else { "" }),
        format!("{state}{delegation}"),
        member.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
        member.addresses.join(", "),
    ]
}
