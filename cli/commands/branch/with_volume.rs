//! Unmounts branches along with their volume, for `nexus-fuse umount`.

use std::time::Duration;

use nexus_client::find::{self, Volume};
use nexus_control::{BranchStatus, ControlError, RawPath, calls};
use nexus_errors::CodedResult;
use nexus_mount::mounting::{self as mount, Unmount, table};

use crate::output::warn;

/// How long the daemon may take. An ordinary user's daemon runs fusermount3 for each branch.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Unmounts the branches that are mounted inside a mount of the volume, or all of them if that mount `is_last`. Fails
/// and leaves them mounted if one is in use. Returns those that it unmounted.
pub(crate) fn unmount_with_volume(volume: &Volume, is_last: bool, how: Unmount) -> CodedResult<Vec<BranchStatus>> {
    let mut entries = table::mounts().unwrap_or_default();
    entries.retain(|entry| entry.is_branch() && find::is_mount_of(volume, entry));
    if entries.is_empty() {
        return Ok(Vec::new());
    }
    let below = volume.mount.as_ref().filter(|_| !is_last).map(|mount| RawPath(mount.target.clone()));
    match volume.try_call(calls::unmount_branches(below, how == Unmount::Lazy), TIMEOUT) {
        Ok(branches) => return Ok(branches),
        Err(ControlError::Refused(problem)) if volume.data.is_some() => return Err(problem),
        Err(ControlError::NobodyThere(_)) => entries.iter().for_each(|entry| mount::detach_if_dead(&entry.target)),
        // A hung daemon must not prevent the unmount.
        _ => {}
    }
    Ok(Vec::new())
}

/// Undoes [`unmount_with_volume`].
pub(crate) fn mount_again(volume: &Volume, branches: Vec<BranchStatus>) {
    for BranchStatus { name, mount_point, read_only, .. } in branches {
        if let Err(problem) = volume.call(calls::mount_branch(name.clone(), mount_point, read_only)) {
            warn(&format!("cannot mount branch {name} again: {problem}"));
        }
    }
}
