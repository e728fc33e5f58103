//! Process 1 of the sandbox: builds it, starts the command, delivers signals and reaps orphans.

mod clients;
mod mark;
#[doc(hidden)]
pub mod replay;

use std::cell::Cell;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, getpgid};
use rustix::process::{DumpableBehavior, WaitOptions, WaitStatus};

use crate::channel::{self, Channel, Message};
use crate::error::{Context, Error};
use crate::mount_table::MountTable;
use crate::network::{self, HostNetwork};
use crate::plan::Plan;
use crate::{Extras, Sandbox, User, mounts, restrict, sys};

/// The exit status of init if the command did not start. The supervisor reports the error instead.
const FAILED: u8 = 125;

/// The signals that pass from the supervisor to the command.
pub fn forwarded() -> SigSet {
    use Signal::*;
    let job_control = [SIGTSTP, SIGTTIN, SIGTTOU, SIGCONT];
    [SIGHUP, SIGINT, SIGQUIT, SIGABRT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM, SIGWINCH]
        .into_iter()
        .chain(job_control)
        .collect()
}

/// The caller's user and group, which the command keeps.
#[derive(Clone, Copy)]
pub struct Identity {
    uid: u32,
    gid: u32,
}

impl Identity {
    pub fn current() -> Identity {
        Identity { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
    }

    /// Root needs no user namespace.
    pub fn is_root(self) -> bool {
        self.uid == 0
    }

    /// The error for a step that fails if the machine does not let this user have namespaces.
    pub fn refusal(self, action: &str, error: &io::Error) -> Error {
        let advice = match error.raw_os_error() {
            Some(libc::ENOSPC) => ". A limit in /proc/sys/user, such as max_user_namespaces, is zero or used up",
            Some(libc::EPERM | libc::EACCES) if self.is_root() => {
                ". Root needs CAP_SYS_ADMIN, but an ordinary user does not: `nexus-fuse doctor` has the options for a container"
            }
            Some(libc::EPERM | libc::EACCES) => {
                ". Ordinary users need user namespaces: `nexus-fuse doctor` says how to allow them"
            }
            _ => "",
        };
        Error::Confine(format!("failed to {action}: {error}{advice}"))
    }

    /// Maps the user and the group to themselves in the new user namespace.
    pub fn map(self) -> io::Result<()> {
        std::fs::write("/proc/self/setgroups", "deny")?;
        std::fs::write("/proc/self/uid_map", format!("{0} {0} 1", self.uid))?;
        std::fs::write("/proc/self/gid_map", format!("{0} {0} 1", self.gid))
    }
}

/// What init gets from the supervisor.
pub struct Init<'a> {
    pub sandbox: &'a Sandbox,
    pub extras: &'a Extras,
    /// From [`Extras::streams`].
    pub streams: Option<&'a [OwnedFd; 2]>,
    pub network: &'a HostNetwork,
    pub identity: Identity,
    pub has_job_control: bool,
    pub channel: &'a Channel,
    /// Where the relay asks for sockets, for as long as it does.
    pub sockets: Cell<Option<&'a Channel>>,
}

