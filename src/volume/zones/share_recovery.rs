//! Zones that can't be opened, and those that a share which was cut short left behind.

use std::sync::Arc;

use nexus_kernel::ports::zone::SETTLED_KEY;
use nexus_kernel::{Command, ReadSet, Result as KernelResult};
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::raft::Role;

use super::share::Sharing;

impl Sharing<'_> {
    /// Ends what shares that were cut short have left: a zone that stands in its place stays, one
    /// that does not goes, as the directory is still there. `false` if that can't be told yet of some.
    /// What zones were put in place of is removed, by whoever leads.
    pub fn recover_interrupted(&self) -> bool {
        let Some(node) = self.zones.running_node() else { return true };
        // One that is under way is no leftover.
        let Some(_alone) = self.zones.share_lock.try_lock() else { return false };
        let mut all = true;
        for (joined, outer) in node.unfinished() {
            match self.mend_share(&joined, &outer) {
                Ok(done) => all &= done,
                Err(error) => {
                    tracing::warn!("what a share that was cut short left of zone {} stays: {error}", joined.name());
                    all = false;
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
                    "what was shared of zone {} is not removed from its old place yet: {error}",
                    joined.name()
                );
            }
        }
        all
    }

    fn mend_share(&self, joined: &Arc<JoinedZone>, outer: &[u8; 16]) -> KernelResult<bool> {
        let Some(node) = self.zones.running_node() else { return Ok(true) };
        let around = self.engine.fs.router().zones().into_iter().find(|(_, zone)| zone.info().id == *outer);
        // Where the zone around it is not open, nobody knows whether it stands there.
        let Some((index, around)) = around else { return Ok(false) };
        // Behind this, none that was proposed before is applied any more: who has given up an answer
        // says so with the next proposal.
        let settled = Command::SetSys { key: SETTLED_KEY.into(), value: None };
        if around.propose(&settled).is_err() || around.be_current(ReadSet::Anything).is_err() {
            return Ok(false);
        }
        if self.engine.fs.zone_mounts(index)?.iter().any(|place| place.target.zone == joined.id().0) {
            node.finish_import(joined)?;
            return Ok(true);
        }
        tracing::info!("zone {} was never put in place, as a share was cut short: it is removed", joined.name());
        self.take_back(joined)?;
        Ok(true)
    }
}
