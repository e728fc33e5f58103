//! The write path: how a command gets from a caller on this node into the leader's log, exactly once.

pub mod batch;
pub mod leader_batcher;
pub mod pending;
pub mod proposer;
pub mod queue;
