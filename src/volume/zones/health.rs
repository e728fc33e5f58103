//! The health conditions of zones and their members.

use nexus_errors::CodedResult;
use nexus_zone::cluster::integrity::{self, Damage};
use nexus_zone::cluster::node::{JoinedZone, MemberStatus, Probe, ZoneNode, ZoneReport};
use nexus_zone::cluster::raft::{Role, ZoneMode};
use nexus_zone::cluster::rpc::PeerHealth;

use super::offline::{Offline, OfflineStatus};
use crate::config::ByteSize;
use crate::volume::health::{Condition, ConditionKind};

/// Unapplied log entries from which a member counts as lagging. A busy member is often a few hundred behind.
const MAX_LAG: u64 = 1024;

/// The reports of the open zones, and the conditions of all zones.
pub(super) fn collect(node: &ZoneNode, offline: &Offline<'_>) -> (Vec<ZoneReport>, Vec<Condition>) {
    let (mut reports, mut conditions) = (Vec::new(), Vec::new());
    for joined in node.zones() {
        match examine(&joined, offline) {
            Ok((report, found)) => {
                reports.push(report);
                conditions.extend(found);
            }
            Err(error) => {
                let message = format!("the state of zone {} can't be read: {error}", joined.name());
                let condition = Condition::new(ConditionKind::DiskError, message);
                conditions.push(condition.of_zone(joined.name(), Some(joined.id())));
            }
        }
    }
    for zone in node.failed_zones() {
        let message = format!(
            "zone {} can't be opened: {}. Until it opens, no content is deleted and no space is freed, since the \
             content may be that zone's",
            zone.title(),
            zone.why
        );
        conditions.push(Condition::new(ConditionKind::ZoneNotOpen, message).of_zone(&zone.title(), zone.id));
    }
    (reports, conditions)
}

fn examine(joined: &JoinedZone, offline: &Offline<'_>) -> CodedResult<(ZoneReport, Vec<Condition>)> {
    let report = joined.report()?;
    let state = Eventual {
        is_eventual: joined.zone().settings().get().mode == ZoneMode::Eventual,
        is_destroyed: joined.is_ended(),
        status: offline.status(joined)?,
        conflicts: offline.conflict_count(joined)?,
        damage: integrity::damage(joined),
    };
    let conditions = state.conditions(&report);
    Ok((report, conditions))
}

/// What a zone's health depends on besides its report.
#[derive(Default)]
struct Eventual {
    is_eventual: bool,
    is_destroyed: bool,
    status: OfflineStatus,
    conflicts: u64,
    damage: Damage,
}

impl Eventual {
    /// All conditions of the zone. In an eventual one, it is normal for members to be away.
    fn conditions(&self, report: &ZoneReport) -> Vec<Condition> {
        use ConditionKind::*;
        let (name, changes, is_offline) = (&report.name, self.status.changes, self.status.since.is_some());
        let is_stranded = changes > 0 && (report.removed || self.is_destroyed);
        let mut all = Vec::new();
        if is_stranded {
            let cause = if report.removed { "this node was removed from it" } else { "it was destroyed" };
            let message = format!(
                "zone {name}: this node's offline changes ({changes}) cannot be merged, because {cause}. Copy the files \
                 out with `cp -a` (after `nexus-fuse zone mount` if it is not mounted), then run `nexus-fuse zone \
                 online {name} --discard`"
            );
            all.push(Condition::new(ZoneChangesStranded, message));
        } else if is_offline {
            let remedy = match (self.status.by_hand, &self.status.problem) {
                (true, _) => format!("after `nexus-fuse zone online {name}`"),
                (false, Some(_)) => "once that is possible".to_owned(),
                (false, None) => "when a quorum is back".to_owned(),
            };
            let message = format!("zone {name} is offline: changes stay on this node, and merge {remedy}");
            all.push(Condition::new(ZoneOffline, message).warning());
        }
        if let Some(problem) = self.status.problem.as_ref().filter(|_| !is_stranded && !report.removed) {
            let message = format!("zone {name}: {problem}");
            all.push(match is_offline {
                true => Condition::new(ZoneMergeBlocked, message),
                false => Condition::new(ZoneOfflineUnavailable, message).warning(),
            });
        }
        if self.conflicts > 0 {
            let message = format!(
                "zone {name} has unresolved conflicts ({}): see `nexus-fuse zone conflicts {name}`",
                self.conflicts
            );
            all.push(Condition::new(ZoneConflicts, message).warning());
        }
        let own = all.into_iter().map(|condition| condition.of_zone(name, Some(report.id)));
        let general = zone_conditions(report).into_iter().chain(damage_conditions(report, &self.damage));
        let general = general.filter_map(|condition| match condition.kind {
            ZoneNoQuorum | ZoneContentUnreachable if is_offline => None,
            ZoneRemoved if is_stranded => None,
            MemberUnreachable | MemberLagging | ZoneContentUnreachable if self.is_eventual || is_offline => {
                Some(condition.warning())
            }
            ZoneUnderReplicated if is_offline || self.is_eventual && has_absent_member(report) => {
                Some(condition.warning())
            }
            _ => Some(condition),
        });
        own.chain(general).collect()
    }
}

