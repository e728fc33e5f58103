//! The replicated state machine: applying committed entries, and transferring the result as a Raft snapshot.

pub mod budget;
pub mod check;
pub mod checkpointer;
mod dropped_blobs;
pub mod listener;
pub mod proposers;
pub mod replica;
pub mod settings;
pub mod snapshot;
pub mod versions;
pub mod witness;
