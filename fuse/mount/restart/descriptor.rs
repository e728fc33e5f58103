//! Descriptors and values that a process leaves to the program that it executes.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use rustix::io::{FdFlags, fcntl_setfd};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A descriptor that is serialised as its number. Deserialising takes ownership, so it must happen once per process.
#[derive(Clone, Serialize, Deserialize)]
#[serde(into = "RawFd", try_from = "RawFd")]
pub(crate) struct Descriptor(pub Arc<OwnedFd>);

impl Descriptor {
    pub(crate) fn new(fd: impl Into<OwnedFd>) -> Descriptor {
        Descriptor(Arc::new(fd.into()))
    }

    /// Puts a value into a file in memory.
    pub(crate) fn store(value: &impl Serialize) -> io::Result<Descriptor> {
        let file = File::from(rustix::fs::memfd_create("nexus-restart", rustix::fs::MemfdFlags::CLOEXEC)?);
        super::send(&file, value)?;
        Ok(Descriptor::new(file))
    }

    /// Reads what [`Descriptor::store`] has written.
    pub(super) fn load<T: DeserializeOwned>(&self) -> io::Result<T> {
        Ok(serde_json::from_slice(&std::fs::read(format!("/proc/self/fd/{}", self.0.as_raw_fd()))?)?)
    }

    /// Keeps it open in the programs that this process executes.
    pub(super) fn make_inheritable(&self) -> io::Result<()> {
        Ok(fcntl_setfd(&self.0, FdFlags::empty())?)
    }

    pub(crate) fn duplicate<T: From<OwnedFd>>(&self) -> io::Result<T> {
        self.0.try_clone().map(T::from)
    }
}

impl From<Descriptor> for RawFd {
    fn from(descriptor: Descriptor) -> RawFd {
        descriptor.0.as_raw_fd()
    }
}

impl TryFrom<RawFd> for Descriptor {
    type Error = io::Error;

    #[expect(unsafe_code, reason = "an inherited descriptor is known only by its number")]
    fn try_from(number: RawFd) -> io::Result<Descriptor> {
        // SAFETY: F_GETFD only reads flags, and fails for a number that is not open.
        if number <= 2 || unsafe { nix::libc::fcntl(number, nix::libc::F_GETFD) } != 0 {
            return Err(io::Error::other(format!("descriptor {number} was not inherited")));
        }
        // SAFETY: it is open, and has no owner: all that this process has opened or taken are close-on-exec.
        let fd = unsafe { OwnedFd::from_raw_fd(number) };
        fcntl_setfd(&fd, FdFlags::CLOEXEC)?;
        Ok(Descriptor::new(fd))
    }
}
