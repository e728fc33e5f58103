//! Joins a zone by its path on another node, without an invitation.
//!
//! The walk starts at a zone that both nodes are members of, and joins each zone along the path, because only a zone's
//! members can see its mount points. Each zone authenticates the members of the next, so no node is trusted on first
//! use and no registry is needed.

use std::sync::Arc;

use nexus_errors::{CodedError, error};
use nexus_kernel::{FileId, ReadSet, Zone};
use nexus_zone::cluster::node::{JoinedZone, ZoneNode};
use nexus_zone::cluster::pki::ZoneId;

use super::membership::Membership;
use crate::error::{Error, Result};

/// The maximum number of zones along a path.
const MAX_HOPS: usize = 32;

fn refused(why: CodedError) -> Error {
    Error::refused("join", why)
}

impl Membership<'_> {
    /// Joins the zone at the path `names`, and mounts it at the empty directory `dir`. The path starts at the root of a
    /// zone of this node that has a member at `address`. Every zone along it must be open to the members of the
    /// previous one.
    pub fn join_by_path(&self, address: &str, names: &[Vec<u8>], dir: FileId) -> Result<Arc<JoinedZone>> {
        self.zones.snapshot_checks().check_live(dir)?;
        let node = self.zones.node()?;
        let has_member_at_address = |joined: &&Arc<JoinedZone>| {
            let members = joined.zone().group().status().membership.members;
            let mut others = members.iter().filter(|(id, _)| **id != joined.member());
            !joined.is_witness() && others.any(|(_, about)| about.addresses.iter().any(|listens| listens == address))
        };
        let zones = node.zones();
        let starts: Vec<_> = zones.iter().filter(has_member_at_address).collect();
        if starts.is_empty() {
            return Err(refused(
                error!(
                    PermissionDenied,
                    "this node is in no zone with a member at {address}, so it cannot authenticate that node"
                )
                .hint("ask for an invitation (`nexus-fuse zone invite` there)"),
            ));
        }
        // If several zones qualify, the first in which the path resolves is used.
        let mut last_error = None;
        for start in starts {
            match self.follow(&node, start.clone(), address, names, dir) {
                Ok(joined) => return Ok(joined),
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.unwrap_or_else(|| refused(error!(NotFound, "the path leads to no zone"))))
    }

    fn follow(
        &self,
        node: &Arc<ZoneNode>,
        start: Arc<JoinedZone>,
        address: &str,
        names: &[Vec<u8>],
        dir: FileId,
    ) -> Result<Arc<JoinedZone>> {
        let failed = |error| self.join_failed(error);
        let (mut outer, mut remaining) = (start, names);
        for _ in 0..MAX_HOPS {
            outer.zone().read_barrier(ReadSet::Anything).map_err(failed)?;
            let mounts = self.engine.fs.zone_mounts(outer.index()).map_err(failed)?;
            let mount = mounts.into_iter().find(|mount| {
                mount.path.len() <= remaining.len() && mount.path.iter().zip(remaining).all(|(one, other)| one == other)
            });
            let Some(mount) = mount else {
                let path: Vec<_> = remaining.iter().map(|name| String::from_utf8_lossy(name)).collect();
                return Err(refused(error!(
                    NotFound,
                    "no zone is mounted at {} in zone {}",
                    path.join("/"),
                    outer.name()
                )));
            };
            remaining = remaining.get(mount.path.len()..).unwrap_or_default();
            let (id, is_last) = (ZoneId(mount.target.zone), remaining.is_empty());
            if let Some(joined) = node.zone(id) {
                // An earlier join may have ended before this node had caught up.
                let needs_no_mount = joined.is_witness() || joined.is_removed();
                if !(needs_no_mount || joined.has_vote() && self.zones.lifecycle().is_mounted(&joined)?) {
                    node.finish_join(&joined).map_err(failed)?;
                }
                let _guard = self.zones.joins.begin(id);
                if is_last {
                    self.zones.lifecycle().mount(&joined, dir)?;
                    return Ok(joined);
                }
                outer = joined;
                continue;
            }
            let mut hints = vec![address.to_owned()];
            hints.extend(mount.target.addresses);
            let invite = node.invitation_within(&outer, id, &hints).map_err(failed)?;
            if is_last {
                return self.join(&invite, dir);
            }
            tracing::info!("joining zone {}, which is on the path", invite.zone_name);
            outer = self.join_unmounted(node, &invite)?;
        }
        Err(refused(error!(LimitExceeded, "the path crosses more than {MAX_HOPS} zones")))
    }
}
