//! Asks systemd for a transient scope whose subtree is delegated to the caller.
//!
//! systemd removes a scope as soon as it is empty, and with it the counters that tell why the command ended. So an
//! idle `cat`, the keeper, stays in the scope, outside the limits. It reads a pipe from the caller, and ends with it.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::unistd::{Pid, geteuid};

use super::group::{self, create_dir, write};
use super::hierarchy::{Hierarchies, Location};

/// The time that systemd gets to answer, and again to move the processes.
const TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The caller's `PATH` may include directories that a sandboxed command has written to.
const PATH: &str = "/usr/bin:/bin:/run/current-system/sw/bin";

/// A scope that lasts at least as long as this value.
pub(super) struct Scope {
    pub dir: PathBuf,
    _keeper: Keeper,
}

impl Scope {
    /// Starts a scope in which `init` is the only process that is not in a child cgroup.
    pub(super) fn start(own: &Location, init: Pid) -> io::Result<Scope> {
        let keeper = Keeper::start()?;
        let keeper_pid = Pid::from_raw(keeper.0.id().cast_signed());
        let unit = format!("{}.scope", group::name(init));
        let mut properties = vec![["Delegate", "b", "true"]];
        if let Some(slice) = slice(own, geteuid().is_root()) {
            properties.push(["Slice", "s", slice]);
        }
        request(&unit, &[keeper_pid, init], &properties)?;
        wait_until_in(&unit, keeper_pid)?;
        let dir = wait_until_in(&unit, init)?;
        create_dir(&dir.join("keeper"))?;
        write(&dir.join("keeper/cgroup.procs"), keeper_pid)?;
        Ok(Scope { dir, _keeper: keeper })
    }
}

/// Asks the caller's manager for a scope with these processes. Each property is a name, a D-Bus type and a value.
pub(super) fn request(unit: &str, processes: &[Pid], properties: &[[&str; 3]]) -> io::Result<()> {
    let mut busctl = command("busctl");
    if !geteuid().is_root() {
        busctl.arg("--user");
        if std::env::var_os("XDG_RUNTIME_DIR").is_none() {
            busctl.env("XDG_RUNTIME_DIR", format!("/run/user/{}", geteuid()));
        }
    }
    busctl.arg(format!("--timeout={}", TIMEOUT.as_secs()));
    busctl.args(["call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"]);
    busctl.args(["org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))", unit, "fail"]);
    // Each array starts with its length: the properties, the process ids, and at the end the auxiliary units.
    busctl.arg((properties.len() + 2).to_string());
    busctl.args(["PIDs", "au", &processes.len().to_string()]).args(processes.iter().map(Pid::to_string));
    busctl.args(["CollectMode", "s", "inactive-or-failed"]).args(properties.as_flattened());
    let output = busctl.arg("0").output().map_err(|error| cannot_run("busctl", &error))?;
    if !output.status.success() {
        let cause = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("systemd did not start a scope: {}", cause.trim())));
    }
    Ok(())
}

struct Keeper(Child);

impl Keeper {
    fn start() -> io::Result<Keeper> {
        let mut cat = command("cat");
        // Signals from the terminal do not reach another process group.
        cat.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        cat.spawn().map(Keeper).map_err(|error| cannot_run("cat", &error))
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Whether systemd decides which children the cgroup has, and which controllers they get.
pub(super) fn is_managed(dir: &Path) -> bool {
    is_slice(dir) || is_user_manager(dir)
}

/// What to do if no scope starts.
pub(super) fn advice() -> &'static str {
    if geteuid().is_root() {
        "Check that systemd and its D-Bus service are running"
    } else {
        "Install dbus-user-session and log in again, or have root run `loginctl enable-linger` for this user"
    }
}

/// The caller's slice, whose limits then cover the scope too, if it belongs to the manager that is asked.
pub(super) fn slice(own: &Location, is_root: bool) -> Option<&str> {
    let user_manager = own.ancestors().find(|dir| is_user_manager(dir));
    let is_users = |dir: &Path| user_manager.is_some_and(|manager| dir.starts_with(manager));
    own.ancestors().find(|dir| is_slice(dir) && is_users(dir) != is_root)?.file_name()?.to_str()
}

fn is_slice(dir: &Path) -> bool {
    dir.extension().is_some_and(|extension| extension == "slice")
}

fn is_user_manager(dir: &Path) -> bool {
    dir.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"user@"))
}

/// Returns the unit's cgroup. systemd answers when it has queued the job, before it moves the processes.
pub(super) fn wait_until_in(unit: &str, process: Pid) -> io::Result<PathBuf> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if let Some(location) = Hierarchies::of(process)?.v2().filter(|location| location.dir.ends_with(unit)) {
            return Ok(location.dir);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(io::Error::other(format!("systemd did not move process {process} to {unit} within {} s", TIMEOUT.as_secs())))
}

fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", PATH).current_dir("/");
    command
}

fn cannot_run(program: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("failed to run {program}: {error}"))
}
