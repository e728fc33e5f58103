//! Chooses the binary of the next daemon, checks it, and talks to it.

use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal};
use serde::Serialize;
use serde::de::DeserializeOwned;

use nexus_server::mountinfo as table;

/// The first argument of a process that only says whether it accepts a version and the further arguments.
pub const PROBE_FLAG: &str = "--can-take-over";
/// The first argument of the next daemon.
pub const TAKE_OVER_FLAG: &str = "--take-over";
/// The running binary, even if its file has been replaced.
pub const RUNNING: &str = "/proc/self/exe";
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

pub fn set_installed(path: PathBuf) {
    *INSTALLED.lock() = Some(path);
}

pub fn installed() -> CodedResult<PathBuf> {
    INSTALLED.lock().clone().ok_or_else(|| error!(Unsupported, "the daemon is part of another program"))
}

/// Checks that `path` can be trusted as much as the running binary, and that it can take over with `arguments`.
pub fn check(path: &Path, arguments: &[OsString], timeout: Duration) -> CodedResult<()> {
    let check = || -> CodedResult<()> {
        let real = path.canonicalize()?;
        if table::containing(&real)?.is_some_and(|mount| mount.is_ours() || mount.is_remote()) {
            return Err(error!(InvalidInput, "it is inside a Nexus mount"));
        }
        let (file, running) = (real.metadata()?, std::fs::metadata(RUNNING)?);
        if file.mode() & 0o002 != 0 || ![0, rustix::process::geteuid().as_raw(), running.uid()].contains(&file.uid()) {
            return Err(error!(PermissionDenied, "another user can change it"));
        }
        Candidate::start(Command::new(path).arg(PROBE_FLAG).args(arguments))?.ask::<()>(&super::VERSION, timeout)
    };
    check().with_context(|| format!("{} cannot take over", printable(path)))
}

/// A child with a socket as its standard input. Dropping it kills its process group, unless it was confirmed.
pub struct Candidate {
    child: Option<Child>,
    socket: UnixStream,
}

impl Candidate {
    pub fn start(command: &mut Command) -> CodedResult<Candidate> {
        let (socket, theirs) = UnixStream::pair()?;
        let spawned = command.arg0("nexus-fuse").process_group(0).stdin(OwnedFd::from(theirs)).spawn();
        // Closes this process's copy of the child's end.
        command.stdin(std::process::Stdio::null());
        Ok(Candidate { child: Some(spawned?), socket })
    }

    /// Sends a message, and waits for the result.
    pub fn ask<T: DeserializeOwned>(&self, message: &impl Serialize, timeout: Duration) -> CodedResult<T> {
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
    pub fn confirm(mut self) -> CodedResult<u32> {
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
pub fn parent_socket() -> io::Result<UnixStream> {
    let socket = rustix::stdio::stdin().try_clone_to_owned()?;
    rustix::stdio::dup2_stdin(std::fs::File::open("/dev/null")?)?;
    Ok(socket.into())
}

/// Reads one line of JSON, after which the sender must wait for a response.
pub fn receive<T: DeserializeOwned>(socket: &UnixStream) -> io::Result<T> {
    let mut line = Vec::new();
    BufReader::new(socket.take(MAX_MESSAGE_BYTES)).read_until(b'\n', &mut line)?;
    Ok(serde_json::from_slice(&line)?)
}

/// Responds to [`check`]. `parsed` says whether the arguments are valid.
pub fn answer_probe(parsed: CodedResult<()>) -> io::Result<()> {
    let socket = parent_socket()?;
    let accepted = match receive(&socket)? {
        super::OLDEST_VERSION..=super::VERSION => parsed,
        other => Err(error!(Unsupported, "it cannot read version {other} of the daemon's state")
            .hint("unmount, and mount again")),
    };
    super::send(&socket, &accepted.map_err(|error| error.to_string()))
}
