//! [`Supervisor`]: the parent of a daemon and of its successors. It passes signals on and reports the last one's exit
//! status, so a shell or service manager tracks one process id across restarts.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read};
use std::os::fd::AsRawFd;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use nix::sys::signal::{self, SigSet};
use rustix::process::{Pid, Signal, WaitOptions};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// The exit status of a daemon that has written the process id of its successor to its supervisor's pipe.
pub(super) const REPLACED: i32 = 75;
/// The environment variable with the path of that pipe.
const PIPE_VARIABLE: &str = "_NEXUS_SUPERVISOR";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The signals that are passed on. A daemon blocks them before it turns into a supervisor.
pub(super) fn forwarded_signals() -> SigSet {
    [signal::SIGTERM, signal::SIGINT, signal::SIGHUP].into_iter().collect()
}

pub(crate) struct Supervisor {
    signals: Signals,
    pipe: (PipeReader, PipeWriter),
    /// The pipe of this process's own supervisor.
    parent: Option<String>,
    /// The binary of the latest daemon.
    program: Option<File>,
    is_stopping: bool,
}

impl Supervisor {
    pub(crate) fn new() -> io::Result<Supervisor> {
        let signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGCHLD])?;
        forwarded_signals().thread_unblock()?;
        rustix::thread::set_name(c"nexus-fuse")?;
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let pipe = io::pipe()?;
        rustix::io::ioctl_fionbio(&pipe.0, true)?;
        let of_parent = format!("/proc/{}/fd/", std::os::unix::process::parent_id());
        let parent = std::env::var(PIPE_VARIABLE).ok().filter(|path| path.starts_with(&of_parent));
        Ok(Supervisor { signals, pipe, parent, program: None, is_stopping: false })
    }

    /// Tells a daemon who will supervise it.
    pub(crate) fn introduce(&self, daemon: &mut Command) {
        let own = || format!("/proc/{}/fd/{}", std::process::id(), self.pipe.1.as_raw_fd());
        daemon.env(PIPE_VARIABLE, self.parent.clone().unwrap_or_else(own));
    }

    /// Leaves `daemon` to this process's own supervisor, if it has one. It must then exit with [`REPLACED`].
    pub(super) fn pass_to_parent(&mut self, daemon: u32) -> bool {
        self.signals.pending().for_each(|signal| self.forward(signal, daemon));
        self.parent.as_ref().is_some_and(|pipe| std::fs::write(pipe, daemon.to_ne_bytes()).is_ok())
    }

    /// The binary of the latest daemon, even if its file has been replaced.
    pub(crate) fn program(&self) -> PathBuf {
        let path = self.program.as_ref().map(|file| format!("/proc/self/fd/{}", file.as_raw_fd()));
        path.as_deref().unwrap_or(super::program::RUNNING).into()
    }

    /// Waits until `daemon`, or the last of its successors, has exited.
    pub(crate) fn wait(&mut self, mut daemon: u32) -> io::Result<ExitStatus> {
        loop {
            // Helpers that outlive their daemon become children too.
            let reaped = std::iter::from_fn(|| rustix::process::wait(WaitOptions::NOHANG).ok().flatten());
            let mut ended: HashMap<_, _> =
                reaped.map(|(pid, status)| (pid.as_raw_nonzero().get() as u32, status.as_raw())).collect();
            while let Some(status) = ended.remove(&daemon).map(ExitStatus::from_raw) {
                if status.code() != Some(REPLACED) {
                    return Ok(status);
                }
                let mut successor = [0; 4];
                self.pipe.0.read_exact(&mut successor)?;
                daemon = u32::from_ne_bytes(successor);
                if self.is_stopping && !ended.contains_key(&daemon) {
                    self.forward(SIGTERM, daemon);
                }
            }
            self.program = File::open(format!("/proc/{daemon}/exe")).ok().or(self.program.take());
            self.signals.wait().for_each(|signal| self.forward(signal, daemon));
        }
    }

    /// Waits for `delay` while there is no daemon. Returns `false` once this process has been told to stop.
    pub(crate) fn sleep(&mut self, delay: Duration) -> bool {
        let end = Instant::now() + delay;
        while !self.is_stopping && Instant::now() < end {
            std::thread::sleep(POLL_INTERVAL);
            self.is_stopping = self.signals.pending().any(|signal| matches!(signal, SIGTERM | SIGINT));
        }
        !self.is_stopping
    }

    fn forward(&mut self, signal: i32, daemon: u32) {
        self.is_stopping |= matches!(signal, SIGTERM | SIGINT);
        if let Some((daemon, signal)) = Pid::from_raw(daemon as i32).zip(Signal::from_named_raw(signal))
            && signal != Signal::CHILD
        {
            let _ = rustix::process::kill_process(daemon, signal);
        }
    }
}

/// The status as a shell reports it.
pub(crate) fn exit_code(status: ExitStatus) -> ExitCode {
    ExitCode::from(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8)
}
