//! [`Advisor`]: tells the command and its user what could be granted, while the run goes on.

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nexus_client::notice::{shell_word, warn};
use nexus_control::{PortGrant, RawPath, RunStatus, calls};
use nexus_errors::CodedResult;
use nexus_sandbox::Monitor;
use nexus_services::api::{Connection, LogFilter};
use rustix::termios::{LocalModes, tcgetattr};

use super::hosts::{self, MissingRule};
use super::servers::Servers;
use crate::preset::ACP_IS_ON;
use crate::rules::denials::{Attempt, Liftable};
use crate::site::Site;
use crate::status::{Denial, Server, Status};

/// How often the log is read for denied paths. Each request to a server is a new connection.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
const SERVER_LOG_INTERVAL: Duration = Duration::from_secs(5);
const LOG_TIMEOUT: Duration = Duration::from_secs(2);
/// The most servers that the user is told of in one run.
const MAX_NAMED: usize = 10;
const DENIED: &str = "denied by the rules";
/// The most lines at one prompt, and at all prompts of a run.
const MAX_AT_PROMPT: usize = 12;
const MAX_TOLD: usize = 200;

#[derive(Default)]
pub(crate) struct Advisor {
    status: Status,
    /// What the file has.
    written: Status,
    liftable: Liftable,
    /// Whether a person reads standard error.
    is_watched: bool,
    run: Option<Followed>,
    servers: Servers,
    named_ports: BTreeSet<u16>,
    /// The servers that started while a program had the screen.
    unnamed_ports: BTreeSet<u16>,
    /// What was printed at the start, where an agent's screen soon covers it.
    warnings: Vec<String>,
    was_screen_taken: bool,
    /// The lines that the user has got at prompts.
    told: BTreeSet<String>,
}

struct Followed {
    run: RunStatus,
    /// The start of a command that grants something to it.
    allow: String,
    log_cursor: Option<u64>,
    log_read_at: Instant,
}

impl Advisor {
    pub(super) fn new(status: Status, liftable: Liftable, is_watched: bool) -> Advisor {
        Advisor { written: status.clone(), status, liftable, is_watched, ..Advisor::default() }
    }

    /// Nothing can be granted to a run without a number, for which this is not called.
    pub(super) fn start(&mut self, run: &RunStatus, site: &Site) {
        let mut allow = format!("nexus-fuse allow {}", run.name.clone().unwrap_or_else(|| run.number.to_string()));
        if let Some(remote) = site.remote() {
            allow += &format!(" --server {}", shell_word(&remote.servers));
        }
        let log_cursor = run.points.first().map(|start| start.after_event);
        self.run = Some(Followed { run: run.clone(), allow, log_cursor, log_read_at: Instant::now() });
    }

    /// Keeps printed warnings for the next prompt, and for the exit.
    pub(super) fn remember(&mut self, warnings: impl IntoIterator<Item = String>) {
        // That one asks nothing of the user, and would open every conversation in an editor.
        self.warnings.extend(warnings.into_iter().filter(|line| line != ACP_IS_ON));
        self.warnings.truncate(MAX_TOLD);
    }

    /// What the user has not been told at an earlier prompt.
    pub(super) fn take_advice(&mut self, hints: Vec<String>) -> Vec<String> {
        let mut lines = [self.warnings.clone(), hints].concat();
        for Denial { target, reason, grant } in self.status.paths.iter().chain(self.status.connections.iter()) {
            lines.extend(
                grant.iter().map(|grant| format!("{}: {reason}. `{grant}` would allow it", shell_word(target))),
            );
        }
        for denial in self.status.paths.iter().filter(|denial| denial.grant.is_none() && denial.reason != DENIED) {
            lines.push(format!("{}: {}", shell_word(&denial.target), denial.reason));
        }
        for Server { port, grant } in &self.status.servers {
            lines.extend(grant.iter().map(|grant| format!("`{grant}` would let you reach the server on port {port}")));
        }
        let mut new = Vec::new();
        for line in lines {
            if new.len() < MAX_AT_PROMPT && self.told.len() < MAX_TOLD && self.told.insert(line.clone()) {
                new.push(line);
            }
        }
        new
    }

    fn grant(&self, arguments: &str) -> Option<String> {
        Some(format!("{} {arguments}", self.run.as_ref()?.allow))
    }

    pub(super) fn add_connection(&mut self, connection: &Connection) {
        if connection.is_request() {
            return;
        }
        let target = connection.target();
        let Some(reason) = connection.denied.as_deref().or(hosts::failure(connection)) else {
            self.status.connections.remove(&target);
            self.status.connections.remove(&connection.host);
            return;
        };
        let mut denial = Denial { target, reason: reason.to_owned(), grant: None };
        if let Some(rule) = MissingRule::of(connection) {
            denial.reason += hosts::caution(connection);
            denial.grant = self.grant(&rule.for_allow());
        }
        self.status.connections.add(denial);
    }

    pub(super) fn add_granted_host(&mut self, host: &str) {
        self.status.connections.remove(host);
        self.status.granted.allow_host.push(host.to_owned());
    }

