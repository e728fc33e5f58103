//! [`Plan`]: the settings that a daemon starts with.

use std::path::PathBuf;

use nexus::Config;
use nexus::data_dir::Layout;
use nexus_server::Extras;

/// What to mount where.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Mount point.
    pub target: PathBuf,
    /// Source as /proc/mounts shows it.
    pub source: String,
    /// The settings of the volume.
    pub config: Config,
    /// The settings of its services, sockets and server.
    pub extras: Extras,
    /// Whether to log to the data directory instead of standard error.
    pub log_to_file: bool,
}

impl Plan {
    /// The log file in the data directory.
    pub(super) fn daemon_log(&self) -> PathBuf {
        Layout::of(&self.config.data).daemon_log
    }
}
