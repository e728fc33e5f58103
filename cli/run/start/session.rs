//! [`Session`]: what `run` tells the daemon while its sandbox exists.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use nexus_client::find::STEP_TIMEOUT;
use nexus_client::notice::warn;
use nexus_control::format::count;
use nexus_control::{
    Confinement, Granted, HoldStep, NewRun, PortGrant, PortOutcome, Request, RunState, RunStatus, calls,
};
use nexus_errors::{CodedError, CodedResult};
use nexus_mount::confine::take_connections;
use nexus_sandbox::Monitor;
use nexus_services::api::{self, Connection};
use parking_lot::Mutex;

use super::advisor::Advisor;
use super::hosts::UnreachedHosts;
use super::pauses::Pauses;
use super::served::ServedFiles;
use super::summary;
use crate::detached::Keeper;
use crate::rules::Warnings;
use crate::site::Site;
use crate::site::remote::Remote;
use crate::status::Denial;

/// How often the daemon is asked for further grants.
const POLL_INTERVAL: Duration = Duration::from_millis(900);
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most connections in one request.
const REPORT_CONNECTIONS: usize = 1000;
/// The most connections that wait for the daemon.
const MAX_KEPT: usize = 100_000;

pub(crate) struct Session<'a> {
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
    /// The number under which a run in a workspace holds changes.
    holds_as: Option<u64>,
    has_announced: bool,
    pauses: Option<Pauses>,
    unreported: Vec<Connection>,
    /// The number of connections for which `unreported` had no room.
    dropped: usize,
    reported_at: Option<Instant>,
    /// How many of the hosts that an admin has added are in effect.
    applied: usize,
    /// What has become of granted ports, until the daemon knows.
    port_outcomes: Vec<PortOutcome>,
    unreached: UnreachedHosts,
    advisor: Advisor,
    contacted: BTreeSet<String>,
    limits_hit: Vec<&'static str>,
}

struct Started {
    agent: String,
    number: u64,
}

