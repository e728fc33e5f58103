//! Mounting: options, mount point checks, mount(2) and fusermount3, serving, unmounting and remounting.
//!
//! The daemon mounts through a `MountSet`. [`unmount`] and [`remount`] work on any Nexus mount on this machine, from
//! any process.

mod attach;
mod change;
mod connection;
mod device;
mod direct;
mod error;
mod fusermount;
pub mod helper;
pub mod link;
pub(crate) mod options;
mod point;
mod serve;
mod set;
mod writers;

use nexus_fuse_transport::Choice;

pub use change::{remount, unmount};
pub(crate) use connection::{Connection, RunSpec, SavedConnection, SavedRun, SavedVolumeMount};
pub(crate) use direct::can_mount_beneath;
pub use error::MountError;
pub use nexus_server::front_end::Unmount;
pub use nexus_server::mountinfo as table;
pub(crate) use nexus_server::mountinfo::Entry;
pub use nexus_server::mountinfo::{ATTACHED_TYPE, BRANCH_TYPE, FS_TYPE, REMOTE_TYPE, ZONE_TYPE};
pub use options::MountOptions;
pub use point::{Liveness, detach_if_dead, probe, through_parent};
pub(crate) use point::{MountPoint, prepare, probe_entry, reserve};
pub use serve::serve_remote_on;
pub(crate) use serve::{
    MountSpec, Mounted, adopt, adopt_remote, apply_options, serve, serve_branch, serve_bucket, serve_remote,
};
pub(crate) use set::{MountSet, RunView, TaskView, VolumeMount};
pub(crate) use writers::PlainMountProbe;

/// Whether this process can call mount(2) and umount(2) directly.
fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Checks that this user can mount with `options` on this machine. Call it before creating anything for the mount.
pub fn check_able(options: &MountOptions) -> Result<(), MountError> {
    device::check()?;
    if !is_root() {
        fusermount::program()?;
    }
    match options.transport {
        Some(Choice::Only(transport)) => {
            transport.unavailable_reason().map_or(Ok(()), |why| Err(MountError::NoRing(why)))
        }
        _ => Ok(()),
    }
}
