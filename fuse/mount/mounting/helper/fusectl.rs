//! The files through which Linux reports on FUSE connections, and aborts them.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::LazyLock;

use rustix::fs::{Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};

/// Containers often have no fusectl mounted. Root can make a mount of it that is attached nowhere.
static OWN_MOUNT: LazyLock<rustix::io::Result<OwnedFd>> = LazyLock::new(|| {
    let context = rustix::mount::fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_create(&context)?;
    rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
});

/// Opens a file of the connection whose device has this minor number.
pub(super) fn open(connection: u32, name: &str, access: OFlags) -> io::Result<File> {
    let flags = access | OFlags::CLOEXEC;
    let usual = rustix::fs::open(format!("/sys/fs/fuse/connections/{connection}/{name}"), flags, Mode::empty());
    let own = |error| match &*OWN_MOUNT {
        Ok(root) => rustix::fs::openat(root, format!("{connection}/{name}"), flags, Mode::empty()),
        Err(_) => Err(error),
    };
    Ok(usual.or_else(own)?.into())
}

/// Returns how many requests of a connection have no reply yet, including those that Linux still holds back.
pub(super) fn unanswered_requests(connection: u32) -> Option<u64> {
    io::read_to_string(open(connection, "waiting", OFlags::RDONLY).ok()?).ok()?.trim().parse().ok()
}
