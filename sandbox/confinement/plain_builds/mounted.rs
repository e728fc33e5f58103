//! [`Mounted`]: the build directories that have a mount, and what becomes of them outside the sandbox.
//!
//! A mount follows its directory. If the owner renames `target` to `site`, the command would go on using `site` directly,
//! although the owner now keeps sources or secrets there. So such a directory loses its mount.

use std::collections::HashMap;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use rustix::fs::CWD;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::{Errno, Result};
use rustix::mount::UnmountFlags;

use super::Admitted;
use crate::namespaces::{FileNumber, Namespaces, c_string, open};
use crate::sys;

pub(crate) struct Mounted {
    directories: HashMap<FileNumber, Directory>,
    /// Becomes readable when one of them is renamed. Without it, only the regular reviews notice that.
    pub inotify: Option<OwnedFd>,
}

struct Directory {
    /// The host's directory, under whatever name it has now.
    handle: OwnedFd,
    admitted_at: PathBuf,
}

impl Mounted {
    pub(super) fn new() -> Mounted {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
        Mounted { directories: HashMap::new(), inotify }
    }

    pub(super) fn contains(&self, number: FileNumber) -> bool {
        self.directories.contains_key(&number)
    }

    /// Begins to follow a directory. That comes before its mount, so that no rename falls in between.
    pub(super) fn add(&mut self, directory: &Admitted) -> Result<()> {
        let handle = open(CWD, &c_string(&directory.path).ok_or(Errno::INVAL)?)?;
        if FileNumber::of(&handle)? != directory.number {
            return Err(Errno::STALE);
        }
        if let Some(inotify) = &self.inotify {
            let _ = inotify::add_watch(inotify, link_to(&handle), WatchFlags::MOVE_SELF);
        }
        self.directories.insert(directory.number, Directory { handle, admitted_at: directory.path.clone() });
        Ok(())
    }

    pub(super) fn remove(&mut self, number: FileNumber) {
        self.directories.remove(&number);
    }

    /// Gives up the directories that others have deleted or renamed. Returns a notice for each.
    pub(super) fn review(&mut self, namespaces: &Namespaces) -> Vec<String> {
        if let Some(inotify) = &self.inotify {
            let _ = rustix::io::read(inotify, &mut [MaybeUninit::uninit(); 64 << 10]);
        }
        let mut notices = Vec::new();
        for (number, directory) in std::mem::take(&mut self.directories) {
            let path = directory.admitted_at.display();
            if directory.is_deleted() {
                // Linux drops its mount by itself.
                notices.push(format!("--plain-builds has ended for {path}, which was deleted outside the run"));
            } else if directory.has_its_name() || directory.unmount(namespaces, number).is_err() {
                // Unmounting fails where the view does not show the new path, which can change by the next review.
                self.directories.insert(number, directory);
            } else {
                notices.push(format!("--plain-builds has ended for {path}, which was renamed outside the run"));
            }
        }
        notices
    }
}

fn link_to(handle: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", handle.as_raw_fd())
}

impl Directory {
    fn is_deleted(&self) -> bool {
        match rustix::fs::fstat(&self.handle) {
            Ok(stat) => stat.st_nlink == 0,
            Err(errno) => matches!(errno, Errno::NOENT | Errno::STALE),
        }
    }

    fn path(&self) -> Option<PathBuf> {
        std::fs::read_link(link_to(&self.handle)).ok()
    }

    /// The directories above it may be renamed, as when a package moves.
    fn has_its_name(&self) -> bool {
        self.path().is_some_and(|path| path.file_name() == self.admitted_at.file_name())
    }

    fn unmount(&self, namespaces: &Namespaces, number: FileNumber) -> Result<()> {
        let path = self.path().and_then(|path| c_string(&path)).ok_or(Errno::NOENT)?;
        sys::in_child(|| {
            namespaces.enter_user()?;
            namespaces.enter_mount()?;
            // This lookup moves the mount to the new name, unless Linux has dropped it together with the old one.
            let shown = open(CWD, &path)?;
            if FileNumber::of(&shown)? != number {
                return Ok(());
            }
            rustix::process::fchdir(&shown)?;
            rustix::mount::unmount(c".", UnmountFlags::DETACH)
        })
    }
}
