//! Makes the calls through which Linux reports a change to inotify. The daemon acknowledges them, and does nothing.

use std::ffi::{OsStr, OsString};
use std::io;

use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, Timespec, Timestamps, UTIME_OMIT};

use super::Target;
use crate::adapter::WAKE_TIME;

/// Touches the files at paths below the mount point. It skips those that are gone, or that it may not touch.
pub(super) fn all(target: &Target, paths: &[OsString]) -> io::Result<()> {
    let root = target.open_root()?;
    // A change of this time alone counts as IN_MODIFY.
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: WAKE_TIME.sec, tv_nsec: WAKE_TIME.nsec.into() },
    };
    // Any other file system would store the time.
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    for path in paths {
        let path = if path.is_empty() { OsStr::new(".") } else { path };
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        if let Ok(file) = rustix::fs::openat2(&root, path, flags, Mode::empty(), resolve) {
            let _ = rustix::fs::utimensat(&file, "", &times, AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW);
        }
    }
    Ok(())
}
