//! Starts the daemon in the background. The command re-executes itself, then waits on a pipe (the daemon's standard
//! output) for a report that the mount is ready or has failed.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::BorrowedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use nexus_errors::{CodedError, CodedResult, ErrorCode, error};
use nexus_server::ServerSettings;
use rustix::io::FdFlags;
use serde::{Deserialize, Serialize};

use super::plan::Plan;
use crate::mounting::table;
use crate::restart::send;

/// Maximum size of the report.
const MAX_REPORT_BYTES: u64 = 64 << 10;

/// The environment variable for glibc's tunables, and the tunable to add.
const TUNABLES: (&str, &str) = ("GLIBC_TUNABLES", "glibc.pthread.rseq=0");

/// The daemon's report that the mount is ready.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ready {
    /// The daemon's process id.
    pub pid: u32,
    /// The mount point.
    pub target: PathBuf,
    /// The data directory.
    pub data: PathBuf,
    /// Whether the volume was just created.
    pub made: bool,
    /// Whether the volume is volatile: lost when the daemon exits.
    pub throwaway: bool,
    /// Warnings for the user.
    pub notes: Vec<String>,
}

/// The daemon's line on the pipe. A second one with the [`CodedError`] follows a failure. A supervisor outlives the
/// upgrades of its daemon, so a program of any earlier release may read these lines.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Report {
    Ready(Ready),
    Failed(String),
}

/// Starts a daemon and waits until its mount is ready. On an error, no daemon is left running. The URLs of the services'
/// stores may contain passwords, so they go into its environment, which other users cannot read, and not its arguments.
/// `flags` are further flags of `mount`.
pub fn start(plan: &Plan, flags: &[&str]) -> CodedResult<Ready> {
    nexus_server::distro::check(&plan.config, &plan.extras.stores, &plan.extras.composition)?;
    spawn(command("/proc/self/exe".as_ref(), plan, flags), &plan.daemon_log())
}

/// Starts the daemon that `command` describes and that logs to `log`, and waits for its report.
pub fn spawn(command: Command, log: &Path) -> CodedResult<Ready> {
    spawn_with_input(command, Stdio::null(), log)
}

/// Starts a daemon as [`spawn`] does, with a standard input.
pub(super) fn spawn_with_input(mut command: Command, input: Stdio, log: &Path) -> CodedResult<Ready> {
    command.env(TUNABLES.0, tunables(std::env::var_os(TUNABLES.0)));
    let cannot = |error: io::Error| CodedError::from(error).context("cannot start the daemon");
    close_inherited_fds_on_exec().map_err(cannot)?;
    let (reports, pipe) = io::pipe().map_err(cannot)?;
    let mut child = command.stdin(input).stdout(pipe).spawn().map_err(cannot)?;
    drop(command);
    let mut line = Vec::new();
    // The `Command` that held the pipe's write end has been dropped, so the read ends if the daemon dies.
    let mut reports = BufReader::new(reports.take(MAX_REPORT_BYTES));
    let read = reports.read_until(b'\n', &mut line);
    match read.map(|_| serde_json::from_slice(&line)) {
        Ok(Ok(Report::Ready(ready))) => Ok(ready),
        Ok(Ok(Report::Failed(problem))) => {
            let _ = child.wait();
            // Reading more could block: the daemon's children may have inherited the pipe.
            Err(serde_json::from_slice(reports.buffer())
                .unwrap_or_else(|_| CodedError::new(ErrorCode::Unknown, problem)))
        }
        _ => {
            let ended = child.wait().map_or_else(|error| error.to_string(), describe);
            Err(error!(CommandFailed, "the daemon {ended} before the mount was ready; see {}", log.display()))
        }
    }
}

