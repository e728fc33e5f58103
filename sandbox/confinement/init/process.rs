//! What init does once it is confined: starts the command, delivers signals and reaps orphans.

use std::cell::Cell;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, getpgid};
use rustix::process::{DumpableBehavior, WaitOptions, WaitStatus};
use serde::{Deserialize, Serialize};

use super::replay;
use crate::channel::{self, Channel, Message};
use crate::error::{Context, Error};
use crate::{Sandbox, network, sys};

/// The exit status of init if the command did not start. The supervisor reports the error instead.
pub(super) const FAILED: u8 = 125;

/// The signals that pass from the supervisor to the command.
pub(crate) fn forwarded() -> SigSet {
    use Signal::*;
    let job_control = [SIGTSTP, SIGTTIN, SIGTTOU, SIGCONT];
    [SIGHUP, SIGINT, SIGQUIT, SIGABRT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM, SIGWINCH]
        .into_iter()
        .chain(job_control)
        .collect()
}

/// The part of a [`Sandbox`] that a confined init needs. Paths are `OsString`, which serialises any bytes.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Task {
    command: Vec<OsString>,
    env: Vec<(OsString, OsString)>,
    home: Option<OsString>,
    pub(super) fuse_target: Option<OsString>,
    has_job_control: bool,
    /// How long a detached sandbox waits for a command.
    pub(super) expiry: Duration,
}

impl Task {
    pub(crate) fn new(sandbox: &Sandbox, has_job_control: bool) -> Task {
        let mut env = Vec::from_iter(sandbox.env.clone());
        if !sandbox.network.is_empty() {
            // The relay uses the proxy. For the command, it would be a way around the rules.
            env.retain(|(name, _)| !nexus_relay::PROXY_VARIABLES.iter().any(|proxy| name == proxy));
        }
        Task {
            command: sandbox.command.clone(),
            env,
            home: sandbox.homes.first().map(OsString::from),
            fuse_target: sandbox.fuse.as_ref().map(|fuse| fuse.target.clone().into()),
            has_job_control,
            expiry: sandbox.detached.as_ref().map(|detached| detached.expiry).unwrap_or_default(),
        }
    }

    /// A command with the sandbox's environment.
    pub(super) fn new_command(&self, words: &[OsString], working_dir: &Path) -> Result<Command, Error> {
        let (program, arguments) = words.split_first().ok_or(Error::NotFound("an empty command".to_owned()))?;
        let mut command = Command::new(program);
        command.args(arguments).env_clear().envs(self.env.clone()).env("PWD", working_dir);
        sys::unblock_signals_in(&mut command);
        Ok(command)
    }
}

/// Init's task and connections.
pub(crate) struct Process<'a> {
    pub task: Task,
    pub channel: &'a Channel,
    /// Where the relay asks for sockets, for as long as it does.
    pub sockets: Cell<Option<&'a Channel>>,
    /// Where the clients of a detached sandbox connect.
    pub listener: Option<BorrowedFd<'a>>,
}

