//! Starts, runs and stops the process that serves one volume's remote mount.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::thread;
use std::time::{Duration, Instant};

use nexus_control::Token;
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::{Ready, Reporter, logger, spawn};
use nexus_mount::mounting::{table, through_parent};
use nexus_mount::remote::{self, Plan, RemoteMount, RemoteOptions};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::cgroup;
use crate::settings::Settings;
use crate::state::VolumeDir;
use crate::volume::Volume;

/// How long a daemon gets to exit by itself, and then after a signal.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const OOM_SCORE: &str = "/proc/self/oom_score_adj";

/// Starts the daemon with this process's own arguments, and waits until its mount responds.
pub(crate) fn start(dir: &VolumeDir) -> CodedResult<Ready> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("nexus-fuse").args(std::env::args_os().skip(1)).arg("--daemon").arg(&dir.0);
    let ready = spawn(command, Path::new("the driver's log"))?;
    if let Some(pid) = Pid::from_raw(ready.pid.cast_signed()) {
        thread::Builder::new().name("reaper".to_owned()).spawn(move || waitpid(Some(pid), WaitOptions::empty()))?;
    }
    Ok(ready)
}

/// Runs as the daemon of the volume whose state is in `dir`.
pub fn run(settings: &Settings, dir: &Path) -> ExitCode {
    let reporter = Reporter::begin();
    logger::init(settings.log);
    if let Err(error) = serve(settings, &VolumeDir(dir.to_owned()), &reporter) {
        reporter.report(&error);
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn serve(settings: &Settings, dir: &VolumeDir, reporter: &Reporter) -> CodedResult<()> {
    let _lock = dir.lock()?;
    // First, so that every process that the daemon starts is outside too.
    if let Some(root) = &settings.cgroups {
        cgroup::leave(root)?;
    }
    // The plugin's score would have Linux kill every pod of the node before a daemon of any size.
    if fs::read_to_string(OOM_SCORE)?.starts_with('-') {
        fs::write(OOM_SCORE, "0")?;
    }
    let volume = dir.volume()?.ok_or_else(|| error!(NotFound, "the volume has been unpublished"))?;
    let plan = plan(settings, dir, &volume)?;
    // Without a delegation, `close` tells each program whether the server has its changes.
    if plan.options.delegate {
        dir.set_loss("the mount's daemon has died")?;
    }
    let mut was_mounted = false;
    let result = remote::run_leaving_mount(&plan, volume.owning_group, &mut |ready| {
        was_mounted = true;
        reporter.ready(ready);
    });
    match &result {
        Err(error) if was_mounted && plan.options.delegate => dir.set_loss(&error.to_string())?,
        // The pod may have been writing to the end.
        Ok(()) if mount_at(&plan.target)?.is_some() => {}
        _ => drop(dir.take_loss()?),
    }
    result
}

fn plan(settings: &Settings, dir: &VolumeDir, volume: &Volume) -> CodedResult<Plan> {
    let option_list = format!("{},server_timeout={}", volume.options.join(","), settings.server_timeout.as_secs());
    Ok(Plan {
        target: volume.target.clone(),
        source: settings.server.addresses()?.join(","),
        endpoint: settings.server.endpoint_with(&Token::read(&dir.token_file(), "the driver")?)?,
        options: RemoteOptions { token_file: Some(dir.token_file()), ..RemoteOptions::parse(&option_list, false)? },
        option_list,
        level: settings.log,
        log: Some(dir.log_file()),
    })
}

/// Waits for the exit of a daemon whose mount is gone. It needs a signal if another mount namespace has a copy of that.
pub(crate) fn await_exit(dir: &VolumeDir) -> CodedResult<()> {
    if exits_within(dir, EXIT_TIMEOUT)? { Ok(()) } else { end(dir, Signal::TERM) }
}

/// Sends the daemon a signal, and waits for its exit.
pub(crate) fn end(dir: &VolumeDir, signal: Signal) -> CodedResult<()> {
    let Some(pid) = dir.daemon()? else { return Ok(()) };
    match kill_process(pid, signal) {
        Ok(()) | Err(Errno::SRCH) => {}
        Err(error) => return Err(error.into()),
    }
    if !exits_within(dir, SIGNAL_TIMEOUT)? {
        return Err(error!(Unavailable, "the mount's daemon (process {}) has not exited yet", pid.as_raw_nonzero()));
    }
    Ok(())
}

fn exits_within(dir: &VolumeDir, timeout: Duration) -> CodedResult<bool> {
    let deadline = Instant::now() + timeout;
    while dir.daemon()?.is_some() {
        if Instant::now() > deadline {
            return Ok(false);
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
}

/// The mount on a target, whether or not its daemon runs.
pub(crate) fn mount_at(target: &Path) -> CodedResult<Option<RemoteMount>> {
    let Some(target) = through_parent(target) else { return Ok(None) };
    match table::mount_at(&target)? {
        Some(entry) if entry.is_remote() => Ok(Some(RemoteMount { entry })),
        Some(_) => Err(error!(InvalidState, "another file system is mounted on {}", printable(&target))),
        None => Ok(None),
    }
}
