//! Opens the FUSE device.

use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags};

use super::error::MountError;

const PATH: &str = "/dev/fuse";

/// Opens `/dev/fuse` for a new connection.
pub(super) fn open() -> Result<OwnedFd, MountError> {
    rustix::fs::open(PATH, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).map_err(|errno| match errno {
        rustix::io::Errno::NOENT | rustix::io::Errno::NODEV | rustix::io::Errno::NXIO => MountError::NoDevice,
        errno => MountError::DeviceRefused(io::Error::from(errno)),
    })
}

/// Checks that this user can open `/dev/fuse`, for callers that leave the opening to fusermount3.
pub(super) fn check() -> Result<(), MountError> {
    open().map(drop)
}
