//! Gives a test process a mount namespace of its own.
//!
//! A new mount namespace starts with copies of all mounts, and a copy keeps the mount's daemon from exiting. Many cases
//! create one, so cases can run in parallel only if none sees the mounts of another.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;

use nix::sched::{CloneFlags, unshare};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};

use crate::failure::{Check, During};

/// The directories that all cases would share: the names of network namespaces, and the control sockets of remote
/// mounts, which are named after device numbers that Linux reuses at once.
const PRIVATE_DIRS: [&str; 2] = ["/run/netns", "/run/nexus-remote"];

/// Enters a new mount namespace. Only the calling thread moves, so call it before any other starts.
pub fn isolate() -> Check {
    unshare(CloneFlags::CLONE_NEWNS).during("cannot create a mount namespace")?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
        .during("cannot make the mounts private")?;
    for dir in PRIVATE_DIRS {
        DirBuilder::new().recursive(true).mode(0o700).create(dir).during(format!("cannot create {dir}"))?;
        mount("tmpfs", dir, "tmpfs", MountFlags::empty(), c"mode=700").during(format!("cannot mount {dir}"))?;
    }
    // A killed process under libfaketime leaves shared memory behind, and the next one with its id then fails to start.
    mount("tmpfs", "/dev/shm", "tmpfs", MountFlags::empty(), c"mode=1777").during("cannot mount /dev/shm")
}
