//! Finds out whether this machine can confine a command, without running one.

use std::io;

use nix::sched::CloneFlags;

use crate::error::{Context, Error};
use crate::init::Identity;
use crate::{mounts, restrict, supervisor, sys};

/// Checks that Landlock and the seccomp filter are available.
pub fn check_restrictions() -> Result<(), Error> {
    restrict::check_support(false)
}

/// Checks, in a child process, that this user can create the namespaces of a sandbox and change mounts in them. The
/// process must have a single thread.
pub fn check_namespaces() -> Result<(), Error> {
    let identity = Identity::current();
    let mut namespaces = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWIPC;
    namespaces.set(CloneFlags::CLONE_NEWUSER, !identity.is_root());
    // AppArmor allows a user namespace, and then denies the capabilities in it.
    let try_out = || {
        let mapped = if identity.is_root() { Ok(()) } else { identity.map() };
        let failed = mapped.and_then(|()| mounts::make_private()).err();
        failed.map_or(0, |error| error.raw_os_error().unwrap_or(libc::EIO) as u8)
    };
    let child =
        sys::fork_into(namespaces, &[], try_out).map_err(|error| identity.refusal("create namespaces", &error))?;
    match supervisor::wait(child).context("wait for a child process")? {
        0 => Ok(()),
        errno => Err(identity.refusal("set up namespaces", &io::Error::from_raw_os_error(errno.into()))),
    }
}