impl Process<'_> {
    /// Does the task in the first of `working_dirs` that can be entered.
    pub(super) fn run(&self, working_dirs: &[impl AsRef<Path>]) -> Result<u8, Error> {
        protect()?;
        // Only now, so that the thread inherits the restrictions.
        if let Some(target) = &self.task.fuse_target {
            replay::start(target.as_ref()).context("start the thread that wakes watchers")?;
        }
        let entered = working_dirs.iter().map(AsRef::as_ref).find(|dir| std::env::set_current_dir(dir).is_ok());
        let working_dir = entered.unwrap_or(Path::new("/"));
        self.report_ready()?;
        if let Some(listener) = self.listener {
            return self.serve_clients(listener, working_dir).context("serve the sandbox's clients");
        }
        let command = spawn(&mut self.task.new_command(&self.task.command, working_dir)?)?;
        self.supervise(command).context("wait for the command")
    }

    /// Returns the exit status, and tells the supervisor of an error.
    pub(super) fn finish(&self, status: Result<u8, Error>) -> u8 {
        status.unwrap_or_else(|error| {
            let _ = self.channel.send(&Message::Failed(error), &[]);
            FAILED
        })
    }

    fn report_ready(&self) -> Result<(), Error> {
        let home = self.task.home.as_ref().and_then(|home| File::open(home).ok());
        self.ask(&Message::Ready, home.map(OwnedFd::from))?;
        // The command has missed the signals that the process group got so far, so `deliver` must not skip them.
        take_pending(&forwarded());
        Ok(())
    }

    /// Sends the supervisor a message, and waits until that has acted on it.
    pub(super) fn ask(&self, message: &Message, fd: Option<OwnedFd>) -> Result<(), Error> {
        self.channel.send(message, fd.as_ref().map(AsFd::as_fd).as_slice()).context("reach the supervisor")?;
        // A copy of the FUSE device here would keep the connection open if its server died.
        drop(fd);
        self.wait(&[self.channel.as_fd()], None).context("wait for the supervisor")?;
        match self.channel.receive().context("hear from the supervisor")? {
            Some((Message::Continue, _)) => Ok(()),
            _ => Err(Error::Confine("the supervisor has ended".to_owned())),
        }
    }

    /// Waits as [`channel::wait`] does, and gives the relay its sockets meanwhile.
    pub(super) fn wait(&self, fds: &[BorrowedFd<'_>], deadline: Option<Instant>) -> io::Result<Vec<bool>> {
        while let Some(sockets) = self.sockets.get() {
            let mut ready = channel::wait(&[fds, &[sockets.as_fd()]].concat(), deadline)?;
            let is_asked = ready.pop() == Some(true);
            if is_asked && !network::give_socket(sockets)? {
                self.sockets.set(None);
            }
            if !is_asked || ready.contains(&true) {
                return Ok(ready);
            }
        }
        channel::wait(fds, deadline)
    }

    /// Waits until the command or the supervisor ends.
    fn supervise(&self, command: Pid) -> io::Result<u8> {
        let children = signal_fd(&Signal::SIGCHLD.into())?;
        let mut is_suspended = false;
        loop {
            if self.wait(&[self.channel.as_fd(), children.as_fd()], None)?.first() == Some(&true) {
                match self.channel.receive()? {
                    // It could arrive after the shell has resumed the job, and stop the command again.
                    Some((Message::Signal(libc::SIGTSTP | libc::SIGTTIN | libc::SIGTTOU), _)) if is_suspended => {}
                    Some((Message::Resumed, _)) => {
                        is_suspended = false;
                        if !shares_group(command) {
                            let _ = kill(command, Signal::SIGCONT);
                        }
                    }
                    Some((Message::Signal(signal), _)) => deliver(Signal::try_from(signal)?, command),
                    _ => return Ok(FAILED),
                }
            }
            children.read_signal()?;
            while let Some((pid, status)) = rustix::process::wait(WaitOptions::NOHANG | WaitOptions::UNTRACED)? {
                if pid.as_raw_pid() != command.as_raw() {
                    continue;
                }
                if self.task.has_job_control
                    && let Some(signal) = status.stopping_signal()
                {
                    is_suspended = true;
                    self.channel.send(&Message::Stopped(signal), &[])?;
                } else if let Some(status) = exit_status(status) {
                    return Ok(status);
                }
            }
        }
    }
}

/// Ties this process to the supervisor's life, and shields it from the command. A change of its ids undoes both,
/// and a restart the latter.
pub(super) fn protect() -> Result<(), Error> {
    // If the supervisor has died already, the channel tells.
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .context("tie the sandbox to its parent")?;
    // This process holds the caller's environment, which the command must not read through /proc or ptrace.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable).context("protect the first process")
}

/// Starts a command. Init reaps it like any other process.
pub(super) fn spawn(command: &mut Command) -> Result<Pid, Error> {
    let program = command.get_program().display().to_string();
    match command.spawn() {
        Ok(child) => Ok(Pid::from_raw(child.id() as i32)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Error::NotFound(program)),
        Err(error) => Err(Error::Exec { program, cause: error.to_string() }),
    }
}

/// Sends the command a signal that the supervisor got, unless it went to the whole process group, as those of the
/// terminal do. Then init got it too, and so did the command.
fn deliver(signal: Signal, command: Pid) {
    let went_to_group = take_pending(&signal.into());
    if !(went_to_group && shares_group(command)) {
        let _ = kill(command, signal);
    }
}

/// Whether the command is still in the supervisor's process group. An interactive shell makes its own.
fn shares_group(command: Pid) -> bool {
    getpgid(Some(command)) == getpgid(None)
}

pub(crate) fn signal_fd(signals: &SigSet) -> nix::Result<SignalFd> {
    SignalFd::with_flags(signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
}

/// Discards those of the blocked `signals` that are pending. Returns whether one came from outside this PID namespace.
pub(crate) fn take_pending(signals: &SigSet) -> bool {
    signal_fd(signals).is_ok_and(|pending| pending.filter(|signal| signal.ssi_pid == 0).count() > 0)
}

/// The status that a shell reports for a process that has ended.
pub(crate) fn exit_status(status: WaitStatus) -> Option<u8> {
    status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal)).map(|status| status as u8)
}
