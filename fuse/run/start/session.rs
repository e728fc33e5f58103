//! [`Session`]: what `run` tells the daemon while its sandbox exists.

use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use nexus_client::find::{self, STEP_TIMEOUT};
use nexus_client::notice::warn;
use nexus_control::format::count;
use nexus_control::{Confinement, NewRun, Request, RunState, calls};
use nexus_errors::{CodedError, CodedResult};
use nexus_mount::confine::take_connections;
use nexus_sandbox::Monitor;
use nexus_services::api::{self, Connection};
use parking_lot::Mutex;

use super::logins::Logins;
use super::summary::{self, DeniedHosts};
use crate::detached::Keeper;
use crate::rules::Warnings;
use crate::site::Site;
use crate::site::remote::ServedFiles;

/// How often the daemon is asked for further hosts.
const POLL_INTERVAL: Duration = Duration::from_millis(900);
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most connections in one request.
const REPORT_CONNECTIONS: usize = 1000;
/// The most connections that wait for the daemon.
const MAX_KEPT: usize = 100_000;

pub struct Session<'a> {
    site: &'a Site,
    new: NewRun,
    keeper: Option<&'a Keeper>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    started: Option<Started>,
    /// The files of a server, which this process serves.
    served: Option<ServedFiles>,
    has_announced: bool,
    logins: Logins,
    unreported: Vec<Connection>,
    /// The number of connections for which `unreported` had no room.
    dropped: usize,
    reported_at: Option<Instant>,
    /// How many of the hosts that an admin has added are in effect.
    applied: usize,
    denied: DeniedHosts,
    limits_hit: Vec<&'static str>,
}

#[derive(Clone)]
struct Started {
    agent: String,
    generation: u64,
    /// The daemons of release 0.1.0 give none.
    number: Option<u64>,
}

