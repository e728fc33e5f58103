//! The daemon's lifecycle: check, open, mount, serve, unmount, close.

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nexus::data_dir::{DataDir, Found, Layout};
use nexus::{Config, DiskFullPolicy, Volume};
use nexus_control::{ControlSocket, Listener};
use nexus_dashboard::http::{Endpoint, Snapshot};
use nexus_errors::{CodedError, CodedResult, ErrorCode};
use nexus_fuse_transport::Transport;
use nexus_kernel::fs::FsOptions;
use nexus_server::{Extras, ServerSettings, VolumeServer, distro};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};

use super::commands::MountCommands;
use super::handover::{RestartRequest, Takeover, restart};
use super::launch::Ready;
use super::mounts::{Mounts, recover};
use super::runner::TaskRunner;
use super::{allocator, logger, panics, private, writeback};
use crate::mounting::link;
use crate::mounting::{self, MountError, MountOptions, MountSet, MountSpec, Mounted};
use crate::nested;

/// How long to wait for a daemon that is shutting down to release the data directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The same once that daemon has removed its socket, and so is certain to exit. It may have much to write.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay between attempts to lock the data directory.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long programs get to close their files after a signal has detached the mounts.
pub(crate) const DETACH_TIMEOUT: Duration = Duration::from_secs(5);

/// What to mount where.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Mount point.
    pub target: PathBuf,
    /// Source as /proc/mounts shows it.
    pub source: String,
    /// All settings.
    pub config: Config,
    /// Whether to log to the data directory instead of standard error.
    pub log_to_file: bool,
}

impl Plan {
    /// The log file in the data directory.
    pub fn daemon_log(&self) -> PathBuf {
        Layout::of(&self.config.data).daemon_log
    }
}

/// Why the daemon failed to mount, or failed later.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Failure {
    #[error(transparent)]
    Volume(#[from] nexus::Error),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error(
        "the store {} is inside the Nexus mount {}: choose a directory outside all Nexus mounts",
        folder.display(),
        mount.display()
    )]
    InMount { folder: PathBuf, mount: PathBuf },
    #[error(
        "the mount on {} would hide the data directory {}: choose a mount point that does not contain it",
        target.display(),
        data.display()
    )]
    Hidden { data: PathBuf, target: PathBuf },
    #[error("cannot create the shared socket {}: {error}", path.display())]
    SharedSocket { path: PathBuf, error: std::io::Error },
    #[error("{0}")]
    Server(String),
    #[error("cannot use -o writeback: {0}")]
    Writeback(String),
    #[error("cannot {0}: {1}")]
    System(&'static str, std::io::Error),
    #[error("the daemon stopped after an internal error; no acknowledged change is lost, so mount again")]
    Panicked,
}

impl From<CodedError> for Failure {
    fn from(error: CodedError) -> Failure {
        Failure::Volume(error.into())
    }
}

impl From<Failure> for CodedError {
    fn from(failure: Failure) -> CodedError {
        let code = match failure {
            Failure::Volume(error) => return error.into(),
            Failure::Mount(error) => return error.into(),
            Failure::InMount { .. } | Failure::Hidden { .. } | Failure::Server(_) => ErrorCode::InvalidInput,
            Failure::Writeback(_) => ErrorCode::Unsupported,
            Failure::SharedSocket { ref error, .. } | Failure::System(_, ref error) => error.into(),
            Failure::Panicked => ErrorCode::Unavailable,
        };
        CodedError::new(code, failure)
    }
}

/// The parts of a daemon that is serving.
pub(super) struct Running<'a> {
    pub plan: &'a Plan,
    pub extras: &'a Extras,
    pub volume: Arc<Volume>,
    pub mounts: Arc<Mounts>,
    pub server: Arc<VolumeServer>,
    pub runner: Arc<TaskRunner>,
}

/// An event for the daemon's main thread.
#[derive(Debug)]
pub enum Event {
    /// SIGTERM or SIGINT arrived.
    Terminate,
    /// The last mount is gone.
    Ended(CodedResult<()>),
    /// `nexus-fuse restart` was called.
    Restart(RestartRequest),
    /// A thread panicked.
    Panicked,
}

/// Raises the open file limit. Rings, segments, stores and peers all need descriptors, and the usual limit of 1024
/// exists only for programs that use select(2).
pub fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, raised)
    {
        tracing::debug!("cannot raise the open file limit above {:?}: {error}", limit.current);
    }
}

/// Runs a daemon in this process until its last mount is gone. Calls `ready` once the first mount responds.
pub fn run(plan: &Plan, ready: &mut dyn FnMut(&Ready)) -> Result<(), Failure> {
    run_with(plan, &Extras::default(), ready)
}

