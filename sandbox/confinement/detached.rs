//! A sandbox that outlives its commands. Init listens on a socket that is out of their reach, and starts one command for
//! each client that connects.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};

/// The most clients at once. Further ones wait.
pub(crate) const MAX_CLIENTS: usize = 256;

/// Where a sandbox waits for commands.
pub struct Detached {
    pub(crate) listener: OwnedFd,
    pub(crate) expiry: Duration,
    /// The host's executable to show as the transfer program.
    pub(crate) transfer_program: Option<PathBuf>,
}

/// A command for a detached sandbox.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Exec {
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// Variables besides those of the sandbox.
    pub env: Vec<(OsString, OsString)>,
    /// Its working directory. A relative path starts at that of the sandbox.
    pub dir: Option<OsString>,
}

impl Detached {
    /// Listens at `path`. The sandbox ends once it has had no client for `expiry`.
    pub fn listen(path: &Path, expiry: Duration) -> io::Result<Detached> {
        let listener = with_address(path, |socket, address| rustix::net::bind(socket, address))?;
        rustix::net::listen(&listener, MAX_CLIENTS as i32)?;
        Ok(Detached { listener, expiry, transfer_program: None })
    }

    /// Shows this process's executable in the sandbox, read-only. It must call `transfer::main` when it is started as
    /// `transfer::PROCESS_NAME`.
    pub fn with_transfers(self) -> Detached {
        Detached { transfer_program: std::env::current_exe().ok(), ..self }
    }
}

/// Makes a socket, and binds or connects it to a path, which may be longer than an address.
pub(crate) fn with_address(
    path: &Path,
    apply: fn(&OwnedFd, &SocketAddrUnix) -> rustix::io::Result<()>,
) -> io::Result<OwnedFd> {
    let dir = File::open(path.parent().unwrap_or(path))?;
    let short = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(path.file_name().unwrap_or_default());
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    apply(&socket, &SocketAddrUnix::new(short)?)?;
    Ok(socket)
}