impl Init<'_> {
    /// Runs in the new namespaces, and returns the command's exit status.
    pub fn main(&self) -> u8 {
        let status = self.confine().and_then(|working_dir| {
            self.report_ready()?;
            match &self.sandbox.detached {
                Some(detached) => clients::serve(self, detached, &working_dir).context("serve the sandbox's clients"),
                None => self.supervise(start(self.sandbox, &working_dir)?).context("wait for the command"),
            }
        });
        status.unwrap_or_else(|error| {
            let _ = self.channel.send(&Message::Failed(error), &[]);
            FAILED
        })
    }

    /// Confines this process, and returns the directory that it has entered.
    fn confine(&self) -> Result<PathBuf, Error> {
        let Init { sandbox, identity, .. } = *self;
        if let Some([input, output]) = self.streams {
            rustix::stdio::dup2_stdin(input).context("replace standard input")?;
            rustix::stdio::dup2_stdout(output).context("replace standard output")?;
        }
        (forwarded() | Signal::SIGCHLD).thread_block().context("block signals")?;
        if !identity.is_root() {
            identity.map().map_err(|error| identity.refusal("map the user into its namespace", &error))?;
        }
        sandbox.user.as_ref().map_or(Ok(()), User::take_groups).context("switch to the user's groups")?;
        protect()?;
        mounts::make_private().map_err(|error| identity.refusal("make the mounts private", &error))?;
        if !sandbox.network.is_empty() {
            let packets = nexus_relay::prepare_namespace().context("set up the network namespace")?;
            self.ask(&Message::Network, packets)?;
        }

        // No mount can appear any more, so the plan misses none.
        let table = MountTable::read().context("read the mount table")?;
        let plan = Plan::new(sandbox, self.extras, self.network, &table, identity.is_root())?;
        let fuse =
            sandbox.fuse.as_ref().map(|fuse| mounts::open_fuse_device().map(|device| (fuse, device))).transpose()?;
        let mounts::Built { on_fuse, status_dir } = mounts::build(&plan, sandbox)?;
        if let Some(dir) = status_dir {
            self.channel.send(&Message::StatusDir, &[dir.as_fd()]).context("reach the supervisor")?;
        }
        if !sandbox.network.is_empty() {
            let tables = File::open("/proc/self/net").context("open /proc/self/net")?;
            self.channel.send(&Message::NetworkTables, &[tables.as_fd()]).context("reach the supervisor")?;
        }
        if let Some((fuse, device)) = fuse {
            mounts::mount_fuse(fuse, &device, identity.uid, identity.gid)?;
            self.ask(&Message::Serve, Some(device))?;
            let processes = File::open("/proc").context("open /proc")?;
            self.channel.send(&Message::Processes, &[processes.as_fd()]).context("reach the supervisor")?;
            if let Some(part) = &sandbox.part_of_fuse {
                mounts::bind_part(fuse, part).map_err(|error| Error::path(&part.target, error))?;
            }
        }
        for (tree, bind) in on_fuse.into_iter().zip(&plan.on_fuse) {
            mounts::attach(&tree, &bind.target).map_err(|error| Error::path(&bind.target, error))?;
        }
        restrict::apply(plan.writable(), sandbox)?;
        protect()?;
        // Only now, so that the thread inherits the restrictions.
        if let Some(fuse) = &sandbox.fuse {
            replay::start(&fuse.target).context("start the thread that wakes watchers")?;
        }
        let entered = plan.working_dirs.into_iter().find(|dir| std::env::set_current_dir(dir).is_ok());
        Ok(entered.unwrap_or_else(|| "/".into()))
    }

    fn report_ready(&self) -> Result<(), Error> {
        let home = self.sandbox.homes.first().and_then(|home| File::open(home).ok());
        self.ask(&Message::Ready, home.map(OwnedFd::from))?;
        // The command has missed the signals that the process group got so far, so `deliver` must not skip them.
        take_pending(&forwarded());
        Ok(())
    }

    /// Sends the supervisor a message, and waits until that has acted on it.
    fn ask(&self, message: &Message, fd: Option<OwnedFd>) -> Result<(), Error> {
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
    pub fn wait(&self, fds: &[BorrowedFd<'_>], deadline: Option<Instant>) -> io::Result<Vec<bool>> {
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
                if let Some(signal) = status.stopping_signal().filter(|_| self.has_job_control) {
                    is_suspended = true;
                    self.channel.send(&Message::Stopped(signal), &[])?;
                } else if let Some(status) = exit_status(status) {
                    return Ok(status);
                }
            }
        }
    }
}

/// Ties this process to the supervisor's life, and shields it from the command. A change of its ids undoes both.
fn protect() -> Result<(), Error> {
    // If the supervisor has died already, the channel tells.
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .context("tie the sandbox to its parent")?;
    // This process holds the caller's environment, which the command must not read through /proc or ptrace.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable).context("protect the first process")
}

fn start(sandbox: &Sandbox, working_dir: &Path) -> Result<Pid, Error> {
    spawn(&mut new_command(sandbox, &sandbox.command, working_dir)?)
}

/// A command with the sandbox's environment.
pub fn new_command(sandbox: &Sandbox, words: &[OsString], working_dir: &Path) -> Result<Command, Error> {
    let (program, arguments) = words.split_first().ok_or(Error::NotFound("an empty command".to_owned()))?;
    let mut command = Command::new(program);
    command.args(arguments).env_clear().envs(&sandbox.env).env("PWD", working_dir);
    if !sandbox.network.is_empty() {
        // The relay uses the proxy. For the command, it would be a way around the rules.
        for name in nexus_relay::PROXY_VARIABLES {
            command.env_remove(name);
        }
    }
    sys::unblock_signals_in(&mut command);
    Ok(command)
}

/// Starts a command. Init reaps it like any other process.
pub fn spawn(command: &mut Command) -> Result<Pid, Error> {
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

pub fn signal_fd(signals: &SigSet) -> nix::Result<SignalFd> {
    SignalFd::with_flags(signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
}

/// Discards those of the blocked `signals` that are pending. Returns whether one came from outside this PID namespace.
pub fn take_pending(signals: &SigSet) -> bool {
    signal_fd(signals).is_ok_and(|pending| pending.filter(|signal| signal.ssi_pid == 0).count() > 0)
}

/// The status that a shell reports for a process that has ended.
pub fn exit_status(status: WaitStatus) -> Option<u8> {
    status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal)).map(|status| status as u8)
}