/// Runs a daemon as [`run`] does, with further settings.
pub fn run_with(plan: &Plan, extras: &Extras, ready: &mut dyn FnMut(&Ready)) -> Result<(), Failure> {
    raise_file_limit();
    allocator::configure();
    let options = MountOptions::parse(&plan.config.options).map_err(MountError::from)?;
    mounting::check_able(&options)?;
    check_may_create(&plan.config, &options)?;
    distro::check(&plan.config, &extras.stores, &extras.composition)?;
    let point = mounting::reserve(&plan.target, options.nonempty)?;
    let result = run_on(plan, extras, options, Some(&point), &mut |mut report, address| {
        report.notes.extend(address.map(|address| format!("listening on {address}")));
        ready(&report);
    });
    if result.is_err() && point.created {
        // This removes the directory only if it is still empty.
        let _ = std::fs::remove_dir(&point.target);
    }
    result
}

/// Runs a daemon without a mount, which serves clients until SIGTERM or SIGINT. Calls `ready` once it listens, with
/// its address.
pub fn serve(config: &Config, extras: &Extras, ready: &mut dyn FnMut(&Ready, SocketAddr)) -> Result<(), Failure> {
    raise_file_limit();
    allocator::configure();
    let options = MountOptions::parse(&config.options).map_err(MountError::from)?;
    check_may_create(config, &options)?;
    distro::check(config, &extras.stores, &extras.composition)?;
    let plan = Plan { target: "/".into(), source: String::new(), config: config.clone(), log_to_file: false };
    run_on(&plan, extras, options, None, &mut |report, address| address.into_iter().for_each(|at| ready(&report, at)))
}

/// Refuses to create a volume for a mount that only makes sense with an existing one.
fn check_may_create(config: &Config, options: &MountOptions) -> Result<(), nexus::Error> {
    let option = match options {
        _ if options.is_read_only() => "ro",
        _ if options.nocreate => "nocreate",
        MountOptions { subdir: Some(path), .. } if path.file_name().is_some() => "subdir",
        _ => return Ok(()),
    };
    match DataDir::inspect(&config.data)? {
        Found::Volume(_) => Ok(()),
        Found::Nothing | Found::Unfinished(_) => Err(nexus::Error::Setting {
            place: config.data.display().to_string(),
            problem: format!(
                "there is no volume here, and a mount with -o {option} never creates one: check the path, and that \
                 its disk is mounted"
            ),
        }),
    }
}

/// Runs a daemon with its first mount at `point`, or with none.
pub(super) fn run_on(
    plan: &Plan,
    extras: &Extras,
    options: MountOptions,
    point: Option<&mounting::MountPoint>,
    ready: &mut dyn FnMut(Ready, Option<SocketAddr>),
) -> Result<(), Failure> {
    let target = point.map(|point| &*point.target);
    if extras.server.is_some() && (options.subdir.is_some() || options.principal.is_some()) {
        let problem = "a server serves the whole volume: leave out subdir= and as=, and limit its clients with grants";
        return Err(Failure::Server(problem.to_owned()));
    }
    writeback::check_settings(&options, extras)?;
    if let Some(folder) = plan.config.cloud.as_ref().and_then(|place| place.url.folder()) {
        check_outside(&[nexus::stores::resolve_symlinks(folder).unwrap_or_else(|_| folder.to_owned())], target)?;
    }
    target.map_or(Ok(()), |target| check_not_hidden(&plan.config.data, target))?;
    // A bad socket must leave no new volume behind. An existing volume's last daemon may listen until it has closed.
    let listen = || listen(extras, options.http, target);
    let early = matches!(DataDir::inspect(&plan.config.data), Ok(Found::Nothing)).then(listen).transpose()?;
    let folder = open_data_dir(&plan.config)?;
    let listeners = early.map_or_else(listen, Ok)?;
    let (events, receiver) = begin(plan, &folder)?;
    let made = !folder.is_finished();
    let fs_options =
        FsOptions { atime: options.atime_policy(), read_only: options.is_read_only(), caching_client: true };
    let volume = Arc::new(Volume::open_with(folder, &plan.config, &extras.stores, fs_options)?);
    volume.cache_manager().set_disk_full_policy(options.room_policy(DiskFullPolicy::default()));
    volume.gc().set_verify_policy(options.verify_policy(volume.gc().verify_policy()));
    let closed_dirs = point
        .filter(|point| point.cleared > 0)
        .map(|point| recover::close_mount_points(&volume, &point.target, &options));
    let start = || -> Result<_, Failure> {
        check_outside(&volume.store_manager().directories(), target)?;
        writeback::check_volume(&options, &volume)?;
        let notes = distro::load_services(&volume, &extras.stores, &extras.composition)?;
        target.map_or(Ok(()), recover::check_still_wanted)?;
        Ok((notes, start_mounts(point.map(|_| plan), &options, &volume, events)?))
    };
    let (mut notes, started) = match start() {
        Ok(served) => served,
        Err(failure) => {
            close(&volume)?;
            return Err(failure);
        }
    };
    let mounts = &started.mounts;
    if let Err(problem) = mounts.zones.begin(nested::zone_address(&options)) {
        tracing::error!("{problem}");
        notes.push(problem.to_string());
    }
    mounts.attachments.restore();
    recover::mount_again(&volume, mounts);
    drop(closed_dirs);
    if let Some(transport) = started.first.as_ref().map(|first| first.transport())
        && transport != Transport::Device
        && link::needs_connections()
    {
        notes.push(format!(
            "after a crash, programs can write beneath the mount point for a moment, because only root can replace a \
             dead mount of the {transport} transport in one step: use --transport device"
        ));
    }
    if point.is_some_and(|point| point.cleared > 0) {
        notes.push("detached the mount that a dead daemon left behind".to_owned());
    }
    serve_opened(plan, extras, Opened { volume, started, receiver, listeners, made, notes }, None, ready)
}

