//! The client daemon's lifecycle: connect, mount, serve, unmount, send what is pending.

use std::fs::DirBuilder;
use std::ops::ControlFlow;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};

use nexus_control::Listener;
use nexus_errors::{CodedError, CodedResult};
use nexus_fuse_transport::{Choice, Transport};
use nexus_kernel::util::text::printable;
use nexus_kernel::{FileId, FileSystem, RequestContext};
use nexus_remote::{ClientState, ConnectOptions, Endpoint, RemoteFs};

use super::relay::Relay;
use super::{Info, RemoteOptions, socket_path};
use crate::daemon::run::{DETACH_TIMEOUT, Event, Failure, SignalWatch};
use crate::daemon::{Ready, logger, panics};
use crate::mounting::{self, MountOptions, MountPoint, Mounted, Unmount};

/// What to mount where.
pub struct Plan {
    /// The mount point, an absolute path.
    pub target: PathBuf,
    /// The source that /proc/mounts shows.
    pub source: String,
    /// The servers and the token.
    pub endpoint: Endpoint,
    /// The mount options.
    pub options: RemoteOptions,
    /// The log file, or `None` for standard error.
    pub log: Option<PathBuf>,
}

/// Runs a client daemon in this process until its mount is gone. Calls `ready` once the mount responds.
pub fn run(plan: &Plan, ready: &mut dyn FnMut(&Ready)) -> CodedResult<()> {
    let options = with_defaults(plan.options.mount.clone());
    mounting::check_able(&options)?;
    let defaults = ConnectOptions::default();
    let wanted = ConnectOptions {
        subdir: Path::new("/").join(options.subdir.clone().unwrap_or_default()),
        read_only: options.is_read_only(),
        timeout: plan.options.timeout.unwrap_or(defaults.timeout),
        token_file: plan.options.token_file.clone(),
        ..defaults
    };
    let fs = Arc::new(RemoteFs::connect(&plan.endpoint, &wanted)?);
    let point = mounting::reserve(&plan.target, options.nonempty)?;
    serve(plan, &options, &point, &fs, ready).map_err(|failure| {
        tracing::error!("{failure}");
        if point.created {
            // This removes the directory only if it is still empty.
            let _ = std::fs::remove_dir(&point.target);
        }
        failure.into()
    })
}

fn with_defaults(mut options: MountOptions) -> MountOptions {
    // A compromised server must not be able to gain root on its clients.
    options.nosuid.get_or_insert(true);
    options.nodev.get_or_insert(true);
    if matches!(options.transport, None | Some(Choice::Auto)) {
        // Over io_uring, a call that waits for the server holds up those queued behind it.
        options.transport = Some(Choice::Only(Transport::Device));
    }
    let user = rustix::process::geteuid();
    if !user.is_root() && !options.lets_others_in(false) {
        // The mount has one user, whose id on this machine says nothing about who owns files on the server.
        options.uid.get_or_insert(user.as_raw());
        options.gid.get_or_insert(rustix::process::getegid().as_raw());
    }
    options
}

