//! Finds what a restart could not carry over, while the daemon can still go on.

use nexus::config::KeyUse;
use nexus_errors::combinations::{self, Operation, Situation};
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_fuse_transport::Transport;
use nexus_kernel::util::text::printable;

use crate::daemon::running::Running;
use crate::mounting::Connection;

/// Checks that the volume can be opened again with all its content.
pub(super) fn can_reopen(running: &Running<'_>) -> CodedResult<()> {
    let identity = running.volume.identity();
    let stores = running.volume.store_manager().added();
    if identity.is_ephemeral() || stores.iter().any(|state| state.store.place.url.is_volatile()) {
        combinations::check(Operation::Restart, Situation::InMemory)?;
    }
    let mut default = identity.cloud.as_ref().map(|place| place.coding.clone()).unwrap_or_default();
    default.key =
        default.key.map(|key| KeyUse { source: running.plan.config.store_key.clone().unwrap_or(key.source), ..key });
    for codec in stores.iter().map(|state| &state.store.place.coding).chain([&default]) {
        codec.keys().or_code(ErrorCode::InvalidInput)?;
    }
    if let Some(server) = &running.plan.extras.server {
        server.check_certificate()?;
    }
    Ok(())
}

/// Returns all connections, if each can be handed over.
pub(super) fn connections(running: &Running<'_>) -> CodedResult<Vec<Connection>> {
    let mounts = &running.mounts;
    mounts.set.check_restart(|principal, run| running.volume.service_manager().open_view(principal, run))?;
    let all = mounts.connections();
    if let Some(other) = all.iter().find(|connection| connection.transport() != Transport::Device) {
        let mount = format!("{} uses the {} transport", printable(&other.target), other.transport());
        combinations::check(Operation::Restart, Situation::OtherTransport).map_err(|error| error.context(mount))?;
    }
    if Connection::exist_besides(&all) {
        return Err(error!(Busy, "a zone or bucket was unmounted while in use").hint("close its files first"));
    }
    Ok(all)
}

/// Checks what programs and clients are doing. Only while `connections` are paused does the result stay true.
pub(super) fn activity(running: &Running<'_>, connections: &[Connection], force: bool) -> CodedResult<()> {
    if running.volume.fs().router().zones().iter().any(|(_, zone)| zone.is_offline()) {
        combinations::check(Operation::Restart, Situation::Offline)?;
    }
    let zones = running.volume.zone_manager().running_node().map(|node| node.zones()).unwrap_or_default();
    if zones.iter().any(|joined| joined.zone().has_rejected_writers()) {
        return Err(error!(Busy, "a file whose changes a zone has rejected is still open")
            .hint("close it first; `nexus-fuse status` tells where the changes are kept"));
    }
    if !force {
        running.server.clients().check_open_files()?;
    }
    if !force && running.mounts.set.has_tasks() {
        combinations::check(Operation::Restart, Situation::RunningJob)?;
    }
    connections.iter().try_for_each(Connection::check_open_files)
}
