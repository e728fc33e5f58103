//! Runs a new daemon in this process: checks the settings, opens the volume, and makes the first mount.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use nexus::data_dir::{DataDir, Found};
use nexus::{Config, DiskFullPolicy, Volume};
use nexus_fuse_transport::Transport;
use nexus_kernel::fs::FsOptions;
use nexus_server::{Extras, distro};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use super::events::{Event, SignalWatch};
pub(crate) use super::failure::Failure;
use super::launch::Ready;
use super::mounts::overlap::{check_not_hidden, check_outside};
use super::mounts::{Mounts, recover};
pub use super::plan::Plan;
use super::serving::{close, serve_opened};
use super::startup::{Opened, Started, begin, listen};
use super::{allocator, dropped, writeback};
use crate::mounting::{self, MountError, MountOptions, MountSet, MountSpec, link};
use crate::nested;

/// How long to wait for a daemon that is shutting down to release the data directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The same once that daemon has removed its socket, and so is certain to exit. It may have much to write.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay between attempts to lock the data directory.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);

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
    raise_file_limit();
    let options = MountOptions::parse(&plan.config.options).map_err(MountError::from)?;
    mounting::check_able(&options)?;
    check_may_create(&plan.config, &options)?;
    distro::check(&plan.config, &plan.extras.stores, &plan.extras.composition)?;
    let point = mounting::reserve(&plan.target, options.nonempty)?;
    let result = run_on(plan, options, Some(&point), &mut |mut report, address| {
        if let Some(address) = address {
            report.notes.push(format!("listening on {address}"));
        }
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
pub fn serve(config: Config, extras: Extras, ready: &mut dyn FnMut(&Ready, SocketAddr)) -> Result<(), Failure> {
    raise_file_limit();
    let options = MountOptions::parse(&config.options).map_err(MountError::from)?;
    check_may_create(&config, &options)?;
    distro::check(&config, &extras.stores, &extras.composition)?;
    let plan = Plan { target: "/".into(), source: String::new(), config, extras, log_to_file: false };
    run_on(&plan, options, None, &mut |report, address| {
        if let Some(address) = address {
            ready(&report, address);
        }
    })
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
    options: MountOptions,
    point: Option<&mounting::MountPoint>,
    ready: &mut dyn FnMut(Ready, Option<SocketAddr>),
) -> Result<(), Failure> {
    let _memory_limit = allocator::keep_within(plan.config.memory);
    let extras = &plan.extras;
    let target = point.map(|point| &*point.target);
    if extras.server.is_some() && (options.subdir.is_some() || options.principal.is_some()) {
        let problem = "a server serves the whole volume: leave out subdir= and as=, and limit its clients with grants";
        return Err(Failure::Server(problem.to_owned()));
    }
    writeback::check_settings(&options, extras)?;
    if let Some(folder) = plan.config.cloud.as_ref().and_then(|place| place.url.folder()) {
        check_outside(&[nexus::stores::resolve_symlinks(folder).unwrap_or_else(|_| folder.to_owned())], target)?;
    }
    if let Some(target) = target {
        check_not_hidden(&plan.config.data, target)?;
    }
    // A bad socket must leave no new volume behind. An existing volume's last daemon may listen until it has closed.
    let is_new = matches!(DataDir::inspect(&plan.config.data), Ok(Found::Nothing));
    let early = if is_new { Some(listen(extras, options.http, target)?) } else { None };
    let folder = open_data_dir(&plan.config)?;
    let listeners = match early {
        Some(listeners) => listeners,
        None => listen(extras, options.http, target)?,
    };
    let (events, receiver) = begin(plan, &folder)?;
    let made = !folder.is_finished();
    let fs_options =
        FsOptions { atime: options.atime_policy(), read_only: options.is_read_only(), caching_client: true };
    let volume = Arc::new(Volume::open(folder, &plan.config, Some(&extras.stores), fs_options)?);
    volume.cache_manager().set_disk_full_policy(options.room_policy(DiskFullPolicy::default()));
    volume.fs().set_hard(options.hard == Some(true));
    volume.gc().set_verify_policy(options.verify_policy(volume.gc().verify_policy()));
    // After a crash, the inner mount points stay closed from before the first mount until their own mounts are back.
    // Programs would otherwise write into the directories beneath them.
    let closed_dirs = point
        .filter(|point| point.cleared > 0)
        .map(|point| recover::close_mount_points(&volume, &point.target, &options));
    let start = || -> Result<_, Failure> {
        check_outside(&volume.store_manager().directories(), target)?;
        writeback::check_volume(&options, &volume)?;
        let notes = distro::load_services(&volume, &extras.stores, &extras.composition)?;
        if let Some(target) = target {
            recover::check_still_wanted(target)?;
        }
        Ok((notes, start_mounts(point.map(|_| plan), &options, &volume, events)?))
    };
    let (mut notes, started) = match start() {
        Ok(served) => served,
        Err(failure) => {
            close(&volume)?;
            return Err(failure);
        }
    };
    // A look at the files is no new way of running the volume.
    if !options.is_read_only()
        && let Some(warning) = dropped::compare(&plan.config, &options, extras)
    {
        tracing::warn!("{warning}");
        notes.push(warning);
    }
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
    serve_opened(plan, Opened { volume, started, receiver, listeners, made, notes }, None, ready)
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
