//! Raises inotify events inside the sandbox for what changes in its FUSE mount from outside.
//!
//! Linux reports only the calls that pass through a mount. So a thread of init asks the server what has changed, and
//! repeats each change as a [`Call`]. The server knows the thread as the first that has asked, and acknowledges its
//! calls without carrying them out. The thread is confined like the command.
//!
//! The questions are extended attributes of the mount's root, so they need no channel, and outlast a restart of the
//! server.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// Starts a batch with the changes so far, and drops the rest of the last one. The value is empty if there are none.
pub const BEGIN: &[u8] = b"system.nexus.replay.begin";
/// The next [`Call`] of the batch as JSON, or nothing at its end.
pub const NEXT: &[u8] = b"system.nexus.replay.next";
/// Returns, without a value, once the mount shows what has been changed outside so far.
pub const CATCH_UP: &[u8] = b"system.nexus.catch_up";

/// The pause between two batches, in which further changes of the same files collect.
const INTERVAL: Duration = Duration::from_millis(100);
/// The largest value of an extended attribute.
const MAX_CALL_BYTES: usize = 64 << 10;

/// A system call that raises an event. Paths start at the mount's root.
#[derive(Serialize, Deserialize)]
pub enum Call {
    CreateFile(OsString),
    CreateDirectory(OsString),
    CreateLink(OsString),
    RemoveFile(OsString),
    RemoveDirectory(OsString),
    Rename {
        from: OsString,
        to: OsString,
    },
    /// Raises `IN_MODIFY`.
    Touch(OsString),
    /// Raises `IN_CLOSE_WRITE`.
    Close(OsString),
}

/// Starts the thread, and returns once the server knows it.
pub(super) fn start(mount_point: &Path) -> io::Result<()> {
    let mount = Mount(rustix::fs::open(mount_point, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
    let (asking, asked) = mpsc::channel::<()>();
    std::thread::Builder::new().spawn(move || {
        let is_supported = mount.begin().is_ok();
        drop(asking);
        if is_supported {
            while mount.replay_batch().is_ok() {
                std::thread::sleep(INTERVAL);
            }
        }
        // The thread keeps its id from others, and its place under the process limit.
        loop {
            std::thread::park();
        }
    })?;
    let _ = asked.recv();
    Ok(())
}

/// Lets the next command see what its client has just changed outside, of which the server may not have heard yet.
pub(super) fn catch_up(mount_point: &Path) {
    // There is no value, and the command itself meets any other error.
    let _ = rustix::fs::getxattr(mount_point, CATCH_UP, &mut [0_u8]);
}

/// The root of the FUSE mount.
struct Mount(OwnedFd);

impl Mount {
    fn ask(&self, question: &[u8], answer: &mut [u8]) -> rustix::io::Result<usize> {
        rustix::fs::getxattr(format!("/proc/self/fd/{}", self.0.as_raw_fd()), question, answer)
    }

    fn begin(&self) -> rustix::io::Result<bool> {
        Ok(self.ask(BEGIN, &mut [0])? > 0)
    }

    fn replay_batch(&self) -> io::Result<()> {
        if !self.begin()? || !is_inotify_in_use() {
            return Ok(());
        }
        let mut answer = vec![0; MAX_CALL_BYTES];
        loop {
            let length = match self.ask(NEXT, &mut answer) {
                Ok(0) => return Ok(()),
                // The path is too long for any call.
                Err(Errno::RANGE | Errno::TOOBIG) => continue,
                length => length?,
            };
            // A call fails if its file has changed again, and then another follows.
            let _ = self.make(&serde_json::from_slice(answer.get(..length).unwrap_or_default())?);
        }
    }

    fn make(&self, call: &Call) -> rustix::io::Result<()> {
        use rustix::fs::{mkdirat, mknodat, renameat, statat, symlinkat, unlinkat, utimensat};
        match call {
            Call::CreateFile(path) => {
                self.at(path, |dir, name| mknodat(dir, name, FileType::RegularFile, Mode::empty(), 0))
            }
            Call::CreateDirectory(path) => self.at(path, |dir, name| mkdirat(dir, name, Mode::empty())),
            Call::CreateLink(path) => self.at(path, |dir, name| symlinkat(".", dir, name)),
            Call::RemoveFile(path) => self.at(path, |dir, name| unlinkat(dir, name, AtFlags::empty())),
            Call::RemoveDirectory(path) => self.at(path, |dir, name| unlinkat(dir, name, AtFlags::REMOVEDIR)),
            Call::Rename { from, to } => self.at(from, |old_dir, old_name| {
                // Linux may know a directory by its new name already, and cannot move it back during a rename.
                let _ = statat(old_dir, old_name, AtFlags::SYMLINK_NOFOLLOW);
                self.at(to, |dir, name| renameat(old_dir, old_name, dir, name))
            }),
            Call::Touch(path) => {
                // A change of this time alone counts as IN_MODIFY.
                let times = Timestamps {
                    last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
                    last_modification: Timespec { tv_sec: 0, tv_nsec: UTIME_NOW },
                };
                let file = self.open(path.as_ref(), OFlags::PATH)?;
                // Linux drops outdated pages when it gets new attributes, but not when it sets them.
                rustix::fs::fstat(&file)?;
                utimensat(&file, "", &times, AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW)
            }
            Call::Close(path) => self.open(path.as_ref(), OFlags::WRONLY | OFlags::NONBLOCK).map(drop),
        }
    }

    /// Runs a call with the directory and the last name of a path.
    fn at(
        &self,
        path: &OsStr,
        call: impl FnOnce(&OwnedFd, &OsStr) -> rustix::io::Result<()>,
    ) -> rustix::io::Result<()> {
        let path = Path::new(path);
        let dir = self.open(path.parent().ok_or(Errno::INVAL)?, OFlags::PATH | OFlags::DIRECTORY)?;
        call(&dir, path.file_name().ok_or(Errno::INVAL)?)
    }

    /// Never leaves the mount, since any other file system would carry the call out.
    fn open(&self, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
        let confined = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat2(&self.0, Path::new(".").join(path), flags, Mode::empty(), confined)
    }
}

/// Whether a process of the sandbox has an inotify instance.
fn is_inotify_in_use() -> bool {
    let entries = |dir: &Path| dir.read_dir().into_iter().flatten().flatten();
    for process in entries(Path::new("/proc")) {
        for descriptor in entries(&process.path().join("fd")) {
            if descriptor.path().read_link().is_ok_and(|target| target == Path::new("anon_inode:inotify")) {
                return true;
            }
        }
    }
    false
}
