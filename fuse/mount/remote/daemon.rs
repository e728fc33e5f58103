//! The client daemon's lifecycle: connect, mount, serve, unmount, send what is pending.

use std::fs::DirBuilder;
use std::ops::ControlFlow;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};

use nexus_control::Listener;
use nexus_errors::{CodedError, CodedResult, Context};
use nexus_kernel::util::text::printable;
use nexus_kernel::{FileId, FileSystem, RequestContext};
use nexus_remote::{ClientState, RemoteFs};
use parking_lot::Mutex;

use super::Info;
use super::plan::{Plan, socket_path};
use super::relay::Relay;
use super::restart::{Adopted, Takeover, restart};
use crate::adapter::share_with_group;
use crate::daemon::restart::check_still_wanted;
use crate::daemon::run::{Event, Failure, SignalWatch};
use crate::daemon::{DETACH_TIMEOUT, Ready, logger, panics};
use crate::mounting::{self, MountPoint, Mounted, Unmount, link};
use crate::restart::recovery::Shown;
use crate::restart::send;

/// Runs a client daemon in this process until its mount is gone. Calls `ready` once the mount responds.
pub fn run(plan: &Plan, ready: &mut dyn FnMut(&Ready)) -> CodedResult<()> {
    mount_and_serve(plan, AtExit::Unmount, None, ready)
}

/// Runs a client daemon that never unmounts, so that no program can write into the directory below its mount. The
/// process must exit afterwards. Each member of `group` is the apparent owner of the files.
pub fn run_leaving_mount(plan: &Plan, group: Option<u32>, ready: &mut dyn FnMut(&Ready)) -> CodedResult<()> {
    mount_and_serve(plan, AtExit::LeaveMount, group, ready)
}

/// What a daemon does after a signal, or when its connection to Linux is aborted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AtExit {
    Unmount,
    LeaveMount,
}

fn mount_and_serve(plan: &Plan, at_exit: AtExit, group: Option<u32>, ready: &mut dyn FnMut(&Ready)) -> CodedResult<()> {
    let options = plan.options.with_defaults();
    mounting::check_able(&options)?;
    let fs = Arc::new(RemoteFs::connect(&plan.endpoint, &plan.options.to_connect()?)?);
    check_still_wanted(&plan.target)?;
    let point = mounting::reserve(&plan.target, options.nonempty)?;
    let mut start = || -> Result<Daemon<'_>, Failure> {
        let watch = Watch::start(plan)?;
        let mounted = mounting::serve_remote(&plan.source, point.clone(), &options, fs.clone())?;
        if let (Some(gid), Some(handler)) = (group, mounted.handler()) {
            share_with_group(&handler, gid);
        }
        link::mounted(&mounted, Shown::Volume, "");
        link::recovered();
        let mut daemon = Daemon::start(plan, watch, mounted, fs.clone())?;
        ready(&daemon.report(&point));
        Ok(daemon)
    };
    start().map_err(CodedError::from).and_then(|daemon| daemon.serve(at_exit)).inspect_err(|failure| {
        tracing::error!("{failure}");
        if point.created {
            // This removes the directory only if it is still empty.
            let _ = std::fs::remove_dir(&point.target);
        }
    })
}

/// Runs a client daemon on the mount and the session of the previous one.
pub fn take_over(plan: Plan) -> CodedResult<()> {
    let (takeover, Adopted { plan, mounted, fs }) =
        Takeover::begin(plan).context("cannot reach the previous daemon")?;
    let watch = takeover.require(Watch::start(&plan));
    let mut daemon = takeover.require(Daemon::start(&plan, watch, mounted, fs));
    takeover.finish(&daemon.mounted, std::mem::take(&mut daemon.watch.notes));
    daemon.serve(AtExit::Unmount).inspect_err(|failure| tracing::error!("{failure}"))
}

/// The log, and the events of the process.
struct Watch {
    events: Sender<Event>,
    receiver: Receiver<Event>,
    signals: SignalWatch,
    /// Warnings for the user.
    notes: Vec<String>,
}

impl Watch {
    fn start(plan: &Plan) -> Result<Watch, Failure> {
        let logged = plan.log.as_deref().map(|log| create_parent(log).and_then(|()| logger::to_file(log)));
        let note = |error| format!("cannot open the log ({error}), so nothing is logged");
        let notes = logged.and_then(Result::err).map(note).into_iter().collect();
        let (events, receiver) = mpsc::channel();
        panics::watch(events.clone());
        let signals =
            SignalWatch::start(events.clone()).map_err(|error| Failure::System("install signal handlers", error))?;
        Ok(Watch { events, receiver, signals, notes })
    }
}

struct Daemon<'a> {
    plan: &'a Plan,
    watch: Watch,
    mounted: Arc<Mounted>,
    fs: Arc<RemoteFs>,
    listener: Option<Listener>,
    /// The connections of `umount`, which wait for the result.
    waiting: Arc<Mutex<Vec<UnixStream>>>,
}

