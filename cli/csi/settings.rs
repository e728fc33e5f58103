//! [`Settings`]: what the cluster's administrator decides, and no pod can change.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use nexus_client::connect::ServerFlags;

/// The name by which volumes ask for this driver.
pub(crate) const DRIVER_NAME: &str = "csi.nexusfs";

/// The settings of the plugin and its daemons. Paths are absolute.
pub struct Settings {
    pub server: ServerFlags,
    pub node: String,
    pub kubelet_dir: PathBuf,
    pub state_dir: PathBuf,
    /// The node's cgroup file system, if the daemons are to leave the plugin's cgroups.
    pub cgroups: Option<PathBuf>,
    pub server_timeout: Duration,
    pub drain_timeout: Duration,
    pub max_volumes: usize,
    pub http: Option<SocketAddr>,
    pub log: log::LevelFilter,
}

impl Settings {
    /// The socket for both registration and CSI calls.
    ///
    /// To register a plugin, the kubelet sends the percent-encoded path as the HTTP/2 authority. The `http` crate allows
    /// percent signs only before an `@`, so the name must have one.
    pub(crate) fn socket(&self) -> PathBuf {
        self.kubelet_dir.join("plugins_registry/csi@nexusfs.sock")
    }
}
