//! The node driver for Kubernetes' Container Storage Interface (CSI). It is not part of the public API.
//!
//! The *plugin* answers the kubelet. Each published volume is a remote mount with a *daemon* of its own, which outlives
//! the plugin. All that the plugin knows of a volume is in a directory, so the next plugin carries on from there.

mod branch;
mod cgroup;
mod daemon;
mod grpc;
mod messages;
mod metrics;
mod node;
mod plugin;
mod settings;
mod state;
mod volume;

pub use daemon::run as run_daemon;
pub use plugin::run as run_plugin;
pub use settings::Settings;
