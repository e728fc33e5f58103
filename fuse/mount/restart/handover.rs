//! What the old daemon turns into once it has closed the volume: a process that holds the connections, starts the new
//! binary, and starts the old one again if that fails.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::RawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use nexus_control::RawPath;
use nexus_errors::CodedResult;
use nexus_kernel::util::text::printable;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::descriptor::Descriptor;
use super::program::{Candidate, RUNNING, TAKE_OVER_FLAG};
use super::supervisor::{self, Supervisor};
use super::{Outcome, Restarted};

/// The first argument of the process.
pub const FLAG: &str = "--hand-over";
/// How long the old binary may take to start again. Giving up kills the mounts.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(600);

/// The instructions of the process. Only the binary that wrote them reads them.
#[derive(Serialize, Deserialize)]
pub(crate) struct Handover {
    pub new_program: RawPath,
    pub old_program: RawPath,
    pub arguments: Vec<OsString>,
    pub timeout: Duration,
    pub paused_at: Duration,
    pub state: Descriptor,
    /// Those that the state refers to.
    pub descriptors: Vec<Descriptor>,
    /// Where the [`Outcome`] goes.
    pub requester: Descriptor,
}

/// The first message to the next daemon. It responds with an [`Outcome`], and serves nothing until it is confirmed.
#[derive(Serialize, Deserialize)]
pub(crate) struct Offer {
    pub version: u32,
    pub state: RawFd,
    /// The default binary of its own restart.
    pub installed: RawPath,
    /// Why the new binary failed, if this is the old one. That goes on with whatever it can restore.
    pub failure: Option<String>,
}

impl Offer {
    /// Reads the previous daemon's state.
    pub(crate) fn load_state<T: DeserializeOwned>(&self) -> CodedResult<T> {
        super::program::check_version(self.version)?;
        Ok(Descriptor::try_from(self.state)?.load()?)
    }
}

impl Handover {
    /// Replaces this process, with the environment of `daemon`. Returns only if that fails. If `must_exit`, which is
    /// asked once no further signal can arrive, the next daemon gets SIGTERM.
    pub(crate) fn exec(self, daemon: &Command, must_exit: impl FnOnce() -> bool) -> io::Result<()> {
        // A blocked signal stays pending across execve(2).
        supervisor::forwarded_signals().thread_block()?;
        if must_exit() {
            nix::sys::signal::raise(nix::sys::signal::SIGTERM)?;
        }
        let stored = Descriptor::store(&self)?;
        self.descriptors
            .iter()
            .chain([&self.state, &self.requester, &stored])
            .try_for_each(Descriptor::make_inheritable)?;
        let mut command = Command::new(RUNNING);
        command.envs(daemon.get_envs().filter_map(|(name, value)| Some((name, value?))));
        Err(command.arg0("nexus-fuse").arg(FLAG).arg(RawFd::from(stored.clone()).to_string()).exec())
    }

    fn start(&self, supervisor: &Supervisor, failure: Option<String>) -> CodedResult<Restarted> {
        let (program, installed, timeout) = match failure {
            None => (&*self.new_program.0, &self.new_program, self.timeout),
            Some(_) => (Path::new(RUNNING), &self.old_program, FALLBACK_TIMEOUT),
        };
        let mut command = Command::new(program);
        supervisor.introduce(command.arg(TAKE_OVER_FLAG).args(&self.arguments));
        let offer =
            Offer { version: super::VERSION, state: self.state.clone().into(), installed: installed.clone(), failure };
        let candidate = Candidate::start(&mut command)?;
        let ready: Restarted = candidate.ask(&offer, timeout)?;
        let pause_ms = super::now().saturating_sub(self.paused_at).as_millis() as u64;
        Ok(Restarted { pid: candidate.confirm()?, pause_ms, ..ready })
    }

    /// Returns the daemon that now serves the mounts, if any, and what to tell the requester.
    fn replace(self, supervisor: &Supervisor) -> (Option<u32>, Outcome) {
        let failure = match self.start(supervisor, None) {
            Ok(restarted) => return (Some(restarted.pid), Ok(restarted)),
            Err(problem) => format!("{} failed to take over: {problem}", printable(&self.new_program.0)),
        };
        match self.start(supervisor, Some(failure.clone())) {
            Ok(Restarted { pid, warnings, .. }) => {
                let parts = [vec![failure, format!("the old binary goes on as process {pid}")], warnings];
                (Some(pid), Err(parts.concat().join("; ")))
            }
            Err(problem) => (None, Err(format!("{failure}; the old binary failed too ({problem}), so mount again"))),
        }
    }
}

/// Runs the process. `argument` is the descriptor of its instructions.
pub fn run(argument: Option<&OsStr>) -> io::Result<ExitCode> {
    let number: RawFd = argument.and_then(|text| text.to_str()?.parse().ok()).ok_or(io::ErrorKind::InvalidInput)?;
    let handover: Handover = Descriptor::try_from(number)?.load()?;
    handover.descriptors.iter().chain([&handover.state]).try_for_each(Descriptor::make_inheritable)?;
    let (requester, mut supervisor) = (handover.requester.duplicate::<UnixStream>()?, Supervisor::new()?);
    let (daemon, outcome) = handover.replace(&supervisor);
    // The command may have been interrupted.
    let _ = super::send(&requester, &outcome);
    let Some(daemon) = daemon else { return Ok(ExitCode::from(super::FAILED_STATUS as u8)) };
    if supervisor.pass_to_parent(daemon) {
        std::process::exit(supervisor::REPLACED);
    }
    drop(requester);
    supervisor.wait(daemon).map(supervisor::exit_code)
}
