//! Names from earlier releases, kept so that programs written against them still compile.

pub use crate::cluster::{node, raft, replica_store as mirror, rpc as net};
