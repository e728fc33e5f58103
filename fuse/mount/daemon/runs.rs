//! Serves the views of runs, which their sandboxes have mounted.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use nexus_control::{RawPath, Reply};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_server::exports::RELEASE_DELAY;
use nexus_services::View;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat, makedev};

use super::mounts::Mounts;
use crate::adapter::{Coherence, edit_listener_for_tracked, listener_for_overlay, listener_for_tracked};
use crate::mounting::{MountOptions, MountSpec, RunSpec, RunView, SavedRun};

/// The major and minor number of /dev/fuse.
const FUSE_DEVICE: (u32, u32) = (10, 229);

/// A run that has started.
pub(super) struct Run<'a> {
    pub agent: &'a str,
    pub generation: u64,
    /// The mount point or tracked directory that its view replaces.
    pub replaces: &'a Path,
    pub quota_bytes: Option<u64>,
}

/// Serves the view of a run on `device`, until its connection ends.
pub(super) fn serve(mounts: &Mounts, run: Run<'_>, device: Option<OwnedFd>) -> CodedResult<Reply> {
    let Run { agent, generation, replaces, quota_bytes } = run;
    let device =
        device.filter(is_fuse).ok_or_else(|| error!(Protocol, "the request needs a descriptor of /dev/fuse"))?;
    let files = mounts.runs.files_of(agent, generation);
    let replaced = files.is_none().then(|| mounts.find(Some(replaces))).transpose()?;
    let run = RunSpec {
        agent: agent.to_owned(),
        generation,
        replaces: RawPath(replaces.to_owned()),
        options: replaced.as_ref().map(|mount| mount.options.clone()).unwrap_or_default(),
        read_only: replaced.is_some_and(|mount| mount.fs.is_read_only()),
        quota_bytes,
    };
    let (spec, view) = open(mounts, &run)?;
    let served = mounts.set.serve_run(run, &spec, &view, device)?;
    if let Some((files, tracked)) = files.zip(view.tracked()) {
        files.set_listener(listener_for_tracked(&served.handler, tracked));
        files.set_edit_listener(edit_listener_for_tracked(&served.handler, tracked));
        if files.is_watched_in_place() {
            let weak = Arc::downgrade(&files);
            crate::adapter::cache_listings(&served.handler, move || {
                if let Some(files) = weak.upgrade() {
                    files.report_changes();
                }
            });
        }
        let handler = Arc::downgrade(&served.handler);
        files.set_write_back(move || {
            let Some(handler) = handler.upgrade() else { return Ok(()) };
            let written = crate::adapter::write_back_pages(&handler, None);
            written.map(drop).map_err(|error| nexus_kernel::Error::Unavailable(error.to_string()))
        });
    }
    watch(mounts, served, &view).map(|()| Reply::Done)
}

/// Takes over a run of the previous daemon. It stays paused.
pub(super) fn adopt(mounts: &Mounts, saved: SavedRun) -> CodedResult<()> {
    let device = saved.connection.descriptor.clone();
    mounts.runs.adopt(&saved.spec.agent, saved.spec.generation);
    let processes = saved.processes.as_ref().and_then(|dir| dir.0.try_clone().ok());
    mounts.runs.adopt_processes(&saved.spec.agent, saved.spec.generation, processes);
    let opened = open(mounts, &saved.spec);
    let adopted = opened.and_then(|(spec, view)| watch(mounts, mounts.set.adopt_run(saved, &spec, &view)?, &view));
    // Its command may have exited during the restart.
    adopted.or_else(|error| if ends_soon(&device.0) { Ok(()) } else { Err(error) })
}

/// Whether a FUSE connection has ended, or does so within a moment.
fn ends_soon(device: &OwnedFd) -> bool {
    let timeout = Timespec::try_from(RELEASE_DELAY).ok();
    poll(&mut [PollFd::new(device, PollFlags::empty())], timeout.as_ref()).is_ok_and(|ready| ready > 0)
}

/// Opens the view of a run, and says how it is mounted.
fn open(mounts: &Mounts, run: &RunSpec) -> CodedResult<(MountSpec, View)> {
    let options = MountOptions::parse(&run.options)?;
    if options.principal.is_some() {
        return Err(error!(InvalidInput, "{} is a view", printable(&run.replaces.0))
            .hint("give paths in the volume's own mount, and --for"));
    }
    let principal = format!("agent:{}", run.agent);
    let view = mounts.volume.service_manager().open_view(&principal, Some(run.generation))?;
    let subdir = view.tracked().map(|_| run.replaces.0.clone()).or(options.subdir);
    let options = MountOptions {
        subdir,
        principal: Some(principal),
        read_only: Some(run.read_only),
        root_only: false,
        ..options
    };
    let spec = MountSpec { options, coherence: Coherence::Shared, ..MountSpec::new(&run.agent, &run.replaces.0) };
    mounts.runs.observe(&view, &run.agent, run.generation);
    let view = mounts.runs.with_overlay(view, &run.agent, run.generation, &run.replaces.0)?;
    Ok((spec, view.with_quota(run.quota_bytes)))
}

/// Ends the run when its connection does.
fn watch(mounts: &Mounts, run: Arc<RunView>, view: &View) -> CodedResult<()> {
    let set = mounts.set.clone();
    let watched = run.clone();
    let close = view.closer();
    let runs = mounts.runs.clone();
    if let Some(spec) = &run.spec {
        runs.follow_overlay(&spec.agent, spec.generation, listener_for_overlay(&run.handler));
    }
    let watch = move || {
        if let Err(problem) = watched.session.wait() {
            tracing::error!("the view of a run has failed: {problem}");
        }
        if let Some(run) = &watched.spec {
            runs.finish_overlay(&run.agent, run.generation);
        }
        close();
        watched.spec.iter().for_each(|run| runs.view_closed(&run.agent, run.generation));
        set.remove_run(&watched);
    };
    let spawned = std::thread::Builder::new().name("run-watch".into()).spawn(watch);
    spawned.map(drop).map_err(|error| {
        view.closer()();
        mounts.set.remove_run(&run);
        CodedError::from(error).context("cannot start a thread")
    })
}

fn is_fuse(device: &OwnedFd) -> bool {
    let number = makedev(FUSE_DEVICE.0, FUSE_DEVICE.1);
    fstat(device)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == number)
}
