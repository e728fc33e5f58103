//! Builds the status of a mount's zones for the control protocol.

use std::path::{Path, PathBuf};

use nexus::state::{Condition, ConditionKind};
use nexus::zones::{
    Delegation, FailedZone, MemberStatus, Probe, Role, ZoneId, ZoneMode, ZoneReport, quorum_advice,
    under_replicated_bytes,
};
use nexus_control::{FailedZoneStatus, Reply, SharedZoneStatus, ZoneMember};

use super::Zones;
use super::offline::offline_work;
use super::survey::Place;

impl Zones {
    /// The conditions that only the daemon knows: zones that are not mounted, and a listener that failed.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let failed = self.failed.lock().clone();
        let node = self.volume.zone_manager().running_node();
        let zones = node.iter().flat_map(|node| node.zones()).collect::<Vec<_>>();
        let mut conditions = Vec::new();
        for place in if failed.is_empty() { Vec::new() } else { self.survey() } {
            let Some(why) = failed.get(&place.path) else { continue };
            let name = &place.target.name;
            let id = ZoneId(place.target.zone);
            let message = format!("zone {name} is not mounted at {}: {why}", place.path.display());
            conditions.push(Condition::new(ConditionKind::ZoneNotMounted, message).of_zone(name, Some(id)));
        }
        if node.is_some_and(|node| node.listening().is_none())
            && let Some(why) = self.listen_error.lock().as_ref()
        {
            conditions.extend(zones.iter().map(|zone| {
                let message = format!(
                    "the members of zone {} can't reach this node: {why}; free that address or choose another with \
                     --listen, and mount again",
                    zone.name()
                );
                Condition::new(ConditionKind::NotListening, message).of_zone(zone.name(), Some(zone.id()))
            }));
        }
        conditions
    }

    /// The reply to a request for all zones.
    pub(super) fn list(&self) -> Reply {
        let (reports, mut conditions) = self.volume.zone_manager().health();
        conditions.extend(self.conditions());
        let places = self.survey();
        let closed = self.volume.zone_manager().failed().into_iter().map(|zone: FailedZone| FailedZoneStatus {
            name: zone.title(),
            id: zone.id.map(|id| id.to_string()),
            places: zone.id.map(|id| places_of(&places, id)).unwrap_or_default(),
            why: zone.why,
        });
        let zones = self.statuses(&reports, &conditions);
        let elsewhere = self.not_joined(&places);
        Reply::Zones { zones, closed: closed.collect(), elsewhere }
    }

    /// Converts zone reports to their status, each with the conditions that concern it.
    pub(crate) fn statuses(&self, reports: &[ZoneReport], conditions: &[Condition]) -> Vec<SharedZoneStatus> {
        let places = if reports.is_empty() { Vec::new() } else { self.survey() };
        let mut mounts = self.places_by_zone(&places);
        let status = |report: &ZoneReport| SharedZoneStatus {
            mounts: mounts.remove(&report.index).unwrap_or_default().iter().map(|path| lossy(path)).collect(),
            ..self.zone_status(report, &places, conditions)
        };
        reports.iter().map(status).collect()
    }

    fn zone_status(&self, report: &ZoneReport, places: &[Place], conditions: &[Condition]) -> SharedZoneStatus {
        let id = report.id.to_string();
        let conditions: Vec<_> =
            conditions.iter().filter(|found| found.zone_id.as_ref() == Some(&id)).cloned().collect();
        let joined = self.joined_at(report.index);
        let offline = self.volume.zone_manager().offline();
        let settings = joined.as_ref().map(|joined| joined.zone().settings().get()).unwrap_or_default();
        let eventual = joined.as_ref().filter(|_| settings.mode == ZoneMode::Eventual);
        SharedZoneStatus {
            witness: report.members.iter().any(|member| member.id == report.member && member.about.witness),
            name: report.name.clone(),
            id,
            mounts: Vec::new(),
            role: role(report.group.role).to_owned(),
            trashed_since: joined
                .as_ref()
                .and_then(|joined| self.volume.zone_manager().lifecycle().trashed_since(joined)),
            has_quorum: !report.removed && quorum_advice(report).is_none(),
            removed: report.removed,
            resting: report.group.resting,
            term: report.group.term,
            last: report.group.last,
            committed: report.group.committed.map(|at| at.index),
            applied: report.group.applied.map(|at| at.index),
            checkpoint: report.stats.checkpoint.0,
            log_bytes: report.log_bytes,
            replicas: report.replicas,
            open: report.open,
            commands: report.commands,
            lacking_bytes: report.lacking_bytes,
            mirror_bytes: report.mirror_bytes,
            bucket_objects: report.bucket_objects,
            lacks_room: report.lacks_room,
            metastore_bytes: report.stats.metastore_bytes,
            members: report.members.iter().map(|member| member_status(report, member)).collect(),
            places: places_of(places, report.id),
            under_replicated_bytes: under_replicated_bytes(report),
            conditions,
            mode: settings.mode.to_string(),
            ids: settings.ids.to_string(),
            offline: joined.as_ref().and_then(|joined| offline_work(&self.volume, joined)),
            conflicts: joined.as_ref().and_then(|joined| offline.conflict_count(joined).ok()).unwrap_or(0),
            retention_sec: eventual.and_then(|joined| offline.retention(joined).ok()).map(|time| time.as_secs()),
        }
    }
}

fn member_status(report: &ZoneReport, member: &MemberStatus) -> ZoneMember {
    let here = member.id == report.member;
    let unreplicated = report.group.last.zip(member.matched).map(|(last, matched)| last.saturating_sub(matched));
    ZoneMember {
        id: member.id.to_string(),
        name: member.about.name.clone(),
        addresses: member.about.addresses.clone(),
        votes: member.votes,
        witness: member.about.witness,
        leads: member.leads,
        here,
        lag: unreplicated.or(member.unapplied),
        alone: member.alone.map(|alone| if alone == Delegation::InAll { "all" } else { "part" }.to_owned()),
        reachable: member.probe.as_ref().map(is_reachable).or(here.then_some(true)),
    }
}

/// Members need connections in both directions.
fn is_reachable(probe: &Probe) -> bool {
    matches!(probe, Probe::Reachable(health) if !health.cannot_reach_caller)
}

fn places_of(places: &[Place], id: ZoneId) -> Vec<PathBuf> {
    places.iter().filter(|place| place.target.zone == id.0).map(|place| lossy(&place.path)).collect()
}

/// JSON can't carry a path that is not UTF-8, and any member can give a directory such a name.
pub(super) fn lossy(path: &Path) -> PathBuf {
    path.to_string_lossy().into_owned().into()
}

fn role(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Stopped => "stopped",
    }
}
