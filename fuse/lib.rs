//! Nexus as a mounted file system: the FUSE adapter, the daemon and the command line.
//!
//! File system logic belongs in `nexus-kernel`, not here.

pub mod adapter;
mod archive;
pub mod attach;
pub mod cli;
mod compat;
mod confine;
pub mod control;
pub mod daemon;
mod dashboard;
mod monitor;
pub mod mount;
mod remote;
mod restart;
mod snapshots;
pub mod zones;

/// Internals for the fuzz targets. Not a stable API.
#[doc(hidden)]
pub mod fuzz {
    pub use crate::archive::tar;
    pub use crate::remote::RemoteOptions;
}
