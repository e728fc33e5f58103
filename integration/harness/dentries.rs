//! Empties Linux's caches of one mount, and leaves those of the rest of the machine alone.

use std::path::Path;

use rustix::fs::CWD;
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fspick};

use crate::failure::{Check, During};

/// Drops the unused dentries of the mount at `point`. FUSE then drops their inodes and pages, and sends FORGET.
///
/// Linux does that at each remount, also at one that changes nothing.
pub fn drop_unused(point: &Path) -> Check {
    let context = fspick(CWD, point, FsPickFlags::FSPICK_CLOEXEC);
    context.and_then(fsconfig_reconfigure).during(format!("cannot drop the dentries of {}", point.display()))
}