/// Bytes of the zone with too few copies: this node's, and those that the probed members reported.
pub fn under_replicated_bytes(report: &ZoneReport) -> u64 {
    let others = report.members.iter().filter_map(health_of).map(|health| health.under_replicated_bytes);
    others.fold(report.lacking_bytes, u64::saturating_add)
}

/// Why the zone has no quorum and what to do, if it has none.
pub fn quorum_advice(report: &ZoneReport) -> Option<String> {
    let is_down = |member: &&MemberStatus| member.votes && matches!(member.probe, Some(Probe::Unreachable(_)));
    let down: Vec<_> = report.members.iter().filter(is_down).collect();
    let voters = report.members.iter().filter(|member| member.votes).count();
    // A sole voter elects itself at once. Raft notices a lost quorum only after seconds, a probe at once; but a
    // follower needs to reach no one except the leader.
    let is_sole_voter = voters == 1 && report.members.iter().any(|member| member.votes && member.id == report.member);
    let needs_majority = report.group.role == Role::Leader || down.iter().any(|member| member.leads);
    let has_quorum = is_sole_voter || report.has_quorum && !(needs_majority && 2 * down.len() >= voters);
    if has_quorum || report.removed {
        return None;
    }
    let names: Vec<_> = down.iter().map(|member| title(member)).collect();
    let cause = match names.is_empty() {
        true => "no leader is elected. Check that its members are up and can reach each other".to_owned(),
        false => format!("no response from {}. Bring them back", names.join(", ")),
    };
    let name = &report.name;
    Some(format!(
        "zone {name} has no quorum, so it accepts no changes: {cause}; if they are gone for good or have lost their \
         data, run `nexus-fuse zone recover {name}`"
    ))
}

fn zone_conditions(report: &ZoneReport) -> Vec<Condition> {
    let name = &report.name;
    let mut conditions = Vec::new();
    if report.removed {
        let message = format!(
            "this node was removed from zone {name} by another member: what it has is as of then, and can only be read; \
             copy out any files that `nexus-fuse zone lost` lists on a member, then `nexus-fuse zone leave {name}` \
             deletes it"
        );
        conditions.push(Condition::new(ConditionKind::ZoneRemoved, message));
    } else {
        conditions.extend(quorum_advice(report).map(|advice| Condition::new(ConditionKind::ZoneNoQuorum, advice)));
        conditions.extend(report.members.iter().filter_map(|member| member_condition(report, member)));
        conditions.extend(copies_condition(report));
    }
    conditions.into_iter().map(|condition| condition.of_zone(name, Some(report.id))).collect()
}

fn member_condition(report: &ZoneReport, member: &MemberStatus) -> Option<Condition> {
    let is_here = member.id == report.member;
    let health = match is_here {
        true => PeerHealth {
            disk_full: report.lacks_room,
            stopped: report.group.role == Role::Stopped,
            ..PeerHealth::default()
        },
        false => health_of(member).unwrap_or_default(),
    };
    let lag = member.unapplied.or_else(|| Some(report.group.last?.saturating_sub(member.matched?))).unwrap_or(0);
    let (kind, problem) = if let Some(Probe::Unreachable(why)) = &member.probe {
        (ConditionKind::MemberUnreachable, format!("is unreachable ({why})"))
    } else if health.stopped {
        (ConditionKind::MemberStopped, "has stopped replicating: see its log, then mount its volume again".to_owned())
    } else if health.disk_full {
        (ConditionKind::MemberDiskFull, "is out of disk space: free some there".to_owned())
    } else if lag >= MAX_LAG {
        (ConditionKind::MemberLagging, format!("is {lag} log entries behind"))
    } else if !member.votes {
        (ConditionKind::MemberLagging, "has not finished joining".to_owned())
    } else {
        return None;
    };
    let message = format!("zone {}: {} {problem}", report.name, title(member));
    Some(Condition::new(kind, message).of_member(&member.about.name, member.id))
}

