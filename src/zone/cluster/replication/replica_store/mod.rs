//! Stores copies of other members' content, so that synced data survives the loss of its writer's disk.
//!
//! Each blob has a file `<zone>/<blob>.mir`, to which ranges are appended as they arrive. The file is deleted after the
//! zone drops the blob.

mod damage;
mod file;
mod record;
mod store;
#[cfg(test)]
mod tests;

pub use damage::{FileFault, ReplicaCheck};
pub use nexus_kernel::util::ranges::Ranges;
pub(crate) use store::Part;
pub use store::ReplicaStore;
