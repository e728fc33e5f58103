//! Decides whether a zone has lost its quorum, or only this node has lost touch with it.
//!
//! `zone recover` splits a zone for good, so it is advised and allowed only if a majority of the voters does not
//! respond and nobody who does respond hears from a leader.

use std::time::Duration;

use nexus_zone::cluster::node::{MemberStatus, Probe, ZoneReport};
use nexus_zone::cluster::raft::Role;

use super::{health_of, title};

/// A leader or quorum that was heard within this time is alive. A probe that fails outlasts it, or sees a heartbeat.
const RECENT: Duration = Duration::from_secs(1);

/// What this node knows of its zone's quorum.
pub(super) enum Quorum<'a> {
    /// This node works with it.
    Present,
    /// This leader responds and has a quorum, but its messages do not arrive here.
    LeaderNotHeard(&'a MemberStatus),
    /// This leader is alive, but does not respond to this node.
    LeaderUnreachable(&'a MemberStatus),
    /// No leader is known, but a majority responds or has not been asked.
    NoLeader,
    /// This node no longer takes part, whatever the others do.
    Stopped,
    /// These voters do not respond or have stopped, and the others are no majority.
    Lost(Vec<&'a MemberStatus>),
}

impl<'a> Quorum<'a> {
    pub(super) fn of(report: &'a ZoneReport) -> Quorum<'a> {
        let is_unreachable = |member: &MemberStatus| matches!(member.probe, Some(Probe::Unreachable(_)));
        let voters: Vec<_> = report.members.iter().filter(|member| member.votes).collect();
        let is_leader = report.group.role == Role::Leader;
        let is_in_contact = report.group.quorum_silent.is_some_and(|silent| silent < RECENT);
        if report.group.role == Role::Stopped {
            return Quorum::Stopped;
        }
        // A sole voter elects itself at once.
        if matches!(voters.as_slice(), [only] if only.id == report.member) || is_leader && is_in_contact {
            return Quorum::Present;
        }
        // Raft notices a lost quorum only after seconds, a probe at once; but a follower needs to reach no one except
        // the leader.
        let needs_majority = is_leader || voters.iter().any(|member| member.leads && is_unreachable(member));
        let unreachable = voters.iter().filter(|member| is_unreachable(member)).count();
        if report.has_quorum && !(needs_majority && 2 * unreachable >= voters.len()) {
            return Quorum::Present;
        }
        for member in report.members.iter().filter(|member| member.id != report.member) {
            if health_of(member).is_some_and(|health| health.leader == Some(member.id)) {
                return Quorum::LeaderNotHeard(member);
            }
            let is_heard_by_others =
                report.members.iter().filter_map(health_of).any(|health| health.leader == Some(member.id));
            if is_unreachable(member) && (member.leads && is_in_contact || is_heard_by_others) {
                return Quorum::LeaderUnreachable(member);
            }
        }
        let is_down =
            |member: &MemberStatus| is_unreachable(member) || health_of(member).is_some_and(|own| own.stopped);
        let down: Vec<_> = voters.iter().copied().filter(|member| is_down(member)).collect();
        let is_majority_without_them = report.group.membership.voters.iter().all(|voters| {
            2 * voters.iter().filter(|id| down.iter().all(|member| member.id != **id)).count() > voters.len()
        });
        if is_majority_without_them { Quorum::NoLeader } else { Quorum::Lost(down) }
    }
}

/// Why the zone has no quorum and what to do, if it has none.
pub fn quorum_advice(report: &ZoneReport) -> Option<String> {
    let name = &report.name;
    if report.removed {
        return None;
    }
    Some(match Quorum::of(report) {
        Quorum::Present | Quorum::LeaderNotHeard(_) => return None,
        Quorum::LeaderUnreachable(leader) => format!(
            "zone {name} accepts no changes from this node, which cannot connect to the leader, {}. That member is \
             running: check the network and the firewalls",
            title(leader)
        ),
        Quorum::NoLeader if report.group.resting => format!(
            "zone {name} has no leader yet: idle zones hold their elections in turns, and using it starts one at once"
        ),
        Quorum::NoLeader => format!(
            "zone {name} has no quorum, so it accepts no changes: no leader is elected. Check that its members are up \
             and can reach each other"
        ),
        Quorum::Stopped => {
            format!("zone {name} accepts no changes from this node, which has stopped taking part in it")
        }
        Quorum::Lost(down) => {
            let names: Vec<_> = down.iter().map(|member| title(member)).collect();
            let keep =
                if report.members.len() > down.len() + 1 { ", with `--keep` for each other survivor" } else { "" };
            format!(
                "zone {name} has no quorum, so it accepts no changes: no response from {}. Bring them back, or check \
                 this node's network. Only if they are gone for good or have lost their data, run `nexus-fuse zone \
                 recover {name}`{keep}",
                names.join(", ")
            )
        }
    })
}

/// Why `zone recover` would be wrong, if it would. The report must follow a probe of the members.
pub fn recovery_obstacle(report: &ZoneReport) -> Option<String> {
    let name = &report.name;
    Some(match Quorum::of(report) {
        Quorum::Lost(_) => return None,
        Quorum::Present | Quorum::LeaderNotHeard(_) => format!("zone {name} has a quorum and needs no recovery"),
        Quorum::LeaderUnreachable(leader) => {
            format!("zone {name} may have a quorum: its leader, {}, is running", title(leader))
        }
        Quorum::NoLeader => format!("the members of zone {name} that respond are a quorum, and can elect a leader"),
        Quorum::Stopped => format!("this node has stopped taking part in zone {name}, so its copy cannot be relied on"),
    })
}
