//! [`HistoryCaches`]: keeps Linux's caches coherent with snapshots, merges and restores.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus::Volume;
use nexus_kernel::{Error, FileId, ZoneIndex};
use nexus_server::front_end::{BranchMounter, HistoryMounts};
use nexus_server::gate;
use nexus_server::zones::Zones;

use super::branches::BranchMounts;
use crate::adapter::{FuseHandler, WriteBackError, has_unseen_opens, patch, write_back_pages, written_files};
use crate::mounting::{Entry, MountSet};
use crate::nested;

/// Every connection through which Linux has seen files of a volume.
pub(in crate::daemon) struct HistoryCaches {
    pub volume: Arc<Volume>,
    pub set: Arc<MountSet>,
    pub zones: Arc<Zones>,
    pub branches: Arc<BranchMounts>,
}

impl HistoryCaches {
    /// The handlers of the connections through which Linux has seen files of a zone or branch.
    fn handlers(&self, zone: ZoneIndex) -> Vec<Arc<FuseHandler>> {
        let mut all = self.set.handlers();
        all.extend(nested::handlers(&self.zones, zone));
        all.extend(self.branches.handler(zone));
        all.retain(|handler| handler.serves(zone));
        all
    }

    /// Has Linux send the changes to all zones that it has cached.
    pub(crate) fn write_back_zones(&self) -> Result<(), WriteBackError> {
        let mut handlers = self.set.handlers();
        for (index, _) in self.volume.fs().router().zones() {
            handlers.extend(nested::handlers(&self.zones, index));
        }
        handlers.iter().try_for_each(|handler| write_back_pages(handler, None).map(drop))
    }
}

impl HistoryMounts for HistoryCaches {
    fn file_on(&self, device: (u32, u32), inode: u64) -> Option<FileId> {
        let in_volume = self.set.all().into_iter().find(|mount| mount.mounted.device() == device);
        in_volume.map(|mount| mount.mounted.node(inode)).or_else(|| self.branches.node(device, inode))
    }

    fn has_unseen_opens(&self, branch: ZoneIndex) -> bool {
        self.handlers(branch).iter().any(|handler| has_unseen_opens(handler, branch))
    }

    fn written_files(&self, branch: ZoneIndex) -> Vec<FileId> {
        self.handlers(branch).iter().flat_map(|handler| written_files(handler, branch)).collect()
    }

    fn write_back(&self, index: ZoneIndex) -> nexus_kernel::Result<()> {
        // The mounts of a restart are paused, and it waits for the thread of the automatic snapshots.
        let _no_restart = gate::try_enter().ok_or_else(|| Error::Unavailable(gate::restarting().to_string()))?;
        let mut had_writers = false;
        for handler in self.handlers(index) {
            had_writers |=
                write_back_pages(&handler, Some(index)).map_err(|error| Error::Unavailable(error.to_string()))?;
        }
        let zone = self.volume.fs().router().zone(index)?;
        // A comparison sees only the writes that a replicated zone has committed, and it also works without a quorum.
        if let Some(behind) = zone.write_behind()
            && had_writers
            && zone.confirm_quorum().is_ok()
        {
            behind.flush_all()?;
        }
        Ok(())
    }

    fn apply(&self, zone: ZoneIndex, commit: &mut dyn FnMut() -> nexus_kernel::Result<()>) -> nexus_kernel::Result<()> {
        let _no_restart = gate::enter().ok_or(Error::Busy)?;
        if zone == ZoneIndex(0) && self.set.has_writeback_cache() {
            return Err(Error::Busy);
        }
        // A page that was changed during the planning would overwrite the result. This way, the patch finds its file changed.
        self.write_back(zone)?;
        if self.volume.fs().router().zone(zone)?.is_replicated() {
            patch::apply_replicated(&self.handlers(zone), commit)
        } else {
            patch::apply_local(&self.handlers(zone), commit)
        }
    }

    fn branches(&self) -> BTreeMap<String, Entry> {
        self.branches.entries()
    }

    fn covered_by_branches(&self) -> Vec<FileId> {
        self.branches.covered()
    }

    fn change_branches(&self) -> Box<dyn BranchMounter + '_> {
        Box::new(self.branches.change())
    }
}
