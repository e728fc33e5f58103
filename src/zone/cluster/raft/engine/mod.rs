//! The openraft implementation of [`super::Consensus`]. No other module refers to openraft.

mod errors;
mod group;
mod log_store;
mod machine;
mod members;
mod network;
mod replication_stream;
#[cfg(test)]
pub(super) mod tests;
mod timers;
mod tracked_log;
mod types;
mod writes;

pub(crate) use group::Group;
pub use group::GroupConfig;
pub(crate) use log_store::LogStore;
