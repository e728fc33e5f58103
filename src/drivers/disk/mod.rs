//! Drivers of [`nexus_kernel::disk::Disk`]: the machine's own file system, and a simulated
//! one for tests that cut power.

mod in_place;
pub(crate) mod mapped;
pub(crate) mod page;
mod real;
mod sim;

pub use real::RealDisk;
#[cfg(test)]
pub(crate) use sim::image::Random;
pub use sim::{SimDisk, SyncPoint};
