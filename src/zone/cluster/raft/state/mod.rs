//! The replicated state machine: applying committed entries, and transferring the result as a Raft snapshot.

pub(super) mod budget;
pub(super) mod check;
pub(super) mod checkpointer;
mod dropped_blobs;
pub(super) mod listener;
pub(super) mod proposers;
pub(super) mod replica;
pub(super) mod settings;
pub(super) mod snapshot;
pub(super) mod versions;
pub(super) mod witness;
