//! Asks Linux whether files of a plain mount are open for writing, which it does not tell the daemon.
//!
//! Linux refuses a read lease on such a file. A lease that it grants is given up at once.

use std::ffi::OsString;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;
use rustix::fs::{Mode, OFlags, ResolveFlags};

use super::Target;

/// Answers for each path below the mount point, or gives `None` if the file cannot be opened or leased.
pub(super) fn probe(target: &Target, paths: &[OsString]) -> Vec<Option<bool>> {
    let device = rustix::fs::makedev(target.device.0, target.device.1);
    let root = rustix::fs::open(target.path(), OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).ok();
    let root = root.filter(|root| rustix::fs::fstat(root).is_ok_and(|stat| stat.st_dev == device));
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let has_writers = |path: &OsString| {
        let file = rustix::fs::openat2(root.as_ref()?, path.as_os_str(), flags, Mode::empty(), resolve).ok()?;
        match set_lease(&file, libc::F_RDLCK) {
            Ok(()) => set_lease(&file, libc::F_UNLCK).ok().map(|()| false),
            Err(Errno::EAGAIN) => Some(true),
            Err(_) => None,
        }
    };
    paths.iter().map(has_writers).collect()
}

fn set_lease(file: &OwnedFd, kind: libc::c_int) -> nix::Result<()> {
    #[expect(unsafe_code, reason = "F_SETLEASE has no safe wrapper; it takes an open descriptor and an integer")]
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) };
    Errno::result(result).map(drop)
}
