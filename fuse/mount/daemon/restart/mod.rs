//! The daemon's side of restarts. [`crate::restart`] has the processes around it.

mod checks;
pub(super) mod recover;
mod save;
mod supervise;
mod take_over;

use std::net::SocketAddr;
use std::time::Duration;

use nexus_kernel::ZoneIndex;
use nexus_kernel::fs::SavedFs;
use nexus_remote::SavedSession;
use nexus_server::attachments::SavedAttachments;
use serde::{Deserialize, Serialize};

use crate::daemon::branches::SavedBranch;
use crate::mounting::helper::SavedHelper;
use crate::mounting::{SavedConnection, SavedRun, SavedVolumeMount};
use crate::restart::descriptor::Descriptor;
pub(crate) use recover::check_still_wanted;
pub use save::RestartRequest;
pub(super) use save::restart;
pub use supervise::supervise;
pub(crate) use supervise::{Daemons, keep_running};
pub(super) use take_over::Takeover;
pub use take_over::take_over;

/// All that a daemon passes to the next, which may be of a later release: see [`crate::restart::VERSION`].
#[derive(Serialize, Deserialize)]
struct State {
    /// A time before the leases in `fs` were renewed.
    saved_at: Duration,
    lock: Descriptor,
    log_to_file: bool,
    read_only: bool,
    http: Option<SocketAddr>,
    remounts: Vec<Remount>,
    fs: SavedFs,
    /// Oldest first.
    mounts: Vec<SavedVolumeMount>,
    zones: Vec<(ZoneIndex, SavedConnection)>,
    branches: Vec<SavedBranch>,
    helper: Option<SavedHelper>,
    /// The socket to the supervisor of `--supervise`.
    #[serde(default)]
    supervisor: Option<Descriptor>,
    /// For `readdir32`.
    #[serde(default)]
    substitute_inos: Vec<u64>,
    #[serde(default)]
    attachments: SavedAttachments,
    /// The nested mounts of buckets, by the numbers of their attachments.
    #[serde(default)]
    buckets: Vec<(u64, SavedConnection)>,
    #[serde(default)]
    runs: Vec<SavedRun>,
    #[serde(default)]
    sessions: Vec<SavedSession>,
}

/// A remount, which may have changed settings of the whole volume.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Remount {
    pub options: String,
    /// Whether zones and branches inherit the options.
    pub is_plain: bool,
}

impl State {
    fn descriptors(&self) -> Vec<Descriptor> {
        let mounts = self.mounts.iter().map(|mount| &mount.connection);
        let zones = self.zones.iter().map(|(_, connection)| connection);
        let buckets = self.buckets.iter().map(|(_, connection)| connection);
        let branches = self.branches.iter().map(|branch| &branch.connection);
        let runs = self.runs.iter().map(|run| &run.connection);
        let connections = mounts.chain(zones).chain(buckets).chain(branches).chain(runs);
        let others = self.helper.iter().map(|helper| &helper.socket).chain([&self.lock]).chain(&self.supervisor);
        connections.map(|connection| &connection.descriptor).chain(others).cloned().collect()
    }
}
