//! A temporary home directory, with the private daemon and the sandboxes that commands start there.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nexus_bench::{Context, Failure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tempfile::TempDir;

use crate::interrupt::Interrupt;
use crate::scenario::Bench;
use crate::services::HIDE;
use crate::services::work::toolchain;
use crate::subject::{Usage, cpu_time, reset_peak_memory, wait_for_idle_cpu};
use crate::worker::group::time_program;

/// The file that the private daemon locks and writes its process id to, relative to the home directory.
const LOCK: &str = ".local/state/nexus/.private/volume/LOCK";
const EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };

/// A user who has never run Nexus. On drop, the daemon is stopped and the home directory removed.
pub struct User<'a> {
    program: &'a Path,
    interrupt: &'a Interrupt,
    home: TempDir,
}

/// A detached sandbox, which is stopped on drop.
pub struct Sandbox<'a> {
    user: &'a User<'a>,
    name: String,
}

impl<'a> User<'a> {
    /// Creates the home directory. It is on the projects' file system, so saving a deleted file copies nothing.
    pub fn new<S>(bench: &Bench<'a, S>) -> Result<Self, Failure> {
        Ok(User { program: bench.program, interrupt: bench.interrupt, home: bench.scratch()? })
    }

    /// The home directory.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// Returns a command that has the caller's toolchain, but none of the caller's settings or proxies.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        let kept = ["PATH", "RUSTUP_TOOLCHAIN"].into_iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
        command.env_clear().envs(kept).envs(toolchain()).env("HOME", self.home.path());
        command.current_dir("/").stdin(Stdio::null());
        command
    }

    /// Returns a `run` command in `project`, to which more flags can be added. Like a preset, it hides a pattern.
    pub fn run(&self, project: &Path) -> Command {
        let mut command = self.run_without_rules(project);
        command.args(["--hide", HIDE]);
        command
    }

    /// Returns a `run` command in `project` that has no other flag.
    pub fn run_without_rules(&self, project: &Path) -> Command {
        let mut command = self.command(self.program);
        command.args(["run", "--project"]).arg(project);
        command
    }

    /// Times the whole command `run -- true`.
    pub fn time_run(&self, project: &Path, flags: &[&str]) -> Result<Duration, Failure> {
        let (time, _) = time_program(self.interrupt, self.run(project).args(flags).args(["--", "true"]))?;
        Ok(time)
    }

    /// Starts a detached sandbox.
    pub fn detach(&self, project: &Path, name: String) -> Result<Sandbox<'_>, Failure> {
        // The guard comes first, because an interrupted command may already have started the sandbox.
        let sandbox = Sandbox { user: self, name };
        time_program(self.interrupt, self.run(project).args(["--detach", &sandbox.name]))?;
        Ok(sandbox)
    }

    /// Syncs, and waits for the daemon to finish its background work.
    pub fn wait_until_idle(&self) {
        wait_for_idle_cpu(|| Vec::from_iter(self.daemon().and_then(|pid| cpu_time(pid.as_raw_pid().unsigned_abs()))));
    }

    /// Makes the daemon exit cleanly, as it does when it is idle, and waits for that. Fails if none is running.
    pub fn stop_daemon(&self) -> Result<(), Failure> {
        let pid = self.running_daemon()?;
        let stopping = || "stopping the private daemon".to_owned();
        let daemon = pidfd_open(pid, PidfdFlags::empty()).during(stopping)?;
        pidfd_send_signal(&daemon, Signal::TERM).during(stopping)?;
        let mut exit = [PollFd::new(&daemon, PollFlags::IN)];
        if rustix::io::retry_on_intr(|| poll(&mut exit, Some(&EXIT_TIMEOUT))).during(stopping)? == 0 {
            pidfd_send_signal(&daemon, Signal::KILL).during(stopping)?;
            return Err(Failure::new("the private daemon did not exit after SIGTERM, and was killed"));
        }
        Ok(())
    }

    /// The daemon's usage so far.
    pub fn usage(&self) -> Result<Usage, Failure> {
        let pid = self.running_daemon()?.as_raw_pid().unsigned_abs();
        Usage::of(&[pid]).ok_or_else(|| Failure::new("the daemon has exited"))
    }

    /// Resets the daemon's peak memory to its current memory.
    pub fn reset_peak_memory(&self) -> Result<(), Failure> {
        reset_peak_memory(self.running_daemon()?.as_raw_pid().unsigned_abs())
    }

    fn running_daemon(&self) -> Result<Pid, Failure> {
        self.daemon().ok_or_else(|| Failure::new(format!("no private daemon has locked ~/{LOCK}")))
    }

    fn daemon(&self) -> Option<Pid> {
        let lock = self.home.path().join(LOCK);
        // The id in a file that nobody has locked is stale.
        if File::open(&lock).ok()?.try_lock_shared().is_ok() {
            return None;
        }
        let holder = fs::read_to_string(&lock).ok()?;
        Pid::from_raw(holder.lines().find_map(|line| line.strip_prefix("pid "))?.parse().ok()?)
    }
}

impl Drop for User<'_> {
    fn drop(&mut self) {
        if self.daemon().is_some()
            && let Err(failure) = self.stop_daemon()
        {
            eprintln!("{failure}");
        }
    }
}

impl Sandbox<'_> {
    /// Times the whole command `exec -- true`.
    pub fn time_exec(&self) -> Result<Duration, Failure> {
        let mut command = self.user.command(self.user.program);
        let (time, _) = time_program(self.user.interrupt, command.args(["exec", &self.name, "--", "true"]))?;
        Ok(time)
    }
}

impl Drop for Sandbox<'_> {
    fn drop(&mut self) {
        // Not `time_program`, which starts nothing after an interruption.
        let _ = self.user.command(self.user.program).args(["stop", &self.name]).output();
    }
}