impl<'a> Session<'a> {
    pub(super) fn new(site: &'a Site, new: NewRun, advisor: Advisor, keeper: Option<&'a Keeper>) -> Session<'a> {
        Session { site, new, keeper, state: Mutex::new(State { advisor, ..State::default() }) }
    }

    /// Starts a new generation of the agent, with its undo point or branch, and has its view served on `device`.
    pub(super) fn start(&self, mut warnings: Warnings, quota_bytes: Option<u64>, device: OwnedFd) -> CodedResult<()> {
        if let Site::Workspace(remote) = self.site {
            warnings.print();
            self.state.lock().advisor.remember(warnings.0);
            return self.start_in_workspace(remote, quota_bytes, device);
        }
        let calls::Started { run, warnings: of_run } =
            self.site.volume().call(calls::start_numbered_run(Box::new(self.new.clone())))?;
        warnings.0.extend(of_run);
        self.state.lock().advisor.start(&run, self.site);
        let RunStatus { agent, generation, number, .. } = *run;
        // From here on the run has to be ended, also if its view cannot be served.
        self.state.lock().started = Some(Started { agent: agent.clone(), number });
        warnings.print();
        self.state.lock().advisor.remember(warnings.0);
        if let Site::Server(remote) = self.site {
            self.serve(remote, &Confinement { run: Some(number), scope: api::Scope::default(), quota_bytes }, device)?;
        } else {
            let request = Request::ServeRun { agent, generation, replaces: self.site.top().to_owned(), quota_bytes };
            self.site.volume().client()?.ask_with_fd(&request, device.as_fd(), STEP_TIMEOUT)?;
        }
        if self.new.scope.holding.needs_overlay() {
            for notice in self.site.volume().call(calls::held_notices(Some(number)))? {
                self.warn(notice);
            }
        }
        Ok(())
    }

    fn start_in_workspace(&self, remote: &Remote, quota_bytes: Option<u64>, device: OwnedFd) -> CodedResult<()> {
        let mut confinement = Confinement { run: None, scope: self.new.scope.clone(), quota_bytes };
        if self.new.scope.holding.needs_overlay() {
            confinement.run = Some(remote.hold(HoldStep::Start)?.number);
        }
        self.serve(remote, &confinement, device).map_err(|error| self.explain_inner_paths(error))?;
        self.state.lock().holds_as = confinement.run;
        if let Some(number) = confinement.run {
            for notice in remote.hold(HoldStep::Notices(number))?.notices {
                self.warn(notice);
            }
        }
        Ok(())
    }

    fn serve(&self, remote: &Remote, confinement: &Confinement, device: OwnedFd) -> CodedResult<()> {
        let served = ServedFiles::start(remote, confinement, device, self.keeper)?;
        self.state.lock().served = Some(served);
        Ok(())
    }

    /// Users tend to give a workspace's paths from the root of the volume.
    fn explain_inner_paths(&self, error: CodedError) -> CodedError {
        if self.new.scope.write.iter().chain(&self.new.scope.read).all(|path| path.0.parent().is_none()) {
            return error;
        }
        let top = self.site.top().display();
        error.reword(|error| format!("{error}. Note that {top} is the top of the branch or snapshot. If you mean this machine's {top}, show the server's files elsewhere with --at"))
    }

    /// `None` until the run has started, and in a workspace.
    pub(super) fn number(&self) -> Option<u64> {
        Some(self.state.lock().started.as_ref()?.number)
    }

    /// The run as it started, if it has a number.
    pub(super) fn run(&self) -> Option<RunStatus> {
        self.state.lock().advisor.run().cloned()
    }

    /// What the command has been denied since the last call.
    pub(super) fn take_denials(&self, monitor: &Monitor) -> Vec<Denial> {
        self.watch(monitor);
        self.state.lock().advisor.take_denials(self.site)
    }

    /// Prints a line now, and keeps it for the next prompt.
    pub(super) fn warn(&self, line: String) {
        warn(&line);
        self.state.lock().advisor.remember([line]);
    }

    /// The warnings, denials and `hints` that the user has not got at a prompt yet.
    pub(super) fn take_advice(&self, hints: Vec<String>) -> Vec<String> {
        self.state.lock().advisor.take_advice(hints)
    }

    /// The hosts that the command has tried to reach.
    pub(super) fn contacted(&self) -> BTreeSet<String> {
        self.state.lock().contacted.clone()
    }

    /// Follows the sandbox for a moment.
    pub(super) fn watch(&self, monitor: &Monitor) {
        let number = self.number();
        let state = &mut *self.state.lock();
        state.limits_hit = monitor.limits_hit();
        if let Some(served) = &mut state.served {
            served.watch_processes(monitor);
            served.pass_on_warning(self.keeper);
        }
        if let Some(number) = number {
            let pauses = state.pauses.get_or_insert_with(|| Pauses::start(monitor, self.site, number));
            pauses.follow(monitor, self.site, number);
        }
        if let Some(keeper) = self.keeper
            && !state.has_announced
        {
            state.has_announced = true;
            let branch = state.served.as_ref().and_then(ServedFiles::branch).or_else(|| self.new.branch.clone());
            keeper.announce(self.site, number, branch);
        }
        self.follow_network(monitor, number, state);
        state.advisor.follow(monitor, self.site);
    }

    /// Reports connections to the daemon, and applies the grants in its replies.
    fn follow_network(&self, monitor: &Monitor, number: Option<u64>, state: &mut State) {
        let Some(relay) = monitor.relay() else { return };
        for connection in take_connections(monitor) {
            state.unreached.add(&connection);
            state.advisor.add_connection(&connection);
            if !connection.is_request() && state.contacted.len() < MAX_KEPT {
                state.contacted.insert(connection.host.clone());
            }
            if state.unreported.len() < MAX_KEPT {
                state.unreported.push(connection);
            } else {
                state.dropped += 1;
            }
        }
        let reported_at = *state.reported_at.get_or_insert_with(Instant::now);
        let mut is_due = number.is_some() && reported_at.elapsed() > POLL_INTERVAL;
        while is_due || !state.unreported.is_empty() {
            state.reported_at = Some(Instant::now());
            let part: Vec<_> = state.unreported.iter().take(REPORT_CONNECTIONS).cloned().collect();
            let length = part.len();
            let Ok(Granted { hosts, ports }) = self.report(number, part, state) else { return };
            state.unreported.drain(..length);
            // `nexus-fuse allow` waits for the report that says that its grants are in effect.
            is_due = hosts.len() > state.applied || !ports.is_empty();
            for host in hosts.iter().skip(state.applied) {
                match relay.allow(host) {
                    Ok(()) => state.advisor.add_granted_host(host),
                    Err(error) => warn(&format!("cannot allow {host}: {error}")),
                }
            }
            state.applied = hosts.len();
            state.port_outcomes.clear();
            for port in ports {
                let result = match port {
                    PortGrant::Local(port) => relay.allow_local(port.get()),
                    PortGrant::Publish(port) => relay.publish(port.get()),
                };
                if result.is_ok() {
                    state.advisor.add_granted_port(port);
                }
                state.port_outcomes.push(PortOutcome { port, error: result.err().map(|error| error.to_string()) });
            }
        }
    }

    /// Has connections recorded, and returns what an admin has granted.
    fn report(&self, number: Option<u64>, connections: Vec<Connection>, state: &State) -> CodedResult<Granted> {
        let volume = self.site.volume();
        let Some(number) = number else {
            return volume
                .call_within(calls::report_own_command(connections), REPORT_TIMEOUT)
                .map(|_| Granted::default());
        };
        let poll = calls::poll_grants(number, connections, state.applied, state.port_outcomes.clone());
        volume.call_within(poll, REPORT_TIMEOUT)
    }

    /// Ends the run, and says how it went. The daemon notices the end by itself too, but perhaps only after the next
    /// command, such as `undo`. Returns whether the command has had its files until the end.
    pub(super) fn end(self, wants_summary: bool, advice: summary::Advice<'_>) -> bool {
        let mut state = self.state.into_inner();
        let volume = self.site.volume();
        let mut has_kept_files = true;
        // The server must have all changes before the end of the run counts them.
        if let Some(served) = &mut state.served {
            served.pass_on_warning(self.keeper);
            let branch = served.branch();
            if let Err(problem) = served.finish() {
                warn(&problem.to_string());
                has_kept_files = false;
            }
            if wants_summary && let Some(name) = branch {
                eprintln!(
                    "the changes are in branch {name}. On the server, see `nexus-fuse diff` and `merge` with that name"
                );
            }
        }
        if let (Some(remote), Some(number)) = (self.site.remote(), state.holds_as) {
            match remote.hold(HoldStep::End(number)) {
                Ok(report) => summary::print_held(report, wants_summary, advice),
                Err(problem) => warn(&format!(
                    "cannot tell what the run holds ({problem}). On the server, see `nexus-fuse diff --held --run {number}`"
                )),
            }
        }
        if let Some(Started { number, .. }) = state.started {
            if let Some(keeper) = self.keeper
                && !state.limits_hit.is_empty()
            {
                // A keeper has nobody to report a failure to.
                let _ = keeper.record_limits(&state.limits_hit);
            }
            match volume.call(calls::end_numbered_run(number, wants_summary)) {
                Ok(run) => {
                    summary::print(volume, &run, wants_summary, advice);
                    has_kept_files &= run.state != RunState::Interrupted;
                }
                Err(problem) => warn(&format!("cannot end the run: {problem}")),
            }
        }
        let agent = state.started.as_ref().map_or(&self.new.agent, |started| &started.agent);
        state.unreached.print(volume, agent);
        state.advisor.finish();
        for limit in &state.limits_hit {
            warn(&format!("the command hit {limit}"));
        }
        let lost = state.unreported.len() + state.dropped;
        if lost > 0 {
            warn(&format!("could not log {}, because the daemon did not respond", count(lost as u64, "connection")));
        }
        has_kept_files
    }
}