impl<'a> Session<'a> {
    pub fn new(site: &'a Site, new: NewRun, logins: Logins, keeper: Option<&'a Keeper>) -> Session<'a> {
        Session { site, new, keeper, state: Mutex::new(State { logins, ..State::default() }) }
    }

    /// Starts a new generation of the agent, with its undo point or branch, and has its view served on `device`.
    pub fn start(&self, mut warnings: Warnings, quota_bytes: Option<u64>, device: OwnedFd) -> CodedResult<()> {
        let volume = &self.site.volume;
        if let Some(remote) = self.site.remote.as_ref().filter(|remote| remote.is_workspace) {
            warnings.print();
            let confinement = Confinement { run: None, scope: self.new.scope.clone(), quota_bytes };
            let top = self.site.top.display();
            let has_inner_paths =
                self.new.scope.write.iter().chain(&self.new.scope.read).any(|path| path.0.parent().is_some());
            let served = remote.serve(&confinement, device).map_err(|error| match has_inner_paths {
                true => error.reword(|error| format!("{error}. Note that {top} is the top of the branch or snapshot")),
                false => error,
            });
            return served.map(|served| self.state.lock().served = Some(served));
        }
        let started = match volume.call(calls::start_numbered_run(Box::new(self.new.clone()))) {
            Ok(calls::Started { run, warnings: of_run }) => {
                warnings.0.extend(of_run);
                Started { agent: run.agent, generation: run.generation, number: Some(run.number) }
            }
            Err(error) if !find::is_unknown_request(&error) => return Err(error),
            Err(_) if self.keeper.is_some() => return Err(find::needs_newer_daemon("--detach")),
            Err(_) => {
                let NewRun { agent, owner, scope, branch, keep_sec, .. } = self.new.clone();
                let generation =
                    volume.call(calls::start_run(agent.clone(), owner, scope, branch, keep_sec))?.generation;
                Started { agent, generation, number: None }
            }
        };
        let Started { agent, generation, number } = self.state.lock().started.insert(started).clone();
        warnings.print();
        if let Some(remote) = &self.site.remote {
            let confinement = Confinement { run: number, scope: api::Scope::default(), quota_bytes };
            return remote.serve(&confinement, device).map(|served| self.state.lock().served = Some(served));
        }
        let request = Request::ServeRun { agent, generation, replaces: self.site.top.clone(), quota_bytes };
        let reply = volume.client().and_then(|client| client.ask_with_fd(&request, device.as_fd(), STEP_TIMEOUT));
        reply.map(drop).map_err(CodedError::from)
    }

    /// Follows the sandbox for a moment.
    pub fn watch(&self, monitor: &Monitor) {
        let state = &mut *self.state.lock();
        state.limits_hit = monitor.limits_hit();
        state.logins.follow(monitor);
        let number = state.started.as_ref().and_then(|started| started.number);
        if number.is_none() && !self.site.is_workspace() {
            return;
        }
        if let Some((keeper, number)) =
            self.keeper.zip(number).filter(|_| !std::mem::replace(&mut state.has_announced, true))
        {
            keeper.announce(&self.site.volume, number);
        }
        let Some(relay) = monitor.relay() else { return };
        for connection in take_connections(monitor) {
            state.denied.add(&connection);
            match state.unreported.len() < MAX_KEPT {
                true => state.unreported.push(connection),
                false => state.dropped += 1,
            }
        }
        let mut is_due =
            number.is_some() && state.reported_at.get_or_insert_with(Instant::now).elapsed() > POLL_INTERVAL;
        while is_due || !state.unreported.is_empty() {
            state.reported_at = Some(Instant::now());
            let part: Vec<_> = state.unreported.iter().take(REPORT_CONNECTIONS).cloned().collect();
            let length = part.len();
            let Ok(allowed) = self.report(number, part, state.applied) else { return };
            state.unreported.drain(..length);
            is_due = allowed.len() > state.applied;
            for host in allowed.iter().skip(state.applied) {
                relay.allow(host).unwrap_or_else(|error| warn(&format!("cannot allow {host}: {error}")));
            }
            state.applied = allowed.len();
        }
    }

    /// Has connections recorded, and returns the hosts that an admin has allowed since the start.
    fn report(&self, number: Option<u64>, connections: Vec<Connection>, applied: usize) -> CodedResult<Vec<String>> {
        let volume = &self.site.volume;
        match number {
            Some(number) => volume.call_within(calls::report_connections(number, connections, applied), REPORT_TIMEOUT),
            None => volume.call_within(calls::report_own_command(connections), REPORT_TIMEOUT).map(|_| Vec::new()),
        }
    }

    /// Ends the run, and says how it went. The daemon notices the end by itself too, but perhaps only after the next
    /// command, such as `undo`. Returns whether the command has had its files until the end.
    pub fn end(self, wants_summary: bool, liftable: &[String]) -> bool {
        let state = self.state.into_inner();
        let volume = &self.site.volume;
        state.logins.finish();
        let workspace = state.served.as_ref().and_then(ServedFiles::workspace);
        let finished = state.served.as_ref().map_or(Ok(()), ServedFiles::finish);
        let mut is_whole = finished.inspect_err(|problem| warn(&problem.to_string())).is_ok();
        if let Some(name) = workspace.as_deref().and_then(|it| it.strip_prefix("branch ")).filter(|_| wants_summary) {
            eprintln!(
                "the changes are in branch {name}. On the server, see `nexus-fuse diff` and `merge` with that name"
            );
        }
        if let Some(Started { agent, generation, number }) = &state.started {
            if let Some((keeper, number)) = self.keeper.zip(*number).filter(|_| !state.limits_hit.is_empty()) {
                // A keeper has nobody to report a failure to.
                let _ = keeper.record(volume, number, &state.limits_hit);
            }
            let ended = match *number {
                Some(number) => volume.call(calls::end_numbered_run(number, wants_summary)).map(|run| {
                    summary::print(volume, &run, wants_summary, liftable);
                    is_whole &= run.state != RunState::Interrupted;
                }),
                None => volume.send(api::Request::EndRun { agent: agent.clone(), generation: *generation }),
            };
            ended.unwrap_or_else(|problem| warn(&format!("cannot end the run: {problem}")));
        }
        let agent = state.started.as_ref().map_or(&self.new.agent, |started| &started.agent);
        state.denied.lines(volume, agent).iter().for_each(|line| warn(line));
        state.limits_hit.iter().for_each(|limit| warn(&format!("the command hit {limit}")));
        let lost = state.unreported.len() + state.dropped;
        if lost > 0 {
            warn(&format!("the log lacks {}, because the daemon did not answer", count(lost as u64, "connection")));
        }
        is_whole
    }
}
