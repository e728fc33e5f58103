//! Lets all members of a zone know who backs it up, so that they can warn when nobody does any more.
//!
//! A member that starts to back the zone up sets its record `backup/<member>` in the zone. The record stays when it stops
//! or leaves, which tells such a zone from one that never had a backup.

use std::ops::ControlFlow;

use nexus_kernel::query::history::read;
use nexus_kernel::{Command, Result, Table, Zone, model};
use nexus_zone::cluster::node::{JoinedZone, Probe, ZoneReport};
use nexus_zone::cluster::raft::MemberId;
use serde::{Deserialize, Serialize};

use crate::volume::health::{Condition, ConditionKind};

const PREFIX: &str = "backup/";
/// The member of a record that names the zone in whose backups the files were before they were shared.
const OUTER_ZONE: MemberId = MemberId(0);

#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    member: MemberId,
    name: String,
    is_active: bool,
}

fn records(joined: &JoinedZone) -> Result<Vec<Record>> {
    read(&**joined.zone(), |state| {
        let mut found = Vec::new();
        // `0` follows `/` in ASCII, so this is the first key after those with the prefix.
        let end = PREFIX.replace('/', "0");
        state.scan(Table::Sys, PREFIX.as_bytes(), end.as_bytes(), &mut |_, value| {
            found.extend(model::decode::<Record>("backup record", value).ok());
            ControlFlow::Continue(())
        })?;
        Ok(found)
    })
}

fn set(joined: &JoinedZone, member: MemberId, value: Option<Vec<u8>>) -> Result<()> {
    joined.zone().propose(&Command::SetSys { key: format!("{PREFIX}{member}"), value }).map(drop)
}

/// Updates this node's record, unless the zone has no leader now.
pub(super) fn publish(joined: &JoinedZone, is_active: bool) -> Result<()> {
    let member = joined.member();
    let was_active = records(joined)?.iter().any(|record| record.member == member && record.is_active);
    if was_active == is_active || joined.is_removed() || joined.is_ended() || !joined.report()?.has_quorum {
        return Ok(());
    }
    let name = joined.zone().group().status().membership.members.remove(&member).map(|about| about.name);
    let record = Record { member, name: name.unwrap_or_default(), is_active };
    set(joined, member, Some(model::encode(&record)?.to_vec()))
}

/// Records that the files of a new zone had backups, if the zone that they come from has any.
pub(super) fn inherit(joined: &JoinedZone, outer: &JoinedZone) -> Result<()> {
    if records(outer)?.is_empty() && outer.store_writer().is_none() {
        return Ok(());
    }
    let record = Record { member: OUTER_ZONE, name: outer.name().to_owned(), is_active: false };
    set(joined, OUTER_ZONE, Some(model::encode(&record)?.to_vec()))
}

/// Removes the records of those who have stopped or left, which ends the warning on all members.
pub(super) fn accept_end(joined: &JoinedZone) -> Result<()> {
    let members = joined.zone().group().status().membership.members;
    for record in records(joined)? {
        if !record.is_active || !members.contains_key(&record.member) {
            set(joined, record.member, None)?;
        }
    }
    Ok(())
}

/// The warning about a zone that had backups, for a node that makes none of it.
pub(super) fn condition(joined: &JoinedZone, report: &ZoneReport) -> Result<Option<Condition>> {
    if report.removed {
        return Ok(None);
    }
    let mut causes = Vec::new();
    let mut may_return = false;
    for record in records(joined)? {
        if record.member == OUTER_ZONE {
            causes.push(format!("its files have left the backups of zone {}", record.name));
            continue;
        }
        let cause = match report.members.iter().find(|member| member.id == record.member) {
            None => "is no longer a member",
            Some(member) if !record.is_active || member.id == report.member => "has stopped",
            Some(member) if matches!(member.probe, Some(Probe::Unreachable(_))) => {
                may_return = true;
                "is unreachable"
            }
            // Another member still backs the zone up.
            Some(_) => return Ok(None),
        };
        causes.push(format!("{} ({}) {cause}", record.name, record.member));
    }
    if causes.is_empty() {
        return Ok(None);
    }
    let name = &report.name;
    let when = if may_return { "at present" } else { "any more" };
    let mut message = format!(
        "nobody backs up zone {name} {when}: {}. Run `nexus-fuse zone backup {name}` on a member that has a store",
        causes.join(", ")
    );
    if !may_return {
        message.push_str(&format!(", or accept this with `nexus-fuse zone backup {name} --no`"));
    }
    Ok(Some(Condition::new(ConditionKind::ZoneNotBackedUp, message).warning().of_zone(name, Some(report.id))))
}
