//! [`Monitor`]: what the caller can learn about a sandbox, and change in it, while it runs.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_relay::Relay;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags};

use crate::cgroup::Cgroup;
use crate::followed::FollowedFile;
use crate::namespaces::Namespaces;
use crate::plain_builds::StoppedCalls;
use crate::resolve::resolve_existing;

/// The largest file that is read back from the home directory.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// Follows none of the command's links and mounts.
const CONFINED: ResolveFlags = ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_XDEV);

/// A sandbox that runs, or has just ended.
#[derive(Default)]
pub struct Monitor {
    pub(crate) relay: Option<Relay>,
    pub(crate) cgroup: Option<Cgroup>,
    pub(crate) processes: Option<OwnedFd>,
    pub(crate) home: Option<Home>,
    pub(crate) has_timed_out: AtomicBool,
    pub(crate) status: Option<StatusFile>,
    pub(crate) network_tables: Option<OwnedFd>,
    /// The threads that change the sandbox's mounts take these three.
    pub(crate) followed: Mutex<Vec<FollowedFile>>,
    pub(crate) namespaces: Mutex<Option<Namespaces>>,
    pub(crate) stopped_calls: Mutex<Option<StoppedCalls>>,
    pub(crate) notices: Mutex<Vec<String>>,
}

/// The file of [`Sandbox::status`](crate::Sandbox::status), through a mount that the command does not have.
pub(crate) struct StatusFile {
    name: OsString,
    dir: OwnedFd,
    listener: UnixListener,
}

impl StatusFile {
    /// Also creates the socket beside it.
    pub(crate) fn new(name: OsString, dir: OwnedFd) -> io::Result<StatusFile> {
        let listener = UnixListener::bind(format!("/proc/self/fd/{}/{}", dir.as_raw_fd(), Monitor::SOCKET))?;
        Ok(StatusFile { name, dir, listener })
    }
}

/// The sandbox's private home directory. The descriptor keeps it after the sandbox has ended.
pub(crate) struct Home {
    pub path: PathBuf,
    pub dir: OwnedFd,
}

impl Monitor {
    /// The name of the socket beside the status file.
    pub const SOCKET: &str = "socket";

    /// Where the command's connections to [`Monitor::SOCKET`] arrive.
    pub fn listener(&self) -> Option<&UnixListener> {
        Some(&self.status.as_ref()?.listener)
    }

    /// The relay, if the sandbox has network rules.
    pub fn relay(&self) -> Option<&Relay> {
        self.relay.as_ref()
    }

    /// Replaces the status file in one step, if the sandbox has one.
    pub fn write_status(&self, content: &[u8]) -> io::Result<()> {
        let Some(StatusFile { name, dir, .. }) = &self.status else { return Ok(()) };
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        File::from(rustix::fs::openat(dir, ".next", flags, Mode::from_raw_mode(0o644))?).write_all(content)?;
        Ok(rustix::fs::renameat(dir, ".next", dir, name)?)
    }

    /// A file of the sandbox's /proc/net, while it runs under network rules.
    pub fn network_table(&self, name: &str) -> Option<String> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let file = rustix::fs::openat(self.network_tables.as_ref()?, name, flags, Mode::empty()).ok()?;
        io::read_to_string(File::from(file)).ok()
    }

    /// The sandbox's /proc, if it has a FUSE mount. The requests of that name their callers by the ids there.
    pub fn processes(&self) -> Option<&OwnedFd> {
        self.processes.as_ref()
    }

    /// What the user has to know about granted files that have been replaced since the last call.
    pub fn take_notices(&self) -> Vec<String> {
        std::mem::take(&mut self.notices.lock())
    }

    /// The limits that the command has hit, in words such as "the memory limit".
    pub fn limits_hit(&self) -> Vec<&'static str> {
        let time = self.has_timed_out.load(Ordering::SeqCst).then_some("the time limit");
        self.cgroup.iter().flat_map(Cgroup::hits).chain(time).collect()
    }

    /// The content of a regular file in the private home directory. The command's links and mounts are not followed.
    pub fn home_file(&self, path: &Path) -> Option<Vec<u8>> {
        let home = self.home.as_ref()?;
        let path = resolve_existing(path.parent()?).path.join(path.file_name()?);
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let below = path.strip_prefix(&home.path).ok()?;
        let file = File::from(rustix::fs::openat2(&home.dir, below, flags, Mode::empty(), CONFINED).ok()?);
        file.metadata().ok().filter(|metadata| metadata.is_file() && metadata.len() <= MAX_FILE_BYTES)?;
        let mut content = Vec::new();
        file.take(MAX_FILE_BYTES).read_to_end(&mut content).ok().map(|_| content)
    }

    /// Replaces the file that [`Monitor::home_file`] reads, in one step.
    pub fn replace_home_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        const TEMPORARY: &str = ".nexus-new";
        let outside = || io::Error::other("it is not in the run's home directory");
        let (Some(home), Some(parent), Some(name)) = (&self.home, path.parent(), path.file_name()) else {
            return Err(outside());
        };
        let mut dir = home.dir.try_clone()?;
        for part in resolve_existing(parent).path.strip_prefix(&home.path).map_err(|_| outside())? {
            // It usually exists. Opening it reports any other failure.
            let _ = rustix::fs::mkdirat(&dir, part, Mode::RWXU);
            dir = rustix::fs::openat2(&dir, part, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), CONFINED)?;
        }
        let _ = rustix::fs::unlinkat(&dir, TEMPORARY, AtFlags::empty());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(rustix::fs::openat(&dir, TEMPORARY, flags, Mode::RUSR | Mode::WUSR)?);
        let result = file.write_all(content).and_then(|()| Ok(rustix::fs::renameat(&dir, TEMPORARY, &dir, name)?));
        if result.is_err() {
            let _ = rustix::fs::unlinkat(&dir, TEMPORARY, AtFlags::empty());
        }
        result
    }
}
