//! A daemon under test: runs in the foreground, is killed by pid, and never outlives its owner.

use std::fs::{self, OpenOptions};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal};

use crate::failure::{Check, During, Stop, ensure, fail};
use crate::status;
use crate::tool::{Tool, wait_until, without_credentials};
use crate::transport::Transport;

/// How long a daemon may take to start, recover or exit.
const TIMEOUT: Duration = Duration::from_secs(60);

/// What a daemon does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// It mounts a volume.
    Volume,
    /// It serves a volume to clients, and mounts nothing.
    Server,
    /// It mounts the files of a server, and opens no data directory.
    Client,
}

/// A mount of the daemon under test, with its own data directory.
pub struct Mount {
    role: Role,
    binary: PathBuf,
    data: PathBuf,
    point: PathBuf,
    /// The mount points that [`Mount::add`] has used.
    further: Vec<PathBuf>,
    options: Option<String>,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    transport: Option<Transport>,
    network: Option<PathBuf>,
    log: PathBuf,
    /// Behind a lock, so that a cluster can inject faults while threads share it.
    daemon: Mutex<Option<Child>>,
}

impl Mount {
    /// Describes a mount of `data` on `point`; [`Mount::start`] mounts it. The daemon's output is appended to `log`.
    pub fn new(binary: &Path, data: &Path, point: &Path, log: &Path) -> Mount {
        Mount {
            role: Role::Volume,
            binary: binary.to_owned(),
            data: data.to_owned(),
            point: point.to_owned(),
            further: Vec::new(),
            options: None,
            arguments: Vec::new(),
            environment: Vec::new(),
            transport: None,
            network: None,
            log: log.to_owned(),
            daemon: Mutex::default(),
        }
    }

    /// Sets what the daemon does. The arguments must name the address that it listens on or connects to.
    pub fn with_role(mut self, role: Role) -> Mount {
        self.role = role;
        self
    }

    /// Sets the mount options, in the syntax of `-o`.
    pub fn with_options(mut self, options: &str) -> Mount {
        self.options = Some(options.to_owned());
        self
    }

    /// Adds arguments to the `mount` command.
    pub fn with_arguments(mut self, arguments: &[&str]) -> Mount {
        self.add_arguments(arguments);
        self
    }

    /// Adds arguments in place, from the next start on.
    pub fn add_arguments(&mut self, arguments: &[&str]) {
        self.arguments.extend(arguments.iter().map(|argument| (*argument).to_owned()));
    }

    /// Removes arguments, from the next start on.
    pub fn remove_arguments(&mut self, arguments: &[&str]) {
        self.arguments.retain(|argument| !arguments.contains(&argument.as_str()));
    }

    /// Sets an environment variable for the daemon, and for `fsck`.
    pub fn with_variable(mut self, name: &str, value: &str) -> Mount {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Removes an environment variable.
    pub fn without_variable(mut self, name: &str) -> Mount {
        self.environment.retain(|(other, _)| other != name);
        self
    }

    /// Sets an environment variable in place, from the next start on.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_owned(), value.to_owned()));
    }

    /// Removes an environment variable in place, from the next start on.
    pub fn remove_variable(&mut self, name: &str) {
        self.environment.retain(|(other, _)| other != name);
    }

    /// Replaces the program under test, from the next start on.
    pub fn set_binary(&mut self, binary: &Path) {
        self.binary = binary.to_owned();
    }

    /// Selects the FUSE transport. [`Mount::start`] verifies that the daemon uses it.
    pub fn with_transport(mut self, transport: Option<Transport>) -> Mount {
        self.transport = transport;
        self
    }

    /// Runs the daemon in a network namespace, given as a file in /run/netns.
    pub fn in_network(mut self, namespace: &Path) -> Mount {
        self.network = Some(namespace.to_owned());
        self
    }

    /// The program under test, with the daemon's environment.
    pub fn program(&self) -> Tool {
        let tool = Tool::new(&self.binary);
        self.environment.iter().fold(tool, |tool, (name, value)| tool.env(name, value))
    }

    /// The program under test, with the daemon's environment and in its network namespace.
    pub(crate) fn program_in_network(&self) -> Tool {
        let Some(namespace) = &self.network else { return self.program() };
        let tool = Tool::new("nsenter").arg(format!("--net={}", namespace.display())).arg(&self.binary);
        self.environment.iter().fold(tool, |tool, (name, value)| tool.env(name, value))
    }

