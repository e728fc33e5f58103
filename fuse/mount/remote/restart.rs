//! Hands a client daemon's mount and session to the next daemon. The steps are those of a volume's daemon, in
//! `daemon/handover/`.

use std::ffi::OsString;
use std::fmt::Display;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use nexus_control::RawPath;
use nexus_errors::combinations::{self, Operation, Situation};
use nexus_errors::{CodedResult, Context, error};
use nexus_fuse_transport::Transport;
use nexus_remote::{RemoteFs, SavedClient};
use nexus_server::gate;
use serde::{Deserialize, Serialize};

use super::launch;
use super::plan::Plan;
use crate::daemon::panics;
use crate::daemon::restart::RestartRequest;
use crate::daemon::run::Event;
use crate::mounting::{self, Mounted, SavedConnection, link};
use crate::restart::descriptor::Descriptor;
use crate::restart::handover::{Handover, Offer};
use crate::restart::{Outcome, Restarted, now, program, send};

/// All that a daemon passes to the next, which may be of a later release: see [`crate::restart::VERSION`].
#[derive(Serialize, Deserialize)]
struct State {
    connection: SavedConnection,
    client: SavedClient,
    log: Option<RawPath>,
    /// The socket to the supervisor of `--supervise`.
    supervisor: Option<Descriptor>,
}

/// A daemon that takes no requests, and whose server has all its changes.
struct Paused {
    gate: gate::Closed,
    since: Duration,
    state: State,
    new_program: PathBuf,
    old_program: PathBuf,
}

/// Replaces this process. Returns only if the restart is refused, and the daemon then goes on unchanged.
pub(super) fn restart(
    request: RestartRequest,
    plan: &Plan,
    mounted: &Mounted,
    fs: &RemoteFs,
    events: &Receiver<Event>,
) {
    let next = Plan { endpoint: fs.endpoint(), target: mounted.target().to_owned(), ..plan.clone() };
    let next = launch::command(program::RUNNING.as_ref(), &next, &[]);
    let arguments: Vec<OsString> = next.get_args().map(Into::into).collect();
    let Paused { gate, since, state, new_program, old_program } = match pause(&request, &arguments, plan, mounted, fs) {
        Ok(paused) => paused,
        Err(problem) => {
            tracing::warn!("cannot restart: {problem}");
            let _ = send(&request.requester, &Outcome::Err(format!("cannot restart: {problem}")));
            return;
        }
    };
    tracing::info!("restarting with {}", new_program.display());
    gate.seal();
    let exec = || -> io::Result<()> {
        let handover = Handover {
            new_program: RawPath(new_program),
            old_program: RawPath(old_program),
            arguments,
            timeout: request.timeout,
            paused_at: since,
            state: Descriptor::store(&state)?,
            descriptors: state.supervisor.iter().chain([&state.connection.descriptor]).cloned().collect(),
            requester: Descriptor::new(request.requester),
        };
        handover.exec(&next, || events.try_iter().any(|event| matches!(event, Event::Terminate)))
    };
    if let Err(error) = exec() {
        tracing::error!("cannot hand the mount over: {error}");
    }
    std::process::exit(panics::EXIT_STATUS);
}

fn pause(
    request: &RestartRequest,
    arguments: &[OsString],
    plan: &Plan,
    mounted: &Mounted,
    fs: &RemoteFs,
) -> CodedResult<Paused> {
    let old_program = program::installed()?;
    let new_program = request.binary.clone().unwrap_or_else(|| old_program.clone());
    let connection = mounted.connection().ok_or_else(|| error!(NotMounted, "the mount is gone"))?;
    if connection.transport() != Transport::Device {
        combinations::check(Operation::Restart, Situation::OtherTransport)?;
    }
    program::check(&new_program, arguments, request.timeout)?;
    let log = plan.log.clone().map(RawPath);
    let supervisor = link::save()?;
    // Most of the waiting, and nearly every refusal, happens before programs have to wait.
    fs.send_changes().context("the server does not have all changes")?;
    let deadline = Instant::now() + request.timeout;
    let gate = gate::close(deadline).ok_or_else(|| error!(Busy, "another restart is in progress"))?;
    let since = now();
    connection.pause(deadline)?;
    let client = connection.check_open_files().and_then(|()| Ok(fs.save()?)).inspect_err(|_| connection.resume())?;
    let state = State { connection: connection.save(), client, log, supervisor };
    Ok(Paused { gate, since, state, new_program, old_program })
}

/// A takeover that has not been confirmed yet. Until then, a failure exits at once, since the old binary needs all that
/// a destructor would release.
pub(super) struct Takeover {
    parent: UnixStream,
    gate: Option<gate::Closed>,
}

/// The paused mount and the session of the previous daemon.
pub(super) struct Adopted {
    pub plan: Plan,
    pub mounted: Mounted,
    pub fs: Arc<RemoteFs>,
}

impl Takeover {
    /// Gets in touch with the previous daemon.
    pub(super) fn begin(plan: Plan) -> io::Result<(Takeover, Adopted)> {
        let _ = rustix::thread::set_name(c"nexus-fuse");
        let parent = program::parent_socket()?;
        let offer: Offer = program::receive(&parent)?;
        let takeover = Takeover { parent, gate: gate::close(Instant::now()) };
        let state: State = takeover.require(offer.load_state());
        program::set_installed(offer.installed.0);
        takeover.require(state.supervisor.as_ref().map_or(Ok(()), link::restore));
        let plan = Plan { log: state.log.map(|log| log.0), ..plan };
        let options = takeover.require(plan.options.to_connect());
        let fs = Arc::new(takeover.require(RemoteFs::restore(&plan.endpoint, &options, state.client)));
        let mounted = mounting::adopt_remote(&plan.source, &plan.options.with_defaults(), fs.clone(), state.connection);
        let mounted = takeover.require(mounted);
        Ok((takeover, Adopted { plan, mounted, fs }))
    }

    /// Returns the value, or reports the error and exits.
    pub(super) fn require<T>(&self, result: Result<T, impl Display>) -> T {
        result.unwrap_or_else(|problem| {
            tracing::warn!("cannot take over: {problem}");
            let _ = send(&self.parent, &Outcome::Err(problem.to_string()));
            std::process::exit(1)
        })
    }

    /// Reports that the daemon is ready, waits for the confirmation, and serves the mount.
    pub(super) fn finish(self, mounted: &Mounted, warnings: Vec<String>) {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let ready = Outcome::Ok(Restarted { pid: std::process::id(), version, pause_ms: 0, warnings });
        self.require(send(&self.parent, &ready).and_then(|()| program::receive::<()>(&self.parent)));
        mounted.connection().iter().for_each(mounting::Connection::resume_adopted);
        drop(self.gate);
        tracing::info!("took over from the previous daemon");
    }
}
