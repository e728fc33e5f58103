//! Zones as text, for `zone ls` and `zone status`.

use nexus::config::ByteSize;
use nexus_kernel::Timestamp;

use crate::cli::commands::status::{condition_line, push};
use crate::control::{FailedZoneStatus, SharedZoneStatus, UnjoinedZone};
use crate::daemon::logger::rfc3339;

pub(super) fn closed_line(zone: &FailedZoneStatus) -> String {
    format!("{}  CAN'T BE OPENED: {}", zone.name, zone.why)
}

pub(super) fn elsewhere_line(zone: &UnjoinedZone) -> String {
    format!("{}  not joined: `nexus-fuse status` tells how  {}", zone.name, zone.path.display())
}

pub(super) fn trash_line(zone: &SharedZoneStatus) -> Option<String> {
    let since = Timestamp { sec: zone.trashed_since?, nsec: 0 };
    Some(format!("{}  {}  since {}", zone.name, zone.id, rfc3339(since)))
}

pub(super) fn line(zone: &SharedZoneStatus) -> String {
    let quorum = match (zone.removed, zone.has_quorum) {
        (true, _) => ", REMOVED by another member",
        (false, true) if zone.lacks_room => ", DISK FULL",
        (false, true) if zone.conditions.iter().any(|condition| condition.is_error()) => ", DEGRADED",
        (false, true) => "",
        (false, false) => ", NO QUORUM",
    };
    let places: Vec<String> = zone.mounts.iter().map(|path| path.display().to_string()).collect();
    let places = if zone.witness {
        "witness, mounted nowhere".to_owned()
    } else if places.is_empty() {
        "not mounted".to_owned()
    } else {
        places.join(", ")
    };
    format!("{}  {} members, {}{quorum}  {places}", zone.name, zone.members.len(), zone.role)
}

pub(super) fn describe(zone: &SharedZoneStatus) -> Vec<String> {
    let mut out = Vec::new();
    let number = |at: Option<u64>| at.map_or_else(|| "none".to_owned(), |at| at.to_string());
    let quorum = match (zone.removed, zone.has_quorum) {
        (true, _) => "REMOVED by another member: `nexus-fuse zone leave` deletes what is left here",
        (false, true) => "a majority is there",
        (false, false) => "NO MAJORITY: changes wait",
    };
    let quorum = if zone.witness { format!("witness, {quorum}") } else { quorum.to_owned() };
    let rests = if zone.resting { ", at rest" } else { "" };
    push!(out, "{} ({}): {}, term {}, {quorum}{rests}", zone.name, zone.id, zone.role, zone.term);
    if zone.lacks_room {
        push!(out, "  DISK FULL  what others change waits, and nothing can be changed here, until there is space");
    }
    for path in &zone.mounts {
        push!(out, "  mounted    {}", path.display());
    }
    if let Some(sec) = zone.trashed_since {
        let since = rfc3339(Timestamp { sec, nsec: 0 });
        push!(out, "  trash      since {since}; `nexus-fuse zone restore` brings it back");
    }
    push!(
        out,
        "  log        last {}, committed {}, applied {}, checkpoint {}; {} kept for others",
        number(zone.last),
        number(zone.committed),
        number(zone.applied),
        zone.checkpoint,
        ByteSize(zone.log_bytes)
    );
    push!(out, "  metadata   {}", ByteSize(zone.metastore_bytes));
    let keepers = zone.members.iter().filter(|member| !member.witness).count();
    let lacking = zone.under_replicated_bytes.max(zone.lacking_bytes);
    let copies = if keepers < zone.replicas as usize {
        format!("{} wanted, more than there are members that keep files", zone.replicas)
    } else {
        format!("{} wanted", zone.replicas)
    };
    let copies = if lacking > 0 { format!("{copies}; {} have too few yet", ByteSize(lacking)) } else { copies };
    push!(out, "  copies     {copies}; {} kept here for others", ByteSize(zone.mirror_bytes));
    if zone.bucket_objects > 0 {
        push!(out, "  in buckets {} objects, which members with the same bucket read there", zone.bucket_objects);
    }
    push!(out, "  commands   up to version {}, which all members know", zone.commands);
    let joined =
        if zone.open { "by members of the zones that it stands in, and by invitation" } else { "by invitation" };
    push!(out, "  joined     {joined}");
    for member in &zone.members {
        let mut words = vec![
            if member.leads {
                "leads"
            } else if member.votes {
                "votes"
            } else {
                "learns"
            }
            .to_owned(),
        ];
        words.extend(member.witness.then(|| "witness".to_owned()));
        words.extend(member.here.then(|| "this node".to_owned()));
        words.extend((member.reachable == Some(false)).then(|| "UNREACHABLE".to_owned()));
        words.extend(member.lag.map(|lag| format!("{lag} behind")));
        words.extend(member.alone.as_deref().map(|alone| match alone {
            "all" => "has the zone to itself for now".to_owned(),
            _ => "has a part of the zone to itself for now".to_owned(),
        }));
        push!(
            out,
            "  member     {} {} ({}) at {}",
            member.id,
            member.name,
            words.join(", "),
            member.addresses.join(", ")
        );
    }
    out.extend(zone.conditions.iter().map(condition_line));
    out
}