fn serve(
    plan: &Plan,
    options: &MountOptions,
    point: &MountPoint,
    fs: &Arc<RemoteFs>,
    ready: &mut dyn FnMut(&Ready),
) -> Result<(), Failure> {
    let mut notes = Vec::new();
    if let Some(Err(error)) = plan.log.as_deref().map(|log| create_parent(log).and_then(|()| logger::to_file(log))) {
        notes.push(format!("cannot open the log ({error}), so nothing is logged"));
    }
    let (events, receiver) = mpsc::channel();
    panics::watch(events.clone());
    let signals =
        SignalWatch::start(events.clone()).map_err(|error| Failure::System("install signal handlers", error))?;
    let mounted = Arc::new(mounting::serve_remote(&plan.source, point.clone(), options, fs.clone())?);
    let watched = mounted.clone();
    let watch = move || events.send(Event::Ended(watched.wait().map_err(CodedError::from)));
    std::thread::Builder::new().spawn(watch).map_err(|error| Failure::System("watch the mount", error))?;

    let listener = listen(plan, &mounted, fs);
    if let Err(error) = &listener {
        notes.push(format!("cannot create the control socket ({error}), so commands need --server"));
    }
    if point.cleared > 0 {
        notes.push("detached the mount that a dead daemon left behind".to_owned());
    }
    let ClientState { server, principal, .. } = fs.state();
    notes.push(format!("this is the view of {principal} on {server}"));
    if is_empty(&**fs) == Ok(true) {
        notes.push(format!(
            "the view is empty. Without a grant it stays so: on the server, `nexus-fuse grant {principal} editor /`"
        ));
    }
    tracing::info!("the view of {principal} on {server} is mounted on {}", printable(mounted.target()));
    let (target, data) = (mounted.target().to_owned(), plan.log.clone().unwrap_or_default());
    ready(&Ready { pid: std::process::id(), target, data, made: false, throwaway: false, notes });

    let ended = supervise(&receiver, &mounted);
    if matches!(ended, Err(Failure::Panicked)) {
        drop(listener);
        std::process::exit(panics::EXIT_STATUS);
    }
    fs.close();
    // `umount` waits for the socket to disappear.
    drop(listener);
    signals.end();
    tracing::info!("the daemon is exiting");
    ended
}

/// Waits until the mount is gone, and unmounts it when a signal asks for it.
fn supervise(events: &Receiver<Event>, mounted: &Mounted) -> Result<(), Failure> {
    let mut event = events.recv().ok();
    // After a panic the mount stays, so that programs get errors instead of writing into the directory below it.
    if !matches!(event, Some(Event::Ended(_) | Event::Panicked)) {
        mounted.unmount(Unmount::Lazy)?;
    }
    while matches!(event, Some(Event::Terminate)) {
        event = events.recv_timeout(DETACH_TIMEOUT).ok();
    }
    match event {
        Some(Event::Ended(result)) => {
            mounted.clear_if_dead();
            result.map_err(|problem| Failure::System("serve the mount", std::io::Error::other(problem)))
        }
        Some(Event::Panicked) => Err(Failure::Panicked),
        _ => {
            tracing::warn!("files are still open; their users will get errors");
            Ok(())
        }
    }
}

/// Starts the control socket, which lasts as long as the result.
fn listen(plan: &Plan, mounted: &Arc<Mounted>, fs: &Arc<RemoteFs>) -> std::io::Result<Listener> {
    let path = socket_path(mounted.device()).map_err(std::io::Error::other)?;
    create_parent(&path)?;
    let (listener, subdir) = (Listener::private(&path)?, Path::new("/").join(plan.options.mount.relative_subdir()));
    let handler = mounted.handler().as_ref().map(Arc::downgrade).unwrap_or_default();
    let (mounted, fs) = (Arc::downgrade(mounted), Arc::downgrade(fs));
    let is_read_only = plan.options.mount.is_read_only();
    let client = fs.clone();
    let info = Box::new(move || {
        let ClientState { server, principal, problem, reconnects, requests } = client.upgrade()?.state();
        let (pid, subdir, is_mounted) = (std::process::id(), subdir.clone(), mounted.upgrade()?.is_served());
        Some(Info { pid, subdir, server, principal, problem, reconnects, requests, is_read_only, is_mounted })
    });
    Relay { fs, handler, info }.start(listener.socket.try_clone()?)?;
    Ok(listener)
}

fn create_parent(path: &Path) -> std::io::Result<()> {
    path.parent().map_or(Ok(()), |dir| DirBuilder::new().recursive(true).mode(0o700).create(dir))
}

/// Whether the root of `fs` has no entries.
fn is_empty(fs: &dyn FileSystem) -> nexus_kernel::Result<bool> {
    let (ctx, mut is_empty) = (&RequestContext::ROOT, true);
    let handle = fs.opendir(ctx, FileId::ROOT)?;
    let listed = fs.readdir(ctx, FileId::ROOT, handle, 0, false, &mut |entry| {
        is_empty = entry.name == "." || entry.name == "..";
        if is_empty { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    fs.releasedir(ctx, FileId::ROOT, handle).and(listed).map(|_| is_empty)
}
