//! The write path: how a command gets from a caller on this node into the leader's log, exactly once.

pub(super) mod batch;
pub(super) mod leader_batcher;
pub(super) mod pending;
pub(super) mod proposer;
pub(super) mod queue;
