//! Makes the calls through which Linux reports a change to inotify. The daemon acknowledges them, and does nothing.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;

use rustix::fs::{Access, AtFlags, Mode, OFlags, ResolveFlags, Timespec, Timestamps, UTIME_OMIT};

use super::Target;
use crate::adapter::{ANNOUNCE_BEGIN, ANNOUNCE_END, ANNOUNCE_REPLY, WAKE_TIME};
use crate::mounting::table;

/// Any other file system would carry the call out.
const IN_MOUNT: ResolveFlags = ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_XDEV);

/// Touches the files at paths below the mount point. It skips those that are gone, or that it may not touch.
pub(super) fn all(target: &Target, paths: &[OsString]) -> io::Result<()> {
    let root = target.open_root()?;
    // A change of this time alone counts as IN_MODIFY.
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: WAKE_TIME.sec, tv_nsec: WAKE_TIME.nsec.into() },
    };
    for path in paths {
        let path = if path.is_empty() { OsStr::new(".") } else { path };
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        if let Ok(file) = rustix::fs::openat2(&root, path, flags, Mode::empty(), IN_MOUNT) {
            let _ = rustix::fs::utimensat(&file, "", &times, AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW);
        }
    }
    Ok(())
}

/// Calls mkdir(2) on directories that exist, at paths below the mount point. It skips those that it may not create.
pub(super) fn announce(target: &Target, paths: &[OsString]) -> io::Result<()> {
    let root = target.open_root()?;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let open = |path: &Path| rustix::fs::openat2(&root, Path::new(".").join(path), flags, Mode::empty(), IN_MOUNT);
    for path in paths.iter().map(Path::new) {
        let (Some(Ok(parent)), Some(name)) = (path.parent().map(open), path.file_name()) else { continue };
        if rustix::fs::accessat(&parent, ".", Access::WRITE_OK, AtFlags::empty()).is_err() || has_mounts(target, path)?
        {
            continue;
        }
        let tell_daemon = |word: &str| {
            let reply = rustix::fs::statat(&parent, format!("{}{word}", target.alias_prefix), AtFlags::empty());
            reply.is_err_and(|errno| errno.raw_os_error() == ANNOUNCE_REPLY)
        };
        if tell_daemon(ANNOUNCE_BEGIN) {
            let made = rustix::fs::mkdirat(&parent, name, Mode::RWXU);
            tell_daemon(ANNOUNCE_END);
            if made.is_err() {
                // Linux has dropped the name, and getcwd(2) below it fails until it is looked up again.
                let _ = open(path);
            }
        }
    }
    Ok(())
}

/// Whether something is mounted at or below a path. Linux would unmount it when it is told that the name is free.
fn has_mounts(target: &Target, path: &Path) -> io::Result<bool> {
    let mounts = table::mounts()?;
    let mut places = mounts.iter().filter(|own| own.device == target.device).map(|own| own.target.join(path));
    Ok(places.any(|place| mounts.iter().any(|other| other.target.starts_with(&place))))
}
