//! Warnings from the connections between members: clocks that differ, and a quorum that needs a forwarder.

use std::collections::BTreeMap;

use nexus_zone::cluster::node::{JoinedZone, MemberStatus, ZoneReport};
use nexus_zone::cluster::raft::MemberId;

use super::title;
use crate::volume::health::{Condition, ConditionKind};

/// The least difference between two clocks that is reported. Synchronised clocks stay far below it.
const MAX_CLOCK_OFFSET_MS: u64 = 2000;

pub(super) fn conditions(joined: &JoinedZone, report: &ZoneReport) -> Vec<Condition> {
    let mut conditions = clock_conditions(report, &joined.clock_offsets_ms());
    let forwarder = joined.critical_forwarder();
    if let Some(member) = report.members.iter().find(|member| Some(member.id) == forwarder && !report.removed) {
        let problem = format!(
            "the quorum depends on {}, which forwards for the members behind NAT. To survive its failure, make a \
             second member reachable",
            title(member)
        );
        conditions.push(warning(ConditionKind::ZoneQuorumForwarded, report, member, &problem));
    }
    conditions
}

/// `offsets_ms` says how far each member's clock is ahead of this node's.
fn clock_conditions(report: &ZoneReport, offsets_ms: &BTreeMap<MemberId, i64>) -> Vec<Condition> {
    let mut offsets_ms = offsets_ms.clone();
    offsets_ms.insert(report.member, 0);
    // Nobody knows the true time. The reference is the clock that a majority agrees with, or else this node's.
    let agree = |one: i64, other: i64| one.abs_diff(other) < MAX_CLOCK_OFFSET_MS;
    let is_common = |one: &i64| 2 * offsets_ms.values().filter(|other| agree(*one, **other)).count() > offsets_ms.len();
    let common = offsets_ms.values().copied().find(is_common);
    let reference_ms = common.unwrap_or(0);
    let mut conditions = Vec::new();
    for member in &report.members {
        let Some(&offset_ms) = offsets_ms.get(&member.id) else { continue };
        if agree(offset_ms, reference_ms) {
            continue;
        }
        let problem = format!(
            "the clock of {} is {} s {} {}, so programs such as make can miss changes: synchronise the clocks",
            title(member),
            offset_ms.abs_diff(reference_ms).saturating_add(500) / 1000,
            if offset_ms > reference_ms { "ahead of" } else { "behind" },
            if common.is_some() { "the other members'" } else { "this node's" },
        );
        conditions.push(warning(ConditionKind::MemberClockOff, report, member, &problem));
    }
    conditions
}

fn warning(kind: ConditionKind, report: &ZoneReport, member: &MemberStatus, problem: &str) -> Condition {
    let condition = Condition::new(kind, format!("zone {}: {problem}", report.name)).warning();
    condition.of_zone(&report.name, Some(report.id)).of_member(&member.about.name, member.id)
}