/// The sockets that a daemon binds before it mounts.
#[derive(Default)]
pub(super) struct Listeners {
    shared: Option<Listener>,
    for_clients: Option<TcpListener>,
    http: Option<Endpoint>,
}

/// An open volume with its mounts.
pub(super) struct Opened {
    pub volume: Arc<Volume>,
    pub started: Started,
    pub receiver: Receiver<Event>,
    pub listeners: Listeners,
    /// Whether the volume was just created.
    pub made: bool,
    pub notes: Vec<String>,
}

/// Binds the sockets of a volume that is about to be mounted at `target`, or served.
pub(super) fn listen(extras: &Extras, http: Option<SocketAddr>, target: Option<&Path>) -> Result<Listeners, Failure> {
    let for_clients = extras.server.as_ref().map(ServerSettings::bind).transpose()?;
    let http = http.map(Endpoint::start).transpose()?;
    let shared = extras.shared_socket.as_deref().map(|path| listen_shared(path, target)).transpose()?;
    Ok(Listeners { shared, for_clients, http })
}

/// Starts to log and to watch for panics. Returns the channel of the main thread's events.
pub(super) fn begin(plan: &Plan, folder: &DataDir) -> Result<(Sender<Event>, Receiver<Event>), Failure> {
    if plan.log_to_file {
        logger::to_file(&Layout::of(folder.path()).daemon_log)
            .map_err(|error| Failure::System("open the log", error))?;
    }
    tracing::info!("nexus-fuse {} is opening {}", env!("CARGO_PKG_VERSION"), folder.path().display());
    let (events, receiver) = mpsc::channel();
    panics::watch(events.clone());
    Ok((events, receiver))
}

