//! Puts a new connection on a mount point, in the place of a dead mount if there is one.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::Path;

use super::change::detach_stale;
use super::error::MountError;
use super::options::MountOptions;
use super::point::MountPoint;
use super::{direct, fusermount, is_root};

/// Mounts a new connection on a mount point that [`reserve`](super::reserve) has returned, and returns its device.
pub(super) fn mount(
    fs_type: &str,
    source: &str,
    point: &MountPoint,
    options: &MountOptions,
) -> Result<OwnedFd, MountError> {
    let target = &*point.target;
    let mount = if is_root() { direct::mount } else { fusermount::mount };
    if point.cleared == 0 {
        return mount(fs_type, source, target, options);
    }
    tracing::info!("replacing the mount that a dead daemon left on {}", target.display());
    if direct::can_mount_beneath() {
        match direct::mount_beneath(fs_type, source, target, options) {
            Ok(device) => return detach_stale(target).map(|()| device),
            Err(error) => tracing::warn!("cannot mount beneath the dead mount on {}: {error}", target.display()),
        }
    }
    detach_stale(target)?;
    // It goes on listing the directory itself once that is covered.
    let below = fs::read_dir(target);
    let device = mount(fs_type, source, target, options)?;
    if let Some(Ok(entry)) = below.ok().and_then(|mut entries| entries.next()) {
        tracing::warn!(
            "{} is hidden beneath the mount: a program may have created it while the dead mount was replaced",
            entry.path().display()
        );
    }
    Ok(device)
}

/// Detaches a mount whose session could not start.
pub(super) fn undo(target: &Path) {
    if let Err(error) = detach_stale(target) {
        tracing::warn!("{error}");
    }
}
