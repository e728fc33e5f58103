//! Unmounts and remounts existing mounts, from any process.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::error::MountError;
use super::options::MountOptions;
use super::point::through_parent;
use super::table::{Entry, mount_at};
use super::{Unmount, direct, fusermount, is_root};

/// How long to retry a busy unmount. Linux releases the files of an exited program with a short delay.
const BUSY_TIMEOUT: Duration = Duration::from_millis(500);
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Unmounts the Nexus mount on `target`.
pub fn unmount(target: &Path, how: Unmount) -> Result<(), MountError> {
    let entry = nexus_mount(target)?;
    unmount_path(&entry.target, how == Unmount::Lazy)
}

/// Detaches a dead mount.
pub(super) fn detach_stale(target: &Path) -> Result<(), MountError> {
    unmount_path(target, true).map_err(|error| match error {
        MountError::CannotUnmount { target, error } => MountError::CannotDetach { target, error },
        error => error,
    })
}

fn unmount_path(target: &Path, lazy: bool) -> Result<(), MountError> {
    if !is_root() {
        return fusermount::unmount(target, lazy);
    }
    retry_while_busy(|| direct::unmount(target, lazy)).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => MountError::Busy(target.to_owned()),
        _ => MountError::CannotUnmount { target: target.to_owned(), error },
    })
}

/// Calls `unmount`, and retries for a short time while the mount is busy.
fn retry_while_busy(mut unmount: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let until = Instant::now() + BUSY_TIMEOUT;
    loop {
        match unmount() {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < until => {
                std::thread::sleep(BUSY_RETRY_DELAY);
            }
            ended => return ended,
        }
    }
}

/// Changes the mount(2) flags (ro, rw, noexec, nosuid, nodev, the atime options, sync, dirsync) of the Nexus mount on
/// `target`, where `options` sets them. Returns the mount's previous entry. The caller must notify the daemon.
pub fn remount(target: &Path, options: &MountOptions) -> Result<Entry, MountError> {
    let entry = nexus_mount(target)?;
    if !is_root() {
        // The daemon's own options need nothing of Linux.
        if options.flags(entry.flags()) == entry.flags() {
            return Ok(entry);
        }
        return Err(MountError::RemountNeedsRoot(entry.target));
    }
    rustix::mount::mount_remount(&entry.target, options.flags(entry.flags()), "")
        .map_err(|errno| MountError::CannotRemount { target: entry.target.clone(), error: errno.into() })?;
    Ok(entry)
}

/// The Nexus mount on `target`, dead or alive.
fn nexus_mount(target: &Path) -> Result<Entry, MountError> {
    let resolved: PathBuf = match target.canonicalize() {
        Ok(path) => path,
        Err(_) => through_parent(target).ok_or_else(|| MountError::NotMounted(target.to_owned()))?,
    };
    match mount_at(&resolved) {
        Ok(Some(entry)) if entry.is_ours_or_remote() => Ok(entry),
        _ => Err(MountError::NotMounted(target.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_briefly_busy_unmount_is_retried() {
        let calls = |answers: &[Option<io::ErrorKind>]| {
            let mut made = 0;
            let ended = retry_while_busy(|| {
                made += 1;
                answers.get(made - 1).copied().flatten().map_or(Ok(()), |kind| Err(kind.into()))
            });
            (made, ended.map_err(|error| error.kind()))
        };
        let busy = Some(io::ErrorKind::ResourceBusy);
        assert_eq!(calls(&[busy, busy, None]), (3, Ok(())));
        assert_eq!(calls(&[Some(io::ErrorKind::NotFound)]), (1, Err(io::ErrorKind::NotFound)));
        assert_eq!(calls(&[busy; 1000]).1, Err(io::ErrorKind::ResourceBusy));
    }

    #[test]
    fn only_nexus_mounts_are_touched() {
        for target in ["/proc", "/", "/no/such/place"] {
            assert!(
                matches!(unmount(Path::new(target), Unmount::WhenIdle), Err(MountError::NotMounted(_))),
                "{target}"
            );
            let options = MountOptions::parse("remount,ro").unwrap();
            assert!(matches!(remount(Path::new(target), &options), Err(MountError::NotMounted(_))), "{target}");
        }
    }
}
