//! Serves an open volume: starts its server, runs the main loop, and shuts down in order.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use nexus::Volume;
use nexus::data_dir::Layout;
use nexus_control::ControlSocket;
use nexus_dashboard::http::{Endpoint, Snapshot};
use nexus_server::VolumeServer;

use super::commands::MountCommands;
use super::events::{self, Event};
use super::failure::Failure;
use super::handover::{Takeover, restart};
use super::launch::Ready;
use super::panics;
use super::plan::Plan;
use super::runner::TaskRunner;
use super::running::Running;
use super::startup::{Listeners, Opened, Started};
use crate::mounting::{Mounted, link};
use nexus_control::socket::owners;
use nexus_server::{Served, ZoneOwners};

/// How long programs get to close their files after a signal has detached the mounts.
pub(crate) const DETACH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the last uploads may take after a signal. The systemd unit and the chart allow three minutes in all.
const LAST_BACKUP_TIMEOUT: Duration = Duration::from_secs(150);

/// Why the main loop has ended.
#[derive(Clone, Copy)]
enum End {
    Unmounted,
    /// The machine may be shutting down for good.
    Signalled,
}

/// Lets the users of root's mount see the zones that they own. Any other mount is its own user's.
fn serve_zone_owners(plan: &Plan, served: &Arc<Served>) -> Option<ControlSocket> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let responder = Arc::new(ZoneOwners(served.clone()));
    let socket = owners::listen(&plan.source).and_then(|listener| ControlSocket::on(listener, responder));
    socket.inspect_err(|error| tracing::info!("the owners of zones need sudo to see their state: {error}")).ok()
}

/// Serves commands and clients until the daemon ends, and closes the volume. With `takeover`, the mounts are still paused.
pub(super) fn serve_opened(
    plan: &Plan,
    opened: Opened,
    mut takeover: Option<Takeover>,
    ready: &mut dyn FnMut(Ready, Option<SocketAddr>),
) -> Result<(), Failure> {
    let Opened { volume, started, receiver, listeners, made, mut notes } = opened;
    let Started { mounts, first: mounted, signals } = started;
    let Listeners { shared, for_clients, http } = listeners;
    let commands = Arc::new(MountCommands { mounts: mounts.clone(), first: mounted.clone() });
    let server = VolumeServer::start(mounts.served.clone(), mounts.runs.clone(), commands, &plan.config, &plan.extras);
    let runner = TaskRunner::new(&server, &mounts);
    let running = Running { plan, volume: volume.clone(), mounts: mounts.clone(), server, runner };
    notes.extend(running.server.unmounted());
    let start_tasks = || volume.service_manager().set_runner(Some(running.runner.clone()));
    // A takeover may still fail, so its tasks start only once it is confirmed.
    match &mut takeover {
        Some(takeover) => takeover.expect_clients(&running),
        None => start_tasks(),
    }
    // The mount works and can be unmounted without a socket, but commands cannot reach the daemon.
    let layout = Layout::of(volume.path());
    let socket = layout
        .with_room(|| ControlSocket::start(&layout.socket, running.server.clone()))
        .inspect_err(|error| tracing::error!("cannot create the control socket: {error}"));
    let shared = shared.map(|listener| ControlSocket::on(listener, running.server.clone()));
    if let Some(Err(error)) = &shared {
        notes.push(format!("cannot serve the shared socket: {error}"));
    }
    let owners = mounted.as_ref().and_then(|_| serve_zone_owners(plan, &mounts.served));
    notes.extend(volume.store_manager().startup_warnings().iter().cloned());
    for name in volume.store_manager().volatile_in_use() {
        let note = format!("store {name} was in memory: its content is lost, and reading it gives EIO");
        tracing::warn!("{note}");
        notes.push(note);
    }
    if volume.shown_backup().is_some() {
        notes.extend(mounts.zones.elsewhere().iter().map(|zone| {
            format!("this backup lacks the files of zone {}: if that has a store, mount a backup from there", zone.name)
        }));
    }
    if let Err(error) = &socket {
        notes.push(format!("cannot create the control socket ({error}), so status and fsck cannot reach the daemon"));
    }
    if let Some(mounted) = &mounted {
        tracing::info!("{} is mounted at {}", plan.source, mounted.target().display());
    }
    if let Some(http) = &http {
        notes.push(format!("metrics are at http://{}/metrics", http.address()));
    }
    if made {
        tracing::info!("created a new, empty volume in {}", volume.path().display());
    }
    for note in &notes {
        tracing::info!("{note}");
    }
    let report = Ready {
        pid: std::process::id(),
        target: mounted.as_deref().map_or(&*plan.target, Mounted::target).to_owned(),
        data: volume.path().to_owned(),
        made,
        throwaway: volume.identity().is_ephemeral(),
        notes,
    };
    let mut listening = for_clients.map(|listener| running.server.clients().listen(listener)).transpose();
    if let Some(takeover) = &mut takeover {
        listening = Ok(takeover.want(listening).flatten());
    }
    let ended = match listening {
        Ok(address) => {
            if let Some(http) = &http {
                let server = Arc::downgrade(&running.server);
                http.set_ready(move || {
                    let server = server.upgrade()?;
                    Some(Snapshot::of(&server.status(), &server.zone_stores()))
                });
            }
            if let Some(takeover) = takeover {
                takeover.finish(&running, start_tasks);
            }
            ready(report, address);
            main_loop(&receiver, &running, http.as_ref(), None)
        }
        Err(problem) if link::follows_crash() => {
            // Unmounting would leave the mount points bare until the supervisor's next attempt.
            tracing::error!("{problem}");
            std::process::exit(1);
        }
        Err(problem) => main_loop(&receiver, &running, None, Some(Event::Terminate)).and(Err(problem.into())),
    };
    drop(http);
    volume.fs().set_hard(false);
    // Tasks, clients and runs use the branches and zones, so they end first.
    running.runner.stop();
    running.server.clients().stop();
    mounts.runs.end_all();
    mounts.branches.close();
    mounts.unmount_nested();
    // While the zones are connected, since the backup copies the content of other members.
    if matches!(ended, Ok(End::Signalled))
        && let Err(error) = volume.finish_backups(LAST_BACKUP_TIMEOUT)
    {
        tracing::error!("{error}");
    }
    mounts.zones.stop();
    // Once the socket is gone, a daemon that waits for the data directory knows that this one is closing.
    drop((owners, shared, socket, running));
    signals.end();
    // While the data directory is locked, no successor can have taken the mount point.
    if let Some(aborted) = mounted.as_ref().filter(|first| first.is_dead()) {
        aborted.clear_if_dead();
    }
    let closed = close(&volume).and(ended.map(drop));
    nexus::backup::remove_view(volume.path());
    if mounts.set.all().iter().any(|mount| mount.mounted.is_served())
        || mounts.branches.is_any_served()
        || mounts.set.has_runs()
    {
        // Threads that still serve a detached mount keep the volume's files open, so the data directory must stay
        // locked until the process exits.
        std::mem::forget(volume);
    }
    tracing::info!("the daemon is exiting");
    closed
}