fn copies_condition(report: &ZoneReport) -> Option<Condition> {
    let (name, wanted) = (&report.name, report.replicas);
    let bytes = ByteSize(Some(under_replicated_bytes(report)).filter(|bytes| *bytes > 0)?);
    let keepers = report.members.iter().filter(|member| !member.about.witness).count();
    let remedy = match keepers < wanted as usize {
        true => format!(
            "add a member (`nexus-fuse zone invite {name}`), or require fewer (`nexus-fuse zone replicas {name} {keepers}`)"
        ),
        false => "the rest are made in the background".to_owned(),
    };
    let message = format!("zone {name}: {bytes} of content has too few copies ({wanted} wanted): {remedy}");
    let condition = Condition::new(ConditionKind::ZoneUnderReplicated, message);
    // Every zone starts with one member, and is then as safe as the directory was before.
    Some(if report.members.len() == 1 { condition.warning() } else { condition })
}

/// What this node and the probed members know to be lost, withheld or diverged.
fn damage_conditions(report: &ZoneReport, damage: &Damage) -> Vec<Condition> {
    use ConditionKind::*;
    let name = &report.name;
    let mut conditions = Vec::new();
    if report.removed {
        return conditions;
    }
    let mut lost_bytes = damage.lost_bytes;
    for member in &report.members {
        let health = health_of(member).unwrap_or_default();
        lost_bytes = lost_bytes.max(health.lost_bytes);
        let withheld_bytes = if member.id == report.member { damage.withheld_bytes } else { health.withheld_bytes };
        if withheld_bytes > 0 {
            let message = format!(
                "zone {name}: the other members can't read {} of files that {} shared with a release before 0.3.0: run \
                 `nexus-fuse zone repair {name}` there. Until then, it frees none of the zone's content",
                ByteSize(withheld_bytes),
                title(member)
            );
            conditions.push(Condition::new(ZoneContentWithheld, message).of_member(&member.about.name, member.id));
        }
    }
    // Withheld content counts as lost, and must not be given up.
    if lost_bytes > 0 && conditions.is_empty() {
        let message = format!(
            "zone {name}: no member has a good copy of {} of content, so reading it fails: `nexus-fuse zone lost {name}` \
             lists the files; replace them from a backup, or delete them",
            ByteSize(lost_bytes)
        );
        conditions.push(Condition::new(ZoneContentLost, message));
    }
    if damage.unreachable_bytes > 0 {
        let message = format!(
            "zone {name}: {} of content is on no member that responds, so reading it fails: `nexus-fuse zone lost \
             {name}` lists the files",
            ByteSize(damage.unreachable_bytes)
        );
        conditions.push(Condition::new(ZoneContentUnreachable, message));
    }
    if damage.is_diverged {
        let message = format!(
            "the members of zone {name} have different states, so they may show different files: see `nexus-fuse zone \
             repair {name}`. Until then, none of its content is freed"
        );
        conditions.push(Condition::new(ZoneDiverged, message));
    }
    conditions.into_iter().map(|condition| condition.of_zone(name, Some(report.id))).collect()
}

fn has_absent_member(report: &ZoneReport) -> bool {
    report.members.iter().any(|member| matches!(member.probe, Some(Probe::Unreachable(_))))
}

fn health_of(member: &MemberStatus) -> Option<PeerHealth> {
    match member.probe {
        Some(Probe::Reachable(health)) => health,
        _ => None,
    }
}

/// Members on one machine share a name, so the id is part of the title.
fn title(member: &MemberStatus) -> String {
    format!("member {} ({})", member.about.name, member.id)
}

#[cfg(test)]
mod tests {
    use nexus_kernel::ZoneIndex;
    use nexus_zone::cluster::pki::ZoneId;
    use nexus_zone::cluster::raft::{GroupStatus, Member, MemberId};

    use super::*;

    /// The leader's report of a zone whose other members answered like this.
    fn report(others: &[Probe]) -> ZoneReport {
        let probes = std::iter::once(None).chain(others.iter().cloned().map(Some));
        let members = probes.zip(1..).map(|(probe, id)| MemberStatus {
            id: MemberId(id),
            about: Member { name: format!("m{id}"), addresses: Vec::new(), writer: 0, witness: false },
            votes: true,
            leads: id == 1,
            matched: None,
            alone: None,
            probe,
            unapplied: None,
        });
        ZoneReport {
            index: ZoneIndex(1),
            id: ZoneId([1; 16]),
            name: "p".to_owned(),
            member: MemberId(1),
            group: GroupStatus { role: Role::Leader, ..GroupStatus::default() },
            members: members.collect(),
            has_quorum: true,
            removed: false,
            stats: Default::default(),
            log_bytes: 0,
            replicas: 2,
            commands: 0,
            open: false,
            lacking_bytes: 0,
            mirror_bytes: 0,
            bucket_objects: 0,
            lacks_room: false,
        }
    }

