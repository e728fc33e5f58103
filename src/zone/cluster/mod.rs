//! Zones replicated between machines: consensus, the RPC layer, and a node's part in each zone.

pub mod node;
pub mod raft;
pub mod replica_store;
pub mod rpc;