/// Serves commands and clients until the daemon ends, and closes the volume. With `takeover`, the mounts are still paused.
pub(super) fn serve_opened(
    plan: &Plan,
    extras: &Extras,
    opened: Opened,
    mut takeover: Option<Takeover>,
    ready: &mut dyn FnMut(Ready, Option<SocketAddr>),
) -> Result<(), Failure> {
    let Opened { volume, started, receiver, listeners, made, mut notes } = opened;
    let Started { mounts, first: mounted, signals } = started;
    let Listeners { shared, for_clients, http } = listeners;
    let commands = Arc::new(MountCommands { mounts: mounts.clone(), first: mounted.clone() });
    let server = VolumeServer::start(mounts.served.clone(), mounts.runs.clone(), commands, &plan.config, extras);
    let runner = TaskRunner::new(&server, &mounts);
    let running = Running { plan, extras, volume: volume.clone(), mounts: mounts.clone(), server, runner };
    notes.extend(running.server.unmounted());
    let start_tasks = || volume.service_manager().set_runner(Some(running.runner.clone()));
    match &mut takeover {
        Some(takeover) => takeover.expect_clients(&running),
        None => start_tasks(),
    }
    // The mount works and can be unmounted without a socket, but commands cannot reach the daemon.
    let socket = ControlSocket::start(&Layout::of(volume.path()).socket, running.server.clone())
        .inspect_err(|error| tracing::error!("cannot create the control socket: {error}"));
    let shared = shared.map(|listener| ControlSocket::on(listener, running.server.clone()));
    if let Some(Err(error)) = &shared {
        notes.push(format!("cannot serve the shared socket: {error}"));
    }
    notes.extend(volume.store_manager().startup_warnings().iter().cloned());
    for name in volume.store_manager().volatile_in_use() {
        let note = format!("store {name} was in memory: its content is lost, and reading it gives EIO");
        tracing::warn!("{note}");
        notes.push(note);
    }
    if let Err(error) = &socket {
        notes.push(format!("cannot create the control socket ({error}), so status and fsck cannot reach the daemon"));
    }
    if let Some(mounted) = &mounted {
        tracing::info!("{} is mounted at {}", plan.source, mounted.target().display());
    }
    notes.extend(http.as_ref().map(|http| format!("metrics are at http://{}/metrics", http.address())));
    if made {
        tracing::info!("created a new, empty volume in {}", volume.path().display());
    }
    notes.iter().for_each(|note| tracing::info!("{note}"));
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
                http.set_ready(move || Some(Snapshot::of(&server.upgrade()?.status())));
            }
            if let Some(takeover) = takeover {
                takeover.finish(&running, start_tasks);
            }
            ready(report, address);
            supervise(&receiver, &running, http.as_ref(), None)
        }
        Err(problem) if link::follows_crash() => {
            // Unmounting would leave the mount points bare until the supervisor's next attempt.
            tracing::error!("{problem}");
            std::process::exit(1);
        }
        Err(problem) => supervise(&receiver, &running, None, Some(Event::Terminate)).and(Err(problem.into())),
    };
    drop(http);
    running.runner.stop();
    running.server.clients().stop();
    mounts.runs.end_all();
    mounts.branches.close();
    mounts.unmount_nested();
    mounts.zones.stop();
    drop((shared, socket, running));
    signals.end();
    // While the data directory is locked, no successor can have taken the mount point.
    if let Some(aborted) = mounted.as_ref().filter(|first| first.is_dead()) {
        aborted.clear_if_dead();
    }
    let closed = close(&volume).and(ended);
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

/// Binds the shared socket of a volume that is about to be mounted at `target`, or served.
fn listen_shared(path: &Path, target: Option<&Path>) -> Result<Listener, Failure> {
    let listener = match path.parent().and_then(|dir| dir.canonicalize().ok()) {
        Some(dir) if target.is_some_and(|target| dir.starts_with(target)) => {
            Err(std::io::Error::other("the mount would hide it"))
        }
        _ => Listener::shared(path),
    };
    listener.map_err(|error| Failure::SharedSocket { path: path.to_owned(), error })
}

/// Refuses a mount point that contains the data directory or a store of an open volume.
pub(crate) fn check_mount_point(volume: &Volume, target: &Path) -> Result<(), Failure> {
    check_not_hidden(volume.path(), target)?;
    check_outside(&volume.store_manager().directories(), Some(target))
}

/// Refuses a mount point that contains the data directory, which need not exist yet.
fn check_not_hidden(data: &Path, target: &Path) -> Result<(), Failure> {
    match data.ancestors().find_map(|part| part.canonicalize().ok()) {
        Some(existing) if existing.starts_with(target) => {
            Err(Failure::Hidden { data: data.to_owned(), target: target.to_owned() })
        }
        _ => Ok(()),
    }
}

/// Rejects store directories inside a Nexus mount, or inside the one about to be made at `target`. They could deadlock.
fn check_outside(folders: &[PathBuf], target: Option<&Path>) -> Result<(), Failure> {
    let inside = |folder: &PathBuf| {
        Some(Failure::InMount { folder: folder.clone(), mount: mounting::table::mount_around(folder, target)? })
    };
    folders.iter().find_map(inside).map_or(Ok(()), Err)
}

/// Locks the data directory. If its daemon has no mounts left, waits for that daemon to release it.
fn open_data_dir(config: &Config) -> Result<DataDir, Failure> {
    // The key is read first, so that a bad one leaves no store directory behind.
    let cloud = nexus::cloud::new_place(config)?;
    nexus::cloud::check_new(config)?;
    let (start, socket) = (Instant::now(), nexus::data_dir::Layout::of(&config.data).socket);
    let has_time = || start.elapsed() < if socket.exists() { LOCK_TIMEOUT } else { CLOSING_TIMEOUT };
    loop {
        match DataDir::open_or_create(&config.data, config.drivers, cloud.clone()) {
            Err(nexus::Error::InUse { mounts, .. }) if is_closing(&mounts) && has_time() => {
                std::thread::sleep(LOCK_RETRY_DELAY);
            }
            other => return Ok(other?),
        }
    }
}