/// Waits until the last mount is gone, and unmounts everything when a signal asks for it. `first` is handled before
/// any other event.
fn main_loop(
    receiver: &Receiver<Event>,
    running: &Running<'_>,
    http: Option<&Endpoint>,
    mut first: Option<Event>,
) -> Result<End, Failure> {
    let mounts = &running.mounts;
    let mut deadline = None::<Instant>;
    loop {
        let event = match (first.take(), deadline) {
            (Some(event), _) => Ok(event),
            (None, None) if mounts.runs.is_private() => Ok(events::next_or_idle(receiver, &mounts.runs)),
            (None, None) => receiver.recv().map_err(|_| RecvTimeoutError::Disconnected),
            (None, Some(deadline)) => receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())),
        };
        let end = if deadline.is_some() { End::Signalled } else { End::Unmounted };
        match event {
            Ok(Event::Ended(Ok(()))) => return Ok(end),
            Ok(Event::Ended(Err(problem))) => {
                return Err(Failure::System("serve the mount", std::io::Error::other(problem)));
            }
            Ok(Event::Panicked) => {
                // This process must not touch the volume again. The mounts stay, so that programs get errors instead of
                // writing into the directories below them.
                tracing::error!("the daemon is aborting; the next mount recovers the volume");
                std::process::exit(panics::EXIT_STATUS);
            }
            Ok(Event::Terminate) if deadline.is_none() => {
                if let Some(http) = http {
                    http.set_stopping();
                }
                running.volume.fs().set_hard(false);
                // The locks of commands and clients keep the plain mount busy.
                running.runner.stop();
                running.server.clients().stop();
                mounts.unmount_all();
                if mounts.set.is_mountless() {
                    return Ok(End::Signalled);
                }
                deadline = Some(Instant::now() + DETACH_TIMEOUT);
            }
            Ok(Event::Restart(request)) if deadline.is_none() => {
                restart(request, running, http.map(Endpoint::address), receiver);
            }
            Ok(Event::Terminate | Event::Restart(_)) => {}
            Err(RecvTimeoutError::Timeout) => {
                tracing::warn!("files are still open; their users will get errors");
                mounts.write_back();
                return Ok(End::Signalled);
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(end),
        }
    }
}

/// Rejects further operations, makes everything durable, and releases the data directory.
pub(super) fn close(volume: &Volume) -> Result<(), Failure> {
    tracing::info!("closing {}", volume.path().display());
    volume.close().inspect_err(|error| tracing::error!("{error}"))?;
    Ok(())
}
