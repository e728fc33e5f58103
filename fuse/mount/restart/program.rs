//! Chooses the binary of the next daemon, checks it, and talks to it.

use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal};
use serde::Serialize;
use serde::de::DeserializeOwned;

use nexus_server::mountinfo as table;

use super::{OLDEST_RELEASE, VERSION};

/// The first argument of a process that only says whether it accepts a version and the further arguments.
pub const PROBE_FLAG: &str = "--can-take-over";
/// The first argument of the next daemon.
pub const TAKE_OVER_FLAG: &str = "--take-over";
/// The running binary, even if its file has been replaced.
pub(crate) const RUNNING: &str = "/proc/self/exe";
const MAX_MESSAGE_BYTES: u64 = 1 << 20;

/// Where upgrades of this program appear. It is not set in other programs that embed the daemon.
static INSTALLED: Mutex<Option<PathBuf>> = Mutex::new(None);

/// Records the path of the running binary, before an upgrade can rename it.
pub fn remember() {
    if let Ok(path) = std::env::current_exe() {
        let path = path.as_os_str().as_bytes();
        set_installed(OsStr::from_bytes(path.strip_suffix(b" (deleted)").unwrap_or(path)).into());
    }
}

pub(crate) fn set_installed(path: PathBuf) {
    *INSTALLED.lock() = Some(path);
}

pub(crate) fn installed() -> CodedResult<PathBuf> {
    INSTALLED.lock().clone().ok_or_else(|| error!(Unsupported, "the daemon is part of another program"))
}

/// Checks that `path` can be trusted as much as the running binary, and that it can take over with `arguments`.
pub(crate) fn check(path: &Path, arguments: &[OsString], timeout: Duration) -> CodedResult<()> {
    let check = || -> CodedResult<()> {
        let real = path.canonicalize()?;
        if table::containing(&real)?.is_some_and(|mount| mount.is_ours() || mount.is_remote()) {
            return Err(error!(InvalidInput, "it is inside a Nexus mount"));
        }
        let (file, running) = (real.metadata()?, std::fs::metadata(RUNNING)?);
        if file.mode() & 0o002 != 0 || ![0, rustix::process::geteuid().as_raw(), running.uid()].contains(&file.uid()) {
            return Err(error!(PermissionDenied, "another user can change it"));
        }
        Candidate::start(Command::new(path).arg(PROBE_FLAG).args(arguments))?.ask::<()>(&VERSION, timeout)
    };
    check().with_context(|| format!("{} cannot take over", printable(path)))
}

/// A child with a socket as its standard input. Dropping it kills its process group, unless it was confirmed.
pub(crate) struct Candidate {
    child: Option<Child>,
    socket: UnixStream,
}

impl Candidate {
    pub(super) fn start(command: &mut Command) -> CodedResult<Candidate> {
        let (socket, theirs) = UnixStream::pair()?;
        let spawned = command.arg0("nexus-fuse").process_group(0).stdin(OwnedFd::from(theirs)).spawn();
        // Closes this process's copy of the child's end.
        command.stdin(Stdio::null());
        Ok(Candidate { child: Some(spawned?), socket })
    }

    /// Sends a message, and waits for the result.
    pub(super) fn ask<T: DeserializeOwned>(&self, message: &impl Serialize, timeout: Duration) -> CodedResult<T> {
        let sent = self.socket.set_read_timeout(Some(timeout)).and_then(|()| super::send(&self.socket, message));
        // Every release sends its error as text.
        let response: Result<T, String> =
            sent.and_then(|()| receive(&self.socket)).map_err(|error| match error.kind() {
                io::ErrorKind::WouldBlock => error!(TimedOut, "it did not respond within {} s", timeout.as_secs_f32()),
                io::ErrorKind::InvalidData => error!(Protocol, "its response is invalid ({error})"),
                _ => error!(CommandFailed, "it exited without a response"),
            })?;
        response.or_code(ErrorCode::CommandFailed)
    }

