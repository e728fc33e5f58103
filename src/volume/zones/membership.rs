//! [`Membership`]: invitations, joining and leaving zones, and recovery from a lost quorum.

use std::sync::Arc;
use std::time::Duration;

use nexus_content::Held;
use nexus_errors::error;
use nexus_history::claims::Area;
use nexus_kernel::model::MountTarget;
use nexus_kernel::{FileId, Zone, ZoneIndex};
use nexus_zone::cluster::integrity::LastCopies;
use nexus_zone::cluster::membership::RecoveryPlan;
use nexus_zone::cluster::node::{JoinedZone, ZoneNode};
use nexus_zone::cluster::pki::{Invite, ZoneId};
use nexus_zone::cluster::raft::MemberId;

use super::{ZoneManager, refused};
use crate::error::{Error, Result};
use crate::volume::engine::Engine;

/// The name under which all content is held while a zone is recovered.
const RECOVERY_HOLD: &str = "recovering";

/// Operations that change the members of zones; see [`ZoneManager::membership`].
pub struct Membership<'a> {
    pub(super) engine: &'a Engine,
    pub(super) zones: &'a ZoneManager,
}

impl Membership<'_> {
    /// Creates an invitation that is valid for `ttl`, in its text form.
    pub fn invite(&self, joined: &JoinedZone, ttl: Duration) -> Result<String> {
        self.invitation_text(self.zones.node()?.invite(joined, ttl))
    }

    /// Creates an invitation for a witness that is valid for `ttl`, in its text form.
    pub fn invite_witness(&self, joined: &JoinedZone, ttl: Duration) -> Result<String> {
        self.invitation_text(self.zones.node()?.invite_witness(joined, ttl))
    }

    /// Joins the zone of an invitation and mounts it at `dir`, which must be empty or already its mount point. It can be
    /// repeated, also while an earlier call is still waiting.
    pub fn join(&self, invite: &Invite, dir: FileId) -> Result<Arc<JoinedZone>> {
        self.zones.snapshot_checks().check_live(dir)?;
        let mounts = self.zones.mount_points();
        if !mounts.is_at(invite.zone, dir)? {
            self.engine.check_writable()?;
        }
        mounts.check_no_cycle(self.zones.running_node().as_deref(), invite.zone, dir.zone())?;
        let node = self.zones.node()?;
        match node.zone(invite.zone) {
            Some(joined) if joined.is_witness() => {
                return Err(refused(
                    &joined,
                    error!(InvalidState, "this node is a witness of it").hint("leave it first"),
                ));
            }
            // This node's replica is frozen and no longer part of the zone.
            Some(joined) if joined.is_removed() => {
                let problem = error!(InvalidState, "this node was removed from it by another member")
                    .hint("run `nexus-fuse zone leave` to delete the old replica, then join again");
                return Err(refused(&joined, problem));
            }
            Some(joined) if !joined.has_vote() || !mounts.is_anywhere(invite.zone)? => {
                node.finish_join(&joined).map_err(|error| self.join_failed(error))?;
            }
            _ => {}
        }
        let _guard = self.zones.joins.begin(invite.zone);
        let joined = match node.zone(invite.zone) {
            Some(joined) => joined,
            None => self.join_unmounted(&node, invite)?,
        };
        if !mounts.is_at(invite.zone, dir)? {
            // The zone's own mount points are known only after joining.
            mounts.check_no_cycle(Some(&node), invite.zone, dir.zone())?;
            let (zone, name) = (invite.zone.0, joined.name().to_owned());
            mounts.add(dir, &MountTarget { zone, name, addresses: invite.addresses.clone() })?;
        }
        Ok(joined)
    }

    /// Joins the zone of an invitation as a witness, which votes but has no files and mounts nothing.
    pub fn join_as_witness(&self, invite: &Invite) -> Result<Arc<JoinedZone>> {
        self.zones.node()?.witness(invite).map_err(|error| self.join_failed(error))
    }

    /// Joins the zone that is mounted at `dir` inside another zone, without an invitation. The inner zone must be open
    /// to the members of the outer one.
    pub fn join_nested(&self, dir: FileId) -> Result<Arc<JoinedZone>> {
        self.zones.snapshot_checks().check_live(dir)?;
        let target = self.engine.fs.mounted_at(dir).map_err(|error| self.join_failed(error))?;
        let target = target.ok_or_else(|| {
            Error::refused("join", error!(NotFound, "no zone is mounted there").hint("give an invitation"))
        })?;
        let node = self.zones.node()?;
        let Some(outer) = node.zones().into_iter().find(|joined| joined.index() == dir.zone()) else {
            let problem =
                error!(InvalidState, "the zone is not inside another zone whose members could admit this node")
                    .hint("give an invitation");
            return Err(Error::refused("join", problem));
        };
        let invite = node.invitation_within(&outer, ZoneId(target.zone), &target.addresses);
        let joined = self.join(&invite.map_err(|error| self.join_failed(error))?, dir)?;
        let inherited = joined.zone().settings().inherit_local_owner(&outer.zone().settings());
        inherited.map_err(|error| self.join_failed(error))?;
        self.engine.fs.invalidate_zone(joined.index());
        Ok(joined)
    }

    /// Removes another member from a zone.
    pub fn remove(&self, joined: &JoinedZone, member: MemberId) -> Result<()> {
        let removed = self.zones.node()?.remove_member(joined, member);
        removed.map_err(|error| self.engine.error("remove a member from a zone of", error))
    }

    /// Leaves a zone, which no program may be using. Its mount points in the root zone become directories again.
    /// With [`LastCopies::Keep`], fails if this node may have the last copy of any content.
    pub fn leave(&self, joined: &Arc<JoinedZone>, last_copies: LastCopies) -> Result<()> {
        let failed = |error| self.engine.error("leave a zone with", error);
        if joined.is_witness() {
            return self.zones.node()?.leave(joined, LastCopies::Keep).map_err(failed);
        }
        let zone: Arc<dyn Zone> = joined.zone().clone();
        let claim = self.zones.catalog.claim(vec![Area::Everything])?;
        let exclusive = self.zones.catalog.changing.lock();
        self.zones.check_no_branches(joined)?;
        self.zones.offline().discard_empty(joined)?;
        self.zones.drivers.detach(joined.index()).map_err(failed)?;
        drop(exclusive);
        drop(claim);
        if let Err(error) = self.zones.node()?.leave(joined, last_copies) {
            // This node is still a member.
            self.zones.drivers.attach(joined).map_err(failed)?;
            return Err(failed(error));
        }
        self.engine.zones.discard(&zone);
        let mounts = self.zones.mount_points();
        for (dir, target) in mounts.list(ZoneIndex(0))? {
            if target.zone == joined.id().0 {
                mounts.remove(dir).map_err(failed)?;
            }
        }
        Ok(())
    }

    /// Forces a new membership, given by `plan`, on a zone that has lost its quorum for good. Returns the names of the
    /// lost members whose content could not be fully recovered.
    pub fn recover(&self, joined: &Arc<JoinedZone>, plan: &RecoveryPlan) -> Result<Vec<String>> {
        let (engine, failed) = (self.engine, |error| self.engine.error("recover a zone of", error));
        if joined.is_witness() {
            return Err(refused(
                joined,
                error!(InvalidState, "a witness has none of its files").hint("recover it on a member that has them"),
            ));
        }
        self.zones.check_no_branch_in_use(joined)?;
        let members = joined.zone().group().status().membership.members;
        let (index, old): (_, Arc<dyn Zone>) = (joined.index(), joined.zone().clone());
        // The zone is closed briefly, and its references are unknown during that time.
        engine.zones.hold(RECOVERY_HOLD, Held::Everything);
        self.zones.drivers.detach(index).map_err(failed)?;
        let recovered = self.zones.node()?.recover(joined, plan).map_err(failed)?;
        let new: Arc<dyn Zone> = recovered.zone().clone();
        engine.zones.add(new.clone());
        engine.zones.remove(&old);
        self.zones.drivers.attach(&recovered).map_err(failed)?;
        engine.zones.release(RECOVERY_HOLD);
        // A member that was offline has its quorum now.
        recovered.zone().switch().reconnect();
        recovered.wait_for_leader().map_err(failed)?;
        self.zones.stores().fence_lost_members(&recovered)?;
        let mut incomplete = Vec::new();
        for (id, name) in &plan.lost {
            let Some(member) = members.get(id) else { continue };
            if let Err(error) = engine.rewriter().adopt(&new, member.writer) {
                tracing::error!("zone {} has lost content that only member {id} had: {error}", joined.name());
                incomplete.push(name.clone());
            }
        }
        Ok(incomplete)
    }

    /// Joins the zone of an invitation without mounting it.
    pub(super) fn join_unmounted(&self, node: &ZoneNode, invite: &Invite) -> Result<Arc<JoinedZone>> {
        let result = node.join(invite);
        // A join that timed out continues in the background, so the zone is registered either way.
        if let Some(joined) = node.zone(invite.zone) {
            self.engine.zones.add(joined.zone().clone());
            self.zones.drivers.attach(&joined).map_err(|error| self.join_failed(error))?;
        }
        result.map_err(|error| self.join_failed(error))
    }

    pub(super) fn join_failed(&self, error: nexus_kernel::Error) -> Error {
        self.engine.error("join a zone with", error)
    }

    fn invitation_text(&self, invite: nexus_kernel::Result<Invite>) -> Result<String> {
        let invite = invite.map_err(|error| self.engine.error("invite to a zone of", error))?;
        invite.to_text().map_err(|error| Error::setting("--listen", error.to_string()))
    }
}
