//! Completes or rolls back shares that were interrupted by a crash.

use std::sync::Arc;

use nexus_kernel::ports::zone::SETTLED_KEY;
use nexus_kernel::{Command, ReadSet, Result as KernelResult};
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::raft::Role;

use super::share::Sharing;

impl Sharing<'_> {
    /// Resolves interrupted shares. A zone whose mount point was committed is kept; any other is removed, since its
    /// directory still exists. In zones that this node leads, it also removes the old contents of shared directories.
    /// Returns `false` if the outcome of some share is not known yet.
    pub fn recover_interrupted(&self) -> bool {
        let Some(node) = self.zones.running_node() else { return true };
        // A share in progress must not be mistaken for an interrupted one.
        let Some(_guard) = self.zones.share_lock.try_lock() else { return false };
        let mut all_resolved = true;
        for (joined, outer) in node.unfinished() {
            match self.resolve_share(&joined, &outer) {
                Ok(done) => all_resolved &= done,
                Err(error) => {
                    tracing::warn!("cannot resolve the interrupted share of zone {}: {error}", joined.name());
                    all_resolved = false;
                }
            }
        }
        for joined in node.zones() {
            if !self.engine.fs.is_read_only()
                && !joined.is_witness()
                && joined.zone().group().status().role == Role::Leader
                && let Err(error) = self.engine.fs.empty_detached(joined.index())
            {
                tracing::warn!(
                    "cannot yet remove the old copy of a directory shared from zone {}: {error}",
                    joined.name()
                );
            }
        }
        all_resolved
    }

    fn resolve_share(&self, joined: &Arc<JoinedZone>, outer: &[u8; 16]) -> KernelResult<bool> {
        let Some(node) = self.zones.running_node() else { return Ok(true) };
        let enclosing = self.engine.fs.router().zones().into_iter().find(|(_, zone)| zone.info().id == *outer);
        // While the enclosing zone is not open, the outcome is unknown.
        let Some((index, enclosing)) = enclosing else { return Ok(false) };
        // This proposal is a barrier: it marks this node's earlier proposals as abandoned, so none of them can apply
        // after it.
        let settled = Command::SetSys { key: SETTLED_KEY.into(), value: None };
        if enclosing.propose(&settled).is_err() || enclosing.read_barrier(ReadSet::Anything).is_err() {
            return Ok(false);
        }
        if self.engine.fs.zone_mounts(index)?.iter().any(|mount_point| mount_point.target.zone == joined.id().0) {
            node.finish_import(joined)?;
            return Ok(true);
        }
        tracing::info!("removing zone {}: its share was interrupted before it was mounted", joined.name());
        self.roll_back(joined)?;
        Ok(true)
    }
}
