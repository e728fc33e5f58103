//! Keeps a single granted file current when somebody replaces it, as an editor does to save.
//!
//! A mount shows an inode, and not a name. After `mv new todo.md` outside, the command would read the old text for ever, and
//! its writes would go to a file that nobody else can reach. Mounting the directory instead would show its other files. So
//! the supervisor watches the name, and mounts each new file in place of the old one. While the name has no regular file,
//! the old one is read-only, so that a write fails and is not lost.

use std::ffi::CStr;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::fs::{CWD, FileType};
use rustix::io::{Errno, Result};
use rustix::mount::{MountAttrFlags, MoveMountFlags, UnmountFlags};

use crate::channel::{self, Grant};
use crate::namespaces::{FileNumber, Namespaces, attach, c_string, clone_from_host, open, restrict};
use crate::sys;

/// How often the names are compared where inotify says nothing, as on NFS.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct FollowedFile {
    /// Canonical, and the same inside the sandbox as outside.
    path: PathBuf,
    grant: Grant,
    /// The file that the sandbox shows.
    mounted: OwnedFd,
    /// What the name led to at the last look, whether or not that could be mounted.
    seen: Option<FileNumber>,
}

/// Returns `None` for anything but a regular file.
fn regular_file(file: impl AsFd) -> Option<FileNumber> {
    let stat = rustix::fs::fstat(file).ok()?;
    let is_regular = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
    is_regular.then_some(FileNumber { device: stat.st_dev, inode: stat.st_ino })
}

/// Follows the files until `ended` is readable. Adds to `notices` what the user has to know.
pub(crate) fn follow(
    namespaces: &Namespaces,
    files: &mut [FollowedFile],
    ended: BorrowedFd<'_>,
    notices: &Mutex<Vec<String>>,
) {
    // Without inotify, the interval remains.
    let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
    let fds: Vec<_> = [ended].into_iter().chain(inotify.as_ref().map(AsFd::as_fd)).collect();
    loop {
        for file in files.iter_mut() {
            // Each time, because the directory may have been replaced too.
            if let (Some(inotify), Some(dir)) = (&inotify, file.path.parent()) {
                let _ = inotify::add_watch(inotify, dir, WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE);
            }
            // Locked meanwhile, so that the last reader waits for a change that is under way.
            let mut notices = notices.lock();
            notices.extend(file.update(namespaces));
        }
        match channel::wait(&fds, Some(Instant::now() + CHECK_INTERVAL)) {
            Ok(ready) if ready.first() == Some(&false) => {}
            _ => return,
        }
        if let Some(inotify) = &inotify {
            let _ = rustix::io::read(inotify, &mut [MaybeUninit::uninit(); 64 << 10]);
        }
    }
}

impl FollowedFile {
    pub(crate) fn new(path: PathBuf, grant: Grant, mounted: OwnedFd) -> FollowedFile {
        FollowedFile { path, grant, seen: regular_file(&mounted), mounted }
    }

    /// Mounts what the name leads to now, if that has changed. Returns a notice if the command cannot use it as granted.
    fn update(&mut self, namespaces: &Namespaces) -> Option<String> {
        let path = c_string(&self.path)?;
        let current = open(CWD, &path).ok().filter(|file| regular_file(file).is_some());
        let number = current.as_ref().and_then(regular_file);
        if std::mem::replace(&mut self.seen, number) == number {
            return None;
        }
        let remount = Remount {
            namespaces,
            path: &path,
            dir: &c_string(self.path.parent()?)?,
            name: &c_string(self.path.file_name()?.as_ref())?,
            old: regular_file(&self.mounted),
        };
        let Some((current, number)) = current.zip(number) else {
            // This fails only while the command has the file open for writing, which is no worse than outside a sandbox.
            let _ = sys::in_child(|| remount.make_read_only());
            return None;
        };
        let path = self.path.display();
        match sys::in_child(|| remount.replace(number, self.grant)) {
            Ok(()) => self.mounted = current,
            // It has been replaced again, and the next look finds that.
            Err(Errno::STALE) => return None,
            Err(error) => {
                let _ = sys::in_child(|| remount.make_read_only());
                return Some(format!("{path} has been replaced, and the command still sees the old file: {error}"));
            }
        }
        if self.grant != Grant::WriteFirstFile {
            return None;
        }
        self.grant = Grant::Read;
        Some(format!("{path} has been replaced, so the command can no longer write it: give --write for its directory"))
    }
}

/// One change of a mount. It runs in a child of a process with threads, so it makes system calls and allocates nothing.
struct Remount<'a> {
    namespaces: &'a Namespaces,
    path: &'a CStr,
    dir: &'a CStr,
    name: &'a CStr,
    old: Option<FileNumber>,
}

impl Remount<'_> {
    /// Makes the file's directory in the sandbox the working directory, and opens what the file's name has there.
    fn enter_sandbox(&self) -> Result<OwnedFd> {
        self.namespaces.enter_mount()?;
        rustix::process::fchdir(open(CWD, self.dir)?)?;
        open(CWD, self.name)
    }

    fn make_read_only(&self) -> Result<()> {
        self.namespaces.enter_user()?;
        let shown = self.enter_sandbox()?;
        if regular_file(&shown) != self.old {
            return Err(Errno::BUSY);
        }
        restrict(&shown, MountAttrFlags::MOUNT_ATTR_RDONLY)
    }

    fn replace(&self, new: FileNumber, grant: Grant) -> Result<()> {
        self.namespaces.enter_user()?;
        let tree = clone_from_host(self.path, new)?;
        if grant != Grant::Write {
            restrict(&tree, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
        }

        let shown = self.enter_sandbox()?;
        let attach = |place: &OwnedFd, flags| attach(&tree, place, flags);
        let unmount_old = || rustix::mount::unmount(self.name, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        match regular_file(&shown) {
            // Since Linux 6.5, the command never sees the empty mount point in between.
            number if number == self.old && attach(&shown, MoveMountFlags::MOVE_MOUNT_BENEATH).is_ok() => unmount_old(),
            number if number == self.old => {
                unmount_old()?;
                attach(&open(CWD, self.name)?, MoveMountFlags::empty())
            }
            // The sandbox shows the host's directory, in which the rename has taken the old mount away.
            Some(number) if number == new => attach(&shown, MoveMountFlags::empty()),
            // The command has moved directories, and this may be the cover of a hidden file.
            _ => Err(Errno::BUSY),
        }
    }
}
