//! Finds a node among the members of the zones that are mounted inside a zone.
//!
//! A node has another member id in each zone, and its name is only that of its host. Its writer id is the same everywhere.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use nexus::Volume;
use nexus::zones::{JoinedZone, ZoneId, ZoneMemberId};
use nexus_control::{NestedMembership, RawPath};
use nexus_errors::{CodedResult, error};
use nexus_kernel::{ReadSet, Zone};

const WITNESS: &str = "this node is only a witness of it, and cannot see the zones inside it";

/// The writer id of a member.
pub(super) fn writer_of(joined: &JoinedZone, member: ZoneMemberId) -> CodedResult<u32> {
    match joined.zone().group().status().membership.members.get(&member) {
        Some(about) => Ok(about.writer),
        None => Err(error!(NotFound, "zone {} has no member {member}", joined.name())),
    }
}

/// The zones below `outer` that have a member with this writer id, or that this node cannot check. Each comes after the
/// zone that it is mounted in.
pub(super) fn find(volume: &Volume, outer: &Arc<JoinedZone>, writer: u32) -> CodedResult<Vec<NestedMembership>> {
    if outer.is_witness() {
        return Ok(vec![NestedMembership {
            name: outer.name().to_owned(),
            id: outer.id().to_string(),
            unchecked: Some(WITNESS.to_owned()),
            ..NestedMembership::default()
        }]);
    }
    let node = volume.zone_manager().node()?;
    let mut found = Vec::new();
    // A zone can be mounted twice, and other members can mount it inside itself.
    let mut seen = BTreeSet::from([outer.id().0]);
    let mut pending = VecDeque::from([(outer.clone(), PathBuf::new())]);
    while let Some((parent, base)) = pending.pop_front() {
        for mount in volume.fs().zone_mounts(parent.index())? {
            if !seen.insert(mount.target.zone) {
                continue;
            }
            let id = ZoneId(mount.target.zone);
            let mut path = base.clone();
            path.extend(mount.path.iter().map(|name| OsStr::from_bytes(name)));
            let mut nested = NestedMembership {
                name: mount.target.name,
                id: id.to_string(),
                path: RawPath(path.clone()),
                ..NestedMembership::default()
            };
            match node.zone(id) {
                Some(joined) if !joined.is_removed() => {
                    nested.unchecked = why_unchecked(&joined);
                    nested.member = member_with(&joined, writer).map(|member| member.to_string());
                    if !joined.is_witness() {
                        pending.push_back((joined, path));
                    }
                }
                Some(_) => nested.unchecked = Some("this node was removed from it".to_owned()),
                None if volume.zone_manager().failed().iter().any(|failed| failed.id == Some(id)) => {
                    nested.unchecked = Some("it failed to open on this node".to_owned());
                }
                None => nested.unchecked = Some("this node has not joined it".to_owned()),
            }
            if nested.member.is_some() || nested.unchecked.is_some() {
                found.push(nested);
            }
        }
    }
    Ok(found)
}

/// Brings this node's copy of a zone up to date, or returns why it may lack members or mount points.
fn why_unchecked(joined: &JoinedZone) -> Option<String> {
    if joined.is_witness() {
        return Some(WITNESS.to_owned());
    }
    // The read barrier would wait for a quorum that is known to be missing.
    if joined.report().is_ok_and(|report| !report.has_quorum) {
        return Some("this node has no quorum in it".to_owned());
    }
    let error = joined.zone().read_barrier(ReadSet::Anything).err()?;
    Some(format!("this node's copy may be out of date: {error}"))
}

fn member_with(joined: &JoinedZone, writer: u32) -> Option<ZoneMemberId> {
    let members = joined.zone().group().status().membership.members;
    members.into_iter().find(|(_, about)| about.writer == writer).map(|(id, _)| id)
}
