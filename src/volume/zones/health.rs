//! The health conditions of zones and their members.

mod network;
mod quorum;

use nexus_errors::CodedResult;
use nexus_zone::cluster::integrity::{self, Damage};
use nexus_zone::cluster::node::{JoinedZone, MemberStatus, Probe, Rejections, ZoneNode, ZoneReport};
use nexus_zone::cluster::raft::{Role, ZoneMode};
use nexus_zone::cluster::replication::room::{self, Urgency};
use nexus_zone::cluster::rpc::PeerHealth;

use self::quorum::Quorum;
pub use self::quorum::{quorum_advice, recovery_obstacle};
use super::offline::{Offline, OfflineStatus, PinProgress};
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
    conditions.extend(rejection_conditions(&node.rejections(), &reports));
    (reports, conditions)
}

fn examine(joined: &JoinedZone, offline: &Offline<'_>) -> CodedResult<(ZoneReport, Vec<Condition>)> {
    let report = joined.report()?;
    let state = Eventual {
        is_eventual: joined.zone().settings().get().mode == ZoneMode::Eventual,
        is_destroyed: joined.is_ended(),
        is_outdated: joined.is_outdated(),
        is_behind: joined.zone().is_behind(),
        fails_in_outage: joined.zone().fails_in_outage(),
        replica_room: room::shortage(joined),
        status: offline.status(joined)?,
        pins: offline.pin_progress(joined),
        conflicts: offline.conflict_count(joined)?,
        damage: integrity::damage(joined),
    };
    let mut conditions = state.conditions(&report);
    if joined.waiting_texts() > 0 {
        let message = format!(
            "a save in zone {} has failed, and may have emptied its file. The earlier text will be kept with the rejected \
             changes once the other members can be reached and this node's disk has space",
            report.name
        );
        conditions.push(Condition::new(ConditionKind::ZoneSaveFailed, message).of_zone(&report.name, Some(report.id)));
    }
    conditions.extend(network::conditions(joined, &report));
    Ok((report, conditions))
}

/// What a zone's health depends on besides its report.
#[derive(Default)]
struct Eventual {
    is_eventual: bool,
    is_destroyed: bool,
    is_outdated: bool,
    /// Whether reads wait for entries.
    is_behind: bool,
    fails_in_outage: bool,
    /// The replicas that this node refuses.
    replica_room: Option<Urgency>,
    status: OfflineStatus,
    pins: PinProgress,
    conflicts: u64,
    damage: Damage,
}

