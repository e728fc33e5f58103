//! Finds what a restart could not carry over, while the daemon can still go on.

use nexus::config::KeyUse;
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_fuse_transport::Transport;
use nexus_kernel::util::text::printable;

use crate::daemon::run::Running;
use crate::mounting::Connection;

/// Checks that the volume can be opened again with all its content.
pub(super) fn can_reopen(running: &Running<'_>) -> CodedResult<()> {
    let identity = running.volume.identity();
    let stores = running.volume.store_manager().added();
    if identity.is_ephemeral() || stores.iter().any(|state| state.store.place.url.is_volatile()) {
        return Err(error!(Unsupported, "the volume or one of its stores is in memory, and would be lost"));
    }
    let mut default = identity.cloud.as_ref().map(|place| place.coding.clone()).unwrap_or_default();
    default.key =
        default.key.map(|key| KeyUse { source: running.plan.config.store_key.clone().unwrap_or(key.source), ..key });
    for codec in stores.iter().map(|state| &state.store.place.coding).chain([&default]) {
        codec.keys().or_code(ErrorCode::InvalidInput)?;
    }
    running.extras.server.as_ref().map_or(Ok(()), |server| server.check_certificate())
}

/// Returns all connections, if each can be handed over.
pub(super) fn connections(running: &Running<'_>) -> CodedResult<Vec<Connection>> {
    let mounts = &running.mounts;
    if !mounts.attachments.covered().is_empty() {
        return Err(error!(Unsupported, "the volume has attached buckets, whose inode numbers are only in memory")
            .hint("detach them"));
    }
    if mounts.set.has_runs() {
        return Err(error!(Busy, "the volume is in use by `nexus-fuse run`").hint("end its commands first"));
    }
    mounts.set.check_restart(|principal| running.volume.service_manager().open_view(principal, None))?;
    let all = mounts.connections();
    if let Some(other) = all.iter().find(|connection| connection.transport() != Transport::Device) {
        return Err(error!(
            Unsupported,
            "{} uses the {} transport, whose requests cannot move to another process",
            printable(&other.target),
            other.transport()
        )
        .hint("mount with --transport device"));
    }
    if Connection::exist_besides(&all) {
        return Err(error!(Busy, "a zone was unmounted while in use").hint("close its files first"));
    }
    Ok(all)
}

/// Checks what programs and clients are doing. Only while `connections` are paused does the result stay true.
pub(super) fn activity(running: &Running<'_>, connections: &[Connection], force: bool) -> CodedResult<()> {
    if running.volume.fs().router().zones().iter().any(|(_, zone)| zone.is_offline()) {
        return Err(error!(InvalidState, "a zone is offline").hint("restart once `nexus-fuse zone sync` has succeeded"));
    }
    let clients = running.server.clients().status().map(|status| status.clients).unwrap_or_default();
    if !force && clients.iter().any(|client| client.handles > 0) {
        return Err(error!(
            Busy,
            "clients have files open, and would lose their locks, unlinked files and changes in flight"
        )
        .hint("use --force to accept that"));
    }
    if !force && running.mounts.set.has_tasks() {
        return Err(
            error!(Busy, "a hook or job is running").hint("wait for it, or use --force to stop it as an unmount would")
        );
    }
    connections.iter().try_for_each(Connection::check_open_files)
}