    fn errors(report: &ZoneReport) -> Vec<&'static str> {
        zone_conditions(report).iter().filter(|found| found.is_error()).map(|found| found.kind.as_str()).collect()
    }

    #[test]
    fn each_degraded_state_has_its_condition() {
        let (up, down) = (PeerHealth::default(), Probe::Unreachable("refused".to_owned()));
        let says = |health| Probe::Reachable(Some(health));
        assert_eq!(errors(&report(&[says(up), Probe::Reachable(None)])), [""; 0]);
        assert_eq!(errors(&report(&[says(up), down.clone()])), ["member_unreachable"]);
        assert_eq!(errors(&report(&[down])), ["zone_no_quorum", "member_unreachable"]);
        assert_eq!(errors(&ZoneReport { has_quorum: false, ..report(&[says(up)]) }), ["zone_no_quorum"]);
        assert_eq!(errors(&ZoneReport { removed: true, has_quorum: false, ..report(&[says(up)]) }), ["zone_removed"]);
        assert_eq!(errors(&report(&[says(PeerHealth { disk_full: true, ..up })])), ["member_disk_full"]);
        assert_eq!(errors(&ZoneReport { lacks_room: true, ..report(&[]) }), ["member_disk_full"]);
        assert_eq!(errors(&report(&[says(PeerHealth { stopped: true, ..up })])), ["member_stopped"]);
        assert_eq!(errors(&report(&[says(PeerHealth { under_replicated_bytes: 1, ..up })])), ["zone_under_replicated"]);
        let mut lagging = report(&[says(up)]);
        lagging.members[1].unapplied = Some(MAX_LAG);
        assert_eq!(errors(&lagging), ["member_lagging"]);
    }

    #[test]
    fn damage_that_any_member_knows_of_is_an_error() {
        let up = PeerHealth::default();
        let kinds = |health, damage: Damage| -> Vec<&str> {
            let found = damage_conditions(&report(&[Probe::Reachable(Some(health))]), &damage);
            found.iter().filter(|found| found.is_error()).map(|found| found.kind.as_str()).collect()
        };
        let none = Damage::default;
        assert_eq!(kinds(up, none()), [""; 0]);
        assert_eq!(kinds(up, Damage { lost_bytes: 1, ..none() }), ["zone_content_lost"]);
        assert_eq!(kinds(PeerHealth { lost_bytes: 1, ..up }, none()), ["zone_content_lost"]);
        assert_eq!(kinds(PeerHealth { lost_bytes: 1, withheld_bytes: 1, ..up }, none()), ["zone_content_withheld"]);
        assert_eq!(kinds(up, Damage { unreachable_bytes: 1, ..none() }), ["zone_content_unreachable"]);
        assert_eq!(kinds(up, Damage { is_diverged: true, ..none() }), ["zone_diverged"]);
    }

    #[test]
    fn working_offline_is_an_error_only_if_the_changes_cannot_merge() {
        let alone = report(&[Probe::Unreachable("refused".to_owned())]);
        let status = OfflineStatus { since: Some(Default::default()), changes: 3, ..OfflineStatus::default() };
        let mut state = Eventual { is_eventual: true, conflicts: 1, status, ..Eventual::default() };
        let kinds = |state: &Eventual, report: &ZoneReport, is_error: bool| -> Vec<&str> {
            let all = state.conditions(report).into_iter();
            all.filter(|found| found.is_error() == is_error).map(|found| found.kind.as_str()).collect()
        };
        assert_eq!(kinds(&state, &alone, false), ["zone_offline", "zone_conflicts", "member_unreachable"]);
        assert_eq!(kinds(&state, &alone, true), [""; 0]);
        state.status.problem = Some("a file is open".to_owned());
        assert_eq!(kinds(&state, &alone, true), ["zone_merge_blocked"]);
        assert_eq!(kinds(&state, &ZoneReport { removed: true, ..report(&[]) }, true), ["zone_changes_stranded"]);
        state.is_destroyed = true;
        assert_eq!(kinds(&state, &alone, true), ["zone_changes_stranded"]);
    }

    #[test]
    fn content_of_a_zone_that_nobody_has_joined_is_a_warning() {
        let conditions = zone_conditions(&ZoneReport { lacking_bytes: 1 << 20, has_quorum: false, ..report(&[]) });
        let [only] = conditions.as_slice() else { panic!("{conditions:?}") };
        assert!(!only.is_error() && only.message.contains("1 MiB of content has too few copies"), "{only:?}");
    }
}