impl Eventual {
    /// All conditions of the zone. In an eventual one, it is normal for members to be away.
    fn conditions(&self, report: &ZoneReport) -> Vec<Condition> {
        use ConditionKind::*;
        let (name, changes, is_offline) = (&report.name, self.status.changes, self.status.since.is_some());
        let is_gone = report.removed || self.is_destroyed;
        let is_stranded = changes > 0 && is_gone;
        if self.is_outdated {
            let rescue = match changes {
                0 => String::new(),
                _ => format!("Its offline changes ({changes}) cannot be merged: copy the files out with `cp -a`. "),
            };
            let message = format!(
                "zone {name}: this node is outdated, because its data directory was copied from a member that has run \
                 since, or was rolled back. {rescue}If the original is gone, run `nexus-fuse zone remove-member {name} \
                 {}` on another member. Then join again from a new data directory",
                report.member
            );
            return vec![Condition::new(ZoneOutdated, message).of_zone(name, Some(report.id))];
        }
        let mut all = Vec::new();
        let cause = if report.removed { "this node was removed from it" } else { "it was destroyed" };
        if self.is_behind && !is_offline && !report.removed && quorum_advice(report).is_none() {
            let message = format!("zone {name}: this node is behind, so programs wait until it has caught up");
            all.push(Condition::new(MemberLagging, message));
        }
        if is_stranded {
            let message = format!(
                "zone {name}: this node's offline changes ({changes}) cannot be merged, because {cause}. Copy the files \
                 out with `cp -a` (after `nexus-fuse zone mount` if it is not mounted), then run `nexus-fuse zone \
                 online {name} --discard`"
            );
            all.push(Condition::new(ZoneChangesStranded, message));
        } else if is_offline && is_gone {
            let message = format!("zone {name} is offline, and changes made here can never be merged, because {cause}");
            all.push(Condition::new(ZoneOffline, message).warning());
        } else if is_offline {
            let remedy = match (self.status.by_hand, &self.status.problem) {
                (true, _) => format!("after `nexus-fuse zone online {name}`"),
                (false, Some(_)) => "once that is possible".to_owned(),
                (false, None) if report.has_quorum => "once their content is sent".to_owned(),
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
        if self.is_eventual && self.pins.is_incomplete() {
            let message = match &self.pins.shortfall {
                Some(why) => {
                    format!("zone {name}: some pinned content is not on this node, and can't be read offline: {why}")
                }
                None => format!(
                    "zone {name}: pinned content is still being fetched or checked, so some may be missing offline. \
                     While online, `nexus-fuse zone pin PATH` waits for it"
                ),
            };
            all.push(Condition::new(ZonePinIncomplete, message).warning());
        }
        for member in &report.members {
            if health_of(member).is_some_and(|health| health.is_merging) {
                let message = format!("zone {name}: {} has not merged its offline changes yet", title(member));
                all.push(Condition::new(MemberMerging, message).of_member(&member.about.name, member.id).warning());
            }
        }
        all.extend(room_conditions(report, self.replica_room));
        if self.conflicts > 0 {
            let message = format!(
                "zone {name} has unresolved conflicts ({}): see `nexus-fuse zone conflicts {name}`",
                self.conflicts
            );
            all.push(Condition::new(ZoneConflicts, message).warning());
        }
        let own = all.into_iter().map(|condition| condition.of_zone(name, Some(report.id)));
        let general = zone_conditions(report).into_iter().chain(damage_conditions(report, &self.damage));
        let general = general.filter_map(|mut condition| match condition.kind {
            ZoneNoQuorum | ZoneContentUnreachable if is_offline => None,
            ZoneRemoved if is_stranded => None,
            ZoneNoQuorum if !self.is_eventual => Some(self.with_outage_option(condition)),
            ZoneNoQuorum if self.status.is_ready && self.status.problem.is_none() => {
                condition.message =
                    format!("zone {name} has no quorum: changes will stay on this node, and merge when it is back");
                Some(condition)
            }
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

    fn with_outage_option(&self, mut condition: Condition) -> Condition {
        condition.message.push_str(if self.fails_in_outage {
            ". Meanwhile changes fail at once (zone_outage=fail)"
        } else {
            ". Meanwhile each change waits before it fails. To have it fail at once, run `nexus-fuse mount -o \
             remount,zone_outage=fail MOUNTPOINT`"
        });
        condition
    }
}

/// Bytes of the zone with too few copies: this node's, and those that the probed members reported.
pub fn under_replicated_bytes(report: &ZoneReport) -> u64 {
    let others = report.members.iter().filter_map(health_of).map(|health| health.under_replicated_bytes);
    others.fold(report.lacking_bytes, u64::saturating_add)
}

/// The conditions of the changes that zones have rejected, also those of zones that this node has left.
fn rejection_conditions(rejections: &Rejections, reports: &[ZoneReport]) -> Vec<Condition> {
    let mut conditions = Vec::new();
    let name_of = |id: &String| {
        reports.iter().find(|report| report.id.to_string() == *id).map_or(id, |report| &report.name).clone()
    };
    for (id, count) in &rejections.late_counts {
        let name = &name_of(id);
        let message = format!(
            "zone {name}: saves on this node have displaced text that had arrived late from another member. It is \
             kept in {} ({count} directories that end with -late) for {} days: copy back what was not meant to go",
            rejections.path.display(),
            Rejections::LATE_TEXT_DAYS
        );
        conditions.push(Condition::new(ConditionKind::ZoneLateTextKept, message).of_zone(name, Some(id)).warning());
    }
    for (id, count) in &rejections.counts {
        let name = &name_of(id);
        let message = format!(
            "zone {name} has rejected changes that programs on this node had made, or their saves have displaced text. \
             They are kept in {} ({count} directories): read changes.txt in each, copy back what you need, then \
             delete it",
            rejections.path.display()
        );
        conditions.push(Condition::new(ConditionKind::ZoneChangesRejected, message).of_zone(name, Some(id)));
    }
    if let Some(error) = &rejections.read_error {
        conditions.push(Condition::unreadable(error, "it may have changes that a zone has rejected"));
    }
    if rejections.has_failed {
        let message = "a zone has rejected changes that programs on this node had made, and they could not be kept: \
                       see the daemon's log";
        conditions.push(Condition::new(ConditionKind::ZoneChangesRejected, message));
    }
    conditions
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
        if let Quorum::LeaderNotHeard(leader) = Quorum::of(report) {
            let message = format!(
                "zone {name} has a quorum, but this node receives nothing from the leader, {}: if that lasts, check \
                 that the leader can connect to this node",
                title(leader)
            );
            conditions.push(Condition::new(ConditionKind::MemberLagging, message));
        }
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
    } else if health.cannot_reach_caller {
        let problem = "responds, but cannot connect to this node: check this node's firewall and address";
        (ConditionKind::MemberOneWay, problem.to_owned())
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

/// The members that refuse replicas, to keep the rest of their disks free. `own` is what this node refuses.
fn room_conditions(report: &ZoneReport, own: Option<Urgency>) -> Vec<Condition> {
    let name = &report.name;
    let mut conditions = Vec::new();
    for member in &report.members {
        let is_here = member.id == report.member;
        let refuses_writes = is_here && own == Some(Urgency::NewWrite);
        let is_short = match health_of(member) {
            Some(health) => health.refuses_copies && !health.disk_full,
            None => is_here && own.is_some(),
        };
        if refuses_writes || is_short && under_replicated_bytes(report) > 0 {
            let message = format!(
                "zone {name}: {} has no room for more replicas: free disk space there, add a member, or lower \
                 `nexus-fuse zone replicas {name}` and run `nexus-fuse zone trim {name}` there",
                title(member)
            );
            let condition =
                Condition::new(ConditionKind::MemberDiskFull, message).of_member(&member.about.name, member.id);
            conditions.push(if refuses_writes { condition } else { condition.warning() });
        }
    }
    conditions
}

fn copies_condition(report: &ZoneReport) -> Option<Condition> {
    let (name, wanted) = (&report.name, report.replicas);
    let bytes = ByteSize(Some(under_replicated_bytes(report)).filter(|bytes| *bytes > 0)?);
    let keepers = report.members.iter().filter(|member| !member.about.witness).count();
    let remedy = match keepers < wanted as usize {
        true => format!(
            "add a member (`nexus-fuse zone invite {name}`), or require fewer (`nexus-fuse zone replicas {name} {keepers}`)"
        ),
        false => "the rest are made in the background, on members that have room".to_owned(),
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
        let remedy = match damage.unconfirmed_bytes {
            0 => "replace them from a backup, or delete them".to_owned(),
            _ => format!("this node has an unconfirmed copy, so see `nexus-fuse zone repair {name}` first"),
        };
        let message = format!(
            "zone {name}: no member has a good copy of {} of content, so reading it fails: `nexus-fuse zone lost {name}` \
             lists the files; {remedy}",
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
        Some(Probe::Reachable(health)) => Some(health),
        _ => None,
    }
}

/// Members on one machine share a name, so the id is part of the title.
fn title(member: &MemberStatus) -> String {
    format!("member {} ({})", member.about.name, member.id)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use nexus_kernel::ZoneIndex;
    use nexus_zone::cluster::pki::ZoneId;
    use nexus_zone::cluster::raft::{GroupStatus, Member, MemberId, Membership};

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
        let voters = vec![members.clone().map(|member| member.id).collect()];
        let membership = Membership { voters, ..Membership::default() };
        ZoneReport {
            index: ZoneIndex(1),
            id: ZoneId([1; 16]),
            name: "p".to_owned(),
            member: MemberId(1),
            group: GroupStatus { role: Role::Leader, membership, ..GroupStatus::default() },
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
        let says = |health| Probe::Reachable(health);
        assert_eq!(errors(&report(&[says(up), says(up)])), [""; 0]);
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

    /// The report of a follower of member 2 that last heard from it so many seconds ago.
    fn follower_report(silent_secs: u64, others: &[Probe]) -> ZoneReport {
        let mut report = ZoneReport { has_quorum: silent_secs < 3, ..report(others) };
        report.group.role = Role::Follower;
        report.group.quorum_silent = Some(Duration::from_secs(silent_secs));
        report.members.iter_mut().for_each(|member| member.leads = member.id == MemberId(2));
        report
    }

    #[test]
    fn recovery_is_advised_and_allowed_only_if_a_majority_is_gone() {
        let is_advised = |report: ZoneReport| {
            let conditions = zone_conditions(&report);
            let is_advised = conditions.iter().any(|condition| condition.message.contains("zone recover"));
            assert!(conditions.iter().any(Condition::is_error), "{conditions:?}");
            assert_eq!(is_advised, recovery_obstacle(&report).is_none(), "{conditions:?}");
            is_advised
        };
        let down = || Probe::Unreachable("refused".to_owned());
        let hears =
            |id: Option<u64>| Probe::Reachable(PeerHealth { leader: id.map(MemberId), ..PeerHealth::default() });
        let stopped = Probe::Reachable(PeerHealth { stopped: true, ..PeerHealth::default() });
        assert!(is_advised(follower_report(9, &[down(), down()])));
        assert!(is_advised(follower_report(9, &[down(), stopped])));
        assert!(is_advised(follower_report(9, &[down(), down(), down(), hears(None)])));
        assert!(is_advised(report(&[down(), down(), down(), hears(Some(1))])), "a leader with one of four followers");

        assert!(!is_advised(follower_report(9, &[hears(Some(2)), hears(Some(2))])), "only behind");
        assert!(!is_advised(follower_report(9, &[down(), hears(None)])), "an election");
        assert!(!is_advised(follower_report(0, &[down(), down()])), "outgoing connections are blocked");
        assert!(!is_advised(follower_report(9, &[down(), down(), down(), hears(Some(2))])), "another hears the leader");
        let mut unprobed = follower_report(9, &[down(), down()]);
        unprobed.members.iter_mut().for_each(|member| member.probe = None);
        assert!(!is_advised(unprobed));
        let mut stopped_here = follower_report(9, &[hears(None)]);
        stopped_here.group.role = Role::Stopped;
        assert!(!is_advised(stopped_here));
    }

    #[test]
    fn a_member_that_is_behind_does_not_report_a_lost_quorum() {
        let says = Probe::Reachable(PeerHealth { leader: Some(MemberId(2)), ..PeerHealth::default() });
        assert_eq!(errors(&follower_report(9, &[says.clone(), says])), ["member_lagging"]);
        let one_way = Probe::Reachable(PeerHealth { cannot_reach_caller: true, ..PeerHealth::default() });
        assert_eq!(errors(&report(&[one_way])), ["member_one_way"]);
    }

    #[test]
    fn damage_that_any_member_knows_of_is_an_error() {
        let up = PeerHealth::default();
        let kinds = |health, damage: Damage| -> Vec<&str> {
            let found = damage_conditions(&report(&[Probe::Reachable(health)]), &damage);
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
    fn a_destroyed_zone_promises_no_merge() {
        let status = OfflineStatus { since: Some(Default::default()), ..OfflineStatus::default() };
        let state = Eventual { is_eventual: true, is_destroyed: true, status, ..Eventual::default() };
        let conditions = state.conditions(&report(&[Probe::Unreachable("refused".to_owned())]));
        let offline = conditions.iter().find(|found| found.kind == ConditionKind::ZoneOffline).unwrap();
        assert!(offline.message.contains("can never be merged, because it was destroyed"), "{offline:?}");
    }

    #[test]
    fn content_of_a_zone_that_nobody_has_joined_is_a_warning() {
        let conditions = zone_conditions(&ZoneReport { lacking_bytes: 1 << 20, has_quorum: false, ..report(&[]) });
        let [only] = conditions.as_slice() else { panic!("{conditions:?}") };
        assert!(!only.is_error() && only.message.contains("1 MiB of content has too few copies"), "{only:?}");
    }
}
