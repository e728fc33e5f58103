//! The daemon's side of snapshots and branches: translates control requests for the library, mounts branches, and keeps
//! Linux's caches coherent with merges and restores.

mod branch_mounts;
mod changes;
mod commits;
mod open_files;
pub(crate) mod own;
mod places;
mod references;
mod requests;
mod rights;

use std::sync::{Arc, Weak};

use nexus::Volume;
use nexus::snapshots::FrontEnd;
use nexus_kernel::{Error, FileId, ZoneIndex};

use crate::adapter::{FuseHandler, WriteBackError, patch, write_back_pages};
use crate::attach::Attachments;
use crate::mount::MountSet;
use crate::restart::gate;
use crate::zones::ZoneMounts;

pub(crate) use branch_mounts::{BranchMounts, SavedBranch};
pub(crate) use changes::check_guards;
pub(crate) use places::{Places, directory};
pub(crate) use requests::handle;
pub(crate) use rights::{check_rights, guarding_dir};

/// The hidden directory that holds a directory's snapshots.
pub(crate) const SNAPSHOTS_DIR: &str = ".snapshots";

/// Everything of a daemon that shows files of its volume.
#[derive(Clone)]
pub(crate) struct Served {
    pub volume: Arc<Volume>,
    pub set: Arc<MountSet>,
    pub zones: Arc<ZoneMounts>,
    pub attachments: Arc<Attachments>,
    pub branches: Arc<BranchMounts>,
    /// Whether requests and replies have paths from the volume's root, instead of paths in the daemon's mounts.
    pub paths_from_root: bool,
}

impl Served {
    /// Has the volume consult these mounts at each snapshot, comparison, merge and restore.
    pub fn register(self) -> Arc<Served> {
        let served = Arc::new(self);
        served.volume.snapshots().set_front_end(Arc::new(MountedFrontEnd(Arc::downgrade(&served))));
        served
    }

    /// The handlers of the connections through which Linux has seen files of a zone or branch.
    fn handlers(&self, zone: ZoneIndex) -> Vec<Arc<FuseHandler>> {
        let mut all = self.set.handlers();
        all.extend(self.zones.handlers(zone));
        all.extend(self.branches.handler(zone));
        all.retain(|handler| handler.serves(zone));
        all
    }

    /// Has Linux send the changes to a zone or branch that it has cached in any mount.
    fn write_back(&self, index: ZoneIndex) -> nexus_kernel::Result<()> {
        // The mounts of a restart are paused, and it waits for the thread of the automatic snapshots.
        let _no_restart = gate::try_enter().ok_or_else(|| Error::Unavailable(gate::RESTARTING.to_owned()))?;
        let mut had_writers = false;
        for handler in self.handlers(index) {
            had_writers |=
                write_back_pages(&handler, Some(index)).map_err(|error| Error::Unavailable(error.to_string()))?;
        }
        let zone = self.volume.fs().router().zone(index)?;
        // A comparison sees only the writes that a replicated zone has committed, and it also works without a quorum.
        match zone.behind().filter(|_| had_writers && zone.confirm_quorum().is_ok()) {
            Some(behind) => behind.flush_all(),
            None => Ok(()),
        }
    }

    /// Has Linux send the changes to all zones that it has cached.
    pub fn write_back_zones(&self) -> Result<(), WriteBackError> {
        let mut handlers = self.set.handlers();
        for (index, _) in self.volume.fs().router().zones() {
            handlers.extend(self.zones.handlers(index));
        }
        handlers.iter().try_for_each(|handler| write_back_pages(handler, None).map(drop))
    }
}

/// The reference is weak because the volume owns this.
struct MountedFrontEnd(Weak<Served>);

impl FrontEnd for MountedFrontEnd {
    fn covered(&self, zone: ZoneIndex) -> Vec<FileId> {
        let Some(served) = self.0.upgrade() else { return Vec::new() };
        let all = served.attachments.covered().into_iter().chain(served.branches.covered());
        all.filter(|dir| dir.zone() == zone).collect()
    }

    fn open_files(&self) -> Vec<FileId> {
        let Some(served) = self.0.upgrade() else { return Vec::new() };
        open_files::all().into_iter().filter_map(|file| places::file_on(&served, file.device, file.inode)).collect()
    }

    fn writable_buckets(&self) -> Vec<FileId> {
        self.0.upgrade().map(|served| served.attachments.covered_writable()).unwrap_or_default()
    }

    fn write_back(&self, zone: ZoneIndex) -> nexus_kernel::Result<()> {
        self.0.upgrade().map_or(Ok(()), |served| served.write_back(zone))
    }

    fn apply(&self, zone: ZoneIndex, commit: &mut dyn FnMut() -> nexus_kernel::Result<()>) -> nexus_kernel::Result<()> {
        let Some(served) = self.0.upgrade() else { return commit() };
        let _no_restart = gate::enter().ok_or(Error::Busy)?;
        if zone == ZoneIndex(0) && served.set.has_writeback_cache() {
            return Err(Error::Busy);
        }
        // A page that was changed during the planning would overwrite the result. This way, the patch finds its file changed.
        served.write_back(zone)?;
        match served.volume.fs().router().zone(zone)?.is_replicated() {
            true => patch::apply_replicated(&served.handlers(zone), commit),
            false => patch::apply_local(&served.handlers(zone), commit),
        }
    }
}
