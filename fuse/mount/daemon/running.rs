//! [`Running`]: what the main loop and a handover both work on.

use std::sync::Arc;

use nexus::Volume;
use nexus_server::VolumeServer;

use super::mounts::Mounts;
use super::plan::Plan;
use super::runner::TaskRunner;

/// The parts of a daemon that is serving.
pub(super) struct Running<'a> {
    pub plan: &'a Plan,
    pub volume: Arc<Volume>,
    pub mounts: Arc<Mounts>,
    pub server: Arc<VolumeServer>,
    pub runner: Arc<TaskRunner>,
}