    /// The command that turns `dir` into a zone, and prints an invitation.
    pub fn share(&self, dir: impl AsRef<Path>) -> Tool {
        self.program_in_network().arg("share").arg(dir.as_ref())
    }

    /// The command that joins a zone at `dir`.
    pub fn join(&self, invitation: &str, dir: impl AsRef<Path>) -> Tool {
        self.program_in_network().args(["join", invitation.trim()]).arg(dir.as_ref())
    }

    /// The mount point.
    pub fn point(&self) -> &Path {
        &self.point
    }

    /// The data directory.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Starts the daemon and waits until the mount responds.
    pub fn start(&mut self) -> Check {
        self.start_shared()
    }

    pub(crate) fn start_shared(&self) -> Check {
        let logged = fs::metadata(&self.log).map_or(0, |log| log.len() as usize);
        self.spawn()?;
        if self.role != Role::Volume {
            let ready = if self.role == Role::Server { "listening on " } else { "mounted at " };
            return wait_until("the daemon is ready", TIMEOUT, || {
                ensure!(self.is_alive()?, "the daemon exited: {}", self.log_tail());
                let log = fs::read(&self.log)?;
                let mut lines = log.get(logged..).unwrap_or_default().split(|byte| *byte == b'\n');
                Ok(lines.any(|line| line.starts_with(ready.as_bytes())))
            });
        }
        let point = self.point.clone();
        wait_until("the mount responds", TIMEOUT, || {
            ensure!(self.is_alive()?, "the daemon exited: {}", self.log_tail());
            Ok(is_mount_point(&point)? && fs::metadata(&point).is_ok())
        })?;
        self.check_daemon()
    }

    /// Verifies that this daemon responds, not one whose mount was just aborted, and that it uses the requested
    /// transport. A silent fallback would test something else.
    fn check_daemon(&self) -> Check {
        let pid = self.pid()?;
        wait_until("the daemon reports its status", TIMEOUT, || {
            ensure!(self.is_alive()?, "the daemon exited: {}", self.log_tail());
            // There is no status until the control socket exists.
            let status = status::volume(self)?;
            if status.get("pid").is_none_or(|reported| *reported != pid) {
                return Ok(false);
            }
            if let Some(transport) = self.transport {
                let used = status.pointer("/mounts/0/transport");
                ensure!(
                    used.is_some_and(|used| *used == transport.to_string()),
                    "not mounted over {transport}: {status}"
                );
            }
            Ok(true)
        })
    }

    /// Starts the daemon without waiting for the mount.
    pub fn launch(&mut self) -> Check {
        self.spawn()
    }

    fn spawn(&self) -> Check {
        ensure!(!self.is_alive()?, "the daemon is running already");
        let words = OpenOptions::new().create(true).append(true).open(&self.log)?;
        // `ip netns exec` would also create a mount namespace, and hide the mount from the test.
        let mut command = match &self.network {
            Some(namespace) => {
                let mut command = without_credentials("nsenter");
                command.arg(format!("--net={}", namespace.display())).arg(&self.binary);
                command
            }
            None => without_credentials(&self.binary),
        };
        let options = match &self.options {
            Some(more) => format!("allow_other,{more}"),
            None => "allow_other".to_owned(),
        };
        match self.role {
            Role::Volume => command.args(["mount", "-f", "-o", &options, "--data"]).arg(&self.data).arg(&self.point),
            Role::Server => command.args(["serve", "--data"]).arg(&self.data),
            Role::Client => command.args(["mount", "-f", "-o", &options]).arg(&self.point),
        };
        if let Some(transport) = self.transport {
            command.args(["--transport", &transport.to_string()]);
        }
        command.args(&self.arguments).envs(self.environment.iter().cloned());
        command.stdin(Stdio::null()).stdout(words.try_clone()?).stderr(words).process_group(0);
        let child = command.spawn().during(format!("cannot start {}", self.binary.display()))?;
        *self.daemon() = Some(child);
        Ok(())
    }

