//! Mounts the host's build directories over those of the FUSE mount, and lets these mounts come and go with their names.
//!
//! A mount point cannot be removed, and a new directory has no mount. So a seccomp filter stops each mkdir, rmdir and rename
//! of the command, and the supervisor looks at it. Nearly all go on unchanged. For `rm -rf target; cargo build`:
//!
//! 1. `rm` empties `target`, which is the host's own directory, at the host's speed.
//! 2. Its rmdir would fail with EBUSY. The supervisor makes that call instead, from outside the sandbox's mount namespace.
//!    There the directory is no mount point, and Linux drops the mount together with it.
//! 3. Cargo creates `target` again. The supervisor makes that call too, asks [`BuildDirectories::admit`], and mounts the new
//!    directory before Cargo's call returns.
//!
//! The command can change a path after the supervisor has read it, so a path never decides what the command may do. Each call
//! is made without capabilities, and only in the FUSE mount, whose server applies its rules. What gets mounted is the very
//! directory that the server has admitted.

mod call;
mod mounted;

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::unistd::Pid;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, RenameFlags, ResolveFlags};
use rustix::io::{Errno, Result};
use rustix::mount::MoveMountFlags;
use rustix::thread::{CapabilitySet, CapabilitySets};

use self::call::{Call, Change, PathArgument};
use self::mounted::Mounted;
use crate::namespaces::{FileNumber, Namespaces, attach, c_string, clone_from_host, open};
use crate::sys::{self, Answer};

/// A child returns this if a path does not lead into the FUSE mount.
const ELSEWHERE: Errno = Errno::CANCELED;
/// How often the mounted directories are reviewed where inotify says nothing, as on NFS.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Decides which directories bypass the FUSE mount. They have the same paths on the host.
pub trait BuildDirectories: Send + Sync {
    /// Whether a build directory can have this name.
    fn is_build_name(&self, name: &[u8]) -> bool;
    /// Returns those that exist before the command starts, or `None` if no directory will be admitted.
    fn at_start(&self) -> Option<Vec<Admitted>>;
    /// Decides on a directory that has just got such a name.
    fn admit(&self, path: &Path) -> Option<Admitted>;
    /// Tells the user why a directory, or every one, stays in the FUSE mount.
    fn report(&self, notice: String);
}

/// A directory that the command may use directly.
pub struct Admitted {
    pub path: PathBuf,
    pub number: FileNumber,
}

/// Where the stopped calls of a sandbox arrive.
pub(crate) struct StoppedCalls {
    pub listener: OwnedFd,
    /// The device of the FUSE mount.
    pub view_device: u64,
}

pub(crate) struct Mounter<'a> {
    directories: &'a dyn BuildDirectories,
    namespaces: &'a Namespaces,
    calls: StoppedCalls,
    /// The path of the FUSE mount.
    top: &'a Path,
    init: Pid,
    /// `None` if no directory will be admitted.
    mounted: Option<Mounted>,
}

/// A name in a directory of the sandbox, prepared for a child.
struct Place {
    dir: CString,
    name: CString,
}

impl Place {
    fn of(path: &Path) -> Option<Place> {
        Some(Place { dir: c_string(path.parent()?)?, name: c_string(path.file_name()?.as_ref())? })
    }

    /// Opens the directory as a process with this `root` would, so that its own read-only mounts apply.
    fn open_in_view(&self, root: &OwnedFd, view_device: u64) -> Result<OwnedFd> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        match rustix::fs::openat2(root, &*self.dir, flags, Mode::empty(), ResolveFlags::IN_ROOT) {
            Ok(dir) if FileNumber::of(&dir).is_ok_and(|number| number.device == view_device) => Ok(dir),
            _ => Err(ELSEWHERE),
        }
    }
}