/// Whether a daemon serves none of its recorded mount points. A dead mount stays until its successor replaces it.
fn is_closing(mounts: &[PathBuf]) -> bool {
    let Ok(table) = mounting::table::nexus_mounts() else { return false };
    let is_served = |entry| mounting::probe_entry(entry).is_some_and(|state| state != mounting::Liveness::Dead);
    !mounts.is_empty() && !table.iter().filter(|entry| mounts.contains(&entry.target)).any(is_served)
}

/// A daemon's mounts and its signal handlers.
pub(super) struct Started {
    pub mounts: Arc<Mounts>,
    /// The first mount, unless the daemon is mountless.
    pub first: Option<Arc<Mounted>>,
    pub signals: SignalWatch,
}

/// Makes the first mount if there is a `plan` for one, and has signals and the end of the last mount reported to `events`.
fn start_mounts(
    plan: Option<&Plan>,
    options: &MountOptions,
    volume: &Arc<Volume>,
    events: Sender<Event>,
) -> Result<Started, Failure> {
    let signals =
        SignalWatch::start(events.clone()).map_err(|error| Failure::System("install signal handlers", error))?;
    let guards = volume.service_manager().owner_guards();
    super::mounts::prepare_supervision(volume, options)
        .map_err(|problem| Failure::System("supervise the mount", std::io::Error::other(problem)))?;
    let Some(plan) = plan else {
        let set = Arc::new(MountSet::mountless(volume.fs().clone()).with_guards(guards));
        return Ok(Started { mounts: Mounts::new(volume, set, None, options, events), first: None, signals });
    };
    let set = Arc::new(MountSet::new(volume.fs().clone()).with_guards(guards));
    volume.service_manager().set_writer_probe(mounting::PlainMountProbe::new(&set));
    let spec = MountSpec { options: options.clone(), ..MountSpec::new(&plan.source, &plan.target) };
    let first = set.mount(spec, &plan.config.options)?;
    let mounts = Mounts::new(volume, set, Some(nested::FirstMount::of(&first.mounted)), options, events);
    mounts.watch(first.clone()).map_err(|error| Failure::System("watch the mount", error))?;
    Ok(Started { mounts, first: Some(first.mounted.clone()), signals })
}

/// Waits until the last mount is gone, and unmounts everything when a signal asks for it. `first` is handled before
/// any other event.
fn supervise(
    receiver: &Receiver<Event>,
    running: &Running<'_>,
    http: Option<&Endpoint>,
    mut first: Option<Event>,
) -> Result<(), Failure> {
    let mounts = &running.mounts;
    let mut deadline = None::<Instant>;
    loop {
        let event = match (first.take(), deadline) {
            (Some(event), _) => Ok(event),
            (None, None) if mounts.runs.is_private() => Ok(private::next_event(receiver, &mounts.runs)),
            (None, None) => receiver.recv().map_err(|_| RecvTimeoutError::Disconnected),
            (None, Some(deadline)) => receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())),
        };
        match event {
            Ok(Event::Ended(Ok(()))) => return Ok(()),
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
                http.into_iter().for_each(Endpoint::set_stopping);
                // The locks of commands and clients keep the plain mount busy.
                running.runner.stop();
                running.server.clients().stop();
                mounts.unmount_all();
                if mounts.set.is_mountless() {
                    return Ok(());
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
                return Ok(());
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}

/// Rejects further operations, makes everything durable, and releases the data directory.
fn close(volume: &Volume) -> Result<(), Failure> {
    tracing::info!("closing {}", volume.path().display());
    volume.close().inspect_err(|error| tracing::error!("{error}"))?;
    Ok(())
}

/// Turns signals into events.
pub struct SignalWatch {
    handle: Handle,
    thread: JoinHandle<()>,
}

impl SignalWatch {
    /// Reports SIGTERM and SIGINT to `events`, and reopens the log at SIGHUP.
    pub fn start(events: Sender<Event>) -> std::io::Result<SignalWatch> {
        let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])?;
        let handle = signals.handle();
        let thread = std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
            for signal in signals.forever() {
                if signal != SIGHUP {
                    let _ = events.send(Event::Terminate);
                } else if let Err(error) = logger::reopen() {
                    tracing::error!("cannot reopen the log: {error}");
                }
            }
        })?;
        Ok(SignalWatch { handle, thread })
    }

    /// Stops handling signals.
    pub fn end(self) {
        self.handle.close();
        let _ = self.thread.join();
    }
}
