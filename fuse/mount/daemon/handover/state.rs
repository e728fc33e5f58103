//! [`State`]: what a daemon passes to the next at a restart.

use std::net::SocketAddr;
use std::time::Duration;

use nexus_kernel::ZoneIndex;
use nexus_kernel::fs::SavedFs;
use nexus_remote::SavedSession;
use nexus_server::attachments::SavedAttachments;
use serde::{Deserialize, Serialize};

use crate::daemon::mounts::{Remount, SavedBranch};
use crate::mounting::helper::SavedHelper;
use crate::mounting::{SavedConnection, SavedRun, SavedVolumeMount};
use crate::restart::descriptor::Descriptor;

/// All that a daemon passes to the next, which may be of a later release: see [`crate::restart::VERSION`].
#[derive(Serialize, Deserialize)]
pub(super) struct State {
    /// A time before the leases in `fs` were renewed.
    pub saved_at: Duration,
    pub lock: Descriptor,
    pub log_to_file: bool,
    pub read_only: bool,
    pub http: Option<SocketAddr>,
    pub remounts: Vec<Remount>,
    pub fs: SavedFs,
    /// Oldest first.
    pub mounts: Vec<SavedVolumeMount>,
    pub zones: Vec<(ZoneIndex, SavedConnection)>,
    pub branches: Vec<SavedBranch>,
    pub helper: Option<SavedHelper>,
    /// The socket to the supervisor of `--supervise`.
    pub supervisor: Option<Descriptor>,
    /// For `readdir32`.
    pub substitute_inos: Vec<u64>,
    pub attachments: SavedAttachments,
    /// The nested mounts of buckets, by the numbers of their attachments.
    pub buckets: Vec<(u64, SavedConnection)>,
    pub runs: Vec<SavedRun>,
    pub sessions: Vec<SavedSession>,
}

impl State {
    pub(super) fn descriptors(&self) -> Vec<Descriptor> {
        let mounts = self.mounts.iter().map(|mount| &mount.connection);
        let zones = self.zones.iter().map(|(_, connection)| connection);
        let buckets = self.buckets.iter().map(|(_, connection)| connection);
        let branches = self.branches.iter().map(|branch| &branch.connection);
        let runs = self.runs.iter().map(|run| &run.connection);
        let connections = mounts.chain(zones).chain(buckets).chain(branches).chain(runs);
        let others = self.helper.iter().map(|helper| &helper.socket).chain([&self.lock]).chain(&self.supervisor);
        let others = others.chain(self.runs.iter().flat_map(|run| &run.processes));
        connections.map(|connection| &connection.descriptor).chain(others).cloned().collect()
    }
}