impl<'a> Daemon<'a> {
    fn start(plan: &'a Plan, watch: Watch, mounted: Mounted, fs: Arc<RemoteFs>) -> Result<Daemon<'a>, Failure> {
        if let Ok(processes) = std::fs::File::open("/proc") {
            fs.watch_processes(processes.into());
        }
        fs.set_mount_point(mounted.target().to_owned());
        let mounted = Arc::new(mounted);
        let watched = mounted.clone();
        let events = watch.events.clone();
        let report_end = move || events.send(Event::Ended(watched.wait().map_err(CodedError::from)));
        std::thread::Builder::new().spawn(report_end).map_err(|error| Failure::System("watch the mount", error))?;
        let mut daemon = Daemon { plan, watch, mounted, fs, listener: None, waiting: Arc::default() };
        match daemon.listen() {
            Ok(listener) => daemon.listener = Some(listener),
            Err(error) => {
                let note = format!("cannot create the control socket ({error}), so commands need --server");
                daemon.watch.notes.push(note);
            }
        }
        Ok(daemon)
    }

    /// Starts the control socket, which lasts as long as the result.
    fn listen(&self) -> std::io::Result<Listener> {
        let path = socket_path(self.mounted.device()).map_err(std::io::Error::other)?;
        create_parent(&path)?;
        let listener = Listener::private(&path)?;
        let subdir = Path::new("/").join(self.plan.options.mount.relative_subdir());
        let handler = self.mounted.handler().as_ref().map(Arc::downgrade).unwrap_or_default();
        let mounted = Arc::downgrade(&self.mounted);
        let fs = Arc::downgrade(&self.fs);
        let is_read_only = self.plan.options.mount.is_read_only();
        let client = fs.clone();
        let info = Box::new(move || {
            let client = client.upgrade()?;
            let ClientState { server, principal, problem, reconnects, requests } = client.state();
            Some(Info {
                pid: std::process::id(),
                subdir: subdir.clone(),
                server,
                principal,
                problem,
                reconnects,
                requests,
                is_read_only,
                is_mounted: mounted.upgrade()?.is_served(),
                workspace: client.workspace(),
                delegation: client.delegation(),
                can_restart: true,
            })
        });
        let relay = Relay { fs, handler, info, events: self.watch.events.clone(), waiting: self.waiting.clone() };
        relay.start(listener.socket.try_clone()?)?;
        Ok(listener)
    }

    /// Describes the new mount for the user.
    fn report(&mut self, point: &MountPoint) -> Ready {
        let mut notes = std::mem::take(&mut self.watch.notes);
        if point.cleared > 0 {
            notes.push("detached the mount that a dead daemon left behind".to_owned());
        }
        let ClientState { server, principal, .. } = self.fs.state();
        let workspace = self.fs.workspace();
        let view = format!("the view of {principal} on {server}");
        let view = workspace.as_ref().map_or(view.clone(), |workspace| format!("{workspace}, in {view}"));
        notes.push(format!("this is {view}"));
        if workspace.is_none() && is_empty(&*self.fs) == Ok(true) {
            notes.push(format!(
                "the view is empty. If {principal} has no grant yet, it stays so: on the server, \
                 `nexus-fuse grant {principal} editor /`, with the mount point for / if the volume is mounted there"
            ));
        }
        if let Some(refusal) = self.fs.delegation().filter(|status| !status.is_held).and_then(|status| status.refusal) {
            notes.push(format!("it has no delegation for now, and waits for the server: {refusal}"));
        }
        notes.extend(self.fs.warning());
        let target = self.mounted.target().to_owned();
        tracing::info!("{view} is mounted on {}", printable(&target));
        let data = self.plan.log.clone().unwrap_or_default();
        Ready { pid: std::process::id(), target, data, made: false, throwaway: false, notes }
    }

    fn serve(self, at_exit: AtExit) -> CodedResult<()> {
        let ended = self.await_end(at_exit);
        if matches!(ended, Err(Failure::Panicked)) {
            drop(self.listener);
            std::process::exit(panics::EXIT_STATUS);
        }
        link::unmounted(&self.mounted);
        let finished = self.finish_session();
        for stream in self.waiting.lock().drain(..) {
            // The command may have been interrupted.
            let _ = send(&stream, &finished);
        }
        // `umount` waits for the socket to disappear.
        drop(self.listener);
        self.watch.signals.end();
        tracing::info!("the daemon is exiting");
        ended.map_err(CodedError::from).and(finished)
    }

    /// Without a delegation, `close` has told each program of its own errors.
    fn finish_session(&self) -> CodedResult<()> {
        if !self.plan.options.delegate {
            self.fs.close();
            return Ok(());
        }
        self.fs.finish().with_context(|| match self.fs.delegation().and_then(|status| status.lost) {
            Some(_) => "changes that were reported as done are lost",
            None => "the server has not confirmed all changes",
        })
    }

    /// Waits until the mount is gone, or a signal ends it.
    fn await_end(&self, at_exit: AtExit) -> Result<(), Failure> {
        let events = &self.watch.receiver;
        let mut event = loop {
            match events.recv().ok() {
                Some(Event::Restart(request)) => restart(request, self.plan, &self.mounted, &self.fs, events),
                other => break other,
            }
        };
        if at_exit == AtExit::LeaveMount {
            // Dropping the last reference would unmount.
            std::mem::forget(self.mounted.clone());
            if matches!(event, Some(Event::Terminate)) {
                return Ok(());
            }
        }
        // After a panic the mount stays, so that programs get errors instead of writing into the directory below it.
        if !matches!(event, Some(Event::Ended(_) | Event::Panicked)) {
            self.mounted.unmount(Unmount::Lazy)?;
        }
        while matches!(event, Some(Event::Terminate | Event::Restart(_))) {
            event = events.recv_timeout(DETACH_TIMEOUT).ok();
        }
        match event {
            Some(Event::Ended(result)) => {
                if at_exit == AtExit::Unmount {
                    self.mounted.clear_if_dead();
                }
                result.map_err(|problem| Failure::System("serve the mount", std::io::Error::other(problem)))
            }
            Some(Event::Panicked) => Err(Failure::Panicked),
            _ => {
                tracing::warn!("files are still open; their users will get errors");
                Ok(())
            }
        }
    }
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
