//! The plugin's metrics.

use std::path::Path;

use nexus_errors::{CodedResult, ErrorCode, OrCode};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::state::VolumeDir;

/// What has happened since the plugin started.
#[derive(Default)]
pub(crate) struct Metrics {
    pub failures: Counter,
    pub losses: Counter,
    pub remounts: Counter,
}

impl Metrics {
    /// The counters and the state of the volumes, in Prometheus' text format.
    pub(crate) fn render(&self, state_dir: &Path) -> CodedResult<String> {
        let [volumes, dead, draining, warned]: [Gauge; 4] = Default::default();
        for dir in VolumeDir::all(state_dir)? {
            volumes.inc();
            if dir.warning()?.is_some() {
                warned.inc();
            }
            if dir.daemon()?.is_none() {
                dead.inc();
            } else if dir.is_draining() {
                draining.inc();
            }
        }
        let mut registry = Registry::with_prefix("nexus_csi");
        registry.register("volumes", "Published volumes", volumes);
        registry.register("dead_volumes", "Volumes without a daemon", dead);
        registry.register("draining_volumes", "Volumes of ended pods whose changes wait for the server", draining);
        registry.register("warned_volumes", "Volumes with a warning of the server, as before an expiry", warned);
        registry.register("failed_calls", "Calls of the kubelet that have failed", self.failures.clone());
        registry.register("losses", "Mounts that have ended without all changes confirmed", self.losses.clone());
        registry.register("remounts", "Dead mounts that have been replaced", self.remounts.clone());
        let mut text = String::new();
        encode(&mut text, &registry).or_code(ErrorCode::Io)?;
        // The library names a counter's family as OpenMetrics does, without the suffix of its sample.
        for counter in ["nexus_csi_failed_calls", "nexus_csi_losses", "nexus_csi_remounts"] {
            text = text.replace(&format!("{counter} "), &format!("{counter}_total "));
        }
        Ok(text)
    }
}