impl<'a> Mounter<'a> {
    /// Mounts the build directories that exist already.
    pub(crate) fn start(
        directories: &'a dyn BuildDirectories,
        namespaces: &'a Namespaces,
        calls: StoppedCalls,
        top: &'a Path,
        init: Pid,
    ) -> Mounter<'a> {
        sys::wake_listener_on_same_cpu(&calls.listener);
        let mut mounter = Mounter { directories, namespaces, calls, top, init, mounted: None };
        if let Some(existing) = directories.at_start() {
            mounter.mounted = Some(Mounted::new());
            for directory in existing {
                mounter.mount(&directory);
            }
        }
        mounter
    }

    /// Answers the command's calls until `ended` is readable, or the sandbox has no process left.
    pub(crate) fn serve(mut self, ended: BorrowedFd<'_>) {
        let timeout = Timespec::try_from(REVIEW_INTERVAL).ok();
        let mut reviewed = Instant::now();
        loop {
            let inotify = self.mounted.as_ref().and_then(|mounted| mounted.inotify.as_ref());
            let fds = [self.calls.listener.as_fd(), ended, inotify.map_or(ended, AsFd::as_fd)];
            let mut polled = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
            let waited = rustix::io::retry_on_intr(|| rustix::event::poll(&mut polled, timeout.as_ref()));
            let [calls, end, renames] = polled.map(|one| one.revents());
            let has_call = calls.contains(PollFlags::IN);
            let has_ended = waited.is_err() || !has_call && !(calls | end).is_empty();
            if has_ended || !renames.is_empty() || reviewed.elapsed() >= REVIEW_INTERVAL {
                reviewed = Instant::now();
                self.review();
            }
            if has_ended {
                return;
            }
            if !has_call {
                continue;
            }
            // This and the answer fail if a signal has taken the call back.
            let Ok(stopped) = sys::receive_call(self.calls.listener.as_fd()) else { continue };
            let answer = Call::decode(&stopped).and_then(|call| self.handle(&call)).unwrap_or(Answer::Continue);
            let _ = sys::answer_call(self.calls.listener.as_fd(), stopped.id, answer);
        }
    }

    fn review(&mut self) {
        let Some(mounted) = &mut self.mounted else { return };
        for notice in mounted.review(self.namespaces) {
            self.directories.report(notice);
        }
    }

    /// Returns `None` for a call that Linux is to carry out itself, which includes reporting what is wrong with it.
    fn handle(&mut self, call: &Call) -> Option<Answer> {
        self.mounted.as_ref()?;
        match &call.change {
            Change::MakeDirectory { path, mode } => self.make_directory(call, path, *mode),
            Change::RemoveDirectory { path } => self.remove_directory(call, path),
            Change::Rename { from, to, flags } => self.rename(call, from, to, *flags),
        }
    }

    fn make_directory(&mut self, call: &Call, path: &PathArgument, mode: Mode) -> Option<Answer> {
        let on_host = self.build_path(call, path)?;
        // `mkdir -p` and its likes try again and again.
        if on_host.symlink_metadata().is_ok() {
            return None;
        }
        let place = Place::of(&call.absolute(path)?)?;
        let umask = call.umask()?;
        let result = self.perform(call, |root, view| {
            rustix::process::umask(umask);
            rustix::fs::mkdirat(place.open_in_view(root, view)?, &*place.name, mode)
        })?;
        if result.is_ok() {
            self.admit(&on_host);
        }
        Some(Answer::Return(result))
    }

    fn remove_directory(&mut self, call: &Call, path: &PathArgument) -> Option<Answer> {
        let number = self.mounted_at(&self.build_path(call, path)?)?;
        let place = Place::of(&call.absolute(path)?)?;
        let result = self.perform(call, |root, view| {
            rustix::fs::unlinkat(place.open_in_view(root, view)?, &*place.name, AtFlags::REMOVEDIR)
        })?;
        if result.is_ok() {
            self.mounted.as_mut()?.remove(number);
        }
        Some(Answer::Return(result))
    }

    fn rename(&mut self, call: &Call, from: &PathArgument, to: &PathArgument, flags: RenameFlags) -> Option<Answer> {
        // Whoever has a mounted directory open keeps it under any new name, which must not be that of a source directory.
        // After EXDEV, mv(1) copies.
        if self.build_path(call, from).is_some_and(|old| self.mounted_at(&old).is_some()) {
            return Some(Answer::Return(Err(Errno::XDEV)));
        }
        let new = self.build_path(call, to)?;
        let source = call.absolute(from)?;
        if !source.symlink_metadata().ok()?.is_dir() {
            return None;
        }
        let source = Place::of(&source)?;
        let target = Place::of(&call.absolute(to)?)?;
        let result = self.perform(call, |root, view| {
            let old_dir = source.open_in_view(root, view)?;
            let new_dir = target.open_in_view(root, view)?;
            rustix::fs::renameat_with(old_dir, &*source.name, new_dir, &*target.name, flags)
        })?;
        if result.is_ok() {
            self.admit(&new);
        }
        Some(Answer::Return(result))
    }

    /// Returns the host's path for an argument that names a build directory which is in no other.
    fn build_path(&self, call: &Call, path: &PathArgument) -> Option<PathBuf> {
        let is_build_name = |name: &std::ffi::OsStr| self.directories.is_build_name(name.as_bytes());
        let name = path.typed.file_name()?;
        if !is_build_name(name) {
            return None;
        }
        let dir = call.absolute(path)?.parent()?.canonicalize().ok()?;
        if dir.strip_prefix(self.top).ok()?.iter().any(is_build_name) {
            return None;
        }
        // Init only pretends to change names, to wake the watchers.
        if Path::new(&format!("/proc/{}/task/{}", self.init, call.thread)).exists() {
            return None;
        }
        Some(dir.join(name))
    }

    fn mounted_at(&self, on_host: &Path) -> Option<FileNumber> {
        let metadata = on_host.symlink_metadata().ok()?;
        let number = FileNumber { device: metadata.dev(), inode: metadata.ino() };
        self.mounted.as_ref()?.contains(number).then_some(number)
    }

    /// Makes a call in place of the command. `work` gets the caller's root directory, and the device of the FUSE mount.
    fn perform(&self, call: &Call, work: impl FnOnce(&OwnedFd, u64) -> Result<()>) -> Option<Result<()>> {
        let root = call.root()?;
        // Otherwise all that was read by the thread's id may have been another thread's.
        if !sys::is_call_waiting(self.calls.listener.as_fd(), call.id) {
            return None;
        }
        let result = sys::in_child(|| {
            // FUSE serves only the processes of the mount's user namespace.
            self.namespaces.enter_user()?;
            let none = CapabilitySet::empty();
            rustix::thread::set_capabilities(
                None,
                CapabilitySets { effective: none, permitted: none, inheritable: none },
            )?;
            work(&root, self.calls.view_device)
        });
        if result == Err(ELSEWHERE) { None } else { Some(result) }
    }

    fn admit(&mut self, on_host: &Path) {
        if let Some(directory) = self.directories.admit(on_host) {
            self.mount(&directory);
        }
    }

    fn mount(&mut self, directory: &Admitted) {
        let Some(path) = c_string(&directory.path) else { return };
        let Some(mounted) = &mut self.mounted else { return };
        let mount = || {
            self.namespaces.enter_user()?;
            let tree = clone_from_host(&path, directory.number)?;
            self.namespaces.enter_mount()?;
            let place = open(CWD, &path)?;
            if FileNumber::of(&place)?.device != self.calls.view_device {
                return Err(ELSEWHERE);
            }
            attach(&tree, &place, MoveMountFlags::empty())
        };
        let result = mounted.add(directory).and_then(|()| sys::in_child(mount));
        if result.is_err() {
            mounted.remove(directory.number);
        }
        match result {
            // With the error, it has a mount already, as with `--plain`.
            Ok(()) | Err(ELSEWHERE) => {}
            Err(errno) => {
                let error = io::Error::from(errno);
                let path = directory.path.display();
                self.directories.report(format!("--plain-builds leaves out {path}: it cannot be mounted: {error}"));
            }
        }
    }
}
