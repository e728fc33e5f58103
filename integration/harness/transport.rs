//! The FUSE transports, and whether this machine supports them.

use std::fmt;
use std::fs;

use clap::ValueEnum;

use crate::failure::{Check, Stop};

/// The Linux module parameter that enables FUSE over io_uring.
const SWITCH: &str = "/sys/module/fuse/parameters/enable_uring";
/// The sysctl that restricts io_uring: 0 allows it for everybody, 2 for nobody.
const ALLOWED: &str = "/proc/sys/kernel/io_uring_disabled";

/// The values of `nexus-fuse mount --transport`.
#[derive(Clone, Copy, ValueEnum, PartialEq, Eq, Debug)]
pub enum Transport {
    /// read and write on /dev/fuse.
    Device,
    /// io_uring.
    #[value(name = "io_uring")]
    Ring,
    /// The fuser crate, an independent implementation of the protocol.
    Fuser,
}

impl Transport {
    /// Skips the case if this machine does not support the transport.
    pub fn needed(self) -> Check {
        match self.missing() {
            Some(why) => Err(Stop::Skipped(why)),
            None => Ok(()),
        }
    }

    fn missing(self) -> Option<String> {
        let read = |path| fs::read_to_string(path).ok().map(|text| text.trim().to_owned());
        match (self, read(SWITCH).as_deref()) {
            (Transport::Device | Transport::Fuser, _) => None,
            (Transport::Ring, None) => Some("this Linux has no FUSE over io_uring".to_owned()),
            (Transport::Ring, Some("Y")) => {
                (read(ALLOWED).as_deref() == Some("2")).then(|| format!("io_uring is disabled, see {ALLOWED}"))
            }
            (Transport::Ring, Some(_)) => Some(format!("FUSE over io_uring is switched off, see {SWITCH}")),
        }
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Transport::Device => "device",
            Transport::Ring => "io_uring",
            Transport::Fuser => "fuser",
        })
    }
}