    /// Has the running daemon mount its volume at `point` too. [`Mount::stop`] and [`Mount::kill`] remove that mount as
    /// well, and [`Mount::start`] does not restore it.
    pub fn add(&mut self, point: &Path, options: &str) -> Check {
        ensure!(self.is_alive()?, "the daemon is not running");
        self.further.push(point.to_owned());
        let tool = self.program().args(["mount", "--data"]).arg(&self.data).arg(point);
        if options.is_empty() { tool } else { tool.args(["-o", options]) }.ok().map(drop)
    }

    /// Mounts a branch at `point`, as [`Mount::add`] mounts the volume. With `of`, it is first created of that directory.
    pub fn add_branch(&mut self, of: Option<&Path>, name: &str, point: &Path) -> Check {
        if !self.further.iter().any(|known| known == point) {
            self.further.push(point.to_owned());
        }
        let tool = self.program().within(&self.point).arg("branch");
        let tool = match of {
            Some(dir) => tool.arg("create").arg(dir),
            None => tool.arg("mount"),
        };
        tool.args([name, "--at"]).arg(point).ok().map(drop)
    }

    /// Unmounts the branch at `point`, and removes it.
    pub(crate) fn remove_branch(&self, name: &str, point: &Path) -> Check {
        self.program().arg("umount").arg(point).ok()?;
        self.program().within(&self.point).args(["branch", "rm", name]).ok().map(drop)
    }

    fn daemon(&self) -> MutexGuard<'_, Option<Child>> {
        self.daemon.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The daemon's process id.
    pub fn pid(&self) -> Check<u32> {
        match &*self.daemon() {
            Some(child) => Ok(child.id()),
            None => fail!("the daemon is not running"),
        }
    }

    /// Whether the daemon is running.
    pub fn is_running(&mut self) -> Check<bool> {
        self.is_alive()
    }

    fn is_alive(&self) -> Check<bool> {
        Ok(match &mut *self.daemon() {
            Some(child) => child.try_wait()?.is_none(),
            None => false,
        })
    }

    /// Hands the daemon's process to the caller, who must end it. Another daemon can then be started.
    pub fn take_daemon(&mut self) -> Check<Child> {
        self.daemon().take().ok_or_else(|| Stop::Failed("the daemon is not running".to_owned()))
    }

    /// Detaches the dead mount that an exited daemon left behind.
    pub fn clear(&self) -> Check {
        ensure!(self.daemon().is_none(), "the daemon is running");
        self.detach()
    }

    /// Kills the daemon with SIGKILL and detaches the dead mount.
    pub fn kill(&mut self) -> Check {
        self.kill_shared()
    }

    pub(crate) fn kill_shared(&self) -> Check {
        if let Some(mut child) = self.daemon().take() {
            // Kill only this process, not its group: helpers in the group may clean up after it.
            child.kill()?;
            child.wait()?;
        }
        self.detach()
    }

    /// Unmounts with umount(2), or sends SIGTERM if nothing is mounted. The daemon must then exit successfully.
    pub fn stop(&mut self) -> Check {
        ensure!(self.is_alive()?, "the daemon exited early: {}", self.log_tail());
        if self.role == Role::Server {
            signal(self.pid()?, Signal::TERM)?;
            return self.ended();
        }
        for point in self.further.iter().rev() {
            if is_mount_point(point)? {
                unmount(point)?;
            }
        }
        unmount(&self.point)?;
        self.ended()
    }

    /// Waits for the daemon to exit successfully after an unmount.
    pub fn ended(&mut self) -> Check {
        self.ended_shared()
    }

    pub(crate) fn ended_shared(&self) -> Check {
        let mut ended = None;
        wait_until("the daemon exits", TIMEOUT, || {
            ended = match &mut *self.daemon() {
                Some(child) => child.try_wait()?,
                None => fail!("the daemon is not running"),
            };
            Ok(ended.is_some())
        })?;
        *self.daemon() = None;
        match ended {
            Some(status) if status.success() => Ok(()),
            _ => Err(Stop::Failed(format!("the daemon exited with {ended:?}: {}", self.log_tail()))),
        }
    }

    /// Runs `fsck --deep` on the data directory. The daemon must be stopped.
    pub fn fsck(&self) -> Check {
        self.program().args(["fsck", "--deep"]).arg(&self.data).run()?.check().during("fsck")
    }