    /// Tells the child to go ahead, and returns its process id.
    pub(super) fn confirm(mut self) -> CodedResult<u32> {
        let child = super::send(&self.socket, &()).ok().and_then(|()| self.child.take());
        child.map(|child| child.id()).ok_or_else(|| error!(CommandFailed, "it exited before it served a request"))
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = rustix::process::kill_process_group(Pid::from_child(child), Signal::KILL);
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

/// Takes the socket of a [`Candidate`] away from this process's standard input.
pub(crate) fn parent_socket() -> io::Result<UnixStream> {
    let socket = rustix::stdio::stdin().try_clone_to_owned()?;
    rustix::stdio::dup2_stdin(std::fs::File::open("/dev/null")?)?;
    Ok(socket.into())
}

/// Reads one line of JSON, after which the sender must wait for a response.
pub(crate) fn receive<T: DeserializeOwned>(socket: &UnixStream) -> io::Result<T> {
    let mut line = Vec::new();
    BufReader::new(socket.take(MAX_MESSAGE_BYTES)).read_until(b'\n', &mut line)?;
    Ok(serde_json::from_slice(&line)?)
}

/// Responds to `check`. `parsed` says whether the arguments are valid.
pub fn answer_probe(parsed: CodedResult<()>) -> io::Result<()> {
    let socket = parent_socket()?;
    // The daemon has made the socket, whereas this process's parent may be a script.
    let daemon = rustix::net::sockopt::socket_peercred(&socket)?.pid;
    answer_daemon(&socket, Command::new(format!("/proc/{}/exe", daemon.as_raw_nonzero())).arg0("nexus-fuse"), parsed)
}

/// A daemon asks before it pauses its mounts, so after a refusal it goes on unchanged. `program` runs its binary.
fn answer_daemon(socket: &UnixStream, program: &mut Command, parsed: CodedResult<()>) -> io::Result<()> {
    let version = receive(socket)?;
    let accepted = check_release(program).and(check_version(version)).and(parsed);
    super::send(socket, &accepted.map_err(|error| error.to_string()))
}

/// Refuses a program that says that it is too old. One that does not say may try: if its state cannot be read, it
/// takes its mounts back.
fn check_release(program: &mut Command) -> CodedResult<()> {
    let printed = program.arg("--version").stdin(Stdio::null()).output().map(|output| output.stdout);
    let printed = String::from_utf8_lossy(printed.as_deref().unwrap_or_default());
    let Some(release) = printed.trim().strip_prefix("nexus-fuse ") else { return Ok(()) };
    let mut numbers = release.split('.').map(str::parse::<u32>);
    if let (Some(Ok(major)), Some(Ok(minor))) = (numbers.next(), numbers.next())
        && (major, minor) < OLDEST_RELEASE
    {
        let oldest = format!("{}.{}.0", OLDEST_RELEASE.0, OLDEST_RELEASE.1);
        return Err(error!(Unsupported, "the daemon is version {}, which is older than {oldest}", printable(release))
            .hint(format!(
                "upgrade it to {oldest} first, one release at a time, or stop it and start this release on the same data"
            )));
    }
    Ok(())
}

pub(super) fn check_version(version: u32) -> CodedResult<()> {
    if version != VERSION {
        return Err(error!(Unsupported, "it cannot read version {version} of the daemon's state")
            .hint("unmount, and mount again"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answer that a daemon gets, which sends `version` and whose program runs `script`.
    fn probe(version: u32, script: &str, parsed: CodedResult<()>) -> Result<(), String> {
        let (daemon, candidate) = UnixStream::pair().unwrap();
        crate::restart::send(&daemon, &version).unwrap();
        answer_daemon(&candidate, Command::new("sh").args(["-c", script]), parsed).unwrap();
        receive(&daemon).unwrap()
    }

    #[test]
    fn a_daemon_older_than_0_5_0_is_refused_with_the_way_to_upgrade() {
        for (version, release) in [(1, "0.1.0"), (2, "0.2.0"), (2, "0.4.0")] {
            let bad_flag = Err(error!(InvalidInput, "unknown flag"));
            let refusal = probe(version, &format!("echo nexus-fuse {release}"), bad_flag).unwrap_err();
            assert!(refusal.starts_with(&format!("the daemon is version {release}")), "{refusal}");
            assert!(refusal.contains("upgrade it to 0.5.0 first"), "{refusal}");
        }
    }

    #[test]
    fn a_daemon_from_0_5_0_on_or_of_an_unknown_release_may_hand_over() {
        for release in ["0.5.0", env!("CARGO_PKG_VERSION"), "0.10.0", "1.0.0"] {
            assert_eq!(probe(2, &format!("echo nexus-fuse {release}"), Ok(())), Ok(()), "{release}");
        }
        assert_eq!(probe(2, "exit 1", Ok(())), Ok(()));
    }

    #[test]
    fn another_version_of_the_state_and_bad_arguments_are_refused() {
        let script = "echo nexus-fuse 0.7.0";
        assert!(probe(VERSION + 1, script, Ok(())).unwrap_err().contains("cannot read version"));
        assert_eq!(probe(VERSION, script, Err(error!(InvalidInput, "unknown flag"))), Err("unknown flag".to_owned()));
    }
}
