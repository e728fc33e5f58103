//! [`Namespaces`]: lets the supervisor add mounts to a sandbox that is running.
//!
//! The functions here are called in [a child](crate::sys::in_child) of a process with threads, so they make system calls and
//! allocate nothing.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::{Errno, Result};
use rustix::mount::{MountAttrFlags, MoveMountFlags, OpenTreeFlags};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::sys;

/// Descriptors of the sandbox's namespaces. They keep its mounts alive, so they must end with it.
pub(crate) struct Namespaces {
    pub mount: OwnedFd,
    /// Root's sandbox has none of its own.
    pub user: Option<OwnedFd>,
}

/// Identifies a file or directory for as long as it exists.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct FileNumber {
    pub device: u64,
    pub inode: u64,
}

impl FileNumber {
    pub(crate) fn of(file: impl AsFd) -> Result<FileNumber> {
        let stat = rustix::fs::fstat(file)?;
        Ok(FileNumber { device: stat.st_dev, inode: stat.st_ino })
    }
}

impl Namespaces {
    /// Gives this process all capabilities over the sandbox.
    pub(crate) fn enter_user(&self) -> Result<()> {
        let Some(user) = &self.user else { return Ok(()) };
        move_into_link_name_space(user.as_fd(), Some(LinkNameSpaceType::User))
    }

    pub(crate) fn enter_mount(&self) -> Result<()> {
        move_into_link_name_space(self.mount.as_fd(), Some(LinkNameSpaceType::Mount))
    }
}

/// Returns a detached mount of a path of the host. Fails with ESTALE unless the path still leads to `expected`.
///
/// It must be called after [`Namespaces::enter_user`], and before [`Namespaces::enter_mount`].
pub(crate) fn clone_from_host(path: &CStr, expected: FileNumber) -> Result<OwnedFd> {
    // Linux clones only the mounts of a namespace in which this process has capabilities.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).map_err(|errno| Errno::from_raw_os_error(errno as i32))?;
    let source = open(CWD, path).map_err(|_| Errno::STALE)?;
    if FileNumber::of(&source)? != expected {
        return Err(Errno::STALE);
    }
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let tree = rustix::mount::open_tree(source, c"", flags)?;
    restrict(&tree, MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV)?;
    Ok(tree)
}

/// Mounts a detached tree.
pub(crate) fn attach(tree: &OwnedFd, place: &OwnedFd, flags: MoveMountFlags) -> Result<()> {
    let by_descriptors = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    rustix::mount::move_mount(tree, c"", place, c"", by_descriptors | flags)
}

pub(crate) fn restrict(mount: &OwnedFd, attributes: MountAttrFlags) -> Result<()> {
    sys::restrict_mount(mount, attributes, false).map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
}

/// Follows no link: a command may have made one to choose what is mounted, or where.
pub(crate) fn open(dir: impl AsFd, path: &CStr) -> Result<OwnedFd> {
    rustix::fs::openat2(dir, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS)
}

/// Prepares a path for the child. This allocates, so the parent calls it.
pub(crate) fn c_string(path: &Path) -> Option<CString> {
    CString::new(path.as_os_str().as_bytes()).ok()
}
