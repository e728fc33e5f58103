//! Drivers of [`nexus_kernel::ports::disk::Disk`]: the host file system, and a simulated disk for power-cut tests.

mod in_place;
pub(crate) mod mapped;
pub(crate) mod page;
mod real;
mod sim;

pub use real::RealDisk;
pub use sim::{SimDisk, SyncPoint};
