//! Finds what a restart could not carry over, while the daemon can still go on.

use nexus::Config;
use nexus::config::KeyUse;
use nexus_fuse_transport::Transport;
use nexus_kernel::util::text::printable;

use crate::daemon::run::Running;
use crate::mounting::Connection;
use nexus_server::Extras;

/// Checks that the volume can be opened again with all its content.
pub(super) fn can_reopen(handler: &Running, config: &Config, extras: &Extras) -> Result<(), String> {
    let (identity, stores) = (handler.volume.identity(), handler.volume.store_manager().added());
    if identity.is_ephemeral() || stores.iter().any(|state| state.store.place.url.is_volatile()) {
        return Err("the volume or one of its stores is in memory, and would be lost".to_owned());
    }
    let mut default = identity.cloud.as_ref().map(|place| place.coding.clone()).unwrap_or_default();
    default.key = default.key.map(|key| KeyUse { source: config.store_key.clone().unwrap_or(key.source), ..key });
    for codec in stores.iter().map(|state| &state.store.place.coding).chain([&default]) {
        codec.keys()?;
    }
    extras.server.as_ref().map_or(Ok(()), |server| server.check_certificate())
}

/// Returns all connections, if each can be handed over.
pub(super) fn connections(handler: &Running) -> Result<Vec<Connection>, String> {
    let mounts = &handler.mounts;
    if !mounts.attachments.covered().is_empty() {
        return Err("the volume has attached buckets, whose inode numbers are only in memory: detach them".to_owned());
    }
    if mounts.set.has_runs() {
        return Err("the volume is in use by `nexus-fuse run`: end its commands first".to_owned());
    }
    mounts.set.check_restart(|principal| handler.volume.service_manager().open_view(principal, None))?;
    let all = mounts.connections();
    if let Some(other) = all.iter().find(|connection| connection.transport() != Transport::Device) {
        return Err(format!(
            "{} uses the {} transport, whose requests cannot move to another process: mount with --transport device",
            printable(&other.target),
            other.transport()
        ));
    }
    if Connection::exist_besides(&all) {
        return Err("a zone was unmounted while in use: close its files first".to_owned());
    }
    Ok(all)
}

/// Checks what programs and clients are doing. Only while `connections` are paused does the result stay true.
pub(super) fn activity(handler: &Running, connections: &[Connection], force: bool) -> Result<(), String> {
    if handler.volume.fs().router().zones().iter().any(|(_, zone)| zone.is_offline()) {
        return Err("a zone is offline: restart once `nexus-fuse zone sync` has succeeded".to_owned());
    }
    let clients = handler.server.clients().status().map(|status| status.clients).unwrap_or_default();
    if !force && clients.iter().any(|client| client.handles > 0) {
        return Err("clients have files open, and would lose their locks, unlinked files and changes in flight: use --force to accept that".to_owned());
    }
    if !force && handler.mounts.set.has_tasks() {
        return Err("a hook or job is running: wait for it, or use --force to stop it as an unmount would".to_owned());
    }
    connections.iter().try_for_each(Connection::check_open_files)
}