    /// Fails if the daemon has logged an error.
    pub fn check_log(&self) -> Check {
        let output = fs::read(&self.log)?;
        let output = String::from_utf8_lossy(&output);
        let errors: Vec<&str> =
            output.lines().filter(|line| line.contains(" ERROR ") || line.contains("panicked")).collect();
        ensure!(errors.is_empty(), "the daemon logged errors: {}", errors.join(" | "));
        Ok(())
    }

    /// The daemon's whole log.
    pub fn log(&self) -> Check<String> {
        Ok(fs::read_to_string(&self.log)?)
    }

    /// The last lines of the daemon's log.
    pub fn log_tail(&self) -> String {
        let output = fs::read(&self.log).unwrap_or_default();
        let output = String::from_utf8_lossy(&output);
        let lines: Vec<&str> = output.lines().collect();
        lines.iter().skip(lines.len().saturating_sub(8)).copied().collect::<Vec<_>>().join(" | ")
    }

    /// The daemon's anonymous resident memory, in KiB.
    pub fn memory_kib(&self) -> Check<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()?))?;
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        match line.and_then(|rest| rest.trim().strip_suffix(" kB")).map(str::parse) {
            Some(Ok(kib)) => Ok(kib),
            _ => fail!("/proc reports no RssAnon for the daemon"),
        }
    }

    fn detach(&self) -> Check {
        if self.role == Role::Client {
            // A killed client leaves its control socket behind, which is named after the mount's device.
            let (table, point) = (fs::read_to_string("/proc/self/mountinfo")?, self.point.to_string_lossy());
            let lines = table.lines().filter(|line| line.split(' ').nth(4) == Some(&point));
            for device in lines.filter_map(|line| line.split(' ').nth(2)) {
                let _ = fs::remove_file(format!("/run/nexus-remote/{device}.sock"));
            }
        }
        for point in self.further.iter().rev().chain([&self.point]) {
            while is_mount_point(point)? {
                rustix::mount::unmount(point, UnmountFlags::DETACH).during("cannot detach the dead mount")?;
            }
        }
        Ok(())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if (self.daemon().is_some() || is_mount_point(&self.point).unwrap_or(true))
            && let Err(error) = self.kill()
        {
            eprintln!("cannot clean up {}: {error:?}", self.point.display());
        }
    }
}

/// Unmounts `point` with umount(2), as soon as it is not busy.
fn unmount(point: &Path) -> Check {
    wait_until("the mount is no longer busy", TIMEOUT, || match rustix::mount::unmount(point, UnmountFlags::empty()) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::BUSY) => Ok(false),
        Err(error) => Err(error.into()),
    })
}

/// Whether something is mounted on `point`.
pub fn is_mount_point(point: &Path) -> Check<bool> {
    let table = fs::read_to_string("/proc/self/mounts")?;
    let wanted = point.to_string_lossy().replace(' ', "\\040");
    Ok(table.lines().any(|line| line.split(' ').nth(1) == Some(wanted.as_str())))
}

/// Waits until Linux has ended the connection of a mount whose daemon was killed. The daemon's helper process and its
/// rings hold the connection a little longer, and a call that starts meanwhile fails with ECONNABORTED, not ENOTCONN.
pub fn wait_until_disconnected(point: &Path) -> Check {
    wait_until("the mount is disconnected", TIMEOUT, || {
        Ok(rustix::fs::statfs(point).err() == Some(rustix::io::Errno::NOTCONN))
    })
}

/// Sends a signal to a process that we started. After SIGSTOP, it waits until the process can do no more work.
pub fn signal(pid: u32, signal: Signal) -> Check {
    let Some(process) = Pid::from_raw(pid as i32) else { fail!("{pid} is not a process id") };
    rustix::process::kill_process(process, signal)?;
    if signal != Signal::STOP {
        return Ok(());
    }
    // The other threads keep responding until the one that received the signal has run. A thread that waits for a disk
    // or a mount (D) stops when its call returns.
    wait_until("the process is suspended", TIMEOUT, || is_all(pid, &['T', 't', 'D', 'Z', 'X']))
}

/// Whether every thread of a process is in one of `states`, given as the letters of ps(1).
pub fn is_all(pid: u32, states: &[char]) -> Check<bool> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    let mut lines = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    Ok(lines.all(|line| line.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(states))))
}