    pub(super) fn add_granted_port(&mut self, grant: PortGrant) {
        match grant {
            PortGrant::Local(port) => {
                self.status.connections.remove(&format!("localhost:{port}"));
                self.status.granted.allow_local.push(port.get());
            }
            PortGrant::Publish(port) => {
                self.unnamed_ports.remove(&port.get());
                self.status.granted.publish.push(port.get());
            }
        }
    }

    /// Brings the status file up to date, and names new servers.
    pub(super) fn follow(&mut self, monitor: &Monitor, site: &Site) {
        let interval = if site.remote().is_some() { SERVER_LOG_INTERVAL } else { LOG_INTERVAL };
        // The cursor stays after a failure, so the next call catches up.
        let _ = self.read_denied_paths(site, interval);
        let ports = self.servers.ports(monitor).into_iter();
        self.status.servers =
            ports.map(|port| Server { port, grant: self.grant(&format!("--publish {port}")) }).collect();
        if self.is_watched {
            self.was_screen_taken |= is_screen_taken();
            self.name_servers();
        }
        if self.status != self.written {
            self.written.clone_from(&self.status);
            if let Err(error) = monitor.write_status(&self.status.encode()) {
                warn(&format!("cannot update the command's status file: {error}"));
            }
        }
    }

    pub(super) fn run(&self) -> Option<&RunStatus> {
        Some(&self.run.as_ref()?.run)
    }

    /// What has been denied since the last call.
    pub(super) fn take_denials(&mut self, site: &Site) -> Vec<Denial> {
        // The cursor stays after a failure, so the next call catches up.
        let _ = self.read_denied_paths(site, Duration::ZERO);
        [self.status.paths.take_new(), self.status.connections.take_new()].concat()
    }

    fn read_denied_paths(&mut self, site: &Site, interval: Duration) -> CodedResult<()> {
        let Some(Followed { run, allow, log_cursor, log_read_at }) = &mut self.run else { return Ok(()) };
        if log_read_at.elapsed() < interval {
            return Ok(());
        }
        let principal = Some(format!("agent:{}", run.agent));
        let filter = LogFilter { principal, ops: vec!["denied".to_owned()], ..LogFilter::default() };
        let page = site.volume().call_within(calls::read_log(filter, *log_cursor, 0), LOG_TIMEOUT);
        if !page.as_ref().is_ok_and(|page| page.more) {
            *log_read_at = Instant::now();
        }
        let page = page?;
        *log_cursor = Some(page.next);
        let events = page.events.into_iter().filter(|event| event.generation == run.generation);
        for event in events {
            let Some(RawPath(absolute)) = event.path else { continue };
            let path = absolute.strip_prefix(&run.directory.0).unwrap_or(&absolute);
            let project = site.remote().map_or(&run.directory.0, |remote| &remote.directory);
            let attempt = Attempt::of(&event.detail);
            let mut denial = Denial { target: path.display().to_string(), reason: DENIED.to_owned(), grant: None };
            match self.liftable.rule_for(&absolute, attempt) {
                // `allow --lift` would let the command overwrite the file too.
                Some(rule) if rule.has_exemptions && attempt != Attempt::Change => {
                    let file = project.join(path);
                    denial.reason +=
                        &format!(". A run that is started with `--read {}` can read it", shell_word(&file));
                }
                Some(rule) => {
                    let lifted = if rule.has_exemptions { project.join(path) } else { PathBuf::from(rule.text) };
                    denial.grant = Some(format!("{allow} --lift {}", shell_word(&lifted)));
                }
                None => {}
            }
            self.status.paths.add(denial);
        }
        Ok(())
    }

    fn name_servers(&mut self) {
        for Server { port, grant } in &self.status.servers {
            if self.named_ports.contains(port) || self.named_ports.len() >= MAX_NAMED {
                continue;
            }
            if is_screen_taken() {
                self.unnamed_ports.insert(*port);
                continue;
            }
            self.named_ports.insert(*port);
            let now = grant.as_ref().map(|grant| format!(", and `{grant}` does so now")).unwrap_or_default();
            warn(&format!(
                "a server listens on port {port} in the sandbox: --publish {port} would let you reach it{now}"
            ));
        }
    }

    /// Says what the command's screen has kept the user from reading.
    pub(super) fn finish(&self) {
        if self.was_screen_taken {
            for line in &self.warnings {
                warn(&format!("warning: {line}"));
            }
        }
        for port in self.unnamed_ports.difference(&self.named_ports).take(MAX_NAMED) {
            let save = self.grant(&format!("--publish {port} --save"));
            let later = save.map(|save| format!(", and `{save}` does so for later runs")).unwrap_or_default();
            warn(&format!(
                "a server listened on port {port} in the sandbox: --publish {port} would let you reach it{later}"
            ));
        }
    }
}

/// Whether a line would garble the terminal. Programs that draw on it turn its line editing off.
fn is_screen_taken() -> bool {
    let is_raw =
        |stream: &dyn AsFd| tcgetattr(stream).is_ok_and(|modes| !modes.local_modes.contains(LocalModes::ICANON));
    is_raw(&std::io::stderr()) || is_raw(&std::io::stdin())
}
