//! The daemon's end of the socket to its supervisor. Without a supervisor, nothing here has any effect.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_fuse_transport::SavedSession;
use parking_lot::Mutex;
use rustix::net::SocketType;

use super::{Mounted, can_mount_beneath, table};
use crate::restart::descriptor::Descriptor;
use crate::restart::program::parent_socket;
use crate::restart::recovery::{Message, MountRecord, Shown, receive, send};
use nexus_control::RawPath;

static SOCKET: OnceLock<UnixStream> = OnceLock::new();
static FOLLOWS_CRASH: AtomicBool = AtomicBool::new(false);
/// The mounts of the daemon that crashed, and their connections until those are taken.
static INHERITED: Mutex<Vec<(MountRecord, Option<OwnedFd>)>> = Mutex::new(Vec::new());

/// A connection that has outlived its daemon. Its requests wait, so its mount must not be accessed until it is served.
pub(crate) struct HeldConnection {
    pub descriptor: OwnedFd,
    pub device: (u32, u32),
    pub session: SavedSession,
}

/// Receives the mounts of the previous daemon, if standard input leads to a supervisor.
pub fn connect() -> std::io::Result<()> {
    if rustix::net::sockopt::socket_type(rustix::stdio::stdin()) != Ok(SocketType::SEQPACKET) {
        return Ok(());
    }
    let socket = parent_socket()?;
    send(&socket, &Message::Hello, None)?;
    while let Some((Message::Mounted(record), connection)) = receive(&socket) {
        FOLLOWS_CRASH.store(true, Ordering::Relaxed);
        INHERITED.lock().push((record, connection));
    }
    let _ = SOCKET.set(socket);
    Ok(())
}

/// The socket, for the daemon that follows a restart.
pub(crate) fn save() -> std::io::Result<Option<Descriptor>> {
    SOCKET.get().map(|socket| socket.try_clone().map(Descriptor::new)).transpose()
}

/// Goes on with the socket of the daemon before a restart.
pub(crate) fn restore(saved: &Descriptor) -> std::io::Result<()> {
    let _ = SOCKET.set(saved.duplicate()?);
    Ok(())
}

/// Whether the supervisor has to hold the connections, because this process could not replace a dead mount in one step.
pub(crate) fn needs_connections() -> bool {
    SOCKET.get().is_some() && !can_mount_beneath()
}

/// Whether a supervisor has started this daemon after a crash.
pub(crate) fn follows_crash() -> bool {
    FOLLOWS_CRASH.load(Ordering::Relaxed)
}

/// The mounts of the daemon that crashed, oldest first.
pub(crate) fn inherited() -> Vec<MountRecord> {
    INHERITED.lock().iter().map(|(record, _)| record.clone()).collect()
}

/// Whether a [`HeldConnection`] is mounted on `target`.
pub(super) fn is_held(target: &Path) -> bool {
    INHERITED.lock().iter().any(|(record, connection)| connection.is_some() && is_on(record, target))
}

/// Takes the connection that is mounted on `target`.
pub(super) fn take_held(target: &Path) -> Option<HeldConnection> {
    let mut inherited = INHERITED.lock();
    let (record, connection) = inherited.iter_mut().find(|(record, _)| is_on(record, target))?;
    Some(HeldConnection { descriptor: connection.take()?, device: record.device, session: record.session.take()? })
}

/// Whether the mount is still there: somebody may have unmounted it since the crash.
fn is_on(record: &MountRecord, target: &Path) -> bool {
    record.target.0 == target && matches!(table::mount_at(target), Ok(Some(entry)) if entry.device == record.device)
}

/// Reports that all mounts are back that can be. The other connections die.
pub(crate) fn recovered() {
    INHERITED.lock().clear();
    report(&Message::Done, None);
}

/// Reports a new mount.
pub(crate) fn mounted(mounted: &Mounted, shown: Shown, options: &str) {
    // A mount inside another is detached when that is taken over.
    let is_nested = || table::is_inside_ours(mounted.target());
    let held = (needs_connections() && !is_nested()).then(|| mounted.spare_connection()).flatten();
    let (session, connection) = held.unzip();
    let record = MountRecord {
        target: RawPath(mounted.target().to_owned()),
        device: mounted.device(),
        source: mounted.source().to_owned(),
        options: options.to_owned(),
        shown,
        session,
    };
    report(&Message::Mounted(record), connection.as_ref());
}

/// Reports that a mount has been given further options.
pub(crate) fn remounted(mounted: &Mounted, options: &str) {
    report(&Message::Remounted { device: mounted.device(), options: options.to_owned() }, None);
}

/// Reports that a mount has ended.
pub(crate) fn unmounted(mounted: &Mounted) {
    report(&Message::Unmounted { device: mounted.device() }, None);
}

fn report(message: &Message, connection: Option<&OwnedFd>) {
    if let Some(Err(error)) = SOCKET.get().map(|socket| send(socket, message, connection)) {
        tracing::warn!("cannot reach the supervisor, so the mounts would not come back after a crash: {error}");
    }
}
