//! [`Attempt`]: runs one command for a server, and keeps its lease.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nexus_control::calls::{self, Preparation};
use nexus_errors::CodedError;
use nexus_kernel::util::text::printable;
use nexus_mount::adapter::Ownership;
use nexus_mount::{confine, mounting as mount};
use nexus_remote::{ConnectErrorKind, ConnectOptions, RemoteFs};
use nexus_services::api::jobs::Assignment;
use nexus_services::api::{Blob, Connection, Exit, Launch, RawPath};
use nexus_services::{Stream, Watcher};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::server::Server;

/// The longest interval between reports. It bounds the delay of output and of a cancellation.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a request has failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The most output in one report, whose request must stay below 1 MiB.
const REPORT_BYTES: usize = 512 << 10;
/// The most output that waits to be reported, which is what the server keeps. The oldest is dropped.
const PENDING_BYTES: usize = 1 << 20;
/// The most connections in one report.
const REPORT_CONNECTIONS: usize = 1000;
/// The longest that a call waits for a server that is away, however long the lease is.
const MAX_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Attempt<'a> {
    server: &'a Server,
    assignment: Assignment,
    is_stopping: &'a AtomicBool,
    state: Mutex<State>,
    ended: Condvar,
}

struct State {
    /// When the server last confirmed the lease.
    confirmed: Instant,
    /// The server has ended the attempt, or has been silent for longer than the lease.
    is_lost: bool,
    output: VecDeque<u8>,
    connections: Vec<Connection>,
    limits_hit: Vec<String>,
    exit: Option<Exit>,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(server: &'a Server, assignment: Assignment, is_stopping: &'a AtomicBool) -> Attempt<'a> {
        let state = State {
            confirmed: Instant::now(),
            is_lost: false,
            output: VecDeque::new(),
            connections: Vec::new(),
            limits_hit: Vec::new(),
            exit: None,
        };
        Attempt { server, assignment, is_stopping, state: Mutex::new(state), ended: Condvar::new() }
    }

    pub(super) fn run(&self, hide: Vec<RawPath>) {
        let name = format!("attempt {} of job {}", self.assignment.attempt, self.assignment.job);
        tracing::info!("starting {name}");
        thread::scope(|scope| {
            // The lease must also be kept while the command is prepared, and while its writes are flushed.
            if let Err(error) = thread::Builder::new().name("job-report".into()).spawn_scoped(scope, || self.report()) {
                return tracing::warn!("{name} returns to the queue, because no thread can be started: {error}");
            }
            let exit = match self.prepare().map(|launch| self.execute(&launch, hide)) {
                Some(exit) if exit == Exit::Status(0) || self.is_wanted() => exit,
                _ => Exit::Stopped,
            };
            tracing::info!("{name}: the command {}", printable(&exit.to_string()));
            self.state.lock().exit = Some(exit);
            self.ended.notify_all();
        });
    }

    fn lease(&self) -> Duration {
        Duration::from_secs(self.assignment.lease_sec)
    }

    fn timeout(&self) -> Duration {
        self.lease().min(MAX_TIMEOUT)
    }

    fn is_wanted(&self) -> bool {
        !self.is_stopping.load(Ordering::SeqCst) && !self.state.lock().is_lost
    }

    /// Waits for the server to prepare the command.
    fn prepare(&self) -> Option<Box<Launch>> {
        while self.is_wanted() {
            match self.server.call(calls::prepare_job(self.assignment.ticket.clone()), MAX_TIMEOUT) {
                Ok(Preparation::Ready(launch)) => return Some(launch),
                Ok(Preparation::Pending) => {}
                Ok(Preparation::Lost) => break,
                Err(_) => thread::sleep(RETRY_DELAY),
            }
        }
        None
    }

    /// Runs the command, and returns once the server has all its writes.
    fn execute(&self, launch: &Launch, hide: Vec<RawPath>) -> Exit {
        let options =
            ConnectOptions { subdir: launch.subdir.0.clone(), timeout: self.timeout(), ..ConnectOptions::default() };
        let fs = match RemoteFs::connect(&self.server.with_ticket(&self.assignment.ticket), &options) {
            Ok(fs) => Arc::new(fs),
            Err(error) if matches!(error.kind, ConnectErrorKind::Unreachable | ConnectErrorKind::Limit) => {
                tracing::warn!("cannot open the view of job {}: {error}", self.assignment.job);
                return Exit::Stopped;
            }
            Err(error) => return Exit::Failed(format!("cannot open its view: {error}")),
        };
        // The worker's own id says nothing about who owns files on the server.
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let owner = confine::ownership(launch.user, Ownership { uid: Some(uid), gid: Some(gid) });
        let serve = |device| mount::serve_remote_on(device, owner, fs.clone()).map_err(CodedError::from);
        match (confine::run(launch, hide, serve, &mut &*self), fs.finish()) {
            (Exit::Status(0), Err(error)) => Exit::Failed(format!("some of its writes are lost: {error}")),
            (exit, _) => exit,
        }
    }

    /// Reports connections and limits. What the server has not taken stays for the next time.
    fn report_use(&self, state: &mut MutexGuard<'_, State>) {
        let connections: Vec<_> = state.connections.iter().take(REPORT_CONNECTIONS).cloned().collect();
        let limits_hit = state.limits_hit.clone();
        if connections.is_empty() && limits_hit.is_empty() {
            return;
        }
        let call = calls::report_job_use(self.assignment.ticket.clone(), connections.clone(), limits_hit.clone());
        if MutexGuard::unlocked(state, || self.server.call(call, self.timeout())).is_ok() {
            state.connections.drain(..connections.len());
            state.limits_hit.drain(..limits_hit.len());
        }
    }

    /// Reports until the server has the exit, or the attempt is lost.
    fn report(&self) {
        let (mut state, interval) = (self.state.lock(), (self.lease() / 5).min(REPORT_INTERVAL));
        while !state.is_lost {
            let is_idle = |state: &mut State| state.exit.is_none() && state.output.len() < REPORT_BYTES;
            self.ended.wait_while_for(&mut state, is_idle, interval);
            let length = state.output.len().min(REPORT_BYTES);
            let output: Vec<_> = state.output.drain(..length).collect();
            self.report_use(&mut state);
            let is_all_told = state.output.is_empty() && state.connections.is_empty() && state.limits_hit.is_empty();
            let exit = state.exit.clone().filter(|_| is_all_told);
            let (ticket, is_last) = (self.assignment.ticket.clone(), exit.is_some());
            let call = calls::report_job(ticket, Blob(output.clone()), exit);
            let send = || self.server.call(call, self.timeout()).inspect_err(|_| thread::sleep(RETRY_DELAY));
            match MutexGuard::unlocked(&mut state, send) {
                Ok(true) if is_last => return,
                Ok(true) => state.confirmed = Instant::now(),
                Ok(false) => state.is_lost = true,
                Err(error)
                    if state.confirmed.elapsed() > self.lease()
                        || state.exit.is_some() && self.is_stopping.load(Ordering::SeqCst) =>
                {
                    tracing::warn!("giving up job {}: {error}", self.assignment.job);
                    state.is_lost = true;
                }
                Err(_) => {
                    let newer = std::mem::replace(&mut state.output, output.into());
                    state.add_output(&Vec::from(newer));
                }
            }
        }
    }
}

impl State {
    fn add_output(&mut self, bytes: &[u8]) {
        self.output.extend(bytes);
        self.output.drain(..self.output.len().saturating_sub(PENDING_BYTES));
    }
}

impl Watcher for &Attempt<'_> {
    fn output(&mut self, _: Stream, bytes: &[u8]) {
        self.state.lock().add_output(bytes);
    }

    fn connection(&mut self, connection: Connection) {
        self.state.lock().connections.push(connection);
    }

    fn limit_hit(&mut self, limit: &str) {
        self.state.lock().limits_hit.push(limit.to_owned());
    }

    fn may_continue(&mut self) -> bool {
        self.is_wanted()
    }
}
