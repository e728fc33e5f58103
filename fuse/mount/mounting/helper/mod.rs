//! The helper process that acts on a volume's first mount on behalf of its other mounts, and on any mount for a
//! merge, a restore or a write-back.
//!
//! It does five things that can make a thread wait, unkillably, for a reply of the daemon. A daemon that did them itself
//! could never exit after SIGKILL.
//! - It invalidates names and pages, which takes locks that callers hold during their requests.
//! - It mirrors locks. Linux keeps those of a plain mount itself, so the helper takes each lock of the other mounts
//!   there too, through an open file description per owner.
//! - It opens files of a plain mount, to ask Linux whether they have writers.
//! - It touches files, so that Linux wakes their watchers.
//! - It syncs a plain mount, so that Linux writes back mapped pages.
//!
//! The two sides exchange lines of JSON over the helper's standard input, a socket. Its standard output is the mount's
//! FUSE device. A helper outlives a restart of the daemon, so the messages fall under `restart::VERSION`.

mod client;
mod fusectl;
mod locks;
mod server;
mod touch;
mod writers;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::FileId;
use nexus_kernel::model::FileLock;
use serde::{Deserialize, Serialize};

use crate::adapter::Outdated;

pub(crate) use client::{Helper, SavedHelper};
pub use server::run;

/// The `argv[0]` that makes the program run as the helper.
pub const PROCESS_NAME: &str = "nexus-mount-helper";

/// Whether the running program understands [`PROCESS_NAME`]. One that only links this crate does not.
static IS_AVAILABLE: AtomicBool = AtomicBool::new(false);

/// Declares that the running program calls [`run`] when it is started as [`PROCESS_NAME`].
pub fn set_available() {
    IS_AVAILABLE.store(true, Ordering::Relaxed);
}

/// The first message: the mount to act on.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Target {
    /// The mount point, as bytes. It is empty for a mount in another namespace.
    pub path: std::ffi::OsString,
    pub device: (u32, u32),
    /// See [`FuseHandler::alias_prefix`](crate::adapter::FuseHandler::alias_prefix).
    pub alias_prefix: String,
    /// Whether Linux can expire a name without dropping it.
    pub can_expire: bool,
}

impl Target {
    /// The target for a connection that another process has mounted. Before Linux 6.16, its device number is unknown.
    pub(super) fn foreign(device: &impl std::os::fd::AsRawFd) -> Target {
        let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", device.as_raw_fd())).unwrap_or_default();
        let minor = info.lines().find_map(|line| line.strip_prefix("fuse_connection:")?.trim().parse().ok());
        Target { path: "".into(), device: (0, minor.unwrap_or(0)), alias_prefix: String::new(), can_expire: false }
    }

    /// Opens the mount's root, wherever it is mounted by now.
    fn open_root(&self) -> std::io::Result<std::fs::File> {
        let device = rustix::fs::makedev(self.device.0, self.device.1);
        let places = super::table::mounts()?.into_iter().filter(|entry| entry.device == self.device);
        let mut roots = places.filter_map(|entry| std::fs::File::open(entry.target).ok());
        let is_root = |root: &std::fs::File| rustix::fs::fstat(root).is_ok_and(|stat| stat.st_dev == device);
        roots.find(is_root).ok_or_else(|| std::io::ErrorKind::NotFound.into())
    }

    fn path(&self) -> PathBuf {
        self.path.clone().into()
    }
}

#[derive(Serialize, Deserialize)]
enum Request {
    InvalidatePages {
        node: u64,
        start: u64,
        end: u64,
    },
    InvalidateEntry {
        dir: u64,
        name: Vec<u8>,
        expire_only: bool,
    },
    InvalidateAll(Vec<Outdated>),
    /// Like `InvalidatePages`, but it waits for no other request, and reports a failure.
    WriteBack {
        node: u64,
        start: u64,
        end: u64,
    },
    TryLock {
        file: FileId,
        lock: FileLock,
    },
    Unlock {
        file: FileId,
        range: FileLock,
        is_last: bool,
    },
    TestLock {
        file: FileId,
        lock: FileLock,
    },
    /// Takes paths below the mount point.
    HasWriters(Vec<std::ffi::OsString>),
    /// Takes paths below the mount point. An adopted helper may not know it, since that can be of any earlier release.
    Touch(Vec<std::ffi::OsString>),
    /// Takes the paths of new directories. Like `Touch`, it is never sent to an adopted helper.
    Announce(Vec<std::ffi::OsString>),
    /// Calls syncfs(2) on the mount.
    Sync,
    /// Calls statfs(2), which Linux always passes on.
    RoundTrip,
    /// Without this, the end of the input means that the daemon has died.
    Exit,
}

#[derive(Serialize, Deserialize)]
enum Response {
    Done,
    /// The conflicting lock, if the request was a test.
    Conflict(Option<FileLock>),
    Writers(Vec<Option<bool>>),
    Failed(String),
}

fn send(mut socket: &std::os::unix::net::UnixStream, message: &impl Serialize) -> std::io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    std::io::Write::write_all(&mut socket, &line)
}