/// Sets close-on-exec on all inherited descriptors except the standard streams, so that the daemon does not keep them
/// open (a script's lock file, for example).
fn close_inherited_fds_on_exec() -> io::Result<()> {
    let open: Vec<i32> = std::fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|fd| *fd > 2)
        .collect();
    for fd in open {
        #[expect(unsafe_code, reason = "the number is only passed to fcntl(2), which returns EBADF if it is closed")]
        let fd = unsafe { BorrowedFd::borrow_raw(fd) };
        match rustix::io::fcntl_setfd(fd, FdFlags::CLOEXEC) {
            Ok(()) | Err(rustix::io::Errno::BADF) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Returns the settings without those that must act only once. The volume has recorded its limits and services, which
/// commands may have changed since.
pub(super) fn for_later_start(plan: &Plan) -> Plan {
    let mut plan = plan.clone();
    plan.config.accept_outdated = false;
    let lasting = plan.config.options.split(',').filter(|option| !option.starts_with(nexus::config::KEEP_BACKUPS));
    plan.config.options = lasting.collect::<Vec<_>>().join(",");
    plan.config.store_limits = Default::default();
    plan.extras.composition.services = None;
    plan
}

pub(super) fn command(program: &Path, plan: &Plan, flags: &[&str]) -> Command {
    let Plan { config, extras, .. } = plan;
    let mut command = Command::new(program);
    command.arg0("nexus-fuse").arg("mount").arg("--daemon").arg(&plan.source).args(flags);
    // Credentials are looked up under HOME, which is unset when /etc/fstab is mounted at boot.
    command.envs(std::env::home_dir().map(|home| ("HOME", home)));
    command.envs(extras.stores.to_environment()).env_remove(nexus_control::TOKEN_VARIABLE);
    nexus_server::distro::pass_on(&extras.composition, &mut command);
    command.arg("--data").arg(&config.data);
    command.arg("--metastore").arg(config.drivers.metastore.to_string());
    match &config.cloud {
        Some(place) => command.arg("--store").arg(place.url.to_string()),
        None => command.arg("--object-store").arg(config.drivers.object_store.to_string()),
    };
    for (flag, value) in [("--endpoint", &config.endpoint), ("--region", &config.region)] {
        if let Some(value) = value {
            command.arg(flag).arg(value);
        }
    }
    if config.volatile {
        command.arg("--volatile");
    }
    if config.accept_outdated {
        command.arg("--accept-outdated");
    }
    command.arg("--store-cache").arg(config.store_cache.to_string());
    command.arg("--store-fsync").arg(nexus::config::fsync_name(config.store_fsync));
    command.arg("--store-backup").arg(config.store_backup.to_string());
    if let Some(compression) = config.store_compression {
        command.arg("--store-compression").arg(nexus::config::compression_name(compression));
    }
    if let Some(key) = &config.store_key {
        command.arg("--store-key").arg(key.to_string());
    }
    let nexus::config::LimitsChange { max_requests, upload, download } = config.store_limits;
    if let Some(count) = max_requests {
        command.arg("--store-max-requests").arg(count.to_string());
    }
    for (flag, rate) in [("--store-upload-limit", upload), ("--store-download-limit", download)] {
        if let Some(rate) = rate {
            command.arg(flag).arg(rate.to_string());
        }
    }
    command.arg("--memory").arg(config.memory.to_string());
    if let Some(cache) = config.cache {
        command.arg("--cache").arg(cache.to_string());
    }
    for (flag, path) in [("--config", &extras.config_file), ("--shared-socket", &extras.shared_socket)] {
        if let Some(path) = path {
            command.arg(flag).arg(path);
        }
    }
    if let Some(ServerSettings { address, limits, certificate }) = &extras.server {
        command.arg("--serve").arg(address.to_string());
        command.arg("--lease").arg(format!("{}ms", limits.lease.as_millis()));
        command.arg("--max-connections").arg(limits.connections.to_string());
        command.arg("--max-client-connections").arg(limits.connections_per_principal.to_string());
        command.arg("--max-client-handles").arg(limits.handles.to_string());
        if let Some(count) = limits.branches {
            command.arg("--max-branches").arg(count.to_string());
        }
        if let Some((chain, key)) = certificate {
            command.arg("--tls-cert").arg(chain).arg("--tls-key").arg(key);
        }
    }
    command.arg("--log").arg(config.log.to_string());
    if !config.options.is_empty() {
        command.arg("-o").arg(&config.options);
    }
    command.arg("--").arg(&plan.target);
    command
}

/// The daemon's glibc tunables, which switch restartable sequences off. Nexus does not use them, and with them Linux
/// writes to a thread's memory each time it is scheduled, which costs about 5% of a request.
fn tunables(given: Option<OsString>) -> OsString {
    let mut tunables = given.filter(|given| !given.is_empty()).map_or_else(OsString::new, |mut given| {
        given.push(":");
        given
    });
    tunables.push(TUNABLES.1);
    tunables
}

pub(super) fn describe(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (_, Some(signal)) => format!("was killed by signal {signal}"),
        (Some(code), _) => format!("exited with status {code}"),
        (None, None) => "exited".to_owned(),
    }
}

/// The daemon's end of the pipe.
pub struct Reporter {
    /// The daemon logs to the standard error of its supervisor.
    pub keeps_stderr: bool,
}

impl Reporter {
    /// Starts a new session, detached from the terminal. Standard output is the pipe.
    pub fn begin() -> Reporter {
        Reporter::begin_for(Path::new(""))
    }

    /// Begins as [`Reporter::begin`] does, for a mount on `target`. An automounter lets only its own process group pass,
    /// and any other would wait for the very mount that it is making. The session then starts once the mount is ready.
    pub fn begin_for(target: &Path) -> Reporter {
        if !table::mount_at(target).is_ok_and(|top| top.is_some_and(|top| top.fs_type == "autofs")) {
            // Fails only if this process is already a group leader, which is harmless.
            let _ = rustix::process::setsid();
        }
        // The process was started as /proc/self/exe, and would otherwise be named "exe".
        let _ = rustix::thread::set_name(c"nexus-fuse");
        Reporter { keeps_stderr: false }
    }

    /// Reports that the mount is ready, and releases the standard streams.
    pub fn ready(&self, ready: &Ready) {
        let _ = rustix::process::setsid();
        // Release everything but the pipe first, so that the daemon is fully detached when the command returns.
        let null = detach_stdio(self.keeps_stderr)
            .inspect_err(|error| tracing::warn!("cannot detach from the terminal: {error}"));
        self.send(&Report::Ready(ready.clone()), None);
        if let Ok(null) = null
            && let Err(error) = rustix::stdio::dup2_stdout(&null)
        {
            tracing::warn!("cannot close the report pipe: {error}");
        }
    }

    /// Reports that mounting failed.
    pub fn report(&self, error: &CodedError) {
        self.send(&Report::Failed(error.to_string()), Some(error));
    }

    fn send(&self, report: &Report, error: Option<&CodedError>) {
        let write = || -> io::Result<()> {
            // One write, so that both lines arrive together.
            let mut lines = Vec::new();
            send(&mut lines, report)?;
            error.map_or(Ok(()), |error| send(&mut lines, error))?;
            let mut stdout = io::stdout().lock();
            stdout.write_all(&lines)?;
            stdout.flush()
        };
        if let Err(error) = write() {
            // The command was interrupted. The mount is unaffected.
            tracing::warn!("cannot report to the mount command: {error}");
        }
    }
}

/// Redirects standard input and error to /dev/null, and changes to `/` so that no file system is kept busy. Returns
/// /dev/null.
fn detach_stdio(keeps_stderr: bool) -> io::Result<File> {
    let null = OpenOptions::new().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    if !keeps_stderr {
        rustix::stdio::dup2_stderr(&null)?;
    }
    std::env::set_current_dir("/")?;
    Ok(null)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tunables_are_appended_to_existing_ones() {
        assert_eq!(tunables(None), "glibc.pthread.rseq=0");
        assert_eq!(tunables(Some("".into())), "glibc.pthread.rseq=0");
        assert_eq!(tunables(Some("glibc.malloc.check=1".into())), "glibc.malloc.check=1:glibc.pthread.rseq=0");
    }
}
