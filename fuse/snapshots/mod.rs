//! The daemon's side of snapshots and branches: translates control requests for the library, mounts branches, and keeps
//! Linux's caches coherent with merges and restores.

mod branch_mounts;
mod changes;
mod places;
mod requests;

use std::sync::{Arc, Weak};

use nexus::Volume;
use nexus::snapshots::FrontEnd;
use nexus_kernel::{FileId, ZoneIndex};

use crate::adapter::NAME_TTL;
use crate::attach::Attachments;
use crate::mount::{self, MountSet};
use crate::zones::ZoneMounts;

pub(crate) use branch_mounts::BranchMounts;
pub(crate) use requests::handle;

/// The hidden directory that holds a directory's snapshots.
pub(crate) const SNAPSHOTS_DIR: &str = ".snapshots";

/// Everything of a daemon that shows files of its volume.
pub(crate) struct Served {
    pub volume: Arc<Volume>,
    pub set: Arc<MountSet>,
    pub zones: Arc<ZoneMounts>,
    pub attachments: Arc<Attachments>,
    pub branches: Arc<BranchMounts>,
}

impl Served {
    /// Has the volume consult these mounts at each merge and restore.
    pub fn register(self) -> Arc<Served> {
        let served = Arc::new(self);
        served.volume.snapshots().set_front_end(Arc::new(MountedFrontEnd(Arc::downgrade(&served))));
        served
    }

    /// The connections through which Linux has seen files of a zone or branch.
    fn connections(&self, zone: ZoneIndex) -> Vec<mount::Connection> {
        let mut all: Vec<_> = self.set.all().iter().filter_map(|mount| mount.mounted.connection()).collect();
        all.extend(self.zones.connections(zone));
        all.extend(self.branches.connection(zone));
        all.retain(|connection| connection.handler.serves(zone));
        all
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

    fn apply(&self, zone: ZoneIndex, commit: &mut dyn FnMut() -> nexus_kernel::Result<()>) -> nexus_kernel::Result<()> {
        let Some(served) = self.0.upgrade() else { return commit() };
        let connections = served.connections(zone);
        if !served.volume.fs().router().zone(zone)?.is_replicated() {
            return mount::apply_patch(connections, commit);
        }
        // As on every member, applying the patch queues invalidations. Here the caller also waits for them, and for the
        // names that Linux cannot be made to drop.
        commit()?;
        connections.iter().for_each(|connection| connection.handler.send_queued_invalidations());
        std::thread::sleep(2 * NAME_TTL);
        Ok(())
    }
}
