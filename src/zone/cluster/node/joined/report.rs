//! [`ZoneReport`]: the status of a zone and its members, as seen from this node.

use std::time::Duration;

use nexus_kernel::ports::zone::ZoneStats;
use nexus_kernel::{Result, Zone, ZoneIndex};

use super::JoinedZone;
use crate::cluster::node::probe::Probe;
use crate::cluster::pki::ZoneId;
use crate::cluster::raft::{GroupStatus, Member, MemberId, Role};

/// The extent of a member's write delegation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delegation {
    /// The delegation covers the whole zone.
    InAll,
    /// The delegation covers some directories and files.
    InPart,
}

/// The status of a member, as seen from this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberStatus {
    /// The member's id.
    pub id: MemberId,
    /// The member's entry in the membership.
    pub about: Member,
    /// Whether it is a voter.
    pub votes: bool,
    /// Whether it is the leader.
    pub leads: bool,
    /// Its Raft match index. Known only on the leader.
    pub matched: Option<u64>,
    /// The write delegation that it holds, if any.
    pub alone: Option<Delegation>,
    /// The result of a recent [`crate::cluster::node::ZoneNode::probe_members`]. `None` for this node, or without a recent probe.
    pub probe: Option<Probe>,
    /// Log entries that it has yet to apply, according to that probe.
    pub unapplied: Option<u64>,
}

/// The status of a zone, as seen from this node.
#[derive(Clone, Debug)]
pub struct ZoneReport {
    /// The zone's index on this node.
    pub index: ZoneIndex,
    /// The zone's id.
    pub id: ZoneId,
    /// The zone's name.
    pub name: String,
    /// This node's member id.
    pub member: MemberId,
    /// The state of the Raft group.
    pub group: GroupStatus,
    /// The status of each member.
    pub members: Vec<MemberStatus>,
    /// Whether a quorum is known to be reachable: directly on the leader, through a known leader on a follower.
    pub has_quorum: bool,
    /// Whether another member has removed this node, in which case its data is stale.
    pub removed: bool,
    /// Statistics of the local WAL and metastore.
    pub stats: ZoneStats,
    /// Bytes of Raft log entries retained for other members.
    pub log_bytes: u64,
    /// The replica count: how many nodes must hold each byte of content.
    pub replicas: u32,
    /// The newest command version that all members support.
    pub commands: u8,
    /// Whether members of a parent zone may join without an invitation.
    pub open: bool,
    /// Under-replicated bytes written by this node or by a former member.
    pub lacking_bytes: u64,
    /// Bytes that this node's replica store holds for other members.
    pub mirror_bytes: u64,
    /// Number of blobs that members with access to the same bucket can read from it directly.
    pub bucket_objects: u64,
    /// Whether replication to this node is stalled because its disk is full.
    pub lacks_room: bool,
}

impl ZoneReport {
    pub(super) fn of(joined: &JoinedZone) -> Result<ZoneReport> {
        let (group, held) = (joined.zone.group().status(), &joined.zone.replica().held);
        let round = joined.probes.latest();
        let applied = |id: &MemberId| match round.members.get(id) {
            Some(Probe::Reachable(health)) => Some(health.applied),
            _ => None,
        };
        let unapplied = |id: &MemberId| match *id == joined.member {
            true => {
                Some(round.members.keys().filter_map(applied).max()?.saturating_sub(joined.zone.replica().applied()))
            }
            false => Some(round.applied.saturating_sub(applied(id)?)),
        };
        let members = group.membership.members.iter().map(|(id, about)| MemberStatus {
            id: *id,
            about: about.clone(),
            votes: group.membership.voters.iter().any(|voters| voters.contains(id)),
            leads: group.leader == Some(*id),
            matched: group.matched.iter().find(|(other, _)| other == id).and_then(|(_, at)| at.map(|at| at.index)),
            alone: held.by(*id).map(|held| if held.scope.everything { Delegation::InAll } else { Delegation::InPart }),
            probe: round.members.get(id).cloned(),
            unapplied: unapplied(id),
        });
        let silent = group.quorum_silent.is_some_and(|time| time > Duration::from_secs(3));
        Ok(ZoneReport {
            index: joined.index,
            id: joined.id,
            name: joined.name.clone(),
            member: joined.member,
            members: members.collect(),
            has_quorum: group.leader.is_some() && !silent && group.role != Role::Candidate,
            removed: joined.is_removed(),
            stats: joined.zone.stats()?,
            log_bytes: joined.log.bytes() as u64,
            replicas: joined.replicas(),
            open: joined.is_open()?,
            commands: joined.zone.replica().command_version(),
            lacking_bytes: joined.under_replicated_bytes()? + joined.copies.shortfall().inherited_bytes(),
            lacks_room: joined.zone.replica().room.is_stalled(),
            mirror_bytes: joined.replica_store().bytes(joined.index),
            bucket_objects: nexus_kernel::query::scan::blobs_with_locators(&*joined.zone)?.len() as u64,
            group,
        })
    }
}
